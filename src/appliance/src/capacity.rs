//! A pool's space. A server admits volumes by these figures, and the controllers choose between pools by them.

use crate::TrashTotals;

/// The part of a file system that is never promised: records and the extent maps of fragmented files need it.
pub const RESERVE_PERCENT: u64 = 2;
/// A pool with less unwritten space is nearly full, as for the alert.
pub const NEARLY_FULL_PERCENT: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity {
    pub total_bytes: u64,
    /// What can be promised to new volumes.
    pub free_bytes: u64,
    /// What is not written yet. Writes to thin volumes fail when this is used up.
    pub writable_bytes: u64,
    /// What can be promised, and also be written at once.
    pub preallocatable_bytes: u64,
    /// What is promised to volumes. RouterOS and a server before 0.4.0 do not say.
    pub volume_bytes: Option<u64>,
    /// What is set aside for snapshots.
    pub snapshot_bytes: u64,
    /// A server of 0.4.0 counts all of its space as free and as unwritten. `None` for a server before 0.4.0, and for RouterOS while its trash is empty.
    pub trash: Option<TrashTotals>,
}

impl Capacity {
    /// A pool whose volumes take their space when they are created. It cannot preallocate.
    pub fn allocated(total_bytes: u64, free_bytes: u64) -> Self {
        Self {
            total_bytes,
            free_bytes,
            writable_bytes: free_bytes,
            preallocatable_bytes: 0,
            volume_bytes: None,
            snapshot_bytes: 0,
            trash: None,
        }
    }

    /// The largest volume that the pool admits.
    pub fn room_bytes(self, is_preallocated: bool) -> u64 {
        if is_preallocated { self.preallocatable_bytes } else { self.free_bytes }
    }

    /// The largest volume for which no entry of the trash has to go.
    pub fn room_beside_trash_bytes(self, is_preallocated: bool) -> u64 {
        let yielding_bytes = self.trash.map_or(0, |trash| trash.bytes.saturating_sub(trash.held_bytes));
        self.free_bytes.saturating_sub(yielding_bytes).min(self.room_bytes(is_preallocated))
    }

    /// The figures once further volumes exist, which may all be preallocated.
    #[must_use]
    pub fn less(self, bytes: u64) -> Self {
        Self {
            free_bytes: self.free_bytes.saturating_sub(bytes),
            preallocatable_bytes: self.preallocatable_bytes.saturating_sub(bytes),
            ..self
        }
    }

    pub fn is_nearly_full(self) -> bool {
        self.writable_bytes < self.total_bytes / 100 * NEARLY_FULL_PERCENT
    }

    /// Whether the pool promises more than it can write, and would soon fail the writes of such a volume.
    pub fn is_risky_for(self, bytes: u64) -> bool {
        self.free_bytes > self.writable_bytes && (self.is_nearly_full() || bytes > self.writable_bytes)
    }
}
