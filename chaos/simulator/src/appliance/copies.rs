//! Snapshots and clones on the model of RouterOS. The device has none; with these, the ledger copies volumes with shared exports too.

use std::collections::BTreeMap;

use backend::{BackendError, DiskSpec, SnapshotSpec, StoredSnapshot};
use invariants::history::ApplianceChange;
use state_machine::{ByteSize, CopySource, SnapshotContent, SnapshotId, VolumeId};

use super::{Contents, SimDisk};
use crate::runtime::random;

/// Copies that fail because the pool is full, of a thousand.
const FULL_PER_MILLE: u64 = 100;

#[derive(Debug, Clone)]
pub(super) enum CopyScript {
    Clone(DiskSpec, CopySource),
    Take(SnapshotSpec),
    Remove(SnapshotSpec),
}

impl CopyScript {
    pub(super) fn subject(&self) -> &str {
        match self {
            Self::Clone(spec, _) => spec.volume.as_str(),
            Self::Take(spec) | Self::Remove(spec) => spec.id.as_str(),
        }
    }
}

fn content_of(disks: &BTreeMap<VolumeId, SimDisk>) -> SnapshotContent {
    let sizes =
        disks.iter().filter_map(|(id, one)| Some((id.clone(), ByteSize::exactly(one.disk.size_bytes)?)));
    SnapshotContent { sizes: sizes.collect(), taken_at_ms: 1 }
}

impl Contents {
    pub(super) fn stored_snapshots(&self) -> Vec<StoredSnapshot> {
        let stored = |(id, disks): (&SnapshotId, &BTreeMap<VolumeId, SimDisk>)| StoredSnapshot {
            id: id.clone(),
            content: content_of(disks),
            data_bytes: disks.keys().map(|volume| (volume.clone(), 0)).collect(),
            frees_bytes: BTreeMap::new(),
            path: id.to_string(),
            reserved_percent: None,
            is_given_up: false,
        };
        self.snapshots.iter().map(stored).collect()
    }

    pub(super) fn blocks(&self, image: &CopySource) -> Option<&[u64]> {
        let disks = image.snapshot.as_ref().map_or(Some(&self.disks), |id| self.snapshots.get(id))?;
        Some(&disks.get(&image.volume)?.blocks)
    }

    /// Only a rollback of the pool leaves a snapshot of the same name behind.
    fn has_other_snapshot(&self, spec: &SnapshotSpec) -> bool {
        self.snapshots.get(&spec.id).is_some_and(|disks| !disks.keys().eq(&spec.volumes))
    }

    pub(super) fn copy(
        &mut self,
        script: &CopyScript,
        changes: &mut Vec<ApplianceChange>,
    ) -> Result<Option<SnapshotContent>, BackendError> {
        let missing = || BackendError::Rejected { message: "the source does not exist".to_owned() };
        let space = || {
            if random(|rng| rng.per_mille(FULL_PER_MILLE)) {
                Err(BackendError::full("no room"))
            } else {
                Ok(())
            }
        };
        match script {
            CopyScript::Clone(spec, _) if self.disks.contains_key(&spec.volume) => {}
            CopyScript::Clone(spec, from) => {
                let blocks = space().and(self.blocks(from).ok_or_else(missing))?.to_vec();
                self.disks.insert(spec.volume.clone(), SimDisk { blocks, ..SimDisk::of(spec) });
                changes.extend([ApplianceChange::Created, ApplianceChange::Exported]);
            }
            CopyScript::Take(spec) if self.has_other_snapshot(spec) => {
                return Err(BackendError::Conflict { reason: "the snapshot is of other volumes".to_owned() });
            }
            CopyScript::Remove(spec) if self.has_other_snapshot(spec) => {}
            CopyScript::Take(spec) => {
                if !self.snapshots.contains_key(&spec.id) {
                    let disks: Option<_> = spec
                        .volumes
                        .iter()
                        .map(|id| Some((id.clone(), self.disks.get(id)?.clone())))
                        .collect();
                    self.snapshots.insert(spec.id.clone(), space().and(disks.ok_or_else(missing))?);
                    changes.push(ApplianceChange::Created);
                }
                return Ok(Some(content_of(&self.snapshots[&spec.id])));
            }
            CopyScript::Remove(spec) => {
                changes.extend(self.snapshots.remove(&spec.id).map(|_| ApplianceChange::Removed))
            }
        }
        Ok(None)
    }
}
