//! The way of a deleted volume into the trash, and back. Each is one rename, so an image that can be written never has two names.
//!
//! - `snapshots`: the same for snapshots
//! - `replacing`: the swap of a volume's data, of which the trash keeps the old one
//! - `emptying`: the removal of entries, and their order
//! - `attendance`: whether a leader was there to undelete them

mod attendance;
mod emptying;
mod replacing;
mod snapshots;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use appliance::{
    BackendError, DEFAULT_TRASH_SECONDS, DiskSpec, Keeping, MAX_DETAILS_BYTES, MAX_LABEL_BYTES, TrashEntry,
    TrashTotals,
};
use parking_lot::Mutex;
use types::{AppliancePath, VolumeId};

use super::Shared;
use super::census::{Census, Count};
use super::images::Images;
use super::index::{Index, Place, Trashed};
use super::turns::Key;
use super::usage::narrow;
use crate::caller;
use crate::error::{PoolError, Result};
use crate::records::{Filling, Kind, Records, Removal, TrashRecord, VolumeRecord};
use crate::settings::Settings;
use crate::store::{Store, Stored};
use attendance::Attendance;
pub(super) use emptying::Reach;
pub(super) use replacing::Progress;

/// A name in Kubernetes is not longer.
const MAX_TENANT_BYTES: usize = 253;

/// Data that the trash could not take. See [`Trash::list_loss`].
#[derive(Debug)]
pub(crate) struct Loss {
    id: VolumeId,
    record: TrashRecord,
}

impl Loss {
    fn new(id: VolumeId, record: TrashRecord, image: Option<Stored>, error: &PoolError) -> Self {
        let cause = if error.is_full() {
            "the pool's file system was full"
        } else {
            "its file was on another file system"
        };
        let (size_bytes, data_bytes) = image.map_or((0, 0), |image| (image.size_bytes, image.data_bytes()));
        let removal = Removal { at_ms: now_ms(), reason: cause.to_owned(), size_bytes, data_bytes };
        Self { id, record: TrashRecord { removal: Some(removal), ..record } }
    }
}

/// It takes no turn.
#[derive(Debug)]
pub(crate) struct Trash {
    config: Arc<Settings>,
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    index: Arc<Index>,
    census: Arc<Census>,
    /// Held while an entry leaves the trash, in either direction.
    leaving: Mutex<()>,
    early_removals: AtomicU64,
    attendance: Mutex<Attendance>,
}

impl Trash {
    pub(super) fn new(shared: &Shared, index: Arc<Index>, census: Arc<Census>) -> Self {
        let Shared { config, records, store, images, .. } = shared.clone();
        Self {
            config,
            records,
            store,
            images,
            index,
            census,
            leaving: Mutex::default(),
            early_removals: AtomicU64::default(),
            attendance: Mutex::new(Attendance::new(tasks::now())),
        }
    }

    pub(super) fn note_leader(&self) {
        self.attendance.lock().visit(tasks::now());
    }

    /// One entry, or all.
    pub(super) fn list(&self, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError> {
        self.index.update()?;
        self.census.catch_up_if_unpatrolled()?;
        let Some(id) = only else {
            let entries = self.index.entries().trash();
            return Ok(entries.into_iter().filter_map(|(id, entry)| self.describe(id, &entry)).collect());
        };
        let Some(entry) = self.index.entries().trashed(id) else { return Ok(Vec::new()) };
        if let Some(error) = entry.damage() {
            return Err(BackendError::unavailable(error));
        }
        let details = self.records.trashed(id)?.map(|record| record.details).unwrap_or_default();
        Ok(Vec::from_iter(self.describe(id.clone(), &entry).map(|found| TrashEntry { details, ..found })))
    }

    fn describe(&self, id: VolumeId, entry: &Trashed) -> Option<TrashEntry> {
        let frees_bytes = entry.kept().map_or(Some(0), |image| self.census.frees_bytes(image));
        Some(TrashEntry { frees_bytes, ..entry.describe(id, self.config.trash_hold())? })
    }

    /// Each entry that was removed before its time, with the reason.
    pub(crate) fn early_removals(&self) -> Vec<String> {
        let entries = self.index.entries().trash();
        let line = |(id, entry): &(VolumeId, Arc<Trashed>)| {
            Some(format!("{}, because {}", entry.name(id), entry.removal()?.reason))
        };
        entries.iter().filter_map(line).collect()
    }

    /// The errors of the entries that cannot be read.
    pub(crate) fn damage(&self) -> Vec<String> {
        let entries = self.index.entries().trash();
        entries.iter().filter_map(|(_, entry)| entry.damage()).map(str::to_owned).collect()
    }

    pub(super) fn totals(&self, count: &Count) -> TrashTotals {
        TrashTotals {
            volumes: narrow(count.sums.trash_volumes),
            bytes: count.held_bytes + count.yielding_bytes,
            held_bytes: count.held_bytes,
            early_removals: self.early_removals.load(Ordering::Relaxed),
            listed_removals: narrow(count.sums.trash_removals),
            is_firm: false,
        }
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
    ) -> Result<Option<Loss>> {
        let file = self.store.device_path(directory, volume);
        let mut record = new_record(volume, directory, keeping);
        let former = self.images.readable_record(volume)?;
        if record.keep_seconds == 0 || !self.may_have_own_data(volume, former.as_ref(), &file)? {
            return Ok(None);
        }
        record.created_at_ms = former.and_then(|former| former.created_at_ms);
        // An undeletion that was never finished has left this orphan.
        if record.label.is_empty()
            && let Some(earlier) = self.records.trashed(volume)?
        {
            let TrashRecord { label, details, tenant, keep_seconds, .. } = earlier;
            record = TrashRecord { label, details, tenant, keep_seconds, ..record };
        }
        let id = Records::new_trash_id()?;
        let _changing = self.index.changing([Key::Trash(id.clone())]);
        let moved = self.records.with_room(|| {
            // First, or an undo of the creation would take the volume for one that was never exported.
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
            Err(error) if cannot_be_kept(&error) => {
                self.count_early_removal();
                tracing::warn!(%volume, %error, "cannot keep a deleted volume in the trash");
                return Ok(Some(Loss::new(id, record, self.store.follow(&file), &error)));
            }
            Err(error) => return Err(error.during("cannot move the volume into the trash")),
        }
        Ok(None)
    }

    /// A clone may be the only copy of its source's data. A read-only restore has a snapshot's.
    fn may_have_own_data(
        &self,
        volume: &VolumeId,
        record: Option<&VolumeRecord>,
        file: &Path,
    ) -> Result<bool> {
        let Some(image) = self.store.find(file)?.filter(|found| found.is_image) else { return Ok(false) };
        if record.is_some_and(|record| record.origin.is_some()) {
            return Ok(false);
        }
        // Such a volume has only the zeros of its preallocation. A file that this cluster did not make may have been copied here.
        let began_empty = record.is_some_and(|record| record.began_empty);
        let is_blank = began_empty && self.records.is_made_by_owner(volume.as_str()).unwrap_or(false);
        Ok(self.records.was_exported(volume)? || (image.allocated_bytes > 0 && !is_blank))
    }

    /// Makes the entry with the ID of `spec` that volume. Its record stays until [`Trash::purge`], so that this can be repeated.
    ///
    /// The caller has the turn for the pool's data and that volume. `check_room` gets the entry's image.
    pub(super) fn undelete(
        &self,
        spec: &DiskSpec,
        check_room: impl FnOnce(Stored) -> Result<(), BackendError>,
    ) -> Result<(), BackendError> {
        let id = &spec.volume;
        let _no_removal = caller::lock(&self.leaving)?;
        let _changing = self.index.changing([id.into(), Key::Trash(id.clone())]);
        let file = self.store.device_path(&spec.directory, id);
        match self.index.read_trashed(id)?.map(|entry| (entry.place, entry.record)) {
            Some((Place::Trash(image), record)) if !self.images.has(&file) => {
                self.check_writable(id, image, record.as_ref())?;
                check_room(image)?;
                if let Some(message) = self.images.flaw_of(&spec.directory)? {
                    return Err(BackendError::Rejected { message });
                }
                let record = self.records.trashed(id)?;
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
            Some((Place::Back(image), record)) => self.check_writable(id, image, record.as_ref())?,
            Some((Place::Prepared { .. }, _)) => {
                return Err(BackendError::conflict(format!("{id} belongs to a rollback that is unfinished")));
            }
            Some((Place::Unknown(error), _)) => return Err(BackendError::unavailable(error)),
            Some((Place::Nowhere, _)) | None => return Err(gone(id).into()),
        }
        let image = self.store.find(&file)?.ok_or_else(|| gone(id))?;
        if image.size_bytes < spec.size.bytes() {
            self.store.grow(&file, spec.size.bytes())?;
        }
        // Also an existing one, which a killed process may not have synced.
        let new = || VolumeRecord { filling: self.refilling(spec.is_preallocated), ..VolumeRecord::of(spec) };
        Ok(self.records.store_volume(&self.images.readable_record(id)?.unwrap_or_else(new))?)
    }

    /// For data that may have holes. What it shares stays shared.
    fn refilling(&self, is_preallocated: bool) -> Option<Filling> {
        (is_preallocated && self.store.mover().is_some()).then(Filling::default)
    }

    /// The image of a snapshot may also be the base of a read-only restore, which a volume's writes would change.
    fn check_writable(
        &self,
        id: &VolumeId,
        image: Stored,
        record: Option<&TrashRecord>,
    ) -> Result<(), BackendError> {
        let is_snapshot = match record {
            Some(record) => matches!(record.kind, Kind::Snapshot { .. }),
            None => self
                .index
                .entries()
                .restores()
                .iter()
                .any(|it| it.base.is_some_and(|base| base.id == image.id)),
        };
        if is_snapshot {
            return Err(BackendError::rejected(format!(
                "{id} was a snapshot, and cannot come back as a volume"
            )));
        }
        Ok(())
    }
}

fn now_ms() -> u64 {
    tasks::since_1970().as_millis() as u64
}

fn new_record(volume: &VolumeId, directory: &AppliancePath, keeping: &Keeping) -> TrashRecord {
    let within =
        |text: &String, max_bytes| if text.len() <= max_bytes { text.clone() } else { String::new() };
    TrashRecord {
        volume: volume.clone(),
        directory: directory.clone(),
        deleted_at_ms: now_ms(),
        keep_seconds: keeping.seconds.unwrap_or(DEFAULT_TRASH_SECONDS),
        label: within(&keeping.label, MAX_LABEL_BYTES),
        kind: Kind::Volume,
        details: within(&keeping.details, MAX_DETAILS_BYTES),
        tenant: within(&keeping.tenant, MAX_TENANT_BYTES),
        created_at_ms: None,
        removal: None,
    }
}

/// No retry would succeed, and a deletion is the remedy for both.
fn cannot_be_kept(error: &PoolError) -> bool {
    error.is_full() || error.is_system(ErrorKind::CrossesDevices)
}

fn gone(id: &VolumeId) -> PoolError {
    PoolError::Conflict(format!(
        "{id} has left the trash meanwhile; `kubectl rds trash` or the server's log says why"
    ))
}
