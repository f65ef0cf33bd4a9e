//! For whom a client makes its changes.

use std::sync::{Mutex, PoisonError};

use appliance::Claimant;

/// The claimant that a client sends with its changes.
#[derive(Debug, Default)]
pub(crate) struct Acting(Mutex<Option<Claimant>>);

impl Acting {
    /// A pool that is known stays known: a slower caller may still have an older ledger.
    pub(crate) fn set(&self, mut claimant: Claimant) {
        let mut present = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        claimant.pool = claimant.pool.or_else(|| present.take()?.pool);
        *present = Some(claimant);
    }

    pub(crate) fn get(&self) -> Option<Claimant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
