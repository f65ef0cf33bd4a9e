//! Who repeats a copy that has failed.

use std::io;

use appliance::BackendError;

use crate::error::PoolError;

/// The ledger would retry a transient error for ever, and the source could not be deleted meanwhile. So a failed copy is
/// rejected, and the sidecars retry it.
#[derive(Debug)]
pub(crate) enum CopyError {
    /// Of the source, or of the copying. Even a conflict is a rejection, as it is not about the request's own object.
    Copying(PoolError),
    /// Of the change that names the copy, in which a conflict is about the copy's place and keeps its meaning.
    Naming(BackendError),
    /// It says nothing about the copy, and counts as in any other request.
    Other(PoolError),
}

impl From<PoolError> for CopyError {
    fn from(error: PoolError) -> Self {
        Self::Copying(error)
    }
}

impl From<io::Error> for CopyError {
    fn from(error: io::Error) -> Self {
        Self::Copying(error.into())
    }
}

impl From<CopyError> for BackendError {
    fn from(error: CopyError) -> Self {
        let rejected = |reason| Self::Rejected { message: format!("cannot copy: {reason}") };
        match error {
            CopyError::Copying(error) => {
                let reason = error.to_string();
                let usual = Self::from(error);
                if matches!(usual, Self::Full { .. }) { usual } else { rejected(reason) }
            }
            CopyError::Naming(Self::Unavailable { reason }) => rejected(reason),
            CopyError::Naming(error) => error,
            CopyError::Other(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_copy_is_rejected_unless_the_pool_is_full_or_its_place_is_taken() {
        let why = || "why".to_owned();
        let rejected = BackendError::rejected("cannot copy: why");
        for (error, expected) in [
            (CopyError::Copying(PoolError::Failed(why())), rejected.clone()),
            (CopyError::Copying(PoolError::Conflict(why())), rejected.clone()),
            (io::Error::new(io::ErrorKind::FileTooLarge, why()).into(), BackendError::full(why())),
            (CopyError::Naming(BackendError::unavailable(why())), rejected),
            (CopyError::Naming(BackendError::conflict(why())), BackendError::conflict(why())),
            (CopyError::Other(PoolError::Failed(why())), BackendError::unavailable(why())),
        ] {
            assert_eq!(BackendError::from(error), expected);
        }
    }
}
