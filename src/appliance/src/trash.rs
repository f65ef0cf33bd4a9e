//! What a server keeps for a while: deleted volumes and snapshots, and the data that a replacement has taken out of a volume.

use std::time::Duration;

use types::{AppliancePath, CopySource, SnapshotId, VolumeId};

pub const DEFAULT_TRASH_SECONDS: u32 = 24 * 3_600;
/// Of one pool. An entry of the tenant with the most entries makes way for a further one.
pub const MAX_TRASH_ENTRIES: usize = 10_000;
/// A longer label is neither stored nor read.
pub const MAX_LABEL_BYTES: usize = 4_096;
/// The same for [`Keeping::details`].
pub const MAX_DETAILS_BYTES: usize = 65_536;
const SNAPSHOT_PREFIX: &str = "snapshot-";

/// How removed data is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Keeping {
    /// `None` means [`DEFAULT_TRASH_SECONDS`], and 0 not at all.
    pub seconds: Option<u32>,
    /// A [`types::TrashLabel`] as JSON, or empty. The server does not read it, so it may be older than the controllers.
    pub label: String,
    /// What is needed to bring one entry back, and is too large for a list. A server before 0.5.0 drops it.
    pub details: String,
    /// See [`Requester::tenant`].
    pub tenant: String,
}

/// Who asks for space. It decides only what the trash gives way to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requester {
    /// The namespace in Kubernetes; empty if that is unknown.
    pub tenant: String,
    /// A running VM may be waiting for it, as for the claim with its TPM state in a migration. The trash never causes its refusal.
    pub is_urgent: bool,
}

/// What an entry was.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum EntryKind {
    #[default]
    Volume,
    /// A single snapshot, or one member of a group. The time is in ms since 1970.
    Snapshot { id: SnapshotId, taken_at_ms: u64 },
    /// What a volume had before a [`Replacement`].
    Replaced,
    /// The same, while the replacement is only prepared. The volume cannot be attached.
    Replacing,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrashEntry {
    /// A random one, with which the volume comes back. So no late request about the deleted volume can reach it.
    pub id: VolumeId,
    pub kind: EntryKind,
    /// The volume that had the data, and its directory; `None` if the entry's record is damaged.
    pub former: Option<(VolumeId, AppliancePath)>,
    pub size_bytes: u64,
    /// With the blocks that it shares.
    pub data_bytes: u64,
    /// What the pool could promise in addition without this entry. `None` while the server is counting, and before 0.5.0.
    pub frees_bytes: Option<u64>,
    /// Since 1970.
    pub deleted_at_ms: u64,
    /// `None` once it is undeleted. The entry then only keeps the label, until the volume has its claim.
    pub left: Option<Duration>,
    /// For this long, a request that needs its room is refused.
    pub held_for: Duration,
    /// Its data is gone. It stays listed until it is purged, or its time is over.
    pub early_removal: Option<EarlyRemoval>,
    pub label: String,
    /// Empty in a list of all entries.
    pub details: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EarlyRemoval {
    /// Since 1970.
    pub at_ms: u64,
    /// Completes "it was removed because".
    pub reason: String,
}

/// The ID with which a snapshot comes back from the entry with this ID.
pub fn snapshot_of_entry(entry: &VolumeId) -> SnapshotId {
    let same_uuid = entry.uuid().and_then(|uuid| SnapshotId::parse(&format!("{SNAPSHOT_PREFIX}{uuid}")).ok());
    same_uuid.unwrap_or_else(|| SnapshotId::for_name(&entry.to_name()))
}

/// The entry from which this snapshot has come, if it was undeleted.
pub fn entry_of_snapshot(snapshot: &SnapshotId) -> Option<VolumeId> {
    let uuid = snapshot.as_str().strip_prefix(SNAPSHOT_PREFIX)?;
    VolumeId::parse(&format!("{}{uuid}", VolumeId::PREFIX)).ok()
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrashTotals {
    /// The number of entries with data.
    pub volumes: u64,
    /// Their blocks, each counted once, without those that a snapshot has too.
    pub bytes: u64,
    /// The part of `bytes` that young entries hold. The rest is a part of [`crate::Capacity::free_bytes`], so a volume which
    /// takes it ends old entries. 0 before 0.5.0.
    pub held_bytes: u64,
    /// Of entries that had to make room, since the server's service has started.
    pub early_removals: u64,
    /// The entries that are listed with an [`EarlyRemoval`] now.
    pub listed_removals: u64,
    /// No entry gives way, not even to an urgent request.
    pub is_firm: bool,
}

/// Gives a volume other data. The volume keeps its ID and its size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    /// Of the entry that gets the volume's present data. It is never used twice.
    pub id: VolumeId,
    pub source: ImageSource,
    /// The data is kept for at least [`DEFAULT_TRASH_SECONDS`].
    pub keeping: Keeping,
}

/// Data that can be copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageSource {
    Live(CopySource),
    /// An entry of the trash. A replacement uses it up, unless it is a snapshot.
    Entry(VolumeId),
}
