//! The terms of appliances that list the blocks of snapshots.

use std::ops::Range;

use types::{SnapshotId, VolumeId};

/// Where a volume's data in one snapshot may differ from that in another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockQuery {
    pub volume: VolumeId,
    /// Of a whole snapshot, not of a group's member; like `base`.
    pub target: SnapshotId,
    /// `None` compares with zeros.
    pub base: Option<SnapshotId>,
    pub start_bytes: u64,
}

/// The answer from the query's start on, up to a place that the appliance chooses. Its size and its cost are bounded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockPage {
    /// In bytes, ascending and disjoint. They may have more than has changed, but never less.
    pub ranges: Vec<Range<u64>>,
    /// The start of the next page; `None` after the last one. A page before it may be empty.
    pub next_bytes: Option<u64>,
}
