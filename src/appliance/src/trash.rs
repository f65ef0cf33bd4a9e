//! Deleted volumes that a server keeps for a while.

use std::time::Duration;

use types::{AppliancePath, VolumeId};

pub const DEFAULT_TRASH_SECONDS: u32 = 24 * 3_600;
/// Of one pool. The oldest entry makes way for a further one.
pub const MAX_TRASH_ENTRIES: usize = 10_000;
/// A longer label is neither stored nor read.
pub const MAX_LABEL_BYTES: usize = 4_096;

/// How a removed volume is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Keeping {
    /// `None` means [`DEFAULT_TRASH_SECONDS`], and 0 not at all.
    pub seconds: Option<u32>,
    /// A [`types::TrashLabel`] as JSON, or empty. The server does not read it, so it may be older than the controllers.
    pub label: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrashEntry {
    /// A random one, with which the volume comes back. So no late request about the deleted volume can reach it.
    pub id: VolumeId,
    /// The deleted volume and its directory; `None` if the entry's record is damaged.
    pub former: Option<(VolumeId, AppliancePath)>,
    pub size_bytes: u64,
    /// With the blocks that it shares.
    pub data_bytes: u64,
    /// Since 1970.
    pub deleted_at_ms: u64,
    /// `None` once it is undeleted. The entry then only keeps the label, until the volume has its claim.
    pub left: Option<Duration>,
    pub label: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrashTotals {
    pub volumes: u64,
    /// With the blocks that they share.
    pub bytes: u64,
    /// Of volumes that had to make room, since the server's service has started.
    pub early_removals: u64,
}
