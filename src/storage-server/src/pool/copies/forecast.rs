//! Which snapshots would be refused now, by the rules of [`Copies::prepare`]. Nothing is copied, and no write waits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use types::VolumeId;

use super::{Copies, describe_stall};
use crate::caller;
use crate::error::Result;
use crate::file_system::has_own_disk;
use crate::pool::index::Recorded;
use crate::pool::space::Account;

/// One forecast begins to read no volume after this time. The next forecasts read the others.
const READING_TIME: Duration = Duration::from_secs(1);
/// The reading of a volume with more ranges than this is used again, for [`ESTIMATE_LASTS`].
const MANY_RANGES: usize = 256;
const ESTIMATE_LASTS: Duration = Duration::from_secs(300);

/// By volume: what a snapshot would have added to the promises, and when.
pub(super) type Estimates = Mutex<BTreeMap<VolumeId, (Instant, u64)>>;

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
        let asked = BTreeSet::from_iter(sets.iter().flatten());
        self.estimates.lock().retain(|volume, _| asked.contains(volume));
        let deadline = tasks::now() + READING_TIME;
        sets.iter().map(|volumes| self.foresee(volumes, &account, max_stall, deadline)).collect()
    }

    fn foresee(
        &self,
        volumes: &[VolumeId],
        account: &Account,
        max_stall: Duration,
        deadline: Instant,
    ) -> Result<Option<String>> {
        let mut data_bytes = 0u64;
        let mut entries = Vec::new();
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
            entries.push(entry);
        }
        // A volume's data is the most that it can add. While the census is counting, a warning would be a guess.
        let needed_bytes = if data_bytes <= account.free_bytes() || self.census.count().unread_bytes > 0 {
            0
        } else {
            entries.iter().filter_map(|entry| self.estimate(entry.recorded.as_ref()?, deadline)).sum()
        };
        let ordinary = self.space.check_against(account, needed_bytes).err();
        Ok(match [ordinary, account.admit_expendable(&[data_bytes], 0).err()] {
            [Some(full), None] => Some(format!("{full}. A snapshot class with reservedPercent still works")),
            [Some(full), Some(_)] => Some(full.to_string()),
            [None, Some(short)] if has_own_disk(&self.config) => Some(short.to_string()),
            // A simulated pool may share its file system.
            [None, _] => None,
        })
    }

    /// What a snapshot of the volume would add to the promises; `None` if that is not known yet.
    fn estimate(&self, volume: &Recorded, deadline: Instant) -> Option<u64> {
        let begun = tasks::now();
        let known = self.estimates.lock().get(&volume.record.volume).copied();
        if begun >= deadline || known.is_some_and(|(at, _)| begun - at < ESTIMATE_LASTS) {
            return known.map(|(_, bytes)| bytes);
        }
        let reading = self.census.read(&self.images.file_of(&volume.record)).ok()?.into_copied();
        let bytes = self.census.cost([&reading]).firm_bytes;
        if known.is_some() || reading.has_more_ranges_than(MANY_RANGES) {
            self.estimates.lock().insert(volume.record.volume.clone(), (begun, bytes));
        }
        Some(bytes)
    }
}
