//! The member's work on the disk, the file system and the exports.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tasks::{block_for, now};
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::background::{Job, POLL};
use super::files::{Item, Mark};
use super::server::{PoolService, Server};

/// How long the changes that are running may take when the pool is released.
const CHANGES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deposed primary waits for its connections to be shut down. Its port is closed in any case.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// What the jobs share.
#[derive(Clone)]
pub(super) struct Parts {
    pub(super) server: Arc<Server>,
    pub(super) service: Arc<dyn PoolService>,
}

impl Parts {
    pub(super) fn attach(&self) -> io::Result<()> {
        let Server { config, drbd, files, disk, mount, .. } = &*self.server;
        disk.check()?;
        // A single server's pool has just become a pair's. Or somebody has mounted the disk, and DRBD does not know what has changed.
        if mount.is_mounted() {
            if !mount.is_disk_mounted()? {
                return Err(io::Error::other(format!(
                    "another file system is mounted at {}; unmount it",
                    config.directory.display()
                )));
            }
            drbd.driver.remove_metadata()?;
            self.release_pool()?;
        }
        files.set_mark(Mark::Exporting, false)?;
        files.write(Item::Incarnation, tasks::random().to_string().as_bytes())?;
        drbd.attach()
    }

    /// Disconnects the nodes, and fails their I/O. Returns the job that then ends their exports.
    pub(super) fn fail_io(&self) -> io::Result<Job<()>> {
        let Server { drbd, mount, .. } = &*self.server;
        // The end of an export waits for its requests, which have to fail first.
        let (go_on, mut may_go_on) = oneshot::channel();
        let parts = self.clone();
        let withdrawal = Job::start(move || parts.withdraw_all(|| await_signal(&mut may_go_on)))?;
        let deadline = now() + DISCONNECT_TIMEOUT;
        while mount.is_listening()? && now() < deadline {
            block_for(POLL);
        }
        // Requests would wait for a frozen file system for ever. It can be thawed only while it is not shut down.
        if mount.is_mounted() {
            mount.thaw();
        }
        drbd.fail_io()?;
        drbd.refuse_stuck()?;
        // The thread may have failed already.
        let _ = go_on.send(());
        Ok(withdrawal)
    }

    pub(super) fn export(&self) -> io::Result<()> {
        let Server { drbd, files, disk, mount, .. } = &*self.server;
        if files.is_marked(Mark::Bypassing) && !mount.is_mounted() {
            drbd.mark_all_changed()?;
            mount.mount_past_drbd()?;
        }
        mount.mount(&drbd.device(), disk.has_cache())?;
        mount.restore_exports()?;
        files.set_mark(Mark::Exporting, true)?;
        self.service.allow();
        Ok(())
    }

    pub(super) fn unexport(&self) -> io::Result<()> {
        self.release_pool()?;
        self.end_bypass()
    }

    /// The pool has to be unmounted.
    pub(super) fn end_bypass(&self) -> io::Result<()> {
        let Server { files, mount, .. } = &*self.server;
        let deadline = now() + DISCONNECT_TIMEOUT;
        while files.is_marked(Mark::Bypassing)
            && let Some(device) = mount.loop_device()?
        {
            if now() > deadline {
                return Err(io::Error::other(format!(
                    "{device} still has the disk; `findmnt {device}` may show a mount of it"
                )));
            }
            block_for(POLL);
        }
        files.set_mark(Mark::Bypassing, false)
    }

    pub(super) fn release_pool(&self) -> io::Result<()> {
        let Server { files, mount, .. } = &*self.server;
        files.set_mark(Mark::Exporting, false)?;
        self.service.close();
        mount.note_stop();
        mount.kill_users()?;
        self.service.await_closed(CHANGES_TIMEOUT)?;
        self.withdraw_all(|| Ok(()))?;
        mount.unmount()
    }

    /// Ends all exports of the pool. Once the hosts are disconnected, it goes on only if `wait` succeeds. Only the unmount after it
    /// proves that no write is in flight.
    fn withdraw_all(&self, mut wait: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        self.server.mount.withdraw_exports(&mut |exports| {
            wait()?;
            if exports > 0 { self.server.drbd.refuse_stuck() } else { Ok(()) }
        })
    }
}

/// Fails if the sender is dropped.
fn await_signal(signal: &mut oneshot::Receiver<()>) -> io::Result<()> {
    loop {
        match signal.try_recv() {
            Err(TryRecvError::Empty) => block_for(POLL),
            received => return received.map_err(io::Error::other),
        }
    }
}
