//! The pool's file system. Files are sparse, so free space is what is not promised to a volume yet.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::sync::PoisonError;

use backend::{BackendError, Capacity, FenceNumber};

use super::Pool;
use crate::config::ServerConfig;
use crate::durable::{at, if_there};
use crate::records::SnapshotRecord;

/// The part of the file system that is never promised: records and the extent maps of fragmented files need it.
const RESERVE_PERCENT: u64 = 2;
/// The unit of `st_blocks`, in bytes.
pub(super) const BLOCK_BYTES: u64 = 512;

#[derive(Debug, Clone, Copy)]
pub(super) struct Space {
    /// The sum of all volumes' sizes and all snapshots' data: what they occupy once no block is shared any more.
    promised_bytes: u64,
    /// The largest allowed sum.
    limit_bytes: u64,
}

impl Space {
    pub(super) fn free_bytes(self) -> u64 {
        self.limit_bytes.saturating_sub(self.promised_bytes)
    }

    pub(super) fn promise(&mut self, bytes: u64) {
        self.promised_bytes = self.promised_bytes.saturating_add(bytes);
    }
}

impl Pool {
    pub fn capacity(&self) -> Result<Capacity, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        let (capacity, space) = self.measure()?;
        self.remember_space(self.records.fence()?, Some(space));
        Ok(capacity)
    }

    /// The remembered space, unless another process has made a change since.
    pub(super) fn space_after(&self, last_change: FenceNumber) -> Option<Space> {
        let remembered = *self.space.lock().unwrap_or_else(PoisonError::into_inner);
        remembered.filter(|(number, _)| *number == last_change).map(|(_, space)| space)
    }

    pub(super) fn remember_space(&self, last_change: FenceNumber, space: Option<Space>) {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner) = space.map(|space| (last_change, space));
    }

    /// Measures the space unless it is known.
    pub(super) fn known<'a>(&self, space: &'a mut Option<Space>) -> io::Result<&'a mut Space> {
        Ok(match space {
            Some(known) => known,
            None => space.insert(self.measure()?.1),
        })
    }

    fn measure(&self) -> io::Result<(Capacity, Space)> {
        let snapshot_bytes = self
            .records
            .snapshots()?
            .iter()
            .map(SnapshotRecord::total_data_bytes)
            .fold(0, u64::saturating_add);
        let (mut promised_bytes, mut written_bytes) = (snapshot_bytes, snapshot_bytes);
        for record in self.records.volumes()? {
            let file = self.records.file_of(&record);
            let Some(found) = if_there(fs::metadata(&file)).map_err(at(&file))? else { continue };
            promised_bytes = promised_bytes.saturating_add(found.len());
            written_bytes += found.blocks() * BLOCK_BYTES;
        }
        let found = rustix::fs::statvfs(&self.config.directory)?;
        let (size_bytes, writable_bytes) = (found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize);
        let reserve_bytes = size_bytes / 100 * RESERVE_PERCENT;
        let space_bytes = match self.config.capacity_bytes {
            Some(bytes) => bytes,
            // With overcommitment, the limit alone would admit new volumes to a full file system.
            None if writable_bytes < reserve_bytes => 0,
            // A shared block was counted for each of its files. That also hides the file system's own structures, which take
            // about as much as the reserve.
            None => {
                writable_bytes.saturating_add(written_bytes).min(size_bytes - reserve_bytes) - reserve_bytes
            }
        };
        let excess_bytes = (space_bytes / 100).saturating_mul(self.config.overcommit_percent.into());
        let space = Space { promised_bytes, limit_bytes: space_bytes.saturating_add(excess_bytes) };
        let total_bytes = self.config.capacity_bytes.unwrap_or(size_bytes);
        Ok((Capacity { total_bytes, free_bytes: space.free_bytes(), writable_bytes, snapshot_bytes }, space))
    }
}

/// Checks that the pool's directory is writable and can clone files. The files for that have no names, and leave no trace.
pub(crate) fn check_file_system(config: &ServerConfig) -> io::Result<()> {
    let directory = &config.directory;
    let problem = |what: String| io::Error::other(format!("{} {what}", directory.display()));
    let Some(found) = if_there(fs::metadata(directory)).map_err(at(directory))?.filter(fs::Metadata::is_dir)
    else {
        return Err(problem("is not a directory; create it, and mount the pool's disk there".to_owned()));
    };
    let not_writable = |error: io::Error| problem(format!("is not writable: {error}"));
    let create = || tempfile::tempfile_in(directory).map_err(not_writable);
    let (mut source, clone) = (create()?, create()?);
    if config.simulated_nvmet.is_some() {
        return Ok(());
    }
    source.write_all(&[0; 4096]).map_err(not_writable)?;
    if let Err(error) = rustix::fs::ioctl_ficlone(&clone, &source) {
        return Err(problem(format!("is on a file system without reflink: {error}; use XFS or btrfs")));
    }
    if found.uid() != 0 || found.mode() & 0o022 != 0 {
        return Err(problem(
            "can be changed by other users than root; run `chown root:` and `chmod go-w` on it".to_owned(),
        ));
    }
    Ok(())
}
