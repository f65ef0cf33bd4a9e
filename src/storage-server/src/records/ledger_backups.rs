//! The controllers' backups of their ledger. The server does not look into them.
//!
//! They are numbered, so that a clock that was set back does not make the newest one seem the oldest.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use super::Records;
use crate::durable::{at, if_there};
use crate::error::{PoolError, Result};
use crate::system::{Naming, age_of};

const DIRECTORY: &str = "ledger";
const SUFFIX: &str = ".backup";
/// A link to the newest one.
const LATEST: &str = "latest";

impl Records {
    fn backup_path(&self, name: &str) -> PathBuf {
        self.state.join(DIRECTORY).join(name)
    }

    /// `None` without a backup, and for one from the future.
    pub(crate) fn ledger_backup_age(&self) -> Result<Option<Duration>> {
        let path = self.backup_path(LATEST);
        let latest = if_there(self.disk.find(&path)).map_err(at(&path))?;
        Ok(latest.and_then(|latest| age_of(latest.modified_at)))
    }

    pub(crate) fn newest_ledger_backup(&self, max_bytes: u64) -> Result<Option<Vec<u8>>> {
        let path = self.backup_path(LATEST);
        Ok(if_there(self.disk.read(&path, max_bytes)).map_err(at(&path))?)
    }

    /// Then removes the oldest ones, until at most `keep` are left, which have at most `room_bytes` together.
    pub(crate) fn store_ledger_backup(
        &self,
        content: &[u8],
        keep: NonZeroU32,
        room_bytes: u64,
    ) -> Result<()> {
        let Some(mut left_bytes) = room_bytes.checked_sub(content.len() as u64) else {
            let why =
                format!("the backup has {} bytes, and all backups may have {room_bytes}", content.len());
            return Err(PoolError::Full(why));
        };
        let directory = self.state.join(DIRECTORY);
        self.disk.create_directory(&self.state, &directory)?;
        let _turn = self.disk.lock(&directory)?;
        let number = |name: String| Some((name.strip_suffix(SUFFIX)?.parse::<u32>().ok()?, name));
        let mut older = Vec::from_iter(self.disk.names(&directory)?.into_iter().filter_map(number));
        older.sort();
        let name = format!("{:06}{SUFFIX}", older.last().map_or(0, |(last, _)| u64::from(*last)) + 1);
        let next = self.backup_path(".next");
        let write = || {
            let file = self.disk.draft(&directory, content)?;
            file.sync().and_then(|()| file.link(&self.backup_path(&name)))
        };
        write().map_err(at(&directory))?;
        self.disk.change(Naming::RemoveFile(&next))?;
        self.disk.change(Naming::Symlink { target: name.as_ref(), link: &next })?;
        self.disk.change(Naming::Rename { from: &next, to: &self.backup_path(LATEST) })?;
        self.disk.sync_directory(&directory)?;

        let mut places = keep.get() - 1;
        for (_, name) in older.iter().rev() {
            let path = self.backup_path(name);
            let bytes = self.disk.find(&path).map_err(at(&path))?.size_bytes;
            if places > 0 && bytes <= left_bytes {
                (places, left_bytes) = (places - 1, left_bytes - bytes);
            } else {
                places = 0;
                self.disk.remove(&path)?;
            }
        }
        Ok(())
    }
}
