//! The terms in which controllers and appliances deal with each other: volumes, exports, snapshots, the fence and the pool's
//! identity. `backend` has the clients, `storage-server` a server. There is no IO here.

mod blocks;
mod capacity;
mod error;
mod exports;
mod fence;
mod identity;
mod inventory;
pub mod messages;
pub mod pair;
mod remedy;
pub mod rules;
mod snapshots;
mod trash;
mod volumes;

pub use blocks::{BlockPage, BlockQuery};
pub use capacity::{Capacity, NEARLY_FULL_PERCENT, RESERVE_PERCENT};
pub use error::BackendError;
pub use exports::{ExportSpec, ExportStatus, Host, HostLogin, IssuedKey, KeyChange};
pub use fence::{FenceIssuer, FenceNumber, MAX_TERM};
pub use identity::{AFTER_A_LOSS, Claim, Claimant, PoolIdentity};
pub use inventory::{ExportId, ExportReport, Inventory};
pub use remedy::{POOL_USER_PREFIX, Remedy, Site};
pub use snapshots::{SnapshotSpec, StoredSnapshot};
pub use trash::{
    DEFAULT_TRASH_SECONDS, EarlyRemoval, EntryKind, ImageSource, Keeping, MAX_DETAILS_BYTES, MAX_LABEL_BYTES,
    MAX_TRASH_ENTRIES, Replacement, Requester, TrashEntry, TrashTotals, entry_of_snapshot, snapshot_of_entry,
};
pub use volumes::{
    Disk, DiskSpec, Presence, Written, file_path, parse_driver_volume, volume_of_file, volume_of_file_name,
};

/// The first line that the storage server prints. The number is the version of the protocol.
pub const GREETING: &str = "rds-csi storage-server 1";
/// What an SSH login runs on the storage server. The package installs it.
pub const SERVE_COMMAND: &str = "sudo -n /usr/lib/rds-csi/serve";
