//! The state in which an operator works on the primary's device: unmounted, and still mirrored.

use std::io;
use std::time::Duration;

use appliance::Remedy;
use appliance::pair::Maintenance;
use tasks::{block_for, now};

use super::files::Mark;
use super::not_primary;
use super::server::Server;
use crate::config::ServerConfig;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// See [`Server::begin_maintenance`].
pub fn begin(config: &ServerConfig) -> io::Result<String> {
    Server::of(config)?.begin_maintenance()
}

/// See [`Server::end_maintenance`].
pub fn end(config: &ServerConfig) -> io::Result<()> {
    Server::of(config)?.end_maintenance()
}

impl Server {
    /// Returns the device, once the pool is unmounted.
    pub fn begin_maintenance(&self) -> io::Result<String> {
        self.drbd.facts()?.filter(|facts| facts.is_primary).ok_or_else(not_primary)?;
        if self.maintenance() == Maintenance::Off {
            self.files.set_mark(Mark::Unmounted, false)?;
            self.files.set_mark(Mark::Maintenance, true)?;
        }
        if wait_until(|| self.maintenance() != Maintenance::Asked)
            && self.maintenance() == Maintenance::Reached
        {
            return Ok(self.drbd.device());
        }
        self.clear_maintenance()?;
        let log = self.config.command(Remedy::ServiceLog);
        Err(io::Error::other(format!(
            "the pool was not unmounted, so the maintenance has not begun; see {log}"
        )))
    }

    /// Returns once the pool is exported again.
    pub fn end_maintenance(&self) -> io::Result<()> {
        if self.maintenance() == Maintenance::Reached && self.drbd.driver.is_device_in_use() {
            let device = self.drbd.device();
            return Err(io::Error::other(format!(
                "{device} is in use, so the maintenance goes on; end the repair, or unmount it"
            )));
        }
        self.clear_maintenance()?;
        self.drbd.facts()?.filter(|facts| facts.is_primary).ok_or_else(not_primary)?;
        if wait_until(|| self.files.is_marked(Mark::Exporting)) {
            return Ok(());
        }
        let log = self.config.command(Remedy::ServiceLog);
        Err(io::Error::other(format!("the maintenance has ended, but the pool is not served yet; see {log}")))
    }

    pub(super) fn maintenance(&self) -> Maintenance {
        match [Mark::Maintenance, Mark::Unmounted].map(|mark| self.files.is_marked(mark)) {
            [false, _] => Maintenance::Off,
            [true, false] => Maintenance::Asked,
            [true, true] => Maintenance::Reached,
        }
    }

    pub(super) fn clear_maintenance(&self) -> io::Result<()> {
        self.files.set_mark(Mark::Maintenance, false)
    }
}

fn wait_until(holds: impl Fn() -> bool) -> bool {
    let deadline = now() + TIMEOUT;
    while !holds() && now() < deadline {
        block_for(POLL);
    }
    holds()
}
