//! The pool's space. Files are sparse, so free space is what is not promised to a volume or a snapshot yet.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::PoisonError;

use appliance::{BackendError, Capacity, FenceNumber};
use state_machine::VolumeId;

use super::Pool;
use crate::records::{SnapshotRecord, VolumeRecord};
use crate::store::{Usage, VolumeImage};

/// The part of the file system that is never promised: records and the extent maps of fragmented files need it.
pub(super) const RESERVE_PERCENT: u64 = 2;

impl Usage {
    pub(super) fn reserve_bytes(self) -> u64 {
        self.size_bytes / 100 * RESERVE_PERCENT
    }

    fn is_full(self) -> bool {
        self.writable_bytes < self.reserve_bytes()
    }

    /// What volumes and snapshots may occupy, if their files have `written_bytes` and other files `other_bytes`.
    fn space_bytes(self, written_bytes: u64, other_bytes: u64) -> u64 {
        // With overcommitment, the limit alone would admit new volumes to a full file system.
        if self.is_full() {
            return 0;
        }
        // A shared block was counted for each of its files, which hides whatever else takes space.
        let found_bytes = self.writable_bytes.saturating_add(written_bytes);
        found_bytes.saturating_sub(self.reserve_bytes()).min(self.most_space_bytes(other_bytes))
    }

    /// The most that [`Usage::space_bytes`] can be. It does not depend on what is free at the moment.
    fn most_space_bytes(self, other_bytes: u64) -> u64 {
        (self.size_bytes - self.own_bytes).saturating_sub(other_bytes).saturating_sub(self.reserve_bytes())
    }

    /// Whether the reserve covers the difference, whoever has written or freed it.
    fn is_close_to(self, other: Self) -> bool {
        (self.size_bytes, self.is_full()) == (other.size_bytes, other.is_full())
            && self.writable_bytes.abs_diff(other.writable_bytes) <= self.reserve_bytes() / 4
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    /// What all volumes and snapshots occupy once the volumes are full and no block is shared any more. Of an expendable
    /// snapshot, only its share counts.
    promised_bytes: u64,
    /// The snapshots' part of that.
    snapshot_bytes: u64,
    /// What read-only restores have written, as far as the pool could not have promised it without overcommitment.
    overdraft_bytes: u64,
    /// The largest allowed sum.
    limit_bytes: u64,
    usage: Usage,
    /// The settings from which the limit was computed.
    overcommit_percent: u32,
    capacity_bytes: Option<u64>,
}

impl Space {
    pub(crate) fn free_bytes(self) -> u64 {
        self.limit_bytes.saturating_sub(self.promised_bytes)
    }

    pub(crate) fn limit_bytes(self) -> u64 {
        self.limit_bytes
    }

    pub(super) fn is_overdrawn_by_restores(self) -> bool {
        self.usage.spare_bytes().is_none() && self.overdraft_bytes > self.usage.allowance_bytes()
    }

    /// Counts a new volume.
    pub(super) fn promise_volume(&mut self, bytes: u64) {
        self.promised_bytes = self.promised_bytes.saturating_add(bytes);
    }

    /// Counts a new snapshot's data.
    pub(super) fn promise(&mut self, bytes: u64) {
        self.promised_bytes = self.promised_bytes.saturating_add(bytes);
        self.snapshot_bytes = self.snapshot_bytes.saturating_add(bytes);
    }

    /// [`Space::check`] for a snapshot that reserves `needed_bytes`. An expendable one must not be given up at once.
    pub(super) fn check_snapshot(self, needed_bytes: u64, is_expendable: bool) -> Result<(), BackendError> {
        if is_expendable && self.usage.spare_bytes().is_none() {
            let [writable, margin] = [self.usage.writable_bytes, self.usage.margin_bytes()].map(size);
            return Err(BackendError::full(format!(
                "the file system has {writable} left, and a snapshot with reservedPercent needs {margin}; enlarge the pool"
            )));
        }
        self.check(needed_bytes)
    }

    /// Fails with the figures and the remedy unless `needed_bytes` can be promised.
    pub(super) fn check(self, needed_bytes: u64) -> Result<(), BackendError> {
        if needed_bytes <= self.free_bytes() {
            return Ok(());
        }
        let (needed, left) = (size(needed_bytes), size(self.free_bytes()));
        Err(BackendError::full(format!("{needed} are needed, and {left} are left: {}", self.why_short())))
    }

    pub(crate) fn why_short(self) -> String {
        if self.capacity_bytes.is_none() && self.usage.is_full() {
            return "the pool's file system is full; delete volumes or snapshots, or enlarge it".to_owned();
        }
        let [limit, volumes, snapshots] =
            [self.limit_bytes, self.promised_bytes - self.snapshot_bytes, self.snapshot_bytes].map(size);
        let or_capacity = if self.capacity_bytes.is_some() { " or capacity_bytes" } else { "" };
        format!(
            "of {limit}, volumes have {volumes} and snapshots have set aside {snapshots}; delete some, enlarge the pool, \
             or raise overcommit_percent (now {}){or_capacity} on the server",
            self.overcommit_percent
        )
    }

    pub(crate) fn capacity(self) -> Capacity {
        Capacity {
            total_bytes: self.capacity_bytes.unwrap_or(self.usage.size_bytes),
            free_bytes: self.free_bytes(),
            writable_bytes: self.usage.writable_bytes,
            snapshot_bytes: self.snapshot_bytes,
        }
    }
}

pub(crate) fn size(bytes: u64) -> String {
    let (unit, shift) = if bytes >> 30 > 0 { ("GiB", 30) } else { ("MiB", 20) };
    format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift))
}

impl Pool {
    pub fn capacity(&self) -> Result<Capacity, BackendError> {
        self.refresh_restores()?;
        let _lock = self.records.lock_for_reading()?;
        self.config.reload();
        let space = self.measure()?;
        self.remember_space(self.records.fence()?, Some(space));
        Ok(space.capacity())
    }

    /// For what the server writes itself. With overcommitment, that must not fill the pool under the guests.
    pub(super) fn check_writable(&self, needed_bytes: u64) -> io::Result<()> {
        let usage = self.store.usage()?;
        let left_bytes = usage.writable_bytes.saturating_sub(usage.reserve_bytes());
        if needed_bytes <= left_bytes {
            return Ok(());
        }
        let [needed, left] = [needed_bytes, left_bytes].map(size);
        let problem =
            format!("{needed} are to be written, and the file system has {left} left; enlarge the pool");
        Err(io::Error::new(io::ErrorKind::StorageFull, problem))
    }

    /// The space that the data of one volume takes, or of each. It is only shown, so it takes no lock, which would delay cuts.
    pub fn written_bytes(&self, only: Option<&VolumeId>) -> Result<BTreeMap<VolumeId, u64>, BackendError> {
        let records = match only {
            Some(volume) => Vec::from_iter(self.readable_record(volume)?),
            None => self.records.volumes()?,
        };
        let written = |record: VolumeRecord| {
            let stored = self.store.find(&self.file_of(&record)).ok()??;
            Some((record.volume, stored.data_bytes()))
        };
        Ok(records.into_iter().filter_map(written).collect())
    }

    /// Reloads the settings. Returns the remembered space, unless they, the file system or another process have changed it.
    pub(super) fn space_after(&self, last_change: FenceNumber) -> Option<Space> {
        self.config.reload();
        let (number, space) = (*self.space.lock().unwrap_or_else(PoisonError::into_inner))?;
        let is_current = number == last_change
            && space.overcommit_percent == self.config.overcommit_percent
            && space.capacity_bytes == self.config.capacity_bytes
            && self.store.usage().is_ok_and(|usage| usage.is_close_to(space.usage));
        is_current.then_some(space)
    }

    pub(super) fn remember_space(&self, last_change: FenceNumber, space: Option<Space>) {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner) = space.map(|space| (last_change, space));
    }

    /// Measures the space unless it is known.
    pub(super) fn known<'a>(&self, space: &'a mut Option<Space>) -> io::Result<&'a mut Space> {
        Ok(match space {
            Some(known) => known,
            None => space.insert(self.measure()?),
        })
    }

    pub(crate) fn measure(&self) -> io::Result<Space> {
        let snapshots = self.records.snapshots()?;
        let unlisted_bytes = self.records.bytes_of_other_snapshots(&*self.store, &snapshots)?;
        let survey = self.survey()?;
        let members = snapshots.iter().flat_map(SnapshotRecord::members).filter(|one| !self.is_given_up(one));
        let restores = self.space_of_restores(&survey)?;
        let reserved = BTreeSet::from_iter(members.chain(restores.origins));
        let unlisted_bytes = unlisted_bytes.saturating_add(restores.base_bytes);
        let snapshot_bytes =
            reserved.iter().map(|one| one.reserved_bytes).fold(unlisted_bytes, u64::saturating_add);
        let mut promised_bytes = snapshot_bytes.saturating_add(restores.own_bytes);
        let mut written_bytes = promised_bytes;
        for VolumeImage { stored, growing_to_bytes, is_inside, .. } in
            survey.recorded.iter().chain(&survey.unrecorded).filter(|image| image.origin.is_none())
        {
            promised_bytes = promised_bytes
                .saturating_add(stored.size_bytes.max(stored.allocated_bytes).max(*growing_to_bytes));
            if *is_inside {
                written_bytes = written_bytes.saturating_add(stored.allocated_bytes);
            }
        }
        let usage = self.store.usage()?;
        let (overcommit_percent, capacity_bytes) =
            (self.config.overcommit_percent, self.config.capacity_bytes);
        let space_bytes =
            capacity_bytes.unwrap_or_else(|| usage.space_bytes(written_bytes, survey.other_bytes));
        let limit_bytes =
            space_bytes.saturating_add((space_bytes / 100).saturating_mul(overcommit_percent.into()));
        let most_bytes = usage.most_space_bytes(survey.other_bytes).min(capacity_bytes.unwrap_or(u64::MAX));
        let overdraft_bytes = promised_bytes.saturating_sub(most_bytes).min(restores.own_bytes);
        Ok(Space {
            promised_bytes,
            snapshot_bytes,
            overdraft_bytes,
            limit_bytes,
            usage,
            overcommit_percent,
            capacity_bytes,
        })
    }

    /// Gives a pool of an earlier release, or a copy of a pool, what keeps its space in bounds: the ballast, and the limit for
    /// copy-on-write of the volumes that are attached already.
    pub(super) fn renew_provisions(&self) {
        self.records.fill_ballast();
        self.provided.call_once(|| {
            for export in self.records.all_exports().unwrap_or_default() {
                if let Ok(Some(record)) = self.records.volume(&export.volume)
                    && self.intact_file(&record).is_ok()
                    && let Err(error) = self.store.limit_space(&self.file_of(&record))
                {
                    tracing::warn!(%error, "cannot limit the space for copy-on-write");
                }
            }
        });
    }
}
