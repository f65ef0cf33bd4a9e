//! Space that is kept for the changes that must work on a full file system: the fence, cuts and deletions.
//!
//! They create no file, but that is not enough. btrfs needs a new block to overwrite the fence, and so does XFS if a backup
//! shares that block. A rename may need one for the directory.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::Records;
use crate::durable::{BLOCK_BYTES, at};
use crate::error::{PoolError, Result};
use crate::file_system::FileSystem;

const FILE: &str = "ballast";
/// Given up piece by piece, because the volumes' writes may take what is freed.
const PIECE_BYTES: u64 = 128 << 10;
pub(crate) const BALLAST_BYTES: u64 = 32 * PIECE_BYTES;

impl Records {
    /// Repeats `change` while it fails for lack of space, and frees a piece of the ballast before each attempt.
    pub(crate) fn with_room<T, E: Into<PoolError>>(
        &self,
        mut change: impl FnMut() -> Result<T, E>,
    ) -> Result<T> {
        let mut change = || change().map_err(Into::into);
        let (mut result, mut has_freed) = (change(), false);
        while result.as_ref().is_err_and(PoolError::is_full) && self.free_piece().unwrap_or(false) {
            (result, has_freed) = (change(), true);
        }
        if has_freed {
            // Takes back what the change has left, before a volume does. It ends with ENOSPC if that is not all.
            let _ = self.allocate();
        }
        result.map_err(|error| {
            let lacks_remedy = error.is_full() && matches!(error, PoolError::System(_));
            let remedy = "enlarge the pool's file system, or remove other files from it";
            if lacks_remedy { PoolError::Full(format!("{error}; {remedy}")) } else { error }
        })
    }

    /// Returns false if none is left.
    fn free_piece(&self) -> io::Result<bool> {
        let file = File::options().write(true).open(self.state.join(FILE))?;
        let bytes = file.metadata()?.len().min(BALLAST_BYTES);
        file.set_len(bytes.saturating_sub(PIECE_BYTES))?;
        file.sync_all()?;
        Ok(bytes > 0)
    }

    /// Allocates what the ballast lacks, unless that would take the last free space. The pool works without it, so a failure
    /// is only logged.
    pub(crate) fn fill_ballast(&self) {
        let path = self.state.join(FILE);
        let fill = || {
            let is_full = path.metadata().is_ok_and(|found| found.blocks() * BLOCK_BYTES >= BALLAST_BYTES);
            if is_full || !matches!(FileSystem::of(&self.root)?, FileSystem::Xfs | FileSystem::Btrfs) {
                return Ok(());
            }
            let found = statvfs(&self.root)?;
            if found.f_bavail * found.f_frsize < 2 * BALLAST_BYTES {
                return Ok(());
            }
            self.allocate()
        };
        if let Err(error) = fill().map_err(at(&path)) {
            tracing::warn!(%error, "cannot set space aside for deletions in a full pool");
        }
    }

    fn allocate(&self) -> io::Result<()> {
        let path = self.state.join(FILE);
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        // A copy of the pool may have holes in its place.
        let found = file.metadata()?;
        let present = if found.blocks() * BLOCK_BYTES < found.len() { 0 } else { found.len() / PIECE_BYTES };
        // One call for each piece: btrfs frees an extent only as a whole.
        (present..BALLAST_BYTES / PIECE_BYTES).try_for_each(|piece| {
            fallocate(&file, FallocateFlags::empty(), piece * PIECE_BYTES, PIECE_BYTES)
        })?;
        file.sync_all()
    }
}
