//! The pool's space. Files are sparse, so free space is what is not promised to a volume or a snapshot yet. It is computed from
//! the sums in the [index](super::index).

use std::collections::BTreeMap;

use appliance::{BackendError, Capacity, RESERVE_PERCENT, TrashTotals};
use state_machine::VolumeId;

use super::Pool;
use super::index::Surroundings;
use crate::caller;
use crate::error::{PoolError, Result};
use crate::records::reserved_bytes;
use crate::store::Usage;

/// Guests go on writing while a snapshot is given up, so the margin of a small pool is this, up to [`MAX_MARGIN_PERCENT`].
const MIN_MARGIN_BYTES: u64 = 1 << 30;
const MAX_MARGIN_PERCENT: u64 = 10;

impl Usage {
    pub(super) fn reserve_bytes(self) -> u64 {
        self.size_bytes / 100 * RESERVE_PERCENT
    }

    /// Below this much unwritten space, the pool is *short*, and snapshots are given up.
    pub(super) fn margin_bytes(self) -> u64 {
        let percent = self.size_bytes / 100;
        MIN_MARGIN_BYTES.clamp(percent * 2 * RESERVE_PERCENT, percent * MAX_MARGIN_PERCENT)
    }

    /// What can be written before the margin is reached; `None` if it is.
    pub(super) fn spare_bytes(self) -> Option<u64> {
        self.writable_bytes.checked_sub(self.margin_bytes())
    }

    /// What the server may write itself.
    fn preallocatable_bytes(self) -> u64 {
        self.writable_bytes.saturating_sub(self.reserve_bytes())
    }

    /// As if the trash were empty. It is too much by the blocks that the trash shares.
    fn without_trash(self, trash_bytes: u64) -> Self {
        Self { writable_bytes: self.writable_bytes.saturating_add(trash_bytes).min(self.size_bytes), ..self }
    }

    fn is_full(self) -> bool {
        self.writable_bytes < self.reserve_bytes()
    }

    /// What volumes and snapshots may occupy, if their files have `written_bytes` and other files `other_bytes`.
    fn space_bytes(self, written_bytes: u64, other_bytes: u64, around: &Surroundings) -> u64 {
        // With overcommitment, the limit alone would admit new volumes to a full file system.
        if self.is_full() {
            return 0;
        }
        // What guests have written since their files were read is in neither figure.
        let found_bytes = self.writable_bytes.saturating_add(written_bytes).max(around.found_bytes);
        // A shared block was counted for each of its files, which hides whatever else takes space.
        found_bytes.saturating_sub(self.reserve_bytes()).min(self.most_space_bytes(other_bytes))
    }

    /// The most that [`Usage::space_bytes`] can be. It does not depend on what is free at the moment.
    fn most_space_bytes(self, other_bytes: u64) -> u64 {
        (self.size_bytes - self.own_bytes).saturating_sub(other_bytes).saturating_sub(self.reserve_bytes())
    }
}

#[derive(Debug)]
pub(crate) struct Space {
    /// What all volumes and snapshots occupy once the volumes are full and no block is shared any more. Of an expendable
    /// snapshot, only its share counts.
    promised_bytes: u64,
    /// The volumes' and the snapshots' parts of that.
    volume_bytes: u64,
    snapshot_bytes: u64,
    /// What read-only restores have written, as far as the pool could not have promised it without overcommitment.
    overdraft_bytes: u64,
    /// See [`Pool::unfinished_bytes`].
    unfinished_bytes: u64,
    /// The largest allowed sum.
    limit_bytes: u64,
    /// The same, whatever is free at the moment.
    steady_limit_bytes: u64,
    /// With the space of the trash as unwritten.
    usage: Usage,
    trash: TrashTotals,
    /// The settings from which the limit was computed.
    overcommit_percent: u32,
    capacity_bytes: Option<u64>,
    how_to_enlarge: String,
}

impl Space {
    pub(crate) fn free_bytes(&self) -> u64 {
        let withheld_bytes = if planted::is(planted::Bug::TrashIsNotFree) { self.trash.bytes } else { 0 };
        self.limit_bytes.saturating_sub(self.promised_bytes).saturating_sub(withheld_bytes)
    }

    /// At least [`Space::free_bytes`], which is too low while the file system frees a removed file.
    pub(super) fn unpromised_bytes(&self) -> u64 {
        self.steady_limit_bytes.saturating_sub(self.promised_bytes)
    }

    pub(crate) fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    pub(super) fn is_overdrawn_by_restores(&self) -> bool {
        self.usage.spare_bytes().is_none() && self.overdraft_bytes > self.usage.allowance_bytes()
    }

    /// Returns the share of a snapshot whose members have this much data. An expendable one gets a smaller share if no more can be
    /// promised, as it can be given up anyway. It must not be given up at once.
    pub(super) fn admit_snapshot(
        &self,
        data_bytes: &[u64],
        percent: Option<u8>,
    ) -> Result<Option<u8>, BackendError> {
        let needed_bytes = |percent| {
            data_bytes.iter().map(|bytes| reserved_bytes(*bytes, percent)).fold(0, u64::saturating_add)
        };
        let Some(wanted) = percent else { return self.check(needed_bytes(None)).map(|()| None) };
        if self.usage.spare_bytes().is_none() {
            let [writable, margin] = [self.usage.writable_bytes, self.usage.margin_bytes()].map(size);
            return Err(BackendError::full(format!(
                "the file system has {writable} left, and a snapshot with reservedPercent needs {margin}; {}",
                self.how_to_enlarge
            )));
        }
        Ok(Some((1..=wanted).rfind(|percent| needed_bytes(Some(*percent)) <= self.free_bytes()).unwrap_or(0)))
    }

    /// Fails with the figures and the remedy unless `needed_bytes` can be promised.
    pub(super) fn check(&self, needed_bytes: u64) -> Result<(), BackendError> {
        if needed_bytes <= self.free_bytes() {
            return Ok(());
        }
        let (needed, left) = (size(needed_bytes), size(self.free_bytes()));
        Err(BackendError::full(format!("{needed} are needed, and {left} are left: {}", self.why_short())))
    }

    pub(crate) fn why_short(&self) -> String {
        if self.capacity_bytes.is_none() && self.usage.is_full() {
            return format!(
                "the pool's file system is full; delete volumes or snapshots, or {}",
                self.how_to_enlarge
            );
        }
        let [limit, volumes, snapshots] =
            [self.limit_bytes, self.promised_bytes - self.snapshot_bytes, self.snapshot_bytes].map(size);
        let or_capacity = if self.capacity_bytes.is_some() { " or capacity_bytes" } else { "" };
        format!(
            "of {limit}, volumes have {volumes} and snapshots have set aside {snapshots}; delete some, {}, \
             or raise overcommit_percent (now {}){or_capacity} on the server",
            self.how_to_enlarge, self.overcommit_percent
        )
    }

    pub(crate) fn capacity(&self) -> Capacity {
        Capacity {
            total_bytes: self.capacity_bytes.unwrap_or(self.usage.size_bytes),
            free_bytes: self.free_bytes(),
            writable_bytes: self.usage.writable_bytes,
            preallocatable_bytes: self
                .usage
                .preallocatable_bytes()
                .saturating_sub(self.unfinished_bytes)
                .min(self.free_bytes()),
            volume_bytes: Some(self.volume_bytes),
            snapshot_bytes: self.snapshot_bytes,
            trash: Some(self.trash),
        }
    }
}

pub(crate) fn size(bytes: u64) -> String {
    let (unit, shift) = if bytes >> 30 > 0 { ("GiB", 30) } else { ("MiB", 20) };
    format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift))
}

impl Pool {
    pub fn capacity(&self) -> Result<Capacity, BackendError> {
        self.update_index()?;
        self.config.reload();
        Ok(self.indexed_space()?.capacity())
    }

    /// For a decision to give up or refuse something, so the trash makes room first.
    pub(super) fn usage(&self) -> Result<Usage> {
        let usage = self.steady_usage()?;
        if usage.spare_bytes().is_some() || self.trash_bytes() == 0 {
            return Ok(usage);
        }
        // The trash's own thread reports an entry that cannot be removed.
        let _ = self.clear_margins();
        caller::check()?;
        self.steady_usage()
    }

    /// A figure below the margin is not a momentary one.
    pub(super) fn steady_usage(&self) -> Result<Usage> {
        Ok(self.store.steady_usage(&|usage| usage.spare_bytes().is_some())?)
    }

    /// What running preallocations have yet to write. Without overcommitment, their promises keep that free.
    pub(super) fn unfinished_bytes(&self) -> u64 {
        if self.config.overcommit_percent == 0 { 0 } else { narrow(self.index().sums().unfinished_bytes) }
    }

    /// For what the server writes itself, beside `other_bytes`. With overcommitment, that must not fill the pool under the guests.
    pub(super) fn check_writable(&self, needed_bytes: u64, other_bytes: u64) -> Result<()> {
        let left_bytes = |usage: Usage| usage.preallocatable_bytes().saturating_sub(other_bytes);
        let is_enough = |usage: Usage| needed_bytes <= left_bytes(usage);
        let mut usage = self.store.steady_usage(&is_enough)?;
        if !is_enough(usage) && is_enough(usage.without_trash(self.trash_bytes())) {
            self.make_room_until(&is_enough)?;
            usage = self.store.steady_usage(&is_enough)?;
        }
        let left_bytes = left_bytes(usage.without_trash(self.trash_bytes()));
        if needed_bytes <= left_bytes {
            return Ok(());
        }
        let [needed, left] = [needed_bytes, left_bytes].map(size);
        Err(PoolError::Full(format!(
            "{needed} are to be written, and the file system has {left} left; {}",
            self.config.how_to_enlarge()
        )))
    }

    /// The space that the data of one volume takes now, or that of each when it was last read.
    pub fn written_bytes(&self, only: Option<&VolumeId>) -> Result<BTreeMap<VolumeId, u64>, BackendError> {
        if let Some(volume) = only {
            let image = self
                .readable_record(volume)?
                .and_then(|record| self.store.find(&self.file_of(&record)).ok()?);
            return Ok(BTreeMap::from_iter(image.map(|image| (volume.clone(), image.data_bytes()))));
        }
        self.update_index()?;
        let volumes = self.index().volumes();
        Ok(volumes
            .into_iter()
            .filter_map(|(volume, entry)| Some((volume, entry.image()?.data_bytes())))
            .collect())
    }

    /// For a decision.
    pub(super) fn space(&self) -> Result<Space> {
        self.complete_index()?;
        self.indexed_space()
    }

    /// What the index has as written, with the reservations of snapshots.
    pub(super) fn written_in_all(&self) -> u64 {
        let sums = self.index().sums();
        narrow(sums.written_bytes + sums.snapshot_bytes).saturating_add(self.restores.own_bytes())
    }

    pub(crate) fn indexed_space(&self) -> Result<Space> {
        // First, so that an entry which goes meanwhile is in one of the figures.
        let trash = self.trash_totals();
        let (usage, written_bytes, own_bytes) = (
            self.steady_usage()?.without_trash(trash.bytes),
            self.written_in_all(),
            self.restores.own_bytes(),
        );
        let (sums, around) = {
            let index = self.index();
            (index.sums(), index.surroundings.clone())
        };
        let other_bytes = around.others.bytes(&*self.store);
        let promised_bytes = narrow(sums.volume_bytes + sums.snapshot_bytes).saturating_add(own_bytes);
        let (overcommit_percent, capacity_bytes) =
            (self.config.overcommit_percent, self.config.capacity_bytes);
        let space_bytes =
            capacity_bytes.unwrap_or_else(|| usage.space_bytes(written_bytes, other_bytes, &around));
        let most_bytes = usage.most_space_bytes(other_bytes).min(capacity_bytes.unwrap_or(u64::MAX));
        let overcommitted =
            |bytes: u64| bytes.saturating_add((bytes / 100).saturating_mul(overcommit_percent.into()));
        Ok(Space {
            promised_bytes,
            volume_bytes: narrow(sums.volume_bytes),
            unfinished_bytes: self.unfinished_bytes(),
            snapshot_bytes: narrow(sums.snapshot_bytes),
            overdraft_bytes: promised_bytes.saturating_sub(most_bytes).min(own_bytes),
            limit_bytes: overcommitted(space_bytes),
            steady_limit_bytes: overcommitted(capacity_bytes.unwrap_or(most_bytes)),
            usage,
            trash,
            overcommit_percent,
            capacity_bytes,
            how_to_enlarge: self.config.how_to_enlarge(),
        })
    }

    /// Gives a pool of an earlier release, or a copy of a pool, what keeps its space in bounds: the ballast, and the limit for
    /// copy-on-write of the volumes that are attached already.
    pub(super) fn renew_provisions(&self) {
        self.provided.call_once(|| {
            self.records.fill_ballast();
            let exported = self.index().exported();
            for recorded in exported.values().filter_map(|entry| entry.recorded.as_ref()) {
                if recorded.problem.is_none()
                    && let Err(error) = self.store.limit_space(&self.file_of(&recorded.record))
                {
                    tracing::warn!(%error, "cannot limit the space for copy-on-write");
                }
            }
        });
    }
}

pub(super) fn narrow(bytes: u128) -> u64 {
    bytes.try_into().unwrap_or(u64::MAX)
}
