//! The controllers' backups of their ledger. The server does not look into them.
//!
//! They are numbered, so that a clock that was set back does not make the newest one seem the oldest.

use std::fs;
use std::io::Write;
use std::num::NonZeroU32;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use super::Records;
use super::locks::lock_directory;
use crate::durable::{self, at, if_there, names};
use crate::error::{PoolError, Result};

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
        let written_at = if_there(path.metadata().and_then(|file| file.modified())).map_err(at(&path))?;
        Ok(written_at.and_then(|time| time.elapsed().ok()))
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
        durable::create_directory(&self.state, &directory)?;
        let _turn = lock_directory(&directory)?;
        let number = |name: String| Some((name.strip_suffix(SUFFIX)?.parse::<u32>().ok()?, name));
        let mut older = Vec::from_iter(names(&directory)?.into_iter().filter_map(number));
        older.sort();
        let name = format!("{:06}{SUFFIX}", older.last().map_or(0, |(last, _)| u64::from(*last)) + 1);
        let next = self.backup_path(".next");
        let write = || {
            let mut file = durable::create_unnamed(&directory)?;
            file.write_all(content)?;
            file.sync_all()?;
            durable::link(&file, &self.backup_path(&name))?;
            if_there(fs::remove_file(&next))?;
            symlink(&name, &next)?;
            fs::rename(&next, self.backup_path(LATEST))
        };
        write().map_err(at(&directory))?;
        durable::sync_directory(&directory)?;

        let mut places = keep.get() - 1;
        for (_, name) in older.iter().rev() {
            let path = self.backup_path(name);
            let bytes = path.metadata().map_err(at(&path))?.len();
            if places > 0 && bytes <= left_bytes {
                (places, left_bytes) = (places - 1, left_bytes - bytes);
            } else {
                places = 0;
                durable::remove(&path)?;
            }
        }
        Ok(())
    }
}
