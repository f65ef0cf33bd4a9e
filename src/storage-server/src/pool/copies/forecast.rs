//! Which snapshots would be refused now, by the rules of [`super::copies`]. Nothing is copied, and no write waits.

use std::time::Duration;

use appliance::BackendError;
use state_machine::VolumeId;

use super::Pool;
use super::copies::{MAX_STALL, describe_stall};
use super::space::Space;
use crate::caller;
use crate::error::Result;
use crate::file_system::has_own_disk;

impl Pool {
    /// For each set of attached volumes: why not all of them could get a snapshot that reserves its data.
    pub fn foresee_snapshots(&self, sets: &[Vec<VolumeId>]) -> Result<Vec<Option<String>>, BackendError> {
        self.foresee_snapshots_within(sets, MAX_STALL)
    }

    /// The same for [`Pool::prepare_copy_within`].
    pub fn foresee_snapshots_within(
        &self,
        sets: &[Vec<VolumeId>],
        max_stall: Duration,
    ) -> Result<Vec<Option<String>>, BackendError> {
        self.update_index()?;
        self.config.reload();
        let space = self.indexed_space()?;
        Ok(sets.iter().map(|volumes| self.foresee(volumes, &space, max_stall)).collect::<Result<_>>()?)
    }

    fn foresee(&self, volumes: &[VolumeId], space: &Space, max_stall: Duration) -> Result<Option<String>> {
        let mut data_bytes = 0u64;
        for volume in volumes {
            caller::check()?;
            let entry = self.index().volume(volume).unwrap_or_default();
            let Some(recorded) = &entry.recorded else { continue };
            if recorded.problem.is_some() {
                return Ok(recorded.problem.clone());
            }
            // The volume may have been deleted since, which must not end the forecast for the others.
            if let Ok(Some(why)) = self.store.why_slow_to_copy(&self.file_of(&recorded.record), max_stall) {
                return Ok(Some(describe_stall(volume, &why, max_stall)));
            }
            data_bytes = data_bytes.saturating_add(recorded.image.map_or(0, |image| image.data_bytes()));
        }
        Ok(match [None, Some(0)].map(|share| space.admit_snapshot(&[data_bytes], share).err()) {
            [Some(full), None] => Some(format!("{full}. A snapshot class with reservedPercent still works")),
            [Some(full), Some(_)] => Some(full.to_string()),
            // A simulated pool may share its file system.
            [None, short] => short.filter(|_| has_own_disk(&self.config)).map(|why| why.to_string()),
        })
    }
}
