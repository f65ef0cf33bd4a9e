//! Errors of the store.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;
use uuid::Uuid;

/// Why the store cannot be opened or written. A retry on the same directory does not help.
#[derive(Debug, Error)]
pub enum StorageError {
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// A verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{} is in use by another process; a replica's directory belongs to one process at a time", path.display())]
    Locked { path: PathBuf },
    /// The directory has a format that this program does not support.
    #[error(
        "{} says {found:?}, this program reads {supported:?}; start the version that wrote it, \
         or empty the directory to let the replica join as a new member", path.display()
    )]
    UnknownFormat {
        path: PathBuf,
        /// Its content, shortened.
        found: String,
        supported: &'static str,
    },
    /// The data is intact, and this program has no rules for it.
    #[error("{} has an {problem}", path.display())]
    UnsupportedLedger { path: PathBuf, problem: String },
    /// The content differs from what was written.
    #[error(
        "{} is damaged: {problem}. If a quorum of the other replicas is healthy, empty this replica's \
         directory to let it join as a new member", path.display()
    )]
    Damaged { path: PathBuf, problem: String },
    /// The directory belongs to another replica.
    #[error(
        "{} belongs to {owner} (replica {replica_id}), but this replica is {name}. \
         If the replicas' volumes were swapped, swap them back; otherwise empty this directory to let {name} \
         join as a new member", path.display()
    )]
    OtherReplica {
        path: PathBuf,
        replica_id: u64,
        /// The name of that replica.
        owner: String,
        /// The name of this replica.
        name: String,
    },
    #[error("{what} has {size_bytes} bytes, more than the limit of {limit_bytes}")]
    TooLarge { what: &'static str, size_bytes: u64, limit_bytes: u64 },
    /// A value cannot be encoded: a bug in its type.
    #[error("cannot encode {what}: {problem}")]
    Encoding { what: &'static str, problem: String },
    /// The cluster of a replica cannot be changed.
    #[error("this replica belongs to cluster {present} and cannot join {requested}")]
    OtherCluster { present: Uuid, requested: Uuid },
}

impl StorageError {
    /// For `map_err` on an `io::Error`.
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }

    pub(crate) fn damaged(path: &Path, problem: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), problem: problem.into() }
    }
}

/// openraft's storage traits need `io::Error`.
impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Io { ref source, .. } => Self::new(source.kind(), error.to_string()),
            StorageError::TooLarge { .. } => Self::new(io::ErrorKind::InvalidInput, error),
            StorageError::Damaged { .. } => Self::new(io::ErrorKind::InvalidData, error),
            StorageError::Locked { .. }
            | StorageError::OtherReplica { .. }
            | StorageError::UnknownFormat { .. }
            | StorageError::UnsupportedLedger { .. }
            | StorageError::Encoding { .. }
            | StorageError::OtherCluster { .. } => Self::other(error),
        }
    }
}
