//! What the pool's directories have beside the images that the records name.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};

use types::VolumeId;

use super::{Files, Store, Stored, Survey, volume_of_file};

/// Bounds the time of a survey if the pool's directory is shared with a large tree of other files.
const MAX_OTHER_ENTRIES: usize = 20_000;

/// How many other files are watched, and from which size. Each costs a system call for each question about space.
const MAX_WATCHED: usize = 16;
const MIN_WATCHED_BYTES: u64 = 1 << 20;

/// Files that are not the pool's. An operator who removes one to make room expects that room at once, and the next survey may
/// be minutes away. So the largest ones are measured each time.
#[derive(Debug, Clone, Default)]
pub struct OtherFiles {
    /// Each with its space at the survey.
    watched: BTreeSet<(u64, PathBuf)>,
    unwatched_bytes: u64,
}

impl OtherFiles {
    fn add(&mut self, path: PathBuf, bytes: u64) {
        if bytes < MIN_WATCHED_BYTES {
            self.unwatched_bytes += bytes;
            return;
        }
        self.watched.insert((bytes, path));
        if self.watched.len() > MAX_WATCHED {
            self.unwatched_bytes += self.watched.pop_first().map_or(0, |(bytes, _)| bytes);
        }
    }

    /// A file that cannot be measured counts as the survey has found it.
    pub(crate) fn bytes(&self, store: &dyn Store) -> u64 {
        let measure = |(surveyed_bytes, path): &(u64, PathBuf)| {
            store.find(path).map_or(*surveyed_bytes, |file| file.map_or(0, |file| file.allocated_bytes))
        };
        self.watched.iter().map(measure).fold(self.unwatched_bytes, u64::saturating_add)
    }
}

impl Files {
    /// By inodes, as a volume behind a link has a second path.
    pub(super) fn walk(&self, records: &Path, mut seen: BTreeSet<u64>) -> io::Result<Survey> {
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
                    if metadata.dev() == device && path != records {
                        directories.push(path);
                    }
                } else if metadata.is_file() && seen.insert(metadata.ino()) {
                    match volume_of_file(&path).filter(|volume| volume.as_str().starts_with(VolumeId::PREFIX))
                    {
                        Some(volume) => survey.unrecorded.push((volume, path)),
                        None => survey.others.add(path, Stored::from(&metadata).allocated_bytes),
                    }
                }
            }
        }
        Ok(survey)
    }
}
