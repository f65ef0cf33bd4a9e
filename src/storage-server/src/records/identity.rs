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

    pub(crate) fn store_identity(&self, identity: &PoolIdentity) -> Result<()> {
        self.with_room(|| self.write(&self.identity_path(), identity))
    }
}
