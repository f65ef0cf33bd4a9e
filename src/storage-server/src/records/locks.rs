//! Locks between the processes that have one pool open: its service, an operator's command, and logins of earlier releases.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use super::Records;
use crate::durable::{at, if_there};
use crate::error::{PoolError, Result};

/// Released when it is dropped or the process ends.
#[derive(Debug)]
pub(crate) struct Lock(#[expect(dead_code, reason = "closing the file releases the lock")] File);

impl Records {
    /// The lock under which the pool is changed.
    pub(crate) fn lock(&self) -> Result<Lock> {
        let path = self.fence_path();
        let Some(file) = if_there(File::open(&path)).map_err(at(&path))? else {
            self.check_format()?;
            return Err(PoolError::Failed(format!(
                "cannot read the fence number: {} is missing",
                path.display()
            )));
        };
        // Linux would let a busy process take the lock again and again, before the one that waits.
        let _first_in_line = self.line().inspect(|line| drop(line.lock()));
        file.lock().map_err(at(&path))?;
        Ok(Lock(file))
    }

    /// Whether another process waits in [`Records::lock`].
    pub(crate) fn is_lock_wanted(&self) -> bool {
        self.line().is_some_and(|line| matches!(line.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    fn line(&self) -> Option<File> {
        File::open(self.state.join("hosts")).ok()
    }

    /// Held while replies to the nodes are held back.
    pub(crate) fn lock_for_pause(&self) -> io::Result<Lock> {
        lock_directory(&self.state)
    }

    /// Held during a piece of work in the background and the pause after it.
    pub(crate) fn lock_for_chore(&self) -> io::Result<Lock> {
        lock_directory(&self.state.join("volumes"))
    }
}

pub(super) fn lock_directory(path: &Path) -> io::Result<Lock> {
    File::open(path).and_then(|directory| directory.lock().map(|()| Lock(directory))).map_err(at(path))
}
