//! The persistent store of one replica: Raft log, vote, snapshots and identity (`docs/design.md`, Storage).
//!
//! Once a write is acknowledged to openraft, it is on disk and survives a power cut. Only this package knows
//! sled, so the engine can be replaced without changes elsewhere.
//!
//! | file or directory | content |
//! |---|---|
//! | `FORMAT` | the version of the layout, as text |
//! | `identity` | replica ID, name, cluster ID, whether the replica was removed ([`Identity`]) |
//! | `lost` | exists if the disk was set back to an earlier state: what is missing |
//! | `abandoned` | exists if the next start must delete everything else: the reason |
//! | `log/` | sled: entries, vote, purge marker, committed log ID ([`LogStore`]) |
//! | `snapshots/` | one file per snapshot ([`MachineStore`]) |

mod error;
mod files;
mod format;
#[cfg(test)]
mod golden;
mod identity;
mod log;
mod machine;
mod recover;
mod snapshot;
mod store;
mod sync;
mod types;
mod writer;

pub use error::StorageError;
pub use format::{MAX_ENTRY_BYTES, MAX_STATE_BYTES};
pub use identity::Identity;
pub use log::{LogStore, check_entry_size, check_membership_size};
pub use machine::{MachineStore, hash_of};
pub use store::{Store, set_aside};
#[doc(hidden)]
pub use sync::disable_sync;
pub use types::{
    LogEntry, LogId, Membership, Proposal, ReplicaNode, SnapshotMeta, StoredMembership, TypeConfig, Vote,
    vote_needs_sync,
};
pub use writer::LogStats;
