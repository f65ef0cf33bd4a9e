//! For whom a client makes its changes.

use appliance::Claimant;
use parking_lot::Mutex;

/// The claimant that a client sends with its changes.
#[derive(Debug, Default)]
pub(crate) struct Acting(Mutex<Option<Claimant>>);

impl Acting {
    /// A pool that is known stays known: a slower caller may still have an older ledger.
    pub(crate) fn set(&self, mut claimant: Claimant) {
        let mut present = self.0.lock();
        claimant.pool = claimant.pool.or_else(|| present.take()?.pool);
        *present = Some(claimant);
    }

    pub(crate) fn get(&self) -> Option<Claimant> {
        self.0.lock().clone()
    }
}
