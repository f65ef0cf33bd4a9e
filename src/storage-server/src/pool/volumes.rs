//! Volumes. A file is made before its record and removed after it, so what an interrupted change leaves is a file without a
//! volume, which the controllers remove.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::path::Path;

use backend::rules::{check_create, check_resize};
use backend::{BackendError, Disk, DiskSpec, Presence, file_path};
use state_machine::{AppliancePath, VolumeId};

use super::Pool;
use super::space::Space;
use crate::durable::{self, at, if_there, names};
use crate::nvmet::conflict;
use crate::records::VolumeRecord;

impl Pool {
    pub fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        Ok(self.find(volume, directory)?)
    }

    /// All volumes, sorted.
    pub fn volumes(&self) -> Result<Vec<Disk>, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        self.records.volumes()?.iter().map(|record| Ok(self.disk_of(record)?)).collect()
    }

    /// Names of the files in a directory that no volume uses, sorted.
    pub fn unused_files(&self, directory: &AppliancePath) -> Result<Vec<String>, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        let path = self.records.path(directory.as_str());
        let used: BTreeSet<_> =
            self.records.volumes()?.iter().map(|record| self.records.file_of(record)).collect();
        Ok(names(&path)?.into_iter().filter(|name| !used.contains(&path.join(name))).collect())
    }

    pub(super) fn create(&self, spec: &DiskSpec, space: &mut Option<Space>) -> Result<(), BackendError> {
        self.create_with(spec, space, |path| Ok(durable::create_sparse(path, spec.size.bytes())?))
    }

    pub(super) fn create_with(
        &self,
        spec: &DiskSpec,
        space: &mut Option<Space>,
        make_file: impl FnOnce(&Path) -> Result<(), BackendError>,
    ) -> Result<(), BackendError> {
        self.check_port_of(spec)?;
        let space = self.known(space)?;
        let exists = check_create(spec, &self.find(&spec.volume, &spec.directory)?, space.free_bytes())?;
        if !exists {
            durable::create_directory(&self.config.directory, &self.records.path(spec.directory.as_str()))?;
            make_file(&self.records.path(&spec.file_path()))?;
            space.promise(spec.size.bytes());
        }
        self.records.store_volume(&record_of(spec))?;
        self.export_again(spec)
    }

    pub(super) fn resize(&self, spec: &DiskSpec, space: &mut Option<Space>) -> Result<(), BackendError> {
        let free_bytes = self.known(&mut space.take())?.free_bytes();
        check_resize(spec, &self.find(&spec.volume, &spec.directory)?, free_bytes)?;
        durable::grow(&self.records.path(&spec.file_path()), spec.size.bytes())?;
        self.records.store_volume(&record_of(spec))?;
        for export in self.records.exports_of(&spec.volume)? {
            if self.nvmet.is_offered(&export.nqn) {
                self.nvmet.announce_size(&export.nqn)?;
            }
        }
        Ok(())
    }

    pub(super) fn remove(&self, volume: &VolumeId, directory: &AppliancePath) -> io::Result<()> {
        if let Some(record) = self.records.volume(volume)?.filter(|record| record.directory != *directory) {
            return Err(conflict(format!("{volume} is in {}, not in {directory}", record.directory)));
        }
        self.end_exports(volume, &self.records.exports_of(volume)?)?;
        self.records.remove_volume(volume)?;
        durable::remove(&self.records.path(&file_path(directory, volume)))
    }

    pub(super) fn check_port_of(&self, spec: &DiskSpec) -> Result<(), BackendError> {
        let (wanted, port) = (spec.nvme_port, self.config.listen.port());
        if wanted == port {
            return Ok(());
        }
        let message = format!("nvmePort is {wanted}, but the server's setting `listen` has the port {port}");
        Err(BackendError::Rejected { message })
    }

    pub(super) fn find(&self, volume: &VolumeId, directory: &AppliancePath) -> io::Result<Presence> {
        let Some(record) = self.records.volume(volume)? else {
            let found = metadata(&self.records.path(&file_path(directory, volume)))?;
            return Ok(if found.is_some() { Presence::FileOnly } else { Presence::Absent });
        };
        self.intact_file(&record)?;
        self.disk_of(&record).map(Presence::Disk)
    }

    /// Fails if the volume's file was changed by hand so that it cannot have the volume's data.
    pub(super) fn intact_file(&self, record: &VolumeRecord) -> io::Result<Metadata> {
        let file = self.records.file_of(record);
        let problem = match metadata(&file)? {
            None => "is missing".to_owned(),
            Some(found) if !found.is_file() => "is not a regular file".to_owned(),
            Some(found) if found.len() < record.size_bytes => {
                format!("was truncated from {} to {} bytes", record.size_bytes, found.len())
            }
            Some(found) => return Ok(found),
        };
        Err(conflict(format!(
            "the file {} {problem}: stop its pod and then restore it from a backup, or delete the claim",
            file.display()
        )))
    }

    fn disk_of(&self, record: &VolumeRecord) -> io::Result<Disk> {
        let exports = self.records.exports_of(&record.volume)?;
        Ok(Disk {
            volume: record.volume.clone(),
            file_path: file_path(&record.directory, &record.volume),
            size_bytes: metadata(&self.records.file_of(record))?.map_or(0, |found| found.len()),
            exported: exports.iter().all(|export| self.nvmet.is_offered(&export.nqn)),
            nqn: Some(record.nqn.clone()),
            nvme_port: Some(record.nvme_port),
            mounted_by_appliance: false,
            allowed_hosts: String::new(),
        })
    }
}

fn record_of(spec: &DiskSpec) -> VolumeRecord {
    VolumeRecord {
        volume: spec.volume.clone(),
        directory: spec.directory.clone(),
        size_bytes: spec.size.bytes(),
        nqn: spec.nqn.clone(),
        nvme_port: spec.nvme_port,
    }
}

/// Does not follow a link.
fn metadata(file: &Path) -> io::Result<Option<Metadata>> {
    if_there(fs::symlink_metadata(file)).map_err(at(file))
}
