//! The requests by which a pool describes itself, and by which a new cluster takes it over (`docs/design.md`, One command for a lost ledger).

use std::collections::BTreeMap;
use std::time::Duration;

use appliance::{BackendError, Claimant, ExportId};
use types::VolumeId;

use super::Pool;
use crate::config::ServerConfig;
use crate::error::Result;
use crate::records::Records;
use crate::system::System;

const MAX_PAGE_BYTES: usize = 4 << 20;
/// Below the limit of a response.
const MAX_BACKUP_BYTES: u64 = 120 << 20;

impl Pool {
    /// The settings with which the pool in this directory was last used by its cluster.
    pub fn kept_settings(config: &ServerConfig) -> Result<Option<ServerConfig>> {
        Records::open(config, &System::of(config))?.settings()
    }

    /// Also copies the settings into the pool. That waits for the owner's request, so a new system cannot replace them by its
    /// defaults before `setup` has read them.
    pub fn describe(
        &self,
        claimant: Option<&Claimant>,
        descriptions: &BTreeMap<VolumeId, String>,
    ) -> Result<(), BackendError> {
        self.fence.identity()?.admit(claimant)?;
        *self.owner_heard_at.lock() = tasks::now();
        // The operator may be about to unmount the pool.
        if self.exports.is_stopped() {
            return Err(BackendError::unavailable(self.exports.why_stopped()));
        }
        let _mounted = self.records.keep_mounted()?;
        if !descriptions.is_empty() {
            self.records.store_descriptions(descriptions)?;
        }
        self.config.reload();
        let settings = ServerConfig { name: None, pair: None, ..ServerConfig::clone(&self.config) };
        if self.records.settings().ok().flatten().as_ref() != Some(&settings) {
            self.records.store_settings(&settings)?;
        }
        Ok(())
    }

    /// One page, and its last volume if there is another.
    pub fn descriptions(
        &self,
        after: Option<&VolumeId>,
    ) -> Result<(BTreeMap<VolumeId, String>, Option<VolumeId>), BackendError> {
        let _mounted = self.records.keep_mounted()?;
        let mut volumes = self.records.described_volumes()?;
        volumes.sort();
        let (mut page, mut bytes) = (BTreeMap::new(), 0);
        for volume in volumes.into_iter().filter(|volume| Some(volume) > after) {
            let Some(text) = self.records.description(&volume)? else { continue };
            bytes += text.len();
            page.insert(volume.clone(), text);
            if bytes > MAX_PAGE_BYTES {
                return Ok((page, Some(volume)));
            }
        }
        Ok((page, None))
    }

    pub fn owner_silent_for(&self) -> Duration {
        tasks::since(*self.owner_heard_at.lock())
    }

    pub fn newest_ledger_backup(&self) -> Result<Option<Vec<u8>>, BackendError> {
        Ok(self.records.newest_ledger_backup(MAX_BACKUP_BYTES)?)
    }

    /// Refuses a stranger, and an export of the present owner.
    pub fn end_former_export(
        &self,
        claimant: Option<&Claimant>,
        export: &ExportId,
    ) -> Result<(), BackendError> {
        self.fence.identity()?.admit(claimant)?;
        if !self.records.is_of_earlier_owner(export.generation)? {
            return Err(BackendError::conflict(format!(
                "the pool does not know that a former cluster made the export of {}",
                export.volume
            )));
        }
        Ok(self.index.audit(|| self.exports.end_by_operator(export))?)
    }
}
