//! What the machine remembers outside the pool: the fence number of the pool's last cut. A pool with a lower number is an
//! older copy, whose records would bring back exports that were cut.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use backend::{FenceNumber, PoolIdentity};
use state_machine::PoolId;

use crate::config::ServerConfig;
use crate::durable::{self, at, if_there};

const DEFAULT_DIRECTORY: &str = "/var/lib/rds-csi-server";
/// Above every fence number: the pool stays suspect when a leader raises its fence.
const SUSPECT: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Witness {
    directory: PathBuf,
    /// A machine has one pool for each port.
    port: u16,
}

impl Witness {
    pub(crate) fn of(config: &ServerConfig) -> Self {
        let simulated = config.simulated_nvmet.as_ref().map(|target| target.with_extension("state"));
        let directory =
            config.state_directory.clone().or(simulated).unwrap_or_else(|| DEFAULT_DIRECTORY.into());
        Self { directory, port: config.listen.port() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}-{}", self.port))
    }

    /// `None` if there is no such file. What cannot be read proves nothing.
    fn last_cut(&self) -> Option<(u64, String)> {
        let text = if_there(fs::read_to_string(self.path("last-cut"))).unwrap_or(Some(String::new()))?;
        let (number, pool) = text.trim_end().split_once(' ').unwrap_or_default();
        Some((number.parse().unwrap_or(SUSPECT), pool.to_owned()))
    }

    /// Whether the pool is known to have all cuts. One that no cluster has claimed has no history to compare.
    pub(crate) fn vouches_for(&self, identity: &PoolIdentity, fence: FenceNumber) -> bool {
        match self.last_cut() {
            None => identity.owner.is_none(),
            Some((number, pool)) => {
                identity.pool.as_ref().is_some_and(|id| id.as_str() == pool) && number <= fence.raw()
            }
        }
    }

    /// Keeps the evidence against a pool before its fence is raised.
    pub(crate) fn before_change(&self, pool: &PoolId, fence: FenceNumber) -> io::Result<()> {
        match self.last_cut() {
            Some((number, id)) if id == pool.as_str() && fence.raw() < number && number != SUSPECT => {
                self.store(pool, SUSPECT)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// From now on, this pool is current, and a copy with a lower number is not.
    pub(crate) fn vouch(&self, pool: &PoolId, fence: FenceNumber) -> io::Result<()> {
        self.store(pool, fence.raw())
    }

    fn store(&self, pool: &PoolId, number: u64) -> io::Result<()> {
        let (path, text) = (self.path("last-cut"), format!("{number:020} {pool}\n"));
        // In place if possible, which also works on a full file system.
        if fs::metadata(&path).is_ok_and(|found| found.len() == text.len() as u64) {
            return durable::overwrite(&path, text.as_bytes());
        }
        self.create_directory()?;
        durable::replace(&path, text.as_bytes())
    }

    fn create_directory(&self) -> io::Result<()> {
        durable::create_directory(self.directory.parent().unwrap_or(Path::new("/")), &self.directory)
    }

    /// Whether an operator has stopped the exports, who may be about to unmount the pool.
    pub(crate) fn is_stopped(&self) -> bool {
        self.path("stopped").exists()
    }

    pub(crate) fn set_stopped(&self, is_stopped: bool) -> io::Result<()> {
        let path = self.path("stopped");
        if is_stopped {
            self.create_directory().and_then(|()| fs::write(&path, "").map_err(at(&path)))
        } else {
            if_there(fs::remove_file(&path)).map(drop).map_err(at(&path))
        }
    }
}
