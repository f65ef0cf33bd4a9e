//! The terms of appliances that copy volumes.

use std::collections::{BTreeMap, BTreeSet};

use state_machine::{SnapshotContent, SnapshotId, VolumeId};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotSpec {
    pub id: SnapshotId,
    pub volumes: BTreeSet<VolumeId>,
}

/// A snapshot as reported by the appliance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSnapshot {
    pub id: SnapshotId,
    pub content: SnapshotContent,
    /// What had been written to each volume: the most that the snapshot can occupy.
    pub data_bytes: BTreeMap<VolumeId, u64>,
    /// Its directory in the pool.
    pub path: String,
}
