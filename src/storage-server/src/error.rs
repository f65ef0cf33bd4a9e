//! Why an operation on the pool has failed. The variant decides whether the controllers retry; the text is for people.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use appliance::BackendError;
use rustix::io::Errno;
use types::SnapshotId;

use crate::durable::errno_of;

pub(crate) type Result<T, E = PoolError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum PoolError {
    /// The pool or the kernel does not match the request. A retry does not help.
    #[error("{0}")]
    Conflict(String),
    /// It affects only the record's own object.
    #[error("the record {} is damaged: {cause}", path.display())]
    Damaged { path: PathBuf, cause: String },
    #[error(
        "snapshot {0} was given up, because the pool ran short of space; delete it and its read-only restores, and repeat the \
         backup when the pool has more room or is written less"
    )]
    GivenUp(SnapshotId),
    /// With the figures or the remedy.
    #[error("{0}")]
    Full(String),
    /// A retry may succeed.
    #[error("{0}")]
    Failed(String),
    #[error("the caller has given the request up, or the pool is being closed")]
    Abandoned,
    /// An error of the kernel or of a tool, with the kind that the kernel gave it.
    #[error(transparent)]
    System(#[from] io::Error),
}

impl PoolError {
    pub(crate) fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. })
    }

    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Full(_))
            || self.is_system(ErrorKind::StorageFull)
            || self.is_system(ErrorKind::QuotaExceeded)
    }

    /// Whether this process lacks descriptors or memory, so that the error says nothing about the file.
    pub(crate) fn is_of_process(&self) -> bool {
        let Self::System(error) = self else { return false };
        matches!(errno_of(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
    }

    pub(crate) fn is_system(&self, kind: ErrorKind) -> bool {
        matches!(self, Self::System(error) if error.kind() == kind)
    }

    /// The same kind of error, as a part of `work`.
    pub(crate) fn during(self, work: &str) -> Self {
        let text = format!("{work}: {self}");
        match self {
            Self::Conflict(_) | Self::Damaged { .. } | Self::GivenUp(_) => Self::Conflict(text),
            Self::Full(_) => Self::Full(text),
            Self::Failed(_) | Self::Abandoned => Self::Failed(text),
            Self::System(error) => Self::System(io::Error::new(error.kind(), text)),
        }
    }
}

impl From<Errno> for PoolError {
    fn from(error: Errno) -> Self {
        Self::System(error.into())
    }
}

impl From<PoolError> for BackendError {
    fn from(error: PoolError) -> Self {
        match error {
            PoolError::Conflict(reason) => Self::Conflict { reason },
            PoolError::GivenUp(_) => Self::conflict(error.to_string()),
            PoolError::Damaged { .. } => Self::rejected(error.to_string()),
            PoolError::Full(detail) => Self::Full { detail },
            PoolError::Failed(_) | PoolError::Abandoned => Self::unavailable(error.to_string()),
            PoolError::System(error) => error.into(),
        }
    }
}

/// For callers that only show it.
impl From<PoolError> for io::Error {
    fn from(error: PoolError) -> Self {
        Self::other(error)
    }
}
