//! What the target needs of the kernel beside its configuration: the packet filter, connections and block devices.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::Hold;
use super::failing_device::FailingDevice;
use super::peers;
use crate::durable::names;
use crate::{firewall, pair};

/// What the packet filter does to the target's port.
#[derive(Debug, Clone, Copy)]
pub enum PortRule {
    /// No host can begin to connect.
    Blocked,
    /// The same, but the rule ends by itself if the process dies.
    BlockedBriefly,
    /// Hosts do not learn that their connections have ended.
    Silent,
}

/// Work that asks its argument, before each step, whether time is left.
pub type TimedWork<'a> = &'a mut dyn FnMut(&dyn Fn() -> bool);

pub trait Kernel: Debug + Send + Sync {
    /// Runs `work` once, unless the rule cannot be set.
    fn with_rule(&self, port: u16, rule: PortRule, work: &mut dyn FnMut()) -> io::Result<()>;

    /// The same while no reply reaches a host, for at most `limit`. Returns false if `work` has taken longer.
    fn with_replies_held(&self, port: u16, limit: Duration, work: TimedWork<'_>) -> io::Result<bool>;

    /// Sets the rule of the reconnect barrier.
    fn let_hosts_retry_when_busy(&self, port: u16) -> io::Result<()>;

    /// Fails if the target could not listen there.
    fn try_listening(&self, address: SocketAddr) -> io::Result<()>;

    /// The addresses of the connected hosts, and how long each has been silent.
    fn peers(&self, listen: SocketAddr) -> io::Result<BTreeMap<String, Duration>>;

    /// Fails while a request to the mirrored device of this port's pool is stuck.
    fn refuse_stuck(&self, port: u16) -> io::Result<()>;

    /// The name of a loop device that has this file.
    fn loop_device_of(&self, file: &Path) -> io::Result<Option<String>>;

    /// The path of a new device that fails each read.
    fn failing_device(&self, scratch: &Path, size_bytes: u64) -> io::Result<(PathBuf, Hold)>;
}

#[derive(Debug)]
pub(super) struct Linux;

impl Kernel for Linux {
    fn with_rule(&self, port: u16, rule: PortRule, work: &mut dyn FnMut()) -> io::Result<()> {
        match rule {
            PortRule::Blocked => firewall::with_port_blocked(port, work),
            PortRule::BlockedBriefly => firewall::with_port_blocked_briefly(port, work),
            PortRule::Silent => firewall::with_port_silent(port, work),
        }
    }

    fn with_replies_held(&self, port: u16, limit: Duration, work: TimedWork<'_>) -> io::Result<bool> {
        let done = firewall::with_replies_held(port, limit, || {
            let begun = Instant::now();
            work(&|| begun.elapsed() < limit);
        })?;
        Ok(done.is_some())
    }

    fn let_hosts_retry_when_busy(&self, port: u16) -> io::Result<()> {
        firewall::let_hosts_retry_when_busy(port)
    }

    fn try_listening(&self, address: SocketAddr) -> io::Result<()> {
        TcpListener::bind(address).map(drop)
    }

    fn peers(&self, listen: SocketAddr) -> io::Result<BTreeMap<String, Duration>> {
        let peers = peers::connected_to(listen)?.into_iter();
        Ok(peers.map(|(address, silence)| (address.to_string(), silence)).collect())
    }

    fn refuse_stuck(&self, port: u16) -> io::Result<()> {
        pair::refuse_stuck(port)
    }

    fn loop_device_of(&self, file: &Path) -> io::Result<Option<String>> {
        let (devices, file) = (Path::new("/sys/block"), file.canonicalize()?);
        Ok(names(devices)?.into_iter().find(|device| {
            let backing = fs::read_to_string(devices.join(device).join("loop/backing_file"));
            backing.is_ok_and(|backing| Path::new(backing.trim_end()) == file)
        }))
    }

    fn failing_device(&self, scratch: &Path, size_bytes: u64) -> io::Result<(PathBuf, Hold)> {
        let device = FailingDevice::create(scratch, size_bytes)?;
        Ok((device.path.clone(), Box::new(device)))
    }
}

/// It needs no root: it filters nothing, and makes no devices.
#[derive(Debug)]
pub(super) struct Simulated {
    /// It has a directory for each connected host. That host is silent since the file `silent` was written there.
    pub(super) peers: PathBuf,
}

impl Kernel for Simulated {
    fn with_rule(&self, _: u16, _: PortRule, work: &mut dyn FnMut()) -> io::Result<()> {
        work();
        Ok(())
    }

    fn with_replies_held(&self, _: u16, _: Duration, work: TimedWork<'_>) -> io::Result<bool> {
        work(&|| true);
        Ok(true)
    }

    fn let_hosts_retry_when_busy(&self, _: u16) -> io::Result<()> {
        Ok(())
    }

    fn try_listening(&self, address: SocketAddr) -> io::Result<()> {
        Linux.try_listening(address)
    }

    fn peers(&self, _: SocketAddr) -> io::Result<BTreeMap<String, Duration>> {
        let silence = |name: &str| {
            self.peers.join(name).join("silent").metadata().ok()?.modified().ok()?.elapsed().ok()
        };
        Ok(names(&self.peers)?.iter().map(|name| (name.clone(), silence(name).unwrap_or_default())).collect())
    }

    fn refuse_stuck(&self, _: u16) -> io::Result<()> {
        Ok(())
    }

    fn loop_device_of(&self, file: &Path) -> io::Result<Option<String>> {
        Linux.loop_device_of(file)
    }

    fn failing_device(&self, _: &Path, _: u64) -> io::Result<(PathBuf, Hold)> {
        Ok(("/dev/failing".into(), Box::new(())))
    }
}
