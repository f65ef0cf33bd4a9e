//! Whose pool this is, and whether it is the current copy.

use std::collections::BTreeSet;

use appliance::{BackendError, Claim, Claimant, ExportId, FenceNumber, PoolIdentity};

use super::turns::Scope;
use super::{Pool, not_stored};
use crate::error::{PoolError, Result};

impl Pool {
    pub fn identity(&self) -> Result<PoolIdentity, BackendError> {
        let _turn = self.turn(Scope::NOTHING)?;
        Ok(self.records.durable_identity()?)
    }

    /// Changes the owner, unless the identity is no longer the one that was found. Returns the present one.
    pub fn claim(&self, claim: &Claim) -> Result<PoolIdentity, BackendError> {
        let _turn = self.turn(Scope::EVERYTHING)?;
        let (present, new) = (self.records.durable_identity()?, claim.result());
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
    pub(super) fn admit(&self, claimant: Option<&Claimant>) -> Result<FenceNumber, BackendError> {
        let identity = self.records.identity()?;
        identity.admit(claimant)?;
        // An older copy has an older fence, which would let a deposed leader undo the cuts of its successor.
        let (floor, fence) = (self.witness.floor(&identity), self.records.fence()?);
        if fence < floor || self.has_cut_export() {
            self.remember(floor, false);
        }
        if fence < floor {
            self.records.write_fence(floor).and_then(|()| self.records.sync_fence()).map_err(not_stored)?;
        }
        Ok(fence.max(floor))
    }

    /// Whether the records are known to have every cut.
    pub fn is_current(&self) -> Result<bool> {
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

    pub(super) fn remember(&self, number: FenceNumber, is_current: bool) {
        if let Ok(PoolIdentity { pool: Some(pool), owner: Some(_) }) = self.records.identity() {
            let export =
                self.records.take_last_cut().or_else(|| self.witness.cut_export()).filter(|_| is_current);
            warn_of(self.witness.store(&pool, number, is_current, export));
        }
    }

    /// The ledger counts these exports, so the pool may serve them.
    pub(super) fn confirm(&self, counted: &BTreeSet<ExportId>, number: FenceNumber) -> Result<()> {
        let mut recorded = self.records.all_exports()?.into_iter();
        if let Some(other) = recorded.find(|export| !counted.contains(&export.id())) {
            return Err(PoolError::Conflict(format!(
                "the export of {} to node {} is not among them",
                other.volume, other.node
            )));
        }
        if !self.is_current()? && !self.is_stopped() {
            for problem in self.restore_exports()?.problems {
                tracing::warn!(problem, "an export is missing");
            }
        }
        Ok(self
            .records
            .identity()?
            .pool
            .map_or(Ok(()), |pool| self.witness.store(&pool, number, true, None))?)
    }
}

/// Cuts have to go on while the machine's own disk is full or read-only.
pub(super) fn warn_of(result: std::io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "cannot write to state_directory; an older copy of the pool may go unnoticed");
    }
}
