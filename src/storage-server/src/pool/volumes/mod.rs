//! Volumes. A file is made before its record and removed after it, so what an interrupted change leaves is a file without a
//! volume, which the controllers remove.

use std::path::{Path, PathBuf};

use appliance::rules::{check_create, check_export, check_resize, check_size};
use appliance::{BackendError, Disk, DiskSpec, Keeping, Presence, file_path};
use state_machine::{AppliancePath, VolumeId};

use super::Pool;
use super::index::{Key, Recorded, VolumeEntry};
use super::restores::revoked;
use super::turns::Scope;
use crate::error::{PoolError, Result};
use crate::records::{Origin, Preallocation, VolumeRecord};
use crate::store::{Stored, volume_of_file};

/// The free space for the shared rules: [`super::space::Space::check`] decides afterwards, as it can explain a refusal.
const UNLIMITED_BYTES: u64 = u64::MAX;

impl Pool {
    pub fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError> {
        let _turn = self.turn(Scope::of(volume))?;
        Ok(self.find(volume, directory)?)
    }

    /// All volumes with a readable record, sorted.
    pub fn volumes(&self) -> Result<Vec<Disk>, BackendError> {
        self.discover()?;
        self.compare_offers()?;
        let volumes = self.index().volumes();
        let disk = |entry: &VolumeEntry| {
            let Recorded { record, image, .. } = entry.recorded.as_ref()?;
            Some(disk(record, *image, entry.exports.iter().all(|(_, is_offered)| *is_offered)))
        };
        Ok(volumes.iter().filter_map(|(_, entry)| disk(entry)).collect())
    }

    /// Names of the files in a directory that no volume uses, sorted.
    pub fn unused_files(&self, directory: &AppliancePath) -> Result<Vec<String>, BackendError> {
        self.update_index()?;
        let (path, mut unused) = (self.records.path(directory.as_str()), Vec::new());
        for name in self.records.names_in(directory)? {
            let Some(volume) = volume_of_file(name.as_ref()) else {
                unused.push(name);
                continue;
            };
            let entry = self.index().volume(&volume).unwrap_or_default();
            if entry.recorded.as_ref().is_none_or(|recorded| recorded.record.directory != *directory) {
                // The controllers may delete it, so the files decide.
                let (_turn, file) = (self.turn(Scope::of(&volume))?, path.join(&name));
                let is_used =
                    self.readable_record(&volume)?.is_some_and(|record| self.file_of(&record) == file);
                unused.extend((!is_used && self.has_image(&file)).then_some(name));
            }
        }
        Ok(unused)
    }

    pub(crate) fn flaw_of(&self, directory: &AppliancePath) -> Result<Option<String>> {
        Ok(self.store.flaw_of(directory)?)
    }

    pub(crate) fn file_of(&self, record: &VolumeRecord) -> PathBuf {
        self.store.device_path(&record.directory, &record.volume)
    }

    pub(super) fn create(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        self.create_with(spec, None, |path| Ok(self.store.create(path, spec.size.bytes())?))
    }

    pub(super) fn create_with(
        &self,
        spec: &DiskSpec,
        origin: Option<Origin>,
        make_file: impl FnOnce(&Path) -> Result<(), BackendError>,
    ) -> Result<(), BackendError> {
        self.check_port_of(spec)?;
        let exists = check_create(spec, &self.find(&spec.volume, &spec.directory)?, UNLIMITED_BYTES)?;
        let file = self.store.device_path(&spec.directory, &spec.volume);
        if !exists {
            if let Some(flaw) = self.flaw_of(&spec.directory)? {
                let message =
                    format!("{flaw}; use a StorageClass whose volumePath is a plain directory of the pool");
                return Err(BackendError::Rejected { message });
            }
            let needed_bytes = if origin.is_some() { 0 } else { spec.size.bytes() };
            let space = self.space()?;
            space.check(needed_bytes)?;
            if spec.is_preallocated {
                self.check_writable(spec.size.bytes(), self.unfinished_bytes())?;
            }
            self.make_room_for_promise(&space, needed_bytes)?;
            self.records.create_directory(&spec.directory)?;
            self.records.store_maker(spec.volume.as_str())?;
            make_file(&file)?;
        }
        self.store.limit_space(&file)?;
        let (unfinished, origin) = match self.readable_record(&spec.volume)? {
            Some(record) => (record.unfinished, record.origin),
            None => (spec.is_preallocated.then_some(Preallocation::Creation { written_bytes: 0 }), origin),
        };
        let record = VolumeRecord { unfinished, origin, ..record_of(spec) };
        self.records.store_volume(&record)?;
        self.check_preallocated(record)
    }

    pub(super) fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        // The request has only the new size, so the old one is the file's.
        if let Some(file_bytes) = self.unrecorded_bytes(spec)?.filter(|bytes| *bytes > 0) {
            self.repair_record(spec, file_bytes)?;
        }
        let found = self.find(&spec.volume, &spec.directory)?;
        check_resize(spec, &found, UNLIMITED_BYTES)?;
        if let (Presence::Disk(disk), Some(record)) = (found, self.readable_record(&spec.volume)?) {
            self.check_created(&record)?;
            let (to_bytes, promised_bytes) =
                (spec.size.bytes(), disk.size_bytes.max(record.growing_to_bytes()));
            // The file may have been grown by hand.
            self.refresh(&(&spec.volume).into());
            let (space, needed_bytes) = (self.space()?, to_bytes.saturating_sub(promised_bytes));
            space.check(needed_bytes)?;
            let is_written = spec.is_preallocated && disk.size_bytes < to_bytes;
            if is_written && record.unfinished.is_none() {
                self.check_writable(to_bytes - disk.size_bytes, self.unfinished_bytes())?;
            }
            self.make_room_for_promise(&space, needed_bytes)?;
            if is_written {
                let record = VolumeRecord { unfinished: Some(Preallocation::Growth { to_bytes }), ..record };
                self.records.with_room(|| self.records.store_volume(&record))?;
                return self.check_preallocated(record);
            }
        }
        self.store.grow(&self.store.device_path(&spec.directory, &spec.volume), spec.size.bytes())?;
        let origin = self.readable_record(&spec.volume)?.and_then(|record| record.origin);
        Ok(self.end_growth(&VolumeRecord { origin, ..record_of(spec) })?)
    }

    /// Stores the new size, and notifies the nodes.
    pub(super) fn end_growth(&self, record: &VolumeRecord) -> Result<()> {
        self.records.store_volume(record)?;
        for export in self.records.exports_of(&record.volume)? {
            if self.nvmet.is_offered(&export.nqn) {
                self.nvmet.announce_size(&export.nqn)?;
            }
        }
        Ok(())
    }

    /// The caller has checked that the volume has no export.
    pub(super) fn remove(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        keeping: &Keeping,
    ) -> Result<()> {
        if let Some(record) = self.readable_record(volume)?.filter(|record| record.directory != *directory) {
            return Err(PoolError::Conflict(format!(
                "{volume} is in {}, not in {directory}",
                record.directory
            )));
        }
        self.chores.take_failure(volume);
        self.restores.forget(volume);
        // The entry from which it may have come has no volume afterwards.
        let is_undeleted = self.index().trashed(volume).is_some();
        let _changing = self.changing(is_undeleted.then(|| Key::Trash(volume.clone())));
        self.move_to_trash(volume, directory, keeping)?;
        self.records.with_room(|| {
            self.remove_base(volume)?;
            self.records.remove_volume(volume)?;
            self.store.remove(&self.store.device_path(directory, volume))?;
            self.records.remove_maker(volume.as_str())
        })
    }

    pub(super) fn end_all_exports(&self, volume: &VolumeId) -> Result<()> {
        let exports = self.records.exports_of(volume)?;
        self.withdraw_all(&self.unrecorded_of(volume, &exports)?)?;
        self.end_exports(volume, &exports)
    }

    /// `None` if the record is missing or damaged.
    pub(super) fn readable_record(&self, volume: &VolumeId) -> Result<Option<VolumeRecord>> {
        self.records.volume(volume).or_else(|error| if error.is_damage() { Ok(None) } else { Err(error) })
    }

    /// The record and the image of a volume, if they are as the ledger describes them. Writes the record again if that is
    /// missing or damaged, and the file has the size.
    pub(super) fn find_exportable(&self, spec: &DiskSpec) -> Result<(VolumeRecord, Stored), BackendError> {
        let record = match self.readable_record(&spec.volume)? {
            Some(record) => record,
            None => {
                if let Some(file_bytes) = self.unrecorded_bytes(spec)? {
                    check_size(spec, file_bytes)?;
                    self.repair_record(spec, file_bytes)?;
                }
                check_export(spec, &self.find(&spec.volume, &spec.directory)?)?;
                self.records.volume(&spec.volume)?.ok_or_else(|| lacks_record(&spec.volume))?
            }
        };
        let image = self.intact_file(&record)?;
        check_export(spec, &Presence::Disk(disk(&record, Some(image), true)))?;
        Ok((record, image))
    }

    /// The size of a volume's file, if that is a regular one without a readable record.
    fn unrecorded_bytes(&self, spec: &DiskSpec) -> Result<Option<u64>> {
        if self.readable_record(&spec.volume)?.is_some() {
            return Ok(None);
        }
        Ok(self
            .store
            .find(&self.store.device_path(&spec.directory, &spec.volume))?
            .filter(|found| found.is_image)
            .map(|found| found.size_bytes))
    }

    fn repair_record(&self, spec: &DiskSpec, file_bytes: u64) -> Result<()> {
        let size_bytes = file_bytes.min(spec.size.bytes());
        self.records.mark_repaired(&spec.volume)?;
        self.records.store_volume(&VolumeRecord { size_bytes, ..record_of(spec) })?;
        tracing::warn!(volume = %spec.volume, "wrote a missing or damaged record again");
        Ok(())
    }

    pub(super) fn check_port_of(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let (wanted, port) = (spec.nvme_port, self.config.listen.port());
        if wanted == port {
            return Ok(());
        }
        let message = format!("nvmePort is {wanted}, but the server's setting `listen` has the port {port}");
        Err(BackendError::Rejected { message })
    }

    pub(super) fn find(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence> {
        let has_file =
            || self.store.find(&self.store.device_path(directory, volume)).map(|found| found.is_some());
        let record = match self.records.volume(volume) {
            Ok(Some(record)) => record,
            Ok(None) => return Ok(if has_file()? { Presence::FileOnly } else { Presence::Absent }),
            Err(error) if error.is_damage() && has_file()? => return Ok(Presence::FileOnly),
            // The file may be in another directory.
            Err(error) => return Err(error),
        };
        self.intact_file(&record)?;
        self.disk_of(&record).map(Presence::Disk)
    }

    /// Fails if the volume's file was changed by hand so that it cannot have the volume's data.
    pub(super) fn intact_file(&self, record: &VolumeRecord) -> Result<Stored> {
        let file = self.file_of(record);
        let problem = match self.store.find(&file)? {
            None if self.is_revoked(record) => return Err(revoked(&record.volume)),
            None => match record.origin.as_ref().filter(|origin| origin.is_expendable) {
                Some(origin) => return Err(PoolError::GivenUp(origin.snapshot.clone())),
                None => "is missing".to_owned(),
            },
            Some(found) if !found.is_image => "is not a regular file".to_owned(),
            Some(found) if found.size_bytes < record.size_bytes => {
                format!("was truncated from {} to {} bytes", record.size_bytes, found.size_bytes)
            }
            Some(found) => return Ok(found),
        };
        Err(PoolError::Conflict(format!(
            "the file {} {problem}: stop its pod and then restore it from a backup, or delete the claim",
            file.display()
        )))
    }

    fn disk_of(&self, record: &VolumeRecord) -> Result<Disk> {
        let exports = self.records.exports_of(&record.volume)?;
        let is_exported = exports.iter().all(|export| self.nvmet.is_offered(&export.nqn));
        Ok(disk(record, self.store.find(&self.file_of(record)).ok().flatten(), is_exported))
    }
}

pub(super) fn lacks_record(volume: &VolumeId) -> PoolError {
    PoolError::Conflict(format!("the record of {volume} is missing or damaged"))
}

fn disk(record: &VolumeRecord, image: Option<Stored>, is_exported: bool) -> Disk {
    Disk {
        volume: record.volume.clone(),
        file_path: file_path(&record.directory, &record.volume),
        size_bytes: image.map_or(0, |found| found.size_bytes),
        exported: is_exported,
        nqn: Some(record.nqn.clone()),
        nvme_port: Some(record.nvme_port),
        hazard: None,
    }
}

pub(super) fn record_of(spec: &DiskSpec) -> VolumeRecord {
    VolumeRecord {
        volume: spec.volume.clone(),
        directory: spec.directory.clone(),
        size_bytes: spec.size.bytes(),
        nqn: spec.nqn.clone(),
        nvme_port: spec.nvme_port,
        is_preallocated: spec.is_preallocated,
        unfinished: None,
        origin: None,
    }
}
