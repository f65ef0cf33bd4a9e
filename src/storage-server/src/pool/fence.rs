//! Who may change the pool: its owner and the fence number. And whether it is the current copy.

use std::sync::Arc;

use appliance::{BackendError, Claim, Claimant, FenceNumber, PoolIdentity};

use super::Shared;
use super::turns::{Scope, Turns};
use crate::error::{PoolError, Result};
use crate::records::Records;
use crate::witness::Witness;

#[derive(Debug)]
pub(super) struct Fence {
    records: Arc<Records>,
    witness: Arc<Witness>,
    turns: Arc<Turns>,
}

impl Fence {
    pub(super) fn new(shared: &Shared) -> Self {
        let Shared { records, witness, turns, .. } = shared.clone();
        Self { records, witness, turns }
    }

    pub(super) fn number(&self) -> Result<FenceNumber, BackendError> {
        let _turn = self.turns.take(Scope::NOTHING)?;
        Ok(self.records.fence()?.max(self.witness.floor(&self.records.identity()?)))
    }

    /// Raises the fence number, unless it is higher already. Returns the present one, when all earlier changes have ended.
    pub(super) fn raise(
        &self,
        claimant: Option<&Claimant>,
        to: FenceNumber,
    ) -> Result<FenceNumber, BackendError> {
        let (turn, before) = self.turns.join(Scope::EVERYTHING, || self.pass(claimant, to))?;
        turn.wait()?;
        self.sync()?;
        self.records.fill_ballast();
        Ok(before.max(to))
    }

    /// Admits the caller and raises the number, as the caller joins the queue. Returns the number before.
    pub(super) fn pass(
        &self,
        claimant: Option<&Claimant>,
        to: FenceNumber,
    ) -> Result<FenceNumber, BackendError> {
        let before = self.admit(claimant)?;
        if to > before {
            self.records.write_fence(to).map_err(not_stored)?;
        }
        Ok(before)
    }

    pub(super) fn sync(&self) -> Result<(), BackendError> {
        self.records.sync_fence().map_err(not_stored)
    }

    pub(super) fn identity(&self) -> Result<PoolIdentity, BackendError> {
        let _turn = self.turns.take(Scope::NOTHING)?;
        Ok(self.records.durable_identity()?)
    }

    /// Changes the owner, unless the identity is no longer the one that was found. Returns the present one.
    pub(super) fn claim(&self, claim: &Claim) -> Result<PoolIdentity, BackendError> {
        let _turn = self.turns.take(Scope::EVERYTHING)?;
        let present = self.records.durable_identity()?;
        let new = claim.result();
        if present != claim.found {
            return Ok(present);
        }
        let was_current = self.is_current()?;
        if present.owner.is_some() && present.owner != new.owner {
            self.records.store_takeover()?;
        }
        self.records.store_identity(&new)?;
        if was_current {
            let fence = self.records.fence()?;
            self.records.sync_fence()?;
            self.remember(fence, true);
        }
        tracing::info!(owner = %claim.cluster, "the pool has a new owner");
        Ok(new)
    }

    /// Refuses a stranger. Called before the fence is raised, and returns its number.
    fn admit(&self, claimant: Option<&Claimant>) -> Result<FenceNumber, BackendError> {
        let identity = self.records.identity()?;
        identity.admit(claimant)?;
        // An older copy has an older fence, which would let a deposed leader undo the cuts of its successor.
        let floor = self.witness.floor(&identity);
        let fence = self.records.fence()?;
        if fence < floor || self.has_cut_export() {
            self.remember(floor, false);
        }
        if fence < floor {
            self.records.write_fence(floor).and_then(|()| self.records.sync_fence()).map_err(not_stored)?;
        }
        Ok(fence.max(floor))
    }

    /// Whether the records are known to have every cut.
    pub(super) fn is_current(&self) -> Result<bool> {
        let identity = self.records.identity().unwrap_or_default();
        Ok(self.witness.vouches_for(&identity, || self.records.fence())? && !self.has_cut_export())
    }

    /// A record that cannot be found is not served either.
    fn has_cut_export(&self) -> bool {
        self.witness.cut_export().is_some_and(|export| self.records.has_export(&export))
    }

    /// Makes copies of the pool from before this cut suspect.
    pub(super) fn after_cut(&self, number: FenceNumber) -> Result<()> {
        self.remember(number, self.is_current()?);
        Ok(())
    }

    /// A machine that has never served the pool knows nothing against this copy.
    pub(super) fn trust_if_unknown(&self) -> Result<()> {
        if self.witness.is_blank() {
            self.remember(self.records.fence()?, true);
        }
        Ok(())
    }

    /// A leader has confirmed the exports, so this copy is the current one.
    pub(super) fn confirm(&self, number: FenceNumber) -> Result<()> {
        if let Some(pool) = self.records.identity()?.pool {
            self.witness.store(&pool, number, true, None)?;
        }
        Ok(())
    }

    fn remember(&self, number: FenceNumber, is_current: bool) {
        if let Ok(PoolIdentity { pool: Some(pool), owner: Some(_) }) = self.records.identity() {
            let last_cut = self.records.take_last_cut().or_else(|| self.witness.cut_export());
            let export = if is_current { last_cut } else { None };
            warn_of(self.witness.store(&pool, number, is_current, export));
        }
    }
}

/// No error is final before the number is stored: an earlier attempt could still take effect.
fn not_stored(error: PoolError) -> BackendError {
    BackendError::unavailable(format!("cannot store the fence number: {error}"))
}

/// Cuts have to go on while the machine's own disk is full or read-only.
pub(super) fn warn_of(result: std::io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot write to state_directory; an older copy of the pool may go unnoticed");
    }
}
