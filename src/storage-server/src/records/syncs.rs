//! Lets a group of changes share the commits of the file system's log.
//!
//! On XFS, new records of exports and hosts need one sync together. Each is written to a file without a name, and linked when the
//! disk has its data. XFS's log is ordered, so the sync of the last file covers the others and their directories.
//!
//! A power cut before that sync may lose or damage these records, but it also empties the kernel's target, and no controller has
//! got a response.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::{ExportRecord, Records, to_json};
use crate::durable::at;
use crate::error::Result;
use crate::file_system::FileSystem;
use crate::system::{Draft, Naming};

#[derive(Debug, Default)]
pub(super) struct Group {
    /// btrfs may skip the sync of a file that had no name.
    may_link: bool,
    /// Files without names that are on their way to the disk, by their content.
    drafts: BTreeMap<Vec<u8>, Box<dyn Draft>>,
    last_linked: Option<(PathBuf, Box<dyn Draft>)>,
    unsynced: BTreeSet<PathBuf>,
}

/// Ends the group after a panic too: later callers rely on their syncs.
struct Deferring<'a>(&'a Records);

impl Drop for Deferring<'_> {
    fn drop(&mut self) {
        *self.0.group.lock() = None;
    }
}

impl Records {
    /// The records that `work` has changed are durable when this returns. It will probably store `expected`. The caller has the
    /// turn for exports, which keeps other threads out of the group.
    pub(crate) fn syncing_once<T>(&self, expected: &[ExportRecord], work: impl FnOnce() -> T) -> Result<T> {
        let mut group =
            Group { may_link: self.disk.file_system(&self.state)? == FileSystem::Xfs, ..Group::default() };
        // All at once, so that the disk writes them in parallel. A change without a draft reports its own error.
        for record in expected.iter().filter(|_| group.may_link) {
            let content = to_json(record)?;
            group.drafts.extend(self.disk.draft(&self.state, &content).ok().map(|file| (content, file)));
        }
        *self.group.lock() = Some(group);
        let _deferring = Deferring(self);
        let result = work();
        let Group { last_linked, unsynced, .. } = self.group.lock().take().unwrap_or_default();
        if let Some((path, file)) = last_linked {
            file.sync().map_err(at(&path))?;
        }
        unsynced.iter().try_for_each(|directory| self.disk.sync_directory(directory))?;
        Ok(result)
    }

    /// Syncs at the end of the group, or at once outside of one.
    pub(super) fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        let deferred = self.group.lock().as_mut().map(|group| group.unsynced.insert(directory.to_owned()));
        deferred.map_or_else(|| self.disk.sync_directory(directory), |_| Ok(()))
    }

    /// The record's directory may be new.
    pub(super) fn write_in_group(&self, path: &Path, record: &impl Serialize) -> Result<()> {
        let content = to_json(record)?;
        if self.link_in_group(path, &content).is_some() {
            return Ok(());
        }
        self.disk.change(Naming::Replace(path, &content))?;
        let mut directories = path.ancestors().skip(1).take_while(|directory| *directory != self.state);
        Ok(directories.try_for_each(|directory| self.sync_directory(directory))?)
    }

    /// `None` if the record has to be written in the usual way, as when it replaces another one.
    fn link_in_group(&self, path: &Path, content: &[u8]) -> Option<()> {
        let mut group = self.group.lock();
        let group = group.as_mut().filter(|group| group.may_link && !self.disk.exists(path))?;
        let file = group.drafts.remove(content).or_else(|| self.disk.draft(&self.state, content).ok())?;
        file.await_data().and_then(|()| file.link(path)).ok()?;
        group.last_linked = Some((path.to_owned(), file));
        Some(())
    }
}
