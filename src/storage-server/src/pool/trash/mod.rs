//! The way of a deleted volume into the trash, and back. Each is one rename, so an image never has two names.
//! [`emptying`] removes entries.

mod emptying;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use appliance::{
    BackendError, DEFAULT_TRASH_SECONDS, DiskSpec, Keeping, MAX_LABEL_BYTES, TrashEntry, TrashTotals,
};
use parking_lot::Mutex;
use types::{AppliancePath, VolumeId};

use super::Shared;
use super::images::Images;
use super::index::{Index, Place};
use super::turns::Key;
use super::usage::narrow;
use crate::caller;
use crate::error::{PoolError, Result};
use crate::records::{Records, TrashRecord, VolumeRecord};
use crate::settings::Settings;
use crate::store::Store;

/// It takes no turn.
#[derive(Debug)]
pub(crate) struct Trash {
    config: Arc<Settings>,
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    index: Arc<Index>,
    /// Held while an entry leaves the trash, in either direction.
    leaving: Mutex<()>,
    early_removals: AtomicU64,
}

impl Trash {
    pub(super) fn new(shared: &Shared, index: Arc<Index>) -> Self {
        let Shared { config, records, store, images, .. } = shared.clone();
        Self {
            config,
            records,
            store,
            images,
            index,
            leaving: Mutex::default(),
            early_removals: AtomicU64::default(),
        }
    }

    /// One entry, or all.
    pub(super) fn list(&self, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError> {
        self.index.update()?;
        let asked = only.and_then(|id| self.index.entries().trashed(id));
        if let Some(error) = asked.as_ref().and_then(|entry| entry.damage()) {
            return Err(BackendError::unavailable(error));
        }
        let entries =
            self.index.entries().trash().into_iter().filter(|(id, _)| only.is_none_or(|only| only == id));
        Ok(entries.filter_map(|(id, entry)| entry.describe(id)).collect())
    }

    /// The errors of the entries that cannot be read.
    pub(crate) fn damage(&self) -> Vec<String> {
        let entries = self.index.entries().trash();
        entries.iter().filter_map(|(_, entry)| entry.damage()).map(str::to_owned).collect()
    }

    pub(super) fn totals(&self) -> TrashTotals {
        let sums = self.index.entries().sums();
        let early_removals = self.early_removals.load(Ordering::Relaxed);
        TrashTotals { volumes: narrow(sums.trash_volumes), bytes: narrow(sums.trash_bytes), early_removals }
    }

    fn count_early_removal(&self) {
        self.early_removals.fetch_add(1, Ordering::Relaxed);
    }

    /// Moves the image of a volume without exports into the trash, unless it is not to be kept. The caller removes what is left.
    pub(super) fn take_in(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        keeping: &Keeping,
    ) -> Result<()> {
        let file = self.store.device_path(directory, volume);
        let mut record = new_record(volume, directory, keeping);
        if record.keep_seconds == 0 || !self.may_have_own_data(volume, &file)? {
            return Ok(());
        }
        // An undeletion that was never finished has left this orphan.
        if record.label.is_empty()
            && let Some(earlier) = self.records.trashed(volume)?
        {
            (record.label, record.keep_seconds) = (earlier.label, earlier.keep_seconds);
        }
        let id = Records::new_trash_id()?;
        let _changing = self.index.changing([Key::Trash(id.clone())]);
        let moved = self.records.with_room(|| {
            // First, or a repeated attempt would take the volume for one that was never exported.
            self.records.remove_maker(volume.as_str())?;
            self.records.store_trashed(&id, &record)?;
            self.records.sync_makers()?;
            self.records.remove_volume(volume)?;
            Result::<()>::Ok(self.store.rename(&file, &self.records.trash_file(&id))?)
        });
        if moved.is_err() && !self.images.has(&self.records.trash_file(&id)) {
            // Otherwise it expires.
            let _ = self.records.remove_trashed(&id);
        }
        match moved {
            Ok(()) => {
                tracing::info!(%volume, entry = %id, seconds = record.keep_seconds, "moved a volume into the trash")
            }
            // No retry would succeed, and a deletion is the remedy for both.
            Err(error) if error.is_full() || error.is_system(ErrorKind::CrossesDevices) => {
                self.count_early_removal();
                tracing::warn!(%volume, %error, "cannot keep a deleted volume in the trash");
            }
            Err(error) => return Err(error.during("cannot move the volume into the trash")),
        }
        Ok(())
    }

    /// In doubt it has: a file that this cluster did not make may have been copied here.
    fn may_have_own_data(&self, volume: &VolumeId, file: &Path) -> Result<bool> {
        let Some(image) = self.store.find(file)?.filter(|found| found.is_image) else { return Ok(false) };
        if self.images.readable_record(volume)?.is_some_and(|record| record.origin.is_some()) {
            return Ok(false);
        }
        let is_made_here = self.records.is_made_by_owner(volume.as_str()).unwrap_or(false);
        Ok(self.records.was_exported(volume)? || (image.allocated_bytes > 0 && !is_made_here))
    }

    /// Makes the entry with the ID of `spec` that volume. Its record stays until [`Trash::purge`], so that this can be repeated.
    ///
    /// The caller has the turn for the pool's data and that volume. `check_room` gets what the volume needs beside its data.
    pub(super) fn undelete(
        &self,
        spec: &DiskSpec,
        check_room: impl FnOnce(u64) -> Result<()>,
    ) -> Result<(), BackendError> {
        let id = &spec.volume;
        let _no_removal = caller::lock(&self.leaving)?;
        let _changing = self.index.changing([id.into(), Key::Trash(id.clone())]);
        let file = self.store.device_path(&spec.directory, id);
        match self.index.read_trashed(id)?.map(|entry| (entry.place, entry.record)) {
            Some((Place::Trash(image), record)) if !self.images.has(&file) => {
                check_room(spec.size.bytes().saturating_sub(image.allocated_bytes))?;
                if let Some(message) = self.images.flaw_of(&spec.directory)? {
                    return Err(BackendError::Rejected { message });
                }
                let record = record.unwrap_or_else(|| new_record(id, &spec.directory, &Keeping::default()));
                self.records
                    .store_trashed(id, &TrashRecord { directory: spec.directory.clone(), ..record })?;
                self.records.create_directory(&spec.directory)?;
                self.store.rename(&self.records.trash_file(id), &file)?;
                tracing::info!(volume = %id, "took a volume out of the trash");
            }
            Some((Place::Trash(_), _)) => {
                return Err(BackendError::conflict(format!(
                    "{} exists already; move that file away",
                    file.display()
                )));
            }
            Some((Place::Volume(_), _)) => {}
            Some((Place::Unknown(error), _)) => return Err(BackendError::unavailable(error)),
            Some((Place::Nowhere, _)) | None => return Err(gone(id).into()),
        }
        let image = self.store.find(&file)?.ok_or_else(|| gone(id))?;
        if image.size_bytes < spec.size.bytes() {
            self.store.grow(&file, spec.size.bytes())?;
        }
        // Also an existing one, which a killed process may not have synced.
        let record = self.images.readable_record(id)?.unwrap_or_else(|| VolumeRecord::of(spec));
        Ok(self.records.store_volume(&record)?)
    }
}

fn new_record(volume: &VolumeId, directory: &AppliancePath, keeping: &Keeping) -> TrashRecord {
    TrashRecord {
        volume: volume.clone(),
        directory: directory.clone(),
        deleted_at_ms: tasks::since_1970().as_millis() as u64,
        keep_seconds: keeping.seconds.unwrap_or(DEFAULT_TRASH_SECONDS),
        label: if keeping.label.len() <= MAX_LABEL_BYTES { keeping.label.clone() } else { String::new() },
    }
}

fn gone(id: &VolumeId) -> PoolError {
    PoolError::Conflict(format!("{id} has left the trash meanwhile; the server's log says why"))
}
