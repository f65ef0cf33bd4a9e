//! The pool's ID and its owner. A pool of 0.2.0 has no such record, and that program ignores it.

use std::path::PathBuf;

use appliance::PoolIdentity;

use super::Records;
use crate::error::{PoolError, Result};

impl Records {
    fn identity_path(&self) -> PathBuf {
        self.state.join("identity.json")
    }

    pub(crate) fn identity(&self) -> Result<PoolIdentity> {
        let remedy = |error: PoolError| {
            PoolError::Failed(format!(
                "{error}; restore it from a backup, or remove it and run `rds-csi ctl rebuild`"
            ))
        };
        Ok(self.read(&self.identity_path()).map_err(remedy)?.unwrap_or_default())
    }

    /// For answers to a controller. A claim that was interrupted before its sync shows an owner that a power cut would take away.
    pub(crate) fn durable_identity(&self) -> Result<PoolIdentity> {
        let identity = self.identity()?;
        if self.synced_identity.lock().as_ref() != Some(&identity) {
            self.disk.sync_directory(&self.state)?;
            *self.synced_identity.lock() = Some(identity.clone());
        }
        Ok(identity)
    }

    pub(crate) fn store_identity(&self, identity: &PoolIdentity) -> Result<()> {
        self.with_room(|| self.write(&self.identity_path(), identity))
    }
}
