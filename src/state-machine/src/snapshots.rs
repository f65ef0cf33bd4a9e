//! The ledger's snapshots, with an index that keeps the cost of a command independent of their number.

use std::ops::Deref;

use rpds::{RedBlackTreeMapSync as Map, RedBlackTreeSetSync as Set};
use serde::{Deserialize, Serialize};
use types::SnapshotId;

use crate::snapshot::{Snapshot, SnapshotPhase};

type All = Map<SnapshotId, Snapshot>;

/// Persistent trees, as in [`crate::Volumes`]. The index is not part of the encoding.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "All", into = "All")]
pub struct Snapshots {
    all: All,
    unsettled: Set<SnapshotId>,
}

impl Snapshots {
    pub fn len(&self) -> usize {
        self.all.size()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Those that are being taken or deleted, in the order of their IDs.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = &Snapshot> {
        self.unsettled.iter().filter_map(|id| self.all.get(id))
    }

    /// Adds the snapshot, or replaces the one with its ID.
    pub(crate) fn insert(&mut self, snapshot: Snapshot) {
        if snapshot.is_unsettled() {
            self.unsettled.insert_mut(snapshot.id.clone());
        } else {
            self.unsettled.remove_mut(&snapshot.id);
        }
        self.all.insert_mut(snapshot.id.clone(), snapshot);
    }

    pub(crate) fn remove(&mut self, id: &SnapshotId) {
        self.unsettled.remove_mut(id);
        self.all.remove_mut(id);
    }

    /// Whether the index gives what a scan gives.
    pub(crate) fn are_indexed(&self) -> bool {
        Self::from(self.all.clone()).unsettled == self.unsettled
    }
}

impl Snapshot {
    fn is_unsettled(&self) -> bool {
        match self.phase {
            SnapshotPhase::Creating | SnapshotPhase::Deleting => true,
            SnapshotPhase::Ready => false,
            SnapshotPhase::Partial { deleting, .. } => !deleting.is_empty(),
        }
    }
}

impl Deref for Snapshots {
    type Target = All;

    fn deref(&self) -> &All {
        &self.all
    }
}

impl From<All> for Snapshots {
    fn from(all: All) -> Self {
        let unsettled = all.iter().filter(|(_, snapshot)| snapshot.is_unsettled()).map(|(id, _)| id.clone());
        Self { unsettled: unsettled.collect(), all }
    }
}

impl From<Snapshots> for All {
    fn from(snapshots: Snapshots) -> Self {
        snapshots.all
    }
}
