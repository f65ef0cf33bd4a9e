//! The pool's directories as they are on the disk, whatever the records say.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use state_machine::VolumeId;

use super::{Files, Store, Stored, Survey, VolumeImage, volume_of_file};
use crate::records::Records;

/// Bounds the time of a survey if the pool's directory is shared with a large tree of other files.
const MAX_OTHER_ENTRIES: usize = 20_000;

impl Files {
    pub(super) fn walk(&self, records: &Records) -> io::Result<Survey> {
        let (mut survey, device) = (Survey::default(), self.device()?);
        let image = |volume: VolumeId, path: PathBuf, metadata: &Metadata| VolumeImage {
            volume,
            path,
            stored: Stored::from(metadata),
            growing_to_bytes: 0,
            is_inside: metadata.dev() == device,
            origin: None,
        };
        // A volume behind a link has a second path.
        let identity = |metadata: &Metadata| (metadata.dev(), metadata.ino());
        let mut seen = BTreeSet::new();
        for record in records.volumes()? {
            let path = self.device_path(&record.directory, &record.volume);
            if let Ok(metadata) = fs::metadata(&path) {
                seen.insert(identity(&metadata));
                let (growing_to_bytes, origin) = (record.growing_to_bytes(), record.origin);
                survey.recorded.push(VolumeImage {
                    growing_to_bytes,
                    origin,
                    ..image(record.volume, path, &metadata)
                });
            }
        }
        let paths: BTreeSet<&Path> = survey.recorded.iter().map(|file| file.path.as_path()).collect();
        let (mut directories, mut entries_left) = (vec![self.root.clone()], MAX_OTHER_ENTRIES);
        while let Some(directory) = directories.pop() {
            let entries = fs::read_dir(directory).into_iter().flatten().map_while(Result::ok);
            let others = entries.map(|entry| entry.path()).filter(|path| !paths.contains(path.as_path()));
            for path in others.take(entries_left) {
                entries_left -= 1;
                let Ok(metadata) = fs::symlink_metadata(&path) else { continue };
                if metadata.is_dir() {
                    if metadata.dev() == device && !records.is_state_directory(&path) {
                        directories.push(path);
                    }
                } else if metadata.is_file() && seen.insert(identity(&metadata)) {
                    match volume_of_file(&path).filter(|volume| volume.as_str().starts_with(VolumeId::PREFIX))
                    {
                        Some(volume) => survey.unrecorded.push(image(volume, path, &metadata)),
                        None => survey.other_bytes += Stored::from(&metadata).allocated_bytes,
                    }
                }
            }
        }
        Ok(survey)
    }
}
