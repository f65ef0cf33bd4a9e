//! The terms of appliances that copy volumes.

use std::collections::{BTreeMap, BTreeSet};

use types::{SnapshotContent, SnapshotId, VolumeId};

use crate::Requester;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSpec {
    pub id: SnapshotId,
    pub volumes: BTreeSet<VolumeId>,
    /// The share of its data that an expendable snapshot reserves. Only a creation reads it.
    pub reserved_percent: Option<u8>,
    /// Only a removal reads it, and spares a snapshot of another moment. With 0, the ledger never saw the snapshot taken: the
    /// removal then undoes a creation, and spares what another ledger made. Releases before 0.4.0 send none.
    pub taken_at_ms: Option<u64>,
    /// Only a creation reads it.
    pub requester: Requester,
}

/// A snapshot as reported by the appliance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSnapshot {
    pub id: SnapshotId,
    pub content: SnapshotContent,
    /// What had been written to each volume: the most that the snapshot can occupy. Without the deleted members of
    /// a group, which `content` still has.
    pub data_bytes: BTreeMap<VolumeId, u64>,
    /// For each member: what the pool could promise in addition without it. A member is missing while the server is counting,
    /// and before 0.5.0.
    pub frees_bytes: BTreeMap<VolumeId, u64>,
    /// Its directory in the pool.
    pub path: String,
    /// Present if it is expendable.
    pub reserved_percent: Option<u8>,
    /// Its data was removed, because space ran short.
    pub is_given_up: bool,
}

impl StoredSnapshot {
    /// The members of a group that were deleted one by one.
    pub fn deleted_members(&self) -> Vec<SnapshotId> {
        let volumes = self.content.sizes.keys().enumerate();
        let deleted =
            volumes.filter(|(_, volume)| self.id.is_group() && !self.data_bytes.contains_key(*volume));
        deleted.map(|(position, _)| self.id.member(position)).collect()
    }
}
