//! Syncs the directories of exports and hosts at the end of a group of changes. The first sync then commits the file system's
//! log for all of them.
//!
//! A power cut before that may lose the record of an export, but it also empties the kernel's target, and no controller has
//! got a response.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};

use serde::Serialize;

use super::{Lock, Records};
use crate::durable;

/// Ends the group after a panic too: later callers rely on their syncs.
struct Deferring<'a>(&'a Records);

impl Drop for Deferring<'_> {
    fn drop(&mut self) {
        *self.0.unsynced() = None;
    }
}

impl Records {
    /// The records that `work` has changed are durable when this returns. The pool's lock keeps other threads out of the group.
    pub(crate) fn syncing_once<T>(&self, _: &Lock, work: impl FnOnce() -> T) -> io::Result<T> {
        *self.unsynced() = Some(BTreeSet::new());
        let _deferring = Deferring(self);
        let result = work();
        self.unsynced().iter().flatten().try_for_each(|directory| durable::sync_directory(directory))?;
        Ok(result)
    }

    /// Syncs at the end of the group, or at once outside of one.
    pub(super) fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        match &mut *self.unsynced() {
            Some(unsynced) => drop(unsynced.insert(directory.to_owned())),
            None => durable::sync_directory(directory)?,
        }
        Ok(())
    }

    pub(super) fn write_in_group(&self, path: &Path, record: &impl Serialize) -> io::Result<()> {
        durable::replace_unsynced(path, &serde_json::to_vec_pretty(record)?)?;
        path.parent().map_or(Ok(()), |directory| self.sync_directory(directory))
    }

    fn unsynced(&self) -> MutexGuard<'_, Option<BTreeSet<PathBuf>>> {
        self.unsynced.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
