//! The way of a deleted volume into the trash, and back. Each is one rename, so an image never has two names.
//! [`super::emptying`] removes entries.

use std::io::ErrorKind;
use std::path::Path;

use appliance::{
    BackendError, Claimant, DEFAULT_TRASH_SECONDS, DiskSpec, Keeping, MAX_LABEL_BYTES, TrashEntry,
};
use state_machine::{AppliancePath, VolumeId};

use super::index::Key;
use super::trashed::{Place, Sighting, Trashed};
use super::turns::Scope;
use super::volumes::record_of;
use super::{Pool, size};
use crate::caller;
use crate::error::{PoolError, Result};
use crate::records::{Records, TrashRecord};

impl Pool {
    /// One entry, or all.
    pub fn trash(&self, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError> {
        self.update_index()?;
        let asked = only.and_then(|id| self.index().trashed(id));
        if let Some(error) = asked.as_ref().and_then(|entry| entry.damage()) {
            return Err(BackendError::unavailable(error));
        }
        let entries = self.index().trash().into_iter().filter(|(id, _)| only.is_none_or(|only| only == id));
        Ok(entries.filter_map(|(id, entry)| entry.describe(id)).collect())
    }

    /// The errors of the entries that cannot be read.
    pub(crate) fn damage_in_trash(&self) -> Vec<String> {
        let entries = self.index().trash();
        entries.iter().filter_map(|(_, entry)| entry.damage()).map(str::to_owned).collect()
    }

    /// Moves the image of a volume without exports into the trash, unless it is not to be kept. The caller removes what is left.
    pub(super) fn move_to_trash(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        keeping: &Keeping,
    ) -> Result<()> {
        let file = self.store.device_path(directory, volume);
        let mut record = self.trash_record(volume, directory, keeping);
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
        let _changing = self.changing([Key::Trash(id.clone())]);
        let moved = self.records.with_room(|| {
            // First, or a repeated attempt would take the volume for one that was never exported.
            self.records.remove_maker(volume.as_str())?;
            self.records.store_trashed(&id, &record)?;
            self.records.sync_makers()?;
            self.records.remove_volume(volume)?;
            Result::<()>::Ok(self.store.rename(&file, &self.records.trash_file(&id))?)
        });
        if moved.is_err() && !self.has_image(&self.records.trash_file(&id)) {
            // Otherwise it expires.
            let _ = self.records.remove_trashed(&id);
        }
        match moved {
            Ok(()) => {
                tracing::info!(%volume, entry = %id, seconds = record.keep_seconds, "moved a volume into the trash")
            }
            // No retry would succeed, and a deletion is the remedy for both.
            Err(error) if error.is_full() || error.is_system(ErrorKind::CrossesDevices) => {
                self.emptying.count_early_removal();
                tracing::warn!(%volume, %error, "cannot keep a deleted volume in the trash");
            }
            Err(error) => return Err(error.during("cannot move the volume into the trash")),
        }
        Ok(())
    }

    fn trash_record(&self, volume: &VolumeId, directory: &AppliancePath, keeping: &Keeping) -> TrashRecord {
        TrashRecord {
            volume: volume.clone(),
            directory: directory.clone(),
            deleted_at_ms: tasks::since_1970().as_millis() as u64,
            keep_seconds: keeping.seconds.unwrap_or(DEFAULT_TRASH_SECONDS),
            label: if keeping.label.len() <= MAX_LABEL_BYTES { keeping.label.clone() } else { String::new() },
        }
    }

    /// In doubt it has: a file that this cluster did not make may have been copied here.
    fn may_have_own_data(&self, volume: &VolumeId, file: &Path) -> Result<bool> {
        let Some(image) = self.store.find(file)?.filter(|found| found.is_image) else { return Ok(false) };
        if self.readable_record(volume)?.is_some_and(|record| record.origin.is_some()) {
            return Ok(false);
        }
        let is_made_here = self.records.is_made_by_owner(volume.as_str()).unwrap_or(false);
        Ok(self.records.was_exported(volume)? || (image.allocated_bytes > 0 && !is_made_here))
    }

    /// Makes the entry with the ID of `spec` that volume. Its record stays until [`Pool::purge`], so that this can be repeated.
    pub fn undelete(&self, claimant: Option<&Claimant>, spec: &DiskSpec) -> Result<(), BackendError> {
        let id = &spec.volume;
        self.check_port_of(spec)?;
        self.update_index()?;
        let _turn = self.turn(Scope::DATA.with(id))?;
        self.records.identity()?.admit(claimant)?;
        self.config.reload();
        let _no_removal = caller::lock(&self.emptying.work)?;
        let _changing = self.changing([id.into(), Key::Trash(id.clone())]);
        let file = self.store.device_path(&spec.directory, id);
        match self.read_trashed(id)?.map(|entry| (entry.place, entry.record)) {
            Some((Place::Trash(image), record)) if !self.has_image(&file) => {
                self.check_room_beside_trash(spec.size.bytes().saturating_sub(image.allocated_bytes))?;
                if let Some(message) = self.flaw_of(&spec.directory)? {
                    return Err(BackendError::Rejected { message });
                }
                let record =
                    record.unwrap_or_else(|| self.trash_record(id, &spec.directory, &Keeping::default()));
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
        let record = self.readable_record(id)?.unwrap_or_else(|| record_of(spec));
        Ok(self.records.store_volume(&record)?)
    }

    /// An undeletion pushes out no other entry, which may be the next disk of the same VM.
    fn check_room_beside_trash(&self, needed_bytes: u64) -> Result<()> {
        let left_bytes = self.indexed_space()?.free_bytes().saturating_sub(self.trash_bytes());
        if needed_bytes <= left_bytes {
            return Ok(());
        }
        let [needed, left] = [needed_bytes, left_bytes].map(size);
        Err(PoolError::Full(format!(
            "the volume needs {needed} beside its data, and {left} are left, so it stays in the trash; remove other entries with \
             `kubectl rds purge`, raise overcommit_percent on the server, or {}",
            self.config.how_to_enlarge()
        )))
    }

    fn find_place(&self, id: &VolumeId, record: Option<&TrashRecord>) -> Result<Place> {
        let image = |path: &Path| self.store.find(path).map(|found| found.filter(|found| found.is_image));
        if let Some(image) = image(&self.records.trash_file(id))? {
            return Ok(Place::Trash(image));
        }
        let Some(record) = record else { return Ok(Place::Nowhere) };
        Ok(image(&self.store.device_path(&record.directory, id))?.map_or(Place::Nowhere, Place::Volume))
    }

    /// Fails only if the process is the cause.
    pub(super) fn read_trashed(&self, id: &VolumeId) -> Result<Option<Trashed>> {
        let record = self.records.trashed(id)?;
        let place = match self.find_place(id, record.as_ref()) {
            Ok(Place::Nowhere) if record.is_none() => return Ok(None),
            Ok(place) => place,
            Err(error) if error.is_of_process() => return Err(error),
            // One damaged file must not keep the rest of the pool from being read.
            Err(error) => {
                Place::Unknown(format!("cannot read {id} in the trash: {error}; see the kernel's log"))
            }
        };
        let known = self.index().trashed(id).map(|known| known.first_seen);
        Ok(Some(Trashed { record, place, first_seen: known.unwrap_or_else(Sighting::now) }))
    }
}

fn gone(id: &VolumeId) -> PoolError {
    PoolError::Conflict(format!("{id} has left the trash meanwhile; the server's log says why"))
}
