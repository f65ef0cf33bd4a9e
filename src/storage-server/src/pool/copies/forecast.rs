//! Which snapshots would be refused now, by the rules of [`Copies::prepare`]. Nothing is copied, and no write waits.

use std::time::Duration;

use types::VolumeId;

use super::{Copies, describe_stall};
use crate::caller;
use crate::error::Result;
use crate::file_system::has_own_disk;
use crate::pool::space::Account;

impl Copies {
    /// For each set of attached volumes: why not all of them could get a snapshot that reserves its data.
    pub(crate) fn foresee_snapshots(
        &self,
        sets: &[Vec<VolumeId>],
        max_stall: Duration,
    ) -> Result<Vec<Option<String>>> {
        self.index.update()?;
        self.config.reload();
        let account = self.space.indexed_account()?;
        sets.iter().map(|volumes| self.foresee(volumes, &account, max_stall)).collect()
    }

    fn foresee(
        &self,
        volumes: &[VolumeId],
        account: &Account,
        max_stall: Duration,
    ) -> Result<Option<String>> {
        let mut data_bytes = 0u64;
        for volume in volumes {
            caller::check()?;
            let entry = self.index.entries().volume(volume).unwrap_or_default();
            let Some(recorded) = &entry.recorded else { continue };
            if recorded.problem.is_some() {
                return Ok(recorded.problem.clone());
            }
            // The volume may have been deleted since, which must not end the forecast for the others.
            if let Ok(Some(why)) =
                self.store.why_slow_to_copy(&self.images.file_of(&recorded.record), max_stall)
            {
                return Ok(Some(describe_stall(volume, &why, max_stall)));
            }
            data_bytes = data_bytes.saturating_add(recorded.image.map_or(0, |image| image.data_bytes()));
        }
        Ok(match [None, Some(0)].map(|share| account.admit_snapshot(&[data_bytes], share).err()) {
            [Some(full), None] => Some(format!("{full}. A snapshot class with reservedPercent still works")),
            [Some(full), Some(_)] => Some(full.to_string()),
            [None, Some(short)] if has_own_disk(&self.config) => Some(short.to_string()),
            // A simulated pool may share its file system.
            [None, _] => None,
        })
    }
}
