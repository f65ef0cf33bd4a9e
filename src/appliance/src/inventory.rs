//! Everything that an appliance has, read at one moment, for the leader's comparison with the ledger.

use std::collections::BTreeMap;

use types::{Finding, Generation, NodeId, SnapshotId, VolumeId};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The volumes with a readable record: the size of the file in bytes, or why it cannot be used.
    pub volumes: BTreeMap<VolumeId, Result<u64, String>>,
    pub exports: BTreeMap<ExportId, ExportReport>,
    /// With the reason if a snapshot cannot be restored.
    pub snapshots: BTreeMap<SnapshotId, Option<String>>,
    /// What the appliance's own checks have found, by their names.
    pub findings: BTreeMap<String, Finding>,
    /// False after a boot until the exports are restored, and after an operator has stopped them.
    pub is_serving: bool,
    /// The pool may be an older copy, with exports that were cut since. It restores none until a leader has confirmed them.
    pub needs_confirmation: bool,
}

/// An export has the generation of its attachment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExportId {
    pub volume: VolumeId,
    pub generation: Generation,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportReport {
    /// `None` if the kernel has the export, but the pool has no record of it.
    pub node: Option<NodeId>,
    /// Whether its node can connect now.
    pub is_offered: bool,
}
