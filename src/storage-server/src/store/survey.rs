//! What the pool's directories have beside the images that the records name.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{DirEntryExt, MetadataExt};

use state_machine::VolumeId;

use super::{Files, Stored, Survey, volume_of_file};
use crate::records::Records;

/// Bounds the time of a survey if the pool's directory is shared with a large tree of other files.
const MAX_OTHER_ENTRIES: usize = 20_000;

impl Files {
    /// By inodes, as a volume behind a link has a second path.
    pub(super) fn walk(&self, records: &Records, mut seen: BTreeSet<u64>) -> io::Result<Survey> {
        let (mut survey, device) = (Survey::default(), self.device()?);
        let (mut directories, mut entries_left) = (vec![self.root.clone()], MAX_OTHER_ENTRIES);
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().map_while(Result::ok) {
                if seen.contains(&entry.ino()) {
                    continue;
                }
                let Some(left) = entries_left.checked_sub(1) else { return Ok(survey) };
                entries_left = left;
                let (path, Ok(metadata)) = (entry.path(), entry.metadata()) else { continue };
                if metadata.is_dir() {
                    if metadata.dev() == device && !records.is_state_directory(&path) {
                        directories.push(path);
                    }
                } else if metadata.is_file() && seen.insert(metadata.ino()) {
                    match volume_of_file(&path).filter(|volume| volume.as_str().starts_with(VolumeId::PREFIX))
                    {
                        Some(volume) => survey.unrecorded.push((volume, path)),
                        None => survey.other_bytes += Stored::from(&metadata).allocated_bytes,
                    }
                }
            }
        }
        Ok(survey)
    }
}
