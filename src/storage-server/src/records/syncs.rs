//! Lets a group of changes share the commits of the file system's log. The contents of its new exports' records are synced
//! together before it, and the directories of exports and hosts after it.
//!
//! A power cut in between may lose the record of an export, but it also empties the kernel's target, and no controller has
//! got a response.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};

use rustix::fs::{Advice, fadvise};
use serde::Serialize;

use super::{ExportRecord, Lock, Records};
use crate::durable;
use crate::file_system::FileSystem;

/// Durable files without names, by their content.
type Drafts = BTreeMap<Vec<u8>, File>;

#[derive(Debug)]
pub(super) struct Group {
    drafts: Drafts,
    unsynced: BTreeSet<PathBuf>,
}

/// Ends the group after a panic too: later callers rely on their syncs.
struct Deferring<'a>(&'a Records);

impl Drop for Deferring<'_> {
    fn drop(&mut self) {
        *self.0.group() = None;
    }
}

impl Records {
    /// The records that `work` has changed are durable when this returns. It will probably store `expected`. The pool's lock
    /// keeps other threads out of the group.
    pub(crate) fn syncing_once<T>(
        &self,
        _: &Lock,
        expected: &[ExportRecord],
        work: impl FnOnce() -> T,
    ) -> io::Result<T> {
        // Without drafts, each change writes its own record and reports its own error. Cuts go on in a full pool.
        let drafts = self.draft(expected).unwrap_or_default();
        *self.group() = Some(Group { drafts, unsynced: BTreeSet::new() });
        let _deferring = Deferring(self);
        let result = work();
        self.group()
            .iter()
            .flat_map(|group| &group.unsynced)
            .try_for_each(|directory| durable::sync_directory(directory))?;
        Ok(result)
    }

    fn draft(&self, records: &[ExportRecord]) -> io::Result<Drafts> {
        let mut drafts = Drafts::new();
        // XFS logs a link together with its directory. btrfs may skip the sync of a file without a name.
        if records.len() < 2 || FileSystem::of(&self.state)? != FileSystem::Xfs {
            return Ok(drafts);
        }
        for record in records {
            let (mut file, content) =
                (durable::create_unnamed(&self.state)?, serde_json::to_vec_pretty(record)?);
            file.write_all(&content)?;
            // Starts the write to the disk, so that one commit of the log covers many files.
            fadvise(&file, 0, None, Advice::DontNeed)?;
            drafts.insert(content, file);
        }
        drafts.values().try_for_each(File::sync_all)?;
        Ok(drafts)
    }

    /// Syncs at the end of the group, or at once outside of one.
    pub(super) fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        match &mut *self.group() {
            Some(group) => _ = group.unsynced.insert(directory.to_owned()),
            None => durable::sync_directory(directory)?,
        }
        Ok(())
    }

    pub(super) fn write_in_group(&self, path: &Path, record: &impl Serialize) -> io::Result<()> {
        let content = serde_json::to_vec_pretty(record)?;
        let draft = self.group().as_mut().and_then(|group| group.drafts.remove(&content));
        if draft.is_none_or(|draft| durable::link(&draft, path).is_err()) {
            durable::replace_unsynced(path, &content)?;
        }
        path.parent().map_or(Ok(()), |directory| self.sync_directory(directory))
    }

    fn group(&self) -> MutexGuard<'_, Option<Group>> {
        self.group.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
