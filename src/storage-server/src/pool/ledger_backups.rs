//! Backups of the ledger. They are written without a turn, so that no cut waits for one.

use std::num::NonZeroU32;
use std::time::Duration;

use appliance::{BackendError, Claimant};

use super::Pool;

impl Pool {
    /// The time since the newest one was stored, if there is one.
    pub fn ledger_backup_age(&self) -> Result<Option<Duration>, BackendError> {
        Ok(self.records.ledger_backup_age()?)
    }

    /// Refuses a stranger: a new cluster must not push out the backups that its operator is about to restore.
    pub fn store_ledger_backup(
        &self,
        claimant: Option<&Claimant>,
        content: &[u8],
        keep: NonZeroU32,
    ) -> Result<(), BackendError> {
        self.identity()?.admit(claimant)?;
        let _mounted = self.records.keep_mounted()?;
        // Half of the reserve, so that they take nothing that a volume was promised.
        let room_bytes = self.store.usage()?.reserve_bytes() / 2;
        Ok(self.records.store_ledger_backup(content, keep, room_bytes)?)
    }
}
