//! What is promised at one moment, and what can still be. There is no IO here.

use appliance::{BackendError, Capacity, TrashTotals};

use crate::pool::usage::size;
use crate::records::reserved_bytes;
use crate::store::Usage;

#[derive(Debug)]
pub(crate) struct Account {
    /// What all volumes and snapshots occupy once the volumes are full and no block is shared any more. Of an expendable
    /// snapshot, only its share counts.
    pub(super) promised_bytes: u64,
    /// The volumes' and the snapshots' parts of that.
    pub(super) volume_bytes: u64,
    pub(super) snapshot_bytes: u64,
    /// What read-only restores have written, as far as the pool could not have promised it without overcommitment.
    pub(super) overdraft_bytes: u64,
    /// See [`Space::unfinished_bytes`](super::Space::unfinished_bytes).
    pub(super) unfinished_bytes: u64,
    /// The largest allowed sum.
    pub(super) limit_bytes: u64,
    /// The same, whatever is free at the moment.
    pub(super) steady_limit_bytes: u64,
    /// With the space of the trash as unwritten.
    pub(super) usage: Usage,
    pub(super) trash: TrashTotals,
    /// The settings from which the limit was computed.
    pub(super) overcommit_percent: u32,
    pub(super) capacity_bytes: Option<u64>,
    pub(super) how_to_enlarge: String,
}

impl Account {
    pub(super) fn free_bytes(&self) -> u64 {
        let withheld_bytes = if planted::is(planted::Bug::TrashIsNotFree) { self.trash.bytes } else { 0 };
        self.limit_bytes.saturating_sub(self.promised_bytes).saturating_sub(withheld_bytes)
    }

    /// At least [`Account::free_bytes`], which is too low while the file system frees a removed file.
    pub(super) fn unpromised_bytes(&self) -> u64 {
        self.steady_limit_bytes.saturating_sub(self.promised_bytes)
    }

    pub(crate) fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    pub(crate) fn is_overdrawn_by_restores(&self) -> bool {
        self.usage.spare_bytes().is_none() && self.overdraft_bytes > self.usage.allowance_bytes()
    }

    /// Returns the share of a snapshot whose members have this much data. An expendable one gets a smaller share if no more can be
    /// promised, as it can be given up anyway. It must not be given up at once.
    pub(crate) fn admit_snapshot(
        &self,
        data_bytes: &[u64],
        percent: Option<u8>,
    ) -> Result<Option<u8>, BackendError> {
        let needed_bytes = |percent| {
            data_bytes.iter().map(|bytes| reserved_bytes(*bytes, percent)).fold(0, u64::saturating_add)
        };
        let Some(wanted) = percent else { return self.check(needed_bytes(None)).map(|()| None) };
        if self.usage.spare_bytes().is_none() {
            let writable = size(self.usage.writable_bytes);
            let margin = size(self.usage.margin_bytes());
            return Err(BackendError::full(format!(
                "the file system has {writable} left, and a snapshot with reservedPercent needs {margin}; {}",
                self.how_to_enlarge
            )));
        }
        Ok(Some((1..=wanted).rfind(|percent| needed_bytes(Some(*percent)) <= self.free_bytes()).unwrap_or(0)))
    }

    /// Fails with the figures and the remedy unless `needed_bytes` can be promised.
    pub(crate) fn check(&self, needed_bytes: u64) -> Result<(), BackendError> {
        if needed_bytes <= self.free_bytes() {
            return Ok(());
        }
        let needed = size(needed_bytes);
        let left = size(self.free_bytes());
        Err(BackendError::full(format!("{needed} are needed, and {left} are left: {}", self.why_short())))
    }

    pub(crate) fn why_short(&self) -> String {
        if self.capacity_bytes.is_none() && self.usage.is_full() {
            return format!(
                "the pool's file system is full; delete volumes or snapshots, or {}",
                self.how_to_enlarge
            );
        }
        let limit = size(self.limit_bytes);
        let volumes = size(self.promised_bytes - self.snapshot_bytes);
        let snapshots = size(self.snapshot_bytes);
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
