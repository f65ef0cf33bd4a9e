//! Two machines that report under one node name, such as a cloned VM beside its original.
//!
//! A new boot ID usually means that the node rebooted, and that its old connections are gone. It proves nothing if the old
//! boot is still running on another machine. So the ledger remembers the replaced boots with the attachments that it freed
//! because of them, and the boots that ran at the same time.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use types::{BootId, NodeId, VolumeId};

use crate::volume::{Attachment, LedgerTime};

/// A machine that has not registered for this long no longer takes part in a conflict. A node plugin that is refused
/// registers again at least every 15 s.
pub(crate) const CONFLICT_SILENCE_MS: u64 = 60_000;
/// How often it is recorded that two machines of one name still run.
pub(crate) const BESIDE_RENEWED_MS: u64 = 10_000;
/// Number of boots that are remembered of one node, for each purpose. There are more only if its machines keep rebooting.
pub(crate) const CONFLICT_BOOTS: usize = 4;

/// A boot that was replaced by a later one of the same node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplacedBoot {
    pub boot: BootId,
    /// The attachments that it may have been connected to, as they were then.
    pub attachments: BTreeMap<VolumeId, Attachment>,
}

/// The boots that use one node name, with the time of their last registration.
pub type Conflict = BTreeMap<BootId, LedgerTime>;

/// The boots of one node that ran at the same time as another one: a registration of one of them proves nothing about the
/// others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Beside {
    pub(crate) boots: VecDeque<BootId>,
    /// When two of them reported last.
    pub(crate) seen: LedgerTime,
}

/// Machines that share a node name. Empty below cluster version 6.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Machines {
    /// Oldest first.
    pub(crate) replaced: BTreeMap<NodeId, VecDeque<ReplacedBoot>>,
    pub(crate) conflicts: BTreeMap<NodeId, Conflict>,
    pub(crate) beside: BTreeMap<NodeId, Beside>,
}
