use std::io;

use thiserror::Error;

/// Why an operation on an appliance failed. Callers branch on the variant; the text is for people.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BackendError {
    /// `detail` has the figures and the remedy, as far as the appliance gives them.
    #[error("the appliance has not enough space: {detail}")]
    Full { detail: String },
    /// The appliance is unreachable, or its response is lost or cannot be parsed. Whether the operation took
    /// effect is unknown.
    #[error("the appliance is unavailable: {reason}")]
    Unavailable { reason: String },
    /// A later leader has taken over. This client can no longer make changes.
    #[error("the appliance has accepted term {highest}, which is later than this replica's term")]
    StaleTerm { highest: u64 },
    /// The pool belongs to another cluster, or is not the ledger's. This client cannot make changes.
    #[error("{reason}")]
    Foreign { reason: String },
    /// The disk is in use on the appliance. A retry may succeed.
    #[error("the appliance reports that the disk is in use: {message}")]
    Busy { message: String },
    /// The existing disk or file does not match the request. Nothing was changed.
    #[error("{reason}")]
    Conflict { reason: String },
    /// The appliance rejected the request, or the request is invalid and was not sent.
    #[error("the appliance rejected the request: {message}")]
    Rejected { message: String },
}

/// For appliances that the driver implements itself, on files.
impl From<io::Error> for BackendError {
    fn from(error: io::Error) -> Self {
        let kind = error.kind();
        if matches!(
            kind,
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
        ) {
            Self::full(error.to_string())
        } else if kind == io::ErrorKind::AlreadyExists {
            Self::conflict(error.to_string())
        } else {
            Self::unavailable(error.to_string())
        }
    }
}

impl BackendError {
    pub fn full(detail: impl Into<String>) -> Self {
        Self::Full { detail: detail.into() }
    }

    pub(crate) fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into() }
    }

    pub(crate) fn conflict(reason: impl Into<String>) -> Self {
        Self::Conflict { reason: reason.into() }
    }

    pub(crate) fn rejected(message: impl Into<String>) -> Self {
        Self::Rejected { message: message.into() }
    }
}
