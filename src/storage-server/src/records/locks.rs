//! Locks between the processes that have one pool open: its service, an operator's command, and logins of earlier releases.

use std::io;
use std::path::PathBuf;

use super::Records;
use crate::durable::if_there;
use crate::error::{PoolError, Result};
use crate::system::Hold;

impl Records {
    /// The lock under which the pool is changed.
    pub(crate) fn lock(&self) -> Result<Hold> {
        let path = self.fence_path();
        // Linux would let a busy process take the lock again and again, before the one that waits.
        let _first_in_line = self.disk.lock(&self.line());
        if let Some(lock) = if_there(self.disk.lock(&path))? {
            return Ok(lock);
        }
        self.check_format()?;
        Err(PoolError::Failed(format!("cannot read the fence number: {} is missing", path.display())))
    }

    /// Whether another process waits in [`Records::lock`].
    pub(crate) fn is_lock_wanted(&self) -> bool {
        self.disk.is_locked(&self.line())
    }

    fn line(&self) -> PathBuf {
        self.state.join("hosts")
    }

    /// Until the result is dropped, the pool cannot be unmounted, and so nothing is written to the bare mount point.
    pub(crate) fn keep_mounted(&self) -> Result<Hold> {
        let root = self.disk.keep_open(&self.root)?;
        self.check_format().map(|()| root)
    }

    /// Held while replies to the nodes are held back.
    pub(crate) fn lock_for_pause(&self) -> io::Result<Hold> {
        self.disk.lock(&self.state)
    }

    /// Held during a piece of work in the background and the pause after it.
    pub(crate) fn lock_for_chore(&self) -> io::Result<Hold> {
        self.disk.lock(&self.state.join("volumes"))
    }
}
