//! What a node says about the state of its connections. Only the server's filter and the list of problems use it.

use std::collections::BTreeSet;

use proto::node::v1;
use state_machine::VolumeId;

/// Of each list, which bounds the leader's memory.
const MAX_VOLUMES: usize = 4_096;
const MAX_TEXT_CHARACTERS: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Paths {
    pub(crate) live: BTreeSet<VolumeId>,
    pub(crate) lost: BTreeSet<VolumeId>,
    pub(crate) stalled: BTreeSet<VolumeId>,
    /// Why its pods may reach a pool; empty if they cannot.
    pub(crate) open_port: String,
    /// What it lacks to connect and release volumes; empty if it lacks nothing.
    pub(crate) lacks: String,
}

impl From<&v1::Paths> for Paths {
    fn from(message: &v1::Paths) -> Self {
        let text =
            |text: &str| text.chars().filter(|it| !it.is_control()).take(MAX_TEXT_CHARACTERS).collect();
        let parse =
            |ids: &[String]| ids.iter().take(MAX_VOLUMES).filter_map(|id| VolumeId::parse(id).ok()).collect();
        Self {
            live: parse(&message.live_volume_ids),
            lost: parse(&message.lost_volume_ids),
            stalled: parse(&message.stalled_volume_ids),
            open_port: text(&message.open_port),
            lacks: text(&message.lacks),
        }
    }
}
