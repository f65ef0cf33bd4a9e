//! The settings of a volume's block queues: [their timeout](super::timeout), no needless flushes, and at most [`MAX_TRANSFER_KB`] in
//! one command.
//!
//! Linux' target always announces a volatile cache. If the export says that it has none ([`DURABLE_FIRMWARE`]), the
//! node's kernel completes a guest's flush without a round trip and a flush of the server's disk.
//!
//! Linux' own target, which RouterOS also uses, announces no limit over TCP, so a host may send commands of
//! many MiB. Old targets fail them while their memory is fragmented, and newer ones refuse them above 4 MiB.
//! The limit is set on the queues of the paths first and then on the device above them, whose limit the
//! kernel derives from theirs. A lower limit, set by the kernel or the administrator, is kept.
//!
//! Linux 6.1 resets the limit of the paths whenever it reads the namespace again, as after a reconnect or a
//! rescan; 6.12 does not. So it is set after each connect and rescan, whenever the node reads its
//! connections for a report, and regularly.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use linux::own_thread;
use linux::under_way::Mark;
use proto::DURABLE_FIRMWARE;
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use tokio::time::{Instant, sleep};
use types::VolumeId;

use super::timeout::set_timeout;
use super::tree::{NvmeController, Tree, is_device, is_path, read_attribute};
use super::{Machine, NvmeFabric, POLL_MS};
use crate::fabric::sysfs::{at, is_gone, names_in};

const MAX_TRANSFER_KB: u64 = 1024;
const NO_CACHE: &str = "write through";
/// Timeout for changing a queue, in ms: newer kernels first wait for all commands in flight.
const LIMIT_MS: u64 = 5_000;

impl NvmeFabric {
    /// The volume works without the settings, so a failure is only logged.
    pub(super) async fn tune_queues(&self, volume: &VolumeId) {
        let until = Instant::now() + Duration::from_millis(LIMIT_MS);
        // An attempt that is under way may have begun before the device existed.
        let tuned = loop {
            match self.tuning.begin(volume.clone()) {
                Some(mark) => break self.try_to_tune(volume, mark).await,
                None if Instant::now() >= until => {
                    break Err(io::Error::other("an earlier attempt still waits"));
                }
                None => sleep(Duration::from_millis(POLL_MS)).await,
            }
        };
        if let Err(error) = tuned {
            tracing::warn!(
                %volume, %error, max_transfer_kb = MAX_TRANSFER_KB,
                "cannot tune the queues; until a retry succeeds, slow writes may be repeated and large commands may fail"
            );
        }
    }

    /// For all volumes with a live connection, in case the kernel has reset the settings.
    pub(super) async fn tune_all_queues(&self) {
        let Ok(controllers) = self.machine.tree.controllers() else { return };
        self.machine.read_only.forget_all_but(&controllers);
        let live = controllers.iter().filter(|found| self.machine.is_own(found) && found.is_live());
        let volumes = live.filter_map(|controller| self.machine.volume_of(controller));
        for volume in volumes.collect::<BTreeSet<_>>() {
            // The previous attempt may still wait for commands on a lost path.
            let Some(mark) = self.tuning.begin(volume.clone()) else { continue };
            // Retried every few seconds; the first failure was logged after the connect.
            if let Err(error) = self.try_to_tune(&volume, mark).await {
                tracing::debug!(%volume, %error, "cannot tune the queues");
            }
        }
    }

    async fn try_to_tune(&self, volume: &VolumeId, mark: Mark<VolumeId>) -> io::Result<()> {
        let (machine, id) = (self.machine.clone(), volume.clone());
        let work = move || {
            let changed = machine.tune_queues(&id);
            drop(mark);
            changed
        };
        let tuning = own_thread::start("nvme-limit", work, drop).map_err(io::Error::other)?;
        let limit = Duration::from_millis(LIMIT_MS);
        let devices = own_thread::wait(tuning, limit).await.map_err(io::Error::other)??;
        if !devices.is_empty() {
            let devices = devices.join(", ");
            tracing::info!(%volume, devices, max_transfer_kb = MAX_TRANSFER_KB, "queues tuned");
        }
        Ok(())
    }
}

impl Machine {
    /// Returns the devices that it changed.
    fn tune_queues(&self, volume: &VolumeId) -> io::Result<Vec<String>> {
        let mut changed = Vec::new();
        let controllers = self.controllers_of(volume)?;
        // The change would wait for commands on a lost path. It is repeated after the reconnect.
        if !controllers.iter().any(NvmeController::is_live) {
            return Ok(changed);
        }
        for controller in &controllers {
            let path = self.tree.directory_of(controller);
            let opened = Tree::open_controller(&path, controller);
            changed.extend(tune_below(&path, opened, |name| is_path(name) || is_device(name))?);
        }
        for (path, nqn) in self.tree.subsystems(&controllers)? {
            let opened = Tree::open_if(&path, &[("subsysnqn", Some(&nqn))]);
            changed.extend(tune_below(&path, opened, is_device)?);
        }
        self.protect_exports(&controllers)?;
        Ok(changed)
    }
}

/// Tunes the devices below a sysfs directory. `opened` is that directory, opened and
/// verified.
fn tune_below(
    path: &Path,
    opened: rustix::io::Result<OwnedFd>,
    is_wanted: impl Fn(&str) -> bool,
) -> io::Result<Vec<String>> {
    let failed = |errno: Errno| at(path)(errno.into());
    let directory = match opened {
        Err(errno) if is_gone(errno) => return Ok(Vec::new()),
        opened => opened.map_err(failed)?,
    };
    let is_durable =
        read_attribute(&directory, "firmware_rev").is_ok_and(|revision| revision == DURABLE_FIRMWARE);
    let mut changed = Vec::new();
    for name in names_in(path)?.into_iter().filter(|name| is_wanted(name)) {
        match tune(&directory, &name, is_durable) {
            Ok(true) => changed.push(name),
            Ok(false) => {}
            Err(errno) if is_gone(errno) => {}
            Err(errno) => return Err(failed(errno)),
        }
    }
    Ok(changed)
}

/// Returns whether a setting of the device was changed.
fn tune(directory: &OwnedFd, device: &str, is_durable: bool) -> rustix::io::Result<bool> {
    // First, as the other changes wait for commands in flight. A device above paths has no timeout.
    let had_other_timeout = set_timeout(directory, device)
        .or_else(|errno| if is_gone(errno) { Ok(false) } else { Err(errno) })?;
    let [limit, cache] = ["max_sectors_kb", "write_cache"].map(|name| format!("{device}/queue/{name}"));
    let is_too_high =
        read_attribute(directory, &limit)?.parse::<u64>().map_err(|_| Errno::INVAL)? > MAX_TRANSFER_KB;
    if is_too_high {
        write(directory, &limit, &MAX_TRANSFER_KB.to_string())?;
    }
    let flushes_needlessly = is_durable && read_attribute(directory, &cache)? != NO_CACHE;
    if flushes_needlessly {
        write(directory, &cache, NO_CACHE)?;
    }
    Ok(had_other_timeout || is_too_high || flushes_needlessly)
}

pub(super) fn write(directory: &OwnedFd, attribute: &str, value: &str) -> rustix::io::Result<()> {
    let file = openat(directory, attribute, OFlags::WRONLY | OFlags::TRUNC | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::write(file, value.as_bytes()).map(drop)
}
