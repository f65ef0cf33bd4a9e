//! What a server of a pair asks of its machine, done with Linux's files, calls and tools. Only tests in QEMU run this.
//!
//! - `disk`, `cache`, `metadata`: the disk below DRBD; whether it has a volatile cache; DRBD's metadata
//! - `address`, `mount`, `owners`: the floating address; the file system; the files of a block
//! - `readiness`: whether the standby could serve

pub(super) mod address;
pub(super) mod cache;
pub(super) mod disk;
pub(super) mod metadata;
mod mount;
mod owners;
pub(super) mod readiness;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::io::Errno;
use tokio::time::Instant;

use crate::config::ServerConfig;
use crate::durable::{self, at, if_there};
use crate::file_system::{is_mount_point, is_shut_down};
use crate::nvmet::Nvmet;
use crate::owner::Owner;
use crate::pair::config::PairConfig;
use crate::pair::drbd::{STATUS, device_of};
use crate::pair::files::{METADATA, Mark, PairFiles, RUNTIME_DIRECTORY};
use crate::pair::requests;
use crate::pair::server::{Blocks, DrbdDriver, LocalDisk, Mount, Network, PoolService, Server};
use crate::pair::verify::BlockOwner;
use crate::pool::Pool;
use crate::system::System;
use crate::tool::{tool, tool_within};
use crate::witness::Witness;
use crate::{admission, firewall};
use address::FloatingAddress;
use metadata::Metadata;

/// `deploy/server/drbd-handler`.
const HANDLER: &str = "/usr/lib/rds-csi/drbd-handler";
const HELPER_PARAMETER: &str = "/sys/module/drbd/parameters/usermode_helper";
/// The name that the distributions' `drbdsetup` passes its arguments on to.
const SETUP_PROGRAMS: [&str; 2] = ["/usr/lib/drbd/drbdsetup-84", "/lib/drbd/drbdsetup-84"];

/// A loop device has the UUID of the disk below it, and would take the link by which the settings name that disk.
const LOOP_RULE: &str = "KERNEL==\"loop*\", OPTIONS+=\"link_priority=-100\"\n";
const UDEV_RULES: &str = "/run/udev/rules.d";
const UDEV_TIMEOUT: Duration = Duration::from_secs(10);
const THAW_TIMEOUT: Duration = Duration::from_secs(2);

/// The I/O of every volume waits until all exports have ended.
const REMOVALS_AT_ONCE: usize = 128;

pub(super) struct Linux {
    config: ServerConfig,
    pair: PairConfig,
    files: PairFiles,
    address: FloatingAddress,
    /// Also DRBD's minor number.
    port: u16,
}

impl Server {
    /// This machine.
    pub(super) fn of(config: &ServerConfig) -> io::Result<Arc<Self>> {
        Self::new(config.clone(), Arc::new(PairFiles::of(config)), Arc::new(Linux::of(config)?))
    }
}

/// Fails unless the loaded module is the mainline kernel's, and has no resource of another program.
pub fn check_kernel() -> io::Result<()> {
    let status = read_status()?;
    if !status.starts_with("version: 8.4.") {
        return Err(io::Error::other(format!(
            "the module drbd has {}, but a pair needs the mainline kernel's 8.4; remove drbd-dkms",
            status.lines().next().unwrap_or_default()
        )));
    }
    let minors = status.lines().filter(|line| line.contains(" cs:") && !line.contains("Unconfigured"));
    let mut minors = minors.filter_map(|line| Some(line.split_once(':')?.0.trim()));
    match minors.find(|minor| !Path::new(RUNTIME_DIRECTORY).join(format!("pair-{minor}")).exists()) {
        None => Ok(()),
        Some(minor) => Err(io::Error::other(format!(
            "another program uses /dev/drbd{minor}, and DRBD has one handler for the whole machine; use a machine without it"
        ))),
    }
}

/// What a copy of this port's pool needs, which is the size of the smaller disk. `None` while DRBD does not have the pool.
pub fn mirrored_bytes(port: u16) -> Option<u64> {
    let sectors: u64 = fs::read_to_string(format!("/sys/block/drbd{port}/size")).ok()?.trim().parse().ok()?;
    sectors.checked_mul(512).filter(|bytes| *bytes > 0)
}

/// Fails if the pool with this port is that of a pair, and has a stuck request.
pub(crate) fn refuse_stuck(port: u16) -> io::Result<()> {
    requests::refuse_stuck(oldest_requests(port))
}

pub(super) fn listing_of_requests(minor: u16) -> PathBuf {
    Path::new("/sys/kernel/debug/drbd/minors").join(minor.to_string()).join("oldest_requests")
}

fn oldest_requests(minor: u16) -> Option<String> {
    fs::read_to_string(listing_of_requests(minor)).ok()
}

fn read_status() -> io::Result<String> {
    let absent = || io::Error::other("the kernel module drbd is not loaded; run `modprobe drbd`");
    if_there(fs::read_to_string(STATUS)).map_err(at(Path::new(STATUS)))?.ok_or_else(absent)
}

impl Linux {
    pub(super) fn of(config: &ServerConfig) -> io::Result<Self> {
        let pair = config.require_pair()?;
        Ok(Self {
            config: config.clone(),
            pair: pair.clone(),
            files: PairFiles::of(config),
            address: FloatingAddress::of(pair),
            port: config.listen.port(),
        })
    }

    pub(super) fn metadata(&self) -> Metadata<'_> {
        Metadata { disk: &self.pair.disk, files: &self.files, minor: self.port }
    }

    fn nvmet(&self) -> io::Result<Nvmet> {
        Ok(Nvmet::open(&self.config, &System::of(&self.config))?)
    }

    fn witness(&self) -> Witness {
        Witness::of(&self.config, &System::of(&self.config))
    }
}

impl DrbdDriver for Linux {
    fn status(&self) -> io::Result<String> {
        read_status()
    }

    fn oldest_requests(&self) -> Option<String> {
        oldest_requests(self.port)
    }

    fn mirrored_bytes(&self) -> Option<u64> {
        mirrored_bytes(self.port)
    }

    fn setup(&self, arguments: &[&str]) -> io::Result<()> {
        let program = SETUP_PROGRAMS.into_iter().find(|path| Path::new(path).exists());
        tool(program.unwrap_or("drbdsetup"), arguments).map(drop)
    }

    fn install_handler(&self) -> io::Result<()> {
        tool(HANDLER, &["try-out"])?;
        fs::write(HELPER_PARAMETER, HANDLER).map_err(at(Path::new(HELPER_PARAMETER)))
    }

    fn secret(&self) -> io::Result<String> {
        self.files.secret()
    }

    fn prepare_disk(&self) -> io::Result<Option<u64>> {
        if let Err(error) = disk::refuse_discards_on_luks(&self.pair.disk) {
            tracing::warn!(%error, "cannot turn discards off; do not trim the pool");
        }
        if self.files.kept(METADATA).try_exists()? {
            return Ok(None);
        }
        let bytes = disk::file_system_bytes(&self.pair.disk)?;
        Ok((bytes < self.metadata().usable_bytes()?).then_some(bytes))
    }

    fn open_metadata(&self, attach: &dyn Fn(&str, &str) -> io::Result<()>) -> io::Result<()> {
        self.metadata().open(attach)
    }

    fn remove_metadata(&self) -> io::Result<()> {
        self.files.remove_metadata()
    }

    fn fit_to_disk(&self) -> io::Result<()> {
        // An encrypted disk that has grown offers discards again.
        disk::refuse_discards_on_luks(&self.pair.disk).and(self.metadata().fit())
    }

    fn is_device_in_use(&self) -> bool {
        let exclusive = OFlags::EXCL.bits().cast_signed();
        let opened = File::options().read(true).custom_flags(exclusive).open(device_of(self.port));
        opened.is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::BUSY))
    }

    fn write_device(&self, choose: &mut dyn FnMut() -> io::Result<Blocks>) -> io::Result<usize> {
        let exclusive = OFlags::EXCL.bits().cast_signed();
        let mirror = File::options().write(true).custom_flags(exclusive).open(device_of(self.port))?;
        let blocks = choose()?;
        for (start, content) in &blocks {
            mirror.write_all_at(content, *start)?;
        }
        mirror.sync_all().map(|()| blocks.len())
    }
}

impl LocalDisk for Linux {
    fn check(&self) -> io::Result<()> {
        disk::check(&self.pair, &self.files)?;
        cache::check(&self.pair.disk, &self.files)
    }

    fn has_cache(&self) -> bool {
        cache::volatile_cache(&self.pair.disk).is_some()
    }

    fn has_refused_cache(&self) -> bool {
        cache::has_come_on(&self.pair.disk, &self.files)
    }

    fn flush(&self) -> io::Result<()> {
        let disk = &self.pair.disk;
        File::open(disk).and_then(|disk| disk.sync_data()).map_err(at(disk))
    }

    fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        disk::read(&self.pair.disk, offset, bytes)
    }
}

impl Network for Linux {
    /// The mark comes last, so that a member which opens the port at the same time does so again.
    fn prepare_closing(&self) -> io::Result<()> {
        let port = self.port;
        let rules = firewall::closing_rules(port);
        let remove = self.address.removing_command();
        let mark = self.files.transient(Mark::Closed.name());
        // The kernel gives its handler a shorter path than this process has.
        let path = std::env::var("PATH").unwrap_or_default().replace('\'', "");
        // It also calls the handler after a failed attempt to connect, while a primary that is alone goes on.
        let only_if_suspended = format!("grep -q '^ *{port}: .* s.....$' /proc/drbd || exit");
        let script = format!(
            "PATH=$PATH:'{path}'\n{only_if_suspended}\nnft '{rules}'\n{remove}\n: >{}\n",
            mark.display()
        );
        durable::replace(&self.files.transient("close"), script.as_bytes())
    }

    fn open_port(&self) -> io::Result<()> {
        firewall::open_after_takeover(self.port)
    }

    fn close_port(&self) -> io::Result<()> {
        firewall::close(self.port)
    }

    fn has_address(&self) -> bool {
        self.address.is_here()
    }

    fn take_address(&self) -> io::Result<()> {
        self.address.take()
    }

    fn give_up_address(&self) -> io::Result<()> {
        self.address.give_up()
    }

    fn announce_address(&self) {
        self.address.announce();
    }

    fn is_address_answered(&self) -> io::Result<bool> {
        self.address.is_answered()
    }

    fn admit_only_peer(&self) -> io::Result<()> {
        admission::admit_only_peer(self.port, &self.pair)
    }
}

impl Mount for Linux {
    fn obstacle(&self) -> Option<String> {
        readiness::obstacle(&self.config, &self.pair)
    }

    fn is_mounted(&self) -> bool {
        is_mount_point(&self.config.directory)
    }

    fn is_disk_mounted(&self) -> io::Result<bool> {
        Ok(fs::metadata(&self.config.directory)?.dev() == fs::metadata(&self.pair.disk)?.rdev())
    }

    fn is_shut_down(&self) -> bool {
        is_shut_down(&self.config.directory)
    }

    fn mount(&self, device: &str, has_cache: bool) -> io::Result<()> {
        mount::mount(device, &self.config.directory, has_cache)
    }

    /// DRBD keeps the disk for itself, so the way to it is a loop device. That says it has a cache, and passes each flush on.
    fn mount_past_drbd(&self) -> io::Result<()> {
        fs::create_dir_all(UDEV_RULES)?;
        fs::write(format!("{UDEV_RULES}/69-rds-csi-loop.rules"), LOOP_RULE)?;
        // Not every machine has udev.
        let _ = tool_within(UDEV_TIMEOUT, "udevadm", &["control", "--reload"]);
        tracing::warn!(
            "the disk has failed a request, so the pool is mounted past DRBD until all of the disk is readable"
        );
        let sectors = format!("--sector-size={}", rustix::fs::ioctl_blksszget(File::open(&self.pair.disk)?)?);
        disk::with_loop_device(&self.pair.disk, &["--nooverlap", "--direct-io=on", &sectors], |device| {
            mount::mount(device, &self.config.directory, true)
        })
    }

    fn loop_device(&self) -> io::Result<Option<String>> {
        Ok(disk::loop_devices_of(&self.pair.disk)?.lines().next().map(str::to_owned))
    }

    fn thaw(&self) {
        let directory = self.config.directory.display().to_string();
        // It fails if the file system is not frozen.
        let _ = tool_within(THAW_TIMEOUT, "fsfreeze", &["--unfreeze", &directory]);
    }

    fn kill_users(&self) -> io::Result<()> {
        mount::kill_users(&self.files)
    }

    fn unmount(&self) -> io::Result<()> {
        mount::unmount(&self.config.directory, &self.files)
    }

    fn distrust_exports(&self) -> io::Result<()> {
        self.witness().vouch_for_none()
    }

    fn restore_exports(&self) -> io::Result<()> {
        let mounted_at = Instant::now();
        let pool = Pool::open(self.config.clone())?;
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
        Ok(())
    }

    fn is_listening(&self) -> io::Result<bool> {
        Ok(self.nvmet()?.is_listening()?)
    }

    fn withdraw_exports(&self, go_on: &mut dyn FnMut(usize) -> io::Result<()>) -> io::Result<()> {
        let nvmet = &self.nvmet()?;
        let own = nvmet.disconnect_all()?;
        go_on(own.len())?;
        if !own.is_empty() {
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

    fn note_stop(&self) {
        let _ = self.witness().set_stopped(true);
    }

    fn owners(
        &self,
        blocks: &[u64],
        go_on: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<BTreeMap<u64, Vec<BlockOwner>>> {
        owners::find(&self.config.directory, blocks, go_on)
    }
}

impl PoolService for Owner {
    fn allow(&self) {
        Self::allow(self);
    }

    fn close(&self) {
        Self::close(self);
    }

    fn await_closed(&self, limit: Duration) -> io::Result<()> {
        Self::await_closed(self, limit)
    }

    fn probing_since(&self) -> Option<Instant> {
        Self::probing_since(self).map(Instant::from_std)
    }
}
