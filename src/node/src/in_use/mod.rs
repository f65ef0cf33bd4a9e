//! Checks whether a block device is in use, and claims it, before it is disconnected.
//!
//! An incomplete check is an error, [`IncompleteCheck`], and never means "unused". The check finds these
//! holders:
//!
//! | Holder | Source | Reported as |
//! |---|---|---|
//! | an open descriptor of the device or a partition | `/proc/*/fd`, by device number | `process 123 (qemu-kvm)` |
//! | a mount, in any mount namespace | `/proc/*/mountinfo`, once per namespace | `mounted at /x in the mount …` |
//! | device mapper, md | `holders/` in sysfs | `dm-3` |
//! | a loop device | `LOOP_GET_STATUS64` of all | `/dev/loop4` |
//! | swap | `/proc/swaps` | `swap on /dev/…` |
//! | any other exclusive user | `O_EXCL` | `the kernel (…)` |
//!
//! The device is claimed by opening it exclusively, then checked, then flushed. The claim is held until the
//! device is disconnected, so nothing can mount it in between. Short-lived holders (udev, blkid) are waited
//! for. A device whose path is dead cannot be claimed; the other checks then decide.
//!
//! Seeing all processes requires the machine's own `/proc`: `hostPID: true` in the pod, and CAP_SYS_PTRACE. Where kubelet
//! itself runs in a nested PID namespace, the check misses the open descriptors of the processes outside it, and nothing else.

mod block;
mod holders;
mod kernel;
mod processes;
#[cfg(test)]
pub(crate) mod simulated;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use thiserror::Error;
use tokio::time::{Instant, sleep};

pub(crate) use kernel::{BlockDevices, LinuxBlockDevices};

use crate::fabric::sysfs::{Number, at};
use linux::own_thread;
use linux::under_way::UnderWay;

/// Maximum number of holders in a message.
const MAX_NAMED: usize = 8;
/// Timeout of one check, in ms.
const CHECK_LIMIT_MS: u64 = 20_000;
/// How long a device must be held to count as in use, in ms. udev probes new devices, and every `losetup`
/// opens all loop devices for a moment.
const SHORT_LIVED_HOLDER_MS: u64 = 1_000;
/// Pause between the checks of a device that is in use, in ms.
const RECHECK_MS: u64 = 20;

/// The file systems that show the state of the machine.
#[derive(Debug, Clone)]
pub(crate) struct Roots {
    pub(crate) sysfs: PathBuf,
    pub(crate) proc: PathBuf,
    pub(crate) dev: PathBuf,
}

impl Default for Roots {
    fn default() -> Self {
        Self { sysfs: "/sys".into(), proc: "/proc".into(), dev: "/dev".into() }
    }
}

/// How complete a check must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Coverage {
    /// Everything must be readable, else the check fails.
    Complete,
    /// The same, but only the processes of kubelet's PID namespace have to be visible.
    Nested,
    /// Unreadable processes are ignored. For devices that the kernel keeps while they are open. Loop devices
    /// are not opened, because that would disturb their users.
    BestEffort,
}

/// The check could not be completed. The text says why, and what to do.
#[derive(Debug, Error)]
#[error("{0}")]
pub struct IncompleteCheck(String);

#[derive(Debug)]
pub(crate) enum Claimed {
    /// The device is not in use, and cannot be mounted while the claim exists.
    Free(Claim),
    /// The device is in use by these holders, for messages.
    Held(Vec<String>),
}

/// Keeps new exclusive users off a device. Empty for a device whose path is dead.
#[derive(Debug)]
pub(crate) struct Claim {
    _open: Option<OwnedFd>,
}

#[derive(Clone)]
pub(crate) struct InUse {
    check: Arc<Check>,
    claims_running: Arc<UnderWay<Number>>,
    listings_running: Arc<UnderWay<()>>,
}

struct Check {
    roots: Roots,
    coverage: Coverage,
    blocks: Arc<dyn BlockDevices>,
}

impl InUse {
    pub(crate) fn new(roots: Roots, coverage: Coverage, blocks: Arc<dyn BlockDevices>) -> Self {
        let check = Arc::new(Check { roots, coverage, blocks });
        Self { check, claims_running: Arc::default(), listings_running: Arc::default() }
    }

    /// Claims the device, unless it is in use for longer than [`SHORT_LIVED_HOLDER_MS`].
    pub(crate) async fn claim(&self, path: &Path, number: Number) -> Result<Claimed, IncompleteCheck> {
        let until = Instant::now() + Duration::from_millis(SHORT_LIVED_HOLDER_MS);
        loop {
            let claimed = self.try_claim(path, number).await?;
            if matches!(claimed, Claimed::Free(_)) || Instant::now() >= until {
                return Ok(claimed);
            }
            sleep(Duration::from_millis(RECHECK_MS)).await;
        }
    }

    async fn try_claim(&self, path: &Path, number: Number) -> Result<Claimed, IncompleteCheck> {
        let mark = self.claims_running.begin(number).ok_or_else(|| {
            IncompleteCheck(format!("an earlier in-use check of {} still hangs", path.display()))
        })?;
        let (check, device) = (self.check.clone(), path.to_path_buf());
        let work = move || {
            let claimed = check.try_claim(&device, number);
            drop(mark);
            claimed
        };
        let failed = |error: own_thread::Unfinished| IncompleteCheck(format!("{}: {error}", path.display()));
        let result = own_thread::start("in-use", work, drop).map_err(failed)?;
        own_thread::wait(result, Duration::from_millis(CHECK_LIMIT_MS)).await.map_err(failed)?
    }
}

impl Check {
    fn try_claim(&self, path: &Path, number: Number) -> Result<Claimed, IncompleteCheck> {
        let blocks = self.blocks.as_ref();
        let complete = self.coverage != Coverage::BestEffort;
        if blocks.number_of(path).map_err(at(path))? != Some(number) {
            let (major, minor) = number;
            let what = format!("{} is not the device {major}:{minor}", path.display());
            return Err(IncompleteCheck(format!("{what}; mount the host's /dev into the container")));
        }
        let exclusively_held =
            "the kernel (a mount in a namespace without processes, device mapper, md or swap)";
        let (claim, busy) = match blocks.claim(path) {
            Ok(claim) => (Some(claim), false),
            Err(error) if is(&error, Errno::BUSY) => (None, true),
            Err(error) if is_dead(&error) => {
                tracing::warn!(device = %path.display(), %error, "cannot claim the device, its path is dead");
                (None, false)
            }
            Err(error) => return Err(at(path)(error).into()),
        };
        let device = block::with_partitions(&self.roots, number)?;
        let mut holders = device.holders;
        holders.extend(self.holders_of(&device.numbers, claim.as_ref())?.into_iter().map(|(_, who)| who));
        // A process that has the device and its partition open is one holder.
        holders.dedup();
        if busy && holders.is_empty() {
            holders.push(exclusively_held.to_owned());
        }
        if !holders.is_empty() {
            return Ok(Claimed::Held(shorten(holders)));
        }
        if let (Some(claim), true) = (&claim, complete) {
            self.flush(path, claim)?;
        }
        Ok(Claimed::Free(Claim { _open: claim }))
    }

    /// Returns the holders of these devices, without those that only `holders/` in sysfs or a claim shows.
    fn holders_of(
        &self,
        numbers: &[Number],
        claim: Option<&OwnedFd>,
    ) -> Result<Vec<(Number, String)>, IncompleteCheck> {
        let mut holders = self.processes(numbers, claim)?;
        if self.coverage != Coverage::BestEffort {
            let blocks = self.blocks.as_ref();
            holders.extend(block::swap(&self.roots, numbers, blocks)?);
            holders.extend(block::loop_devices(&self.roots, numbers, blocks)?);
        }
        Ok(holders)
    }

    fn processes(
        &self,
        numbers: &[Number],
        claim: Option<&OwnedFd>,
    ) -> Result<Vec<(Number, String)>, IncompleteCheck> {
        let proc = &self.roots.proc;
        let complete = self.coverage != Coverage::BestEffort;
        if complete {
            require_all_processes(proc, self.coverage == Coverage::Nested)?;
        }
        let own_claim = match claim {
            None => None,
            Some(claim) => {
                let link = proc.join("self");
                let own = fs::read_link(&link).map_err(at(&link))?;
                Some(own.join("fd").join(claim.as_raw_fd().to_string()))
            }
        };
        let search = processes::Search { numbers, own_claim, blocks: self.blocks.as_ref() };
        let found = processes::scan(proc, &search)?;
        if !found.unreadable.is_empty() {
            let unreadable = shorten(found.unreadable).join(", ");
            if complete {
                let what =
                    format!("cannot read the open files of {unreadable}; the container needs root and");
                return Err(IncompleteCheck(format!("{what} CAP_SYS_PTRACE")));
            }
            tracing::debug!(unseen = unreadable, "cannot read the open files of some processes");
        }
        Ok(found.holders)
    }

    fn flush(&self, path: &Path, claim: &OwnedFd) -> Result<(), IncompleteCheck> {
        match self.blocks.flush(claim) {
            Ok(()) => Ok(()),
            // The path is lost for good, so the data cannot be written.
            Err(error) if is_dead(&error) => {
                tracing::error!(device = %path.display(), %error, "recent writes may be lost, the path is dead");
                Ok(())
            }
            Err(error) => Err(IncompleteCheck(format!("cannot flush {}: {error}", path.display()))),
        }
    }
}

/// Fails unless `proc` shows the processes of the machine; or, if `may_be_nested`, those of kubelet's PID namespace.
pub(crate) fn require_all_processes(proc: &Path, may_be_nested: bool) -> Result<(), IncompleteCheck> {
    if processes::shows_all_processes(proc)?
        || (may_be_nested && !processes::is_first_in_own_container(proc)?)
    {
        return Ok(());
    }
    Err(IncompleteCheck(format!(
        "{} does not show all processes of the machine; set hostPID: true in the pod, and node.nestedPidNamespace: true if \
         kubelet has a PID namespace of its own",
        proc.display()
    )))
}

impl From<io::Error> for IncompleteCheck {
    fn from(error: io::Error) -> Self {
        Self(error.to_string())
    }
}

/// Shortens a list for messages.
fn shorten(mut list: Vec<String>) -> Vec<String> {
    let more = list.len().saturating_sub(MAX_NAMED);
    if more > 0 {
        list.truncate(MAX_NAMED);
        list.push(format!("{more} more"));
    }
    list
}

fn is(error: &io::Error, errno: Errno) -> bool {
    error.raw_os_error() == Some(errno.raw_os_error())
}

/// The path is lost for good, or the device is being removed.
fn is_dead(error: &io::Error) -> bool {
    [Errno::IO, Errno::NXIO, Errno::NODEV].into_iter().any(|errno| is(error, errno))
}
