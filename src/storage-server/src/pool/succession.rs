//! What a pool keeps about itself, and how a new cluster takes it over (`docs/design.md`, One command for a lost ledger).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use appliance::{BackendError, ExportId};
use parking_lot::Mutex;
use types::VolumeId;

use super::Shared;
use super::exports::Exports;
use crate::records::Records;
use crate::settings::Settings;

const MAX_PAGE_BYTES: usize = 4 << 20;
/// Below the limit of a response.
const MAX_BACKUP_BYTES: u64 = 120 << 20;

/// Some descriptions, and the last of their volumes if more follow.
pub(super) type DescriptionPage = (BTreeMap<VolumeId, String>, Option<VolumeId>);

#[derive(Debug)]
pub(crate) struct Succession {
    config: Arc<Settings>,
    records: Arc<Records>,
    exports: Arc<Exports>,
    /// The owner's last [`Succession::describe`], or else the opening of the pool.
    owner_heard_at: Mutex<tasks::Instant>,
}

impl Succession {
    pub(super) fn new(shared: &Shared, exports: Arc<Exports>) -> Self {
        let (config, records) = (shared.config.clone(), shared.records.clone());
        Self { config, records, exports, owner_heard_at: Mutex::new(tasks::now()) }
    }

    /// Also copies the settings into the pool. That waits for the owner's request, so a new system cannot replace them by its
    /// defaults before `setup` has read them.
    pub(super) fn describe(&self, descriptions: &BTreeMap<VolumeId, String>) -> Result<(), BackendError> {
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
        let settings = self.config.for_another_system();
        if self.records.settings().ok().flatten().as_ref() != Some(&settings) {
            self.records.store_settings(&settings)?;
        }
        Ok(())
    }

    pub(super) fn descriptions(&self, after: Option<&VolumeId>) -> Result<DescriptionPage, BackendError> {
        let _mounted = self.records.keep_mounted()?;
        let (mut page, mut bytes) = (BTreeMap::new(), 0);
        for volume in self.records.described_volumes()?.into_iter().filter(|volume| Some(volume) > after) {
            let Some(text) = self.records.description(&volume)? else { continue };
            bytes += text.len();
            page.insert(volume.clone(), text);
            if bytes > MAX_PAGE_BYTES {
                return Ok((page, Some(volume)));
            }
        }
        Ok((page, None))
    }

    pub(crate) fn owner_silent_for(&self) -> Duration {
        tasks::since(*self.owner_heard_at.lock())
    }

    pub(crate) fn newest_ledger_backup(&self) -> Result<Option<Vec<u8>>, BackendError> {
        Ok(self.records.newest_ledger_backup(MAX_BACKUP_BYTES)?)
    }

    pub(super) fn require_former(&self, export: &ExportId) -> Result<(), BackendError> {
        if self.records.is_of_earlier_owner(export.generation)? {
            return Ok(());
        }
        Err(BackendError::conflict(format!(
            "the pool does not know that a former cluster made the export of {}",
            export.volume
        )))
    }
}
