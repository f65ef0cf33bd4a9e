//! The timeout of a volume's commands.
//!
//! By default the kernel gives up a command after 30 s, reconnects, and sends it again. The appliance's disk may still hold the
//! first copy, which then lands on top of later writes. So commands get no timeout, unless the export's reconnect barrier makes a
//! repetition safe. There they get a long one: keep-alives use only the admin queue, and do not notice that the TCP connection of
//! an I/O queue is lost. With multipath, the timeout is that of the hidden path: the device above it has none.
//!
//! An NVMe controller that is being deleted sends no keep-alives and ignores a closed connection, so only their timeout ends its
//! commands. A command keeps the timeout with which it began. So a live one is deleted only while it has no command in flight,
//! and gets the default back first.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use linux::own_thread;
use proto::BARRIER_IDS;
use rustix::io::Errno;

use super::queues::write;
use super::tree::{NvmeController, Tree, is_device, is_path, read_attribute};
use super::{Machine, NvmeFabric};
use crate::fabric::sysfs::{at, is_gone, names_in};

/// 23 days. The kernel has no value for "never", and mishandles those above 2^31.
const NO_TIMEOUT_MS: u64 = 2_000_000_000;
/// With the reconnect, I/O goes on after about two minutes.
const BARRIER_TIMEOUT_MS: u64 = 100_000;
const DEFAULT_TIMEOUT_MS: u64 = 30_000;
/// For a change of the timeout: some kernels first wait for all commands in flight.
const LIMIT: Duration = Duration::from_secs(5);

/// Whether the NVMe controller with this directory is connected to an export that has the reconnect barrier.
pub(super) fn has_barrier(directory: &OwnedFd) -> bool {
    read_attribute(directory, "cntlid").is_ok_and(|id| id.parse().is_ok_and(|id| BARRIER_IDS.contains(&id)))
}

/// Returns whether the device had another timeout.
pub(super) fn set_timeout(directory: &OwnedFd, device: &str) -> rustix::io::Result<bool> {
    let attribute = format!("{device}/queue/io_timeout");
    let found_ms = read_attribute(directory, &attribute)?.parse::<u64>().map_err(|_| Errno::INVAL)?;
    let wanted_ms = if has_barrier(directory) { BARRIER_TIMEOUT_MS } else { NO_TIMEOUT_MS };
    // The kernel rounds to its ticks.
    let differs = found_ms.abs_diff(wanted_ms) > wanted_ms / 100;
    if differs {
        write(directory, &attribute, &wanted_ms.to_string())?;
    }
    Ok(differs)
}

impl NvmeFabric {
    /// Fails unless the deletion of this live NVMe controller will end, whatever happens to its connection.
    pub(super) async fn prepare_deletion(&self, controller: &NvmeController) -> io::Result<()> {
        let (machine, controller) = (self.machine.clone(), controller.clone());
        let work = move || machine.restore_timeout_if_idle(&controller);
        let restoring = own_thread::start("nvme-timeout", work, drop).map_err(io::Error::other)?;
        own_thread::wait(restoring, LIMIT).await.map_err(io::Error::other)?
    }
}

impl Machine {
    fn restore_timeout_if_idle(&self, controller: &NvmeController) -> io::Result<()> {
        let path = self.tree.directory_of(controller);
        for device in names_in(&path)?.iter().filter(|name| is_path(name) || is_device(name)) {
            match Tree::open_controller(&path, controller).and_then(|opened| restore_if_idle(&opened, device))
            {
                Ok(true) => {}
                Ok(false) => {
                    return Err(io::Error::other(
                        "the server has not completed all of its commands; check the server's disks",
                    ));
                }
                Err(errno) if is_gone(errno) => {}
                Err(errno) => return Err(at(&path)(errno.into())),
            }
        }
        Ok(())
    }
}

/// Returns whether the device is idle, and has the default timeout.
fn restore_if_idle(directory: &OwnedFd, device: &str) -> rustix::io::Result<bool> {
    let is_idle = || {
        let counts = read_attribute(directory, &format!("{device}/inflight"))?;
        rustix::io::Result::Ok(counts.split_whitespace().eq(["0", "0"]))
    };
    if !is_idle()? {
        return Ok(false);
    }
    write(directory, &format!("{device}/queue/io_timeout"), &DEFAULT_TIMEOUT_MS.to_string())?;
    // A command may have begun just before the change.
    is_idle()
}
