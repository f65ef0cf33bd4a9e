//! The ledger's backups in the pool.

use std::time::Duration;

use async_trait::async_trait;
use proto::storage::v1::{GetLedgerBackupAgeRequest, StoreLedgerBackupRequest};
use tasks::timeout;

use super::{LinuxServer, timed_out};
use crate::{BackendError, LedgerBackups};

#[async_trait]
impl LedgerBackups for LinuxServer {
    async fn newest_age(&self) -> Result<Option<Duration>, BackendError> {
        let reply = self.ask(self.client.clone().get_ledger_backup_age(GetLedgerBackupAgeRequest {})).await?;
        Ok(reply.age_ms.map(Duration::from_millis))
    }

    async fn store(&self, content: Vec<u8>, keep: u32) -> Result<(), BackendError> {
        let (mut client, limit) = (self.client.clone(), self.change_timeout);
        let storing =
            client.store_ledger_backup(StoreLedgerBackupRequest { claimant: self.claimant(), content, keep });
        timeout(limit, storing).await.map_err(|_| timed_out(limit))??;
        Ok(())
    }
}
