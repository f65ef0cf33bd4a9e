//! The pool's directories as they are on the disk, whatever the records say.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use state_machine::{AppliancePath, VolumeId};

use super::Pool;
use crate::durable::{BLOCK_BYTES, at, if_there};
use crate::file_system::is_mount_point;

/// Bounds the time of a survey if the pool's directory is shared with a large tree of other files.
const MAX_OTHER_ENTRIES: usize = 20_000;

#[derive(Debug)]
pub(crate) struct DataFile {
    pub(crate) volume: VolumeId,
    pub(crate) path: PathBuf,
    pub(crate) metadata: Metadata,
}

#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The files of the volumes with a readable record.
    pub(crate) recorded: Vec<DataFile>,
    /// Files that are named like a volume's, and have no readable record.
    pub(crate) unrecorded: Vec<DataFile>,
    /// What all other files outside the records' directory occupy.
    pub(crate) other_bytes: u64,
}

/// The volume whose data a file of this name has.
pub(super) fn volume_of_file(path: &Path) -> Option<VolumeId> {
    VolumeId::parse(path.file_name()?.to_str()?.strip_suffix(".img")?).ok()
}

impl Pool {
    /// Leaves out what cannot be read: one damaged file must not stop the pool.
    pub(crate) fn survey(&self) -> io::Result<Survey> {
        let mut survey = Survey::default();
        for record in self.records.volumes()? {
            let path = self.records.file_of(&record);
            if let Ok(metadata) = fs::metadata(&path) {
                survey.recorded.push(DataFile { volume: record.volume, path, metadata });
            }
        }
        let paths: BTreeSet<&Path> = survey.recorded.iter().map(|file| file.path.as_path()).collect();
        // A volume behind a link has a second path.
        let identity = |metadata: &Metadata| (metadata.dev(), metadata.ino());
        let mut seen: BTreeSet<_> = survey.recorded.iter().map(|file| identity(&file.metadata)).collect();
        let device = self.device()?;
        let (mut directories, mut entries_left) = (vec![self.config.directory.clone()], MAX_OTHER_ENTRIES);
        while let Some(directory) = directories.pop() {
            let entries = fs::read_dir(directory).into_iter().flatten().map_while(Result::ok);
            let others = entries.map(|entry| entry.path()).filter(|path| !paths.contains(path.as_path()));
            for path in others.take(entries_left) {
                entries_left -= 1;
                let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
                if metadata.is_dir() {
                    if metadata.dev() == device && !self.records.is_state_directory(&path) {
                        directories.push(path);
                    }
                } else if metadata.is_file() && seen.insert(identity(&metadata)) {
                    match volume_of_file(&path).filter(|volume| volume.as_str().starts_with(VolumeId::PREFIX))
                    {
                        Some(volume) => survey.unrecorded.push(DataFile { volume, path, metadata }),
                        None => survey.other_bytes += metadata.blocks() * BLOCK_BYTES,
                    }
                }
            }
        }
        Ok(survey)
    }

    pub(super) fn device(&self) -> io::Result<u64> {
        Ok(fs::metadata(&self.config.directory).map_err(at(&self.config.directory))?.dev())
    }

    /// Why a `volumePath` is no plain directory of the pool's file system. There, space is not counted, and no copy can be made.
    pub(crate) fn flaw_of(&self, directory: &AppliancePath) -> io::Result<Option<String>> {
        let (mut path, device) = (self.config.directory.clone(), self.device()?);
        for component in directory.as_str().split('/').filter(|component| !component.is_empty()) {
            path.push(component);
            let flaw = match if_there(fs::symlink_metadata(&path)).map_err(at(&path))? {
                None => break,
                Some(found) if found.is_symlink() => "is a symbolic link",
                Some(found) if !found.is_dir() => "is not a directory",
                Some(found) if found.dev() != device || is_mount_point(&path) => {
                    "is another file system, mount or subvolume than the pool"
                }
                Some(_) => continue,
            };
            return Ok(Some(format!("volumePath {directory}: {} {flaw}", path.display())));
        }
        Ok(None)
    }
}
