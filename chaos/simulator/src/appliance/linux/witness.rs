//! What the server remembers outside the pool, as in `src/storage-server/src/witness.rs`, and whom it admits.

use backend::{BackendError, Claimant};

use crate::appliance::Contents;

#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Witness {
    #[default]
    NoCut,
    /// The fence number of the last cut.
    LastCut(u64),
    /// The pool was found to be older than that, and no leader has confirmed its exports since.
    Suspect,
}

impl Witness {
    /// Whether a pool with this fence number has every cut.
    pub(super) fn vouches_for(self, fence: u64) -> bool {
        match self {
            Self::NoCut => true,
            Self::LastCut(number) => number <= fence,
            Self::Suspect => false,
        }
    }
}

impl Contents {
    /// Comes before each change of the fence. An older copy of the pool becomes suspect, and its fence catches up with
    /// the last cut: the leaders from before that cut must not get through again.
    pub(super) fn admit(&mut self, claimant: Option<&Claimant>) -> Result<(), BackendError> {
        self.server.records.identity.admit(claimant)?;
        if let Witness::LastCut(number) = self.server.witness
            && self.fence < number
        {
            (self.server.witness, self.fence) = (Witness::Suspect, number);
        }
        Ok(())
    }
}
