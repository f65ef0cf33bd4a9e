//! Backups of the ledger. They are written without a turn, so that no cut waits for one.

use std::fs::File;
use std::io;
use std::num::NonZeroU32;
use std::time::Duration;

use appliance::{BackendError, Claimant};
use rustix::fs::fstatvfs;

use super::Pool;
use super::space::RESERVE_PERCENT;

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
        // While it is open, the pool cannot be unmounted, and nothing is written to the bare mount point.
        let root = File::open(self.records.path("/"))?;
        self.records.check_format()?;
        let found = fstatvfs(&root).map_err(io::Error::from)?;
        // Half of the reserve, so that they take nothing that a volume was promised.
        let room_bytes = found.f_blocks * found.f_frsize / 100 * RESERVE_PERCENT / 2;
        Ok(self.records.store_ledger_backup(content, keep, room_bytes)?)
    }
}
