//! The member's work on the disk, the file system and the exports.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, mpsc};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use super::background::Job;
use super::config::PairConfig;
use super::drbd::Drbd;
use super::files::{Mark, PairFiles};
use super::{cache, disk, mount, refuse_stuck};
use crate::config::ServerConfig;
use crate::file_system::is_mount_point;
use crate::nvmet::Nvmet;
use crate::owner::Owner;
use crate::platform::Platform;
use crate::pool::Pool;
use crate::tool::tool_within;
use crate::witness::Witness;

/// The name of a transient file.
pub(super) const INCARNATION: &str = "incarnation";

/// A loop device has the UUID of the disk below it, and would take the link by which the settings name that disk.
const LOOP_RULE: &str = "KERNEL==\"loop*\", OPTIONS+=\"link_priority=-100\"\n";
const UDEV_RULES: &str = "/run/udev/rules.d";

/// The I/O of every volume waits until all exports have ended.
const REMOVALS_AT_ONCE: usize = 128;

const POLL: Duration = Duration::from_millis(10);
/// How long the changes that are running may take when the pool is released.
const CHANGES_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deposed primary waits for its connections to be shut down. Its port is closed in any case.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// What the jobs share.
pub(super) struct Parts {
    pub(super) owner: Arc<Owner>,
    pub(super) config: ServerConfig,
    pub(super) pair: PairConfig,
    pub(super) files: PairFiles,
    pub(super) drbd: Drbd,
}

impl Parts {
    pub(super) fn has_cache(&self) -> bool {
        cache::volatile_cache(&self.pair.disk).is_some()
    }

    pub(super) fn attach(&self) -> io::Result<()> {
        let disk = &self.pair.disk;
        disk::check(&self.pair, &self.files)?;
        cache::check(disk, &self.files)?;
        // A single server's pool has just become a pair's. Or somebody has mounted the disk, and DRBD does not know what has changed.
        if is_mount_point(&self.config.directory) {
            if fs::metadata(&self.config.directory)?.dev() != fs::metadata(disk)?.rdev() {
                return Err(io::Error::other(format!(
                    "another file system is mounted at {}; unmount it",
                    self.config.directory.display()
                )));
            }
            self.files.remove_metadata()?;
            self.release_pool()?;
        }
        self.files.set_mark(Mark::Exporting, false)?;
        fs::write(self.files.transient(INCARNATION), rand::random::<u64>().to_string())?;
        self.drbd.attach()
    }

    fn nvmet(&self) -> io::Result<Nvmet> {
        Ok(Nvmet::open(&self.config, &Platform::of(&self.config))?)
    }

    pub(super) fn witness(&self) -> Witness {
        Witness::of(&self.config, &Platform::of(&self.config))
    }

    /// Requests would wait for a frozen file system for ever. It can be thawed only while it is not shut down.
    fn thaw(&self) {
        if is_mount_point(&self.config.directory) {
            // It fails if the file system is not frozen.
            let _ = tool_within(
                DISCONNECT_TIMEOUT,
                "fsfreeze",
                &["--unfreeze", &self.config.directory.display().to_string()],
            );
        }
    }

    /// Disconnects the nodes, and fails their I/O. Returns the job that then ends their exports.
    pub(super) fn fail_io(&self) -> io::Result<Job<()>> {
        let (nvmet, withdrawing) = (self.nvmet()?, self.nvmet()?);
        // The end of an export waits for its requests, which have to fail first.
        let (go_on, may_go_on) = mpsc::channel();
        let port = self.config.listen.port();
        let withdraw =
            move || withdraw_all(&withdrawing, port, || may_go_on.recv().map_err(io::Error::other));
        let withdrawal = Job::start(withdraw)?;
        let deadline = Instant::now() + DISCONNECT_TIMEOUT;
        while nvmet.is_listening()? && Instant::now() < deadline {
            sleep(POLL);
        }
        self.thaw();
        self.drbd.fail_io()?;
        refuse_stuck(port)?;
        // The thread may have failed already.
        let _ = go_on.send(());
        Ok(withdrawal)
    }

    pub(super) fn export(&self) -> io::Result<()> {
        if self.files.is_marked(Mark::Bypassing) && !is_mount_point(&self.config.directory) {
            self.mount_past_drbd()?;
        }
        mount::mount(&self.drbd.device(), &self.config.directory, self.has_cache())?;
        let (mounted_at, pool) = (Instant::now(), Pool::open(self.config.clone())?);
        let restored = pool.restore_after_promotion()?;
        tracing::info!(
            exports = restored.exports,
            is_held_back = restored.is_held_back,
            took_ms = mounted_at.elapsed().as_millis(),
            "restored the exports"
        );
        for problem in restored.problems {
            tracing::warn!(problem, "an export is missing");
        }

        self.files.set_mark(Mark::Exporting, true).map(|()| self.owner.allow())
    }

    /// DRBD keeps the disk for itself, so the way to it is a loop device. That says it has a cache, and passes each flush on.
    fn mount_past_drbd(&self) -> io::Result<()> {
        self.drbd.mark_all_changed()?;
        fs::create_dir_all(UDEV_RULES)?;
        fs::write(format!("{UDEV_RULES}/69-rds-csi-loop.rules"), LOOP_RULE)?;
        // Not every machine has udev.
        let _ = tool_within(CHANGES_TIMEOUT, "udevadm", &["control", "--reload"]);
        tracing::warn!(
            "the disk has failed a request, so the pool is mounted past DRBD until all of the disk is readable"
        );
        let sectors = format!("--sector-size={}", rustix::fs::ioctl_blksszget(File::open(&self.pair.disk)?)?);
        disk::with_loop_device(&self.pair.disk, &["--nooverlap", "--direct-io=on", &sectors], |device| {
            mount::mount(device, &self.config.directory, true)
        })
    }

    pub(super) fn unexport(&self) -> io::Result<()> {
        self.release_pool()?;
        self.end_bypass()
    }

    /// The pool has to be unmounted.
    pub(super) fn end_bypass(&self) -> io::Result<()> {
        let deadline = Instant::now() + DISCONNECT_TIMEOUT;
        while self.files.is_marked(Mark::Bypassing)
            && let Some(device) = disk::loop_devices_of(&self.pair.disk)?.lines().next()
        {
            if Instant::now() > deadline {
                return Err(io::Error::other(format!(
                    "{device} still has the disk; `findmnt {device}` may show a mount of it"
                )));
            }
            sleep(POLL);
        }
        self.files.set_mark(Mark::Bypassing, false)
    }

    pub(super) fn release_pool(&self) -> io::Result<()> {
        self.files.set_mark(Mark::Exporting, false)?;
        self.owner.close();
        // For processes of earlier releases, whose guards would only log errors without this.
        let _ = self.witness().set_stopped(true);
        mount::kill_users(&self.files)?;
        self.owner.await_closed(CHANGES_TIMEOUT)?;
        withdraw_all(&self.nvmet()?, self.config.listen.port(), || Ok(()))?;
        mount::unmount(&self.config.directory, &self.files)
    }
}

/// Ends all exports of the pool. Once the hosts are disconnected, it goes on only if `wait` succeeds. Only the unmount after it
/// proves that no write is in flight.
fn withdraw_all(nvmet: &Nvmet, port: u16, wait: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let own = nvmet.disconnect_all()?;
    wait()?;
    if !own.is_empty() {
        refuse_stuck(port)?;
        thread::scope(|scope| {
            let threads = Vec::from_iter(own.chunks(own.len().div_ceil(REMOVALS_AT_ONCE)).map(|share| {
                let remove = move || share.iter().try_for_each(|one| nvmet.remove_disconnected(one));
                thread::Builder::new().spawn_scoped(scope, remove)
            }));
            let panicked = |_| io::Error::other("the removal of an export was interrupted");
            threads
                .into_iter()
                .try_for_each(|thread| thread?.join().map_err(panicked)?.map_err(io::Error::from))
        })?;
    }
    nvmet.remove_hosts_of(&own);
    Ok(nvmet.remove_port()?)
}
