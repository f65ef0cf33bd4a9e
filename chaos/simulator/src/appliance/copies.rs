//! The data on the simulated appliance, and its snapshots and clones, by the rules of the Linux server.

use backend::{BackendError, DiskSpec, FenceNumber, SnapshotSpec};
use invariants::history::ApplianceChange;
use state_machine::{ByteSize, Image, SnapshotContent, VolumeId};

use super::{Answer, Appliance, Contents, Script, SimBackend, create, unavailable};
use crate::runtime::random;

/// Copies that fail because the pool is full, of a thousand.
const FULL_PER_MILLE: u64 = 100;

#[derive(Debug, Clone)]
pub(super) enum CopyScript {
    Clone(DiskSpec, Image),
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

impl Appliance {
    /// Appends a block; false if the volume does not exist.
    pub(crate) fn write(&self, volume: &VolumeId, block: u64) -> bool {
        self.contents().disks.get_mut(volume).map(|disk| disk.blocks.push(block)).is_some()
    }

    pub(crate) fn read(&self, image: &Image) -> Option<Vec<u64>> {
        self.contents().blocks(image)
    }

    pub(crate) fn has_snapshots(&self) -> bool {
        !self.contents().snapshots.is_empty()
    }
}

impl Contents {
    fn blocks(&self, image: &Image) -> Option<Vec<u64>> {
        let disks = image.snapshot.as_ref().map_or(Some(&self.disks), |id| self.snapshots.get(id))?;
        Some(disks.get(&image.volume)?.blocks.clone())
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
                let blocks = space().and(self.blocks(from).ok_or_else(missing))?;
                create(self, spec, false, changes);
                self.disks.entry(spec.volume.clone()).and_modify(|disk| disk.blocks = blocks);
            }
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
                let sizes = self.snapshots[&spec.id]
                    .iter()
                    .filter_map(|(id, disk)| Some((id.clone(), ByteSize::exactly(disk.size_bytes)?)));
                return Ok(Some(SnapshotContent { sizes: sizes.collect(), taken_at_ms: 1 }));
            }
            CopyScript::Remove(spec) => {
                changes.extend(self.snapshots.remove(&spec.id).map(|_| ApplianceChange::Removed))
            }
        }
        Ok(None)
    }
}

impl SimBackend {
    /// One attempt: the executor repeats it.
    pub(super) async fn copy(&self, script: CopyScript) -> Result<Option<SnapshotContent>, BackendError> {
        let _turn = self.change_lock.lock().await;
        let number = self.fence.next()?;
        match self.send(Script::Copy(number, script)).await? {
            Answer::Copied(result) => return result,
            Answer::Stale(stored) => self.fence.refused(number, FenceNumber::from_raw(stored))?,
            Answer::Done | Answer::Refused(_) | Answer::Found(_) => {}
        }
        Err(unavailable("the appliance has accepted a later change"))
    }
}
