//! Limits the size of one read or write command to [`MAX_TRANSFER_KB`].
//!
//! Linux' own target, which RouterOS also uses, announces no limit over TCP, so a host may send commands of
//! many MiB. Old targets fail them while their memory is fragmented, and newer ones refuse them above 4 MiB.
//! The limit is set on the queues of the paths first and then on the device above them, whose limit the
//! kernel derives from theirs. A lower limit, set by the kernel or the administrator, is kept.
//!
//! Linux 6.1 resets the limit of the paths whenever it reads the namespace again, as after a reconnect or a
//! rescan; 6.12 does not. So it is set after each connect and rescan, and whenever the node reads its
//! connections for a report.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use state_machine::VolumeId;

use super::tree::{MAX_ATTRIBUTE_BYTES, NvmeController, Tree, is_device, is_path};
use super::{Machine, NvmeFabric};
use crate::own_thread;
use crate::sysfs::{at, is_gone, names_in};

const MAX_TRANSFER_KB: u64 = 1024;
/// Timeout for changing a queue, in ms: newer kernels first wait for all commands in flight.
const LIMIT_MS: u64 = 5_000;

impl NvmeFabric {
    /// Limits the transfers of a volume. The volume works without that, so a failure is only logged.
    pub(super) async fn limit_transfers(&self, volume: &VolumeId) {
        if let Err(error) = self.try_to_limit(volume).await {
            tracing::warn!(
                %volume, %error, max_transfer_kb = MAX_TRANSFER_KB,
                "cannot limit transfers; large reads and writes may fail if the appliance is short of memory"
            );
        }
    }

    /// Limits the transfers of all volumes with a live connection, in case the kernel has reset the limit.
    pub(super) async fn limit_all_transfers(&self) {
        let Ok(controllers) = self.machine.tree.controllers() else { return };
        let live = controllers.iter().filter(|found| self.machine.is_own(found) && found.is_live());
        let volumes = live.filter_map(|controller| self.machine.volume_of(controller));
        for volume in volumes.collect::<BTreeSet<_>>() {
            // Retried every few seconds; the first failure was logged after the connect.
            if let Err(error) = self.try_to_limit(&volume).await {
                tracing::debug!(%volume, %error, "cannot limit transfers");
            }
        }
    }

    async fn try_to_limit(&self, volume: &VolumeId) -> io::Result<()> {
        // The previous attempt may still wait for commands on a lost path.
        let Some(mark) = self.limiting.begin(volume.clone()) else { return Ok(()) };
        let (machine, id) = (self.machine.clone(), volume.clone());
        let work = move || {
            let limited = machine.limit_transfers(&id);
            drop(mark);
            limited
        };
        let limiting = own_thread::start("nvme-limit", work, drop).map_err(io::Error::other)?;
        let limit = Duration::from_millis(LIMIT_MS);
        let devices = own_thread::wait(limiting, limit).await.map_err(io::Error::other)??;
        if !devices.is_empty() {
            let devices = devices.join(", ");
            tracing::info!(%volume, devices, max_transfer_kb = MAX_TRANSFER_KB, "transfers limited");
        }
        Ok(())
    }
}

impl Machine {
    /// Limits the transfers of a volume. Returns the devices that it changed.
    fn limit_transfers(&self, volume: &VolumeId) -> io::Result<Vec<String>> {
        let mut limited = Vec::new();
        let controllers = self.controllers_of(volume)?;
        // The change would wait for commands on a lost path. It is repeated after the reconnect.
        if !controllers.iter().any(NvmeController::is_live) {
            return Ok(limited);
        }
        for controller in &controllers {
            let path = self.tree.directory_of(controller);
            let opened = Tree::open_controller(&path, controller);
            limited.extend(limit_below(&path, opened, |name| is_path(name) || is_device(name))?);
        }
        for (path, nqn) in self.tree.subsystems(&controllers)? {
            let opened = Tree::open_if(&path, &[("subsysnqn", Some(&nqn))]);
            limited.extend(limit_below(&path, opened, is_device)?);
        }
        Ok(limited)
    }
}

/// Limits the transfers of the devices below a sysfs directory. `opened` is that directory, opened and
/// verified.
fn limit_below(
    path: &Path,
    opened: rustix::io::Result<OwnedFd>,
    is_wanted: impl Fn(&str) -> bool,
) -> io::Result<Vec<String>> {
    let failed = |errno: Errno| at(path)(errno.into());
    let directory = match opened {
        Err(errno) if is_gone(errno) => return Ok(Vec::new()),
        opened => opened.map_err(failed)?,
    };
    let mut limited = Vec::new();
    for name in names_in(path)?.into_iter().filter(|name| is_wanted(name)) {
        match limit(&directory, &name) {
            Ok(true) => limited.push(name),
            Ok(false) => {}
            Err(errno) if is_gone(errno) => {}
            Err(errno) => return Err(failed(errno)),
        }
    }
    Ok(limited)
}

/// Lowers the limit of one device. Returns whether it was higher.
fn limit(directory: &OwnedFd, device: &str) -> rustix::io::Result<bool> {
    let attribute = format!("{device}/queue/max_sectors_kb");
    let open = |flags| openat(directory, &attribute, flags | OFlags::CLOEXEC, Mode::empty()).map(File::from);
    let errno = |error: io::Error| Errno::from_io_error(&error).unwrap_or(Errno::IO);
    let mut text = String::new();
    open(OFlags::RDONLY)?.take(MAX_ATTRIBUTE_BYTES).read_to_string(&mut text).map_err(errno)?;
    let now_kb: u64 = text.trim_end().parse().map_err(|_| Errno::INVAL)?;
    if now_kb <= MAX_TRANSFER_KB {
        return Ok(false);
    }
    open(OFlags::WRONLY | OFlags::TRUNC)?.write_all(MAX_TRANSFER_KB.to_string().as_bytes()).map_err(errno)?;
    Ok(true)
}
