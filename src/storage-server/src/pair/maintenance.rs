//! The state in which an operator works on the primary's device: unmounted, and still mirrored.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use appliance::Remedy;
use appliance::pair::Maintenance;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::drbd::Drbd;
use super::files::{Mark, PairFiles};
use super::not_primary;
use crate::config::ServerConfig;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// Returns the device, once the pool is unmounted.
pub fn begin(config: &ServerConfig) -> io::Result<String> {
    let (drbd, files) = (Drbd::of(config)?, PairFiles::of(config));
    drbd.facts()?.filter(|facts| facts.is_primary).ok_or_else(not_primary)?;
    if state(&files) == Maintenance::Off {
        files.set_mark(Mark::Unmounted, false)?;
        files.set_mark(Mark::Maintenance, true)?;
    }
    if wait_until(|| state(&files) != Maintenance::Asked) && state(&files) == Maintenance::Reached {
        return Ok(drbd.device());
    }
    clear(&files)?;
    let log = config.command(Remedy::ServiceLog);
    Err(io::Error::other(format!("the pool was not unmounted, so the maintenance has not begun; see {log}")))
}

/// Returns once the pool is exported again.
pub fn end(config: &ServerConfig) -> io::Result<()> {
    let (drbd, files) = (Drbd::of(config)?, PairFiles::of(config));
    let device = drbd.device();
    let open = || File::options().read(true).custom_flags(OFlags::EXCL.bits().cast_signed()).open(&device);
    if state(&files) == Maintenance::Reached
        && open().is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::BUSY))
    {
        return Err(io::Error::other(format!(
            "{device} is in use, so the maintenance goes on; end the repair, or unmount it"
        )));
    }
    clear(&files)?;
    drbd.facts()?.filter(|facts| facts.is_primary).ok_or_else(not_primary)?;
    if wait_until(|| files.is_marked(Mark::Exporting)) {
        return Ok(());
    }
    let log = config.command(Remedy::ServiceLog);
    Err(io::Error::other(format!("the maintenance has ended, but the pool is not served yet; see {log}")))
}

pub(super) fn state(files: &PairFiles) -> Maintenance {
    match [Mark::Maintenance, Mark::Unmounted].map(|mark| files.is_marked(mark)) {
        [false, _] => Maintenance::Off,
        [true, false] => Maintenance::Asked,
        [true, true] => Maintenance::Reached,
    }
}

pub(super) fn clear(files: &PairFiles) -> io::Result<()> {
    files.set_mark(Mark::Maintenance, false)
}

fn wait_until(holds: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() && Instant::now() < deadline {
        sleep(POLL);
    }
    holds()
}
