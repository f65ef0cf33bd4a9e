use std::io::{self, ErrorKind};

use thiserror::Error;

/// Why an operation on an appliance failed. Callers branch on the variant; the text is for people.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BackendError {
    /// `detail` has the figures and the remedy, as far as the appliance gives them.
    #[error("the pool has not enough space: {detail}")]
    Full { detail: String },
    /// The appliance is unreachable, or its response is lost or cannot be parsed. Whether the operation took
    /// effect is unknown.
    #[error("the appliance is unavailable: {reason}")]
    Unavailable { reason: String },
    /// A later leader has taken over. This client can no longer make changes.
    #[error(
        "the pool has accepted term {highest}, which is later than this replica's term; if this lasts, it belongs \
         to another cluster: see `rds-csi ctl rebuild`"
    )]
    StaleTerm { highest: u64 },
    /// The pool belongs to another cluster, or is not the ledger's. This client cannot make changes.
    #[error("{reason}")]
    Foreign { reason: String },
    /// The disk is in use on the appliance. A retry may succeed.
    #[error("the server reports that the disk is in use: {message}")]
    Busy { message: String },
    /// The appliance has begun the change, and goes on by itself. A repetition reports the progress, or succeeds.
    #[error("{progress}")]
    Unfinished { progress: String },
    /// The existing disk or file does not match the request. Nothing was changed.
    #[error("{reason}")]
    Conflict { reason: String },
    /// The appliance rejected the request, or the request is invalid and was not sent.
    #[error("the server rejected the request: {message}")]
    Rejected { message: String },
}

const FULL: [ErrorKind; 3] = [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::FileTooLarge];

/// What no retry resolves: somebody has to change the request or the appliance.
const PERMANENT: [ErrorKind; 11] = [
    ErrorKind::CrossesDevices,
    ErrorKind::DirectoryNotEmpty,
    ErrorKind::InvalidData,
    ErrorKind::InvalidFilename,
    ErrorKind::InvalidInput,
    ErrorKind::IsADirectory,
    ErrorKind::NotADirectory,
    ErrorKind::PermissionDenied,
    ErrorKind::ReadOnlyFilesystem,
    ErrorKind::TooManyLinks,
    ErrorKind::Unsupported,
];

/// For appliances that the driver implements itself, on files.
impl From<io::Error> for BackendError {
    fn from(error: io::Error) -> Self {
        let kind = error.kind();
        if FULL.contains(&kind) {
            Self::full(error.to_string())
        } else if PERMANENT.contains(&kind) {
            Self::rejected(error.to_string())
        } else if kind == ErrorKind::AlreadyExists {
            Self::conflict(error.to_string())
        } else {
            Self::unavailable(error.to_string())
        }
    }
}

impl BackendError {
    /// The same error, with words before and after its text.
    pub fn framed(mut self, before: &str, after: &str) -> Self {
        match &mut self {
            Self::Full { detail: text }
            | Self::Unavailable { reason: text }
            | Self::Foreign { reason: text }
            | Self::Busy { message: text }
            | Self::Unfinished { progress: text }
            | Self::Conflict { reason: text }
            | Self::Rejected { message: text } => *text = format!("{before}{text}{after}"),
            Self::StaleTerm { .. } => {}
        }
        self
    }

    pub fn full(detail: impl Into<String>) -> Self {
        Self::Full { detail: detail.into() }
    }

    pub fn foreign(reason: impl Into<String>) -> Self {
        Self::Foreign { reason: reason.into() }
    }

    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into() }
    }

    pub fn conflict(reason: impl Into<String>) -> Self {
        Self::Conflict { reason: reason.into() }
    }

    pub fn rejected(message: impl Into<String>) -> Self {
        Self::Rejected { message: message.into() }
    }
}
