//! The mainline kernel's DRBD 8.4, driven with drbdsetup. It needs no configuration file.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use appliance::pair::{Disk, Facts, Link, STUCK_REQUEST};
use tasks::{block_for, now};
use tokio::time::Instant;

use super::config::PairConfig;
use super::files::{Mark, name_of};
use super::requests::{self, Request};
use super::server::{DrbdDriver, Files};

pub(super) const STATUS: &str = "/proc/drbd";

/// How long a deposed primary waits for its disk before it reports the problem, and tries again.
const DISK_TIMEOUT: Duration = Duration::from_secs(20);
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(30);
const DISK_POLL: Duration = Duration::from_millis(10);

/// Never add `--disk-drain=no`, although it is faster at depth. The standby would acknowledge groups of writes in the order in which
/// its disk completes them, and the primary drops the link at the first one out of order.
pub const DISK_OPTIONS: [&str; 6] = [
    // Suspends I/O when the link is lost.
    "--fencing=resource-and-stonith",
    "--on-io-error=detach",
    // 24 GiB can be written to without an update of the metadata, and are copied after a primary's crash.
    "--al-extents=6007",
    // A resynchronization aims at this backlog, which is what a write has to wait for.
    "--c-plan-ahead=10",
    "--c-fill-target=1M",
    // DRBD would slow down to 250 KiB/s while the pool is in use, and the pool would have one copy for days.
    "--c-min-rate=0",
];

/// A silent peer is noticed after 1 s and 20 tenths.
pub const LINK_OPTIONS: [&str; 8] = [
    "--protocol=C",
    "--ping-int=1",
    "--ping-timeout=20",
    "--connect-int=1",
    // A standby whose disk hangs is given up after twice 6 s, well before the nodes' 30 s.
    "--ko-count=2",
    // Pages. A resynchronization asks for at most half of them every 100 ms.
    "--max-buffers=40960",
    "--cram-hmac-alg=sha256",
    // A server of 0.4.0 verifies with it, and DRBD refuses a peer that has none.
    "--verify-alg=crc32c",
];

pub(super) struct Drbd {
    pub(super) driver: Arc<dyn DrbdDriver>,
    files: Arc<dyn Files>,
    config: PairConfig,
    /// That of the resource.
    name: String,
    /// The port as text.
    minor: String,
}

pub(super) fn device_of(minor: impl Display) -> String {
    format!("/dev/drbd{minor}")
}

impl Drbd {
    pub(super) fn new(
        config: PairConfig,
        port: u16,
        files: Arc<dyn Files>,
        driver: Arc<dyn DrbdDriver>,
    ) -> Self {
        Self { driver, files, config, name: name_of(port), minor: port.to_string() }
    }

    pub(super) fn device(&self) -> String {
        device_of(&self.minor)
    }

    /// The facts that DRBD has; `None` if it does not have this pair's disk or link.
    pub(super) fn facts(&self) -> io::Result<Option<Facts>> {
        parse(&self.driver.status()?, &self.minor)
    }

    /// See [`Facts::has_stuck_request`]. I/O has not been suspended after `since`.
    pub(super) fn has_stuck_request(&self, since: Instant) -> io::Result<Option<bool>> {
        if counter(&self.driver.status()?, &self.minor, "ap:") == Some(0) {
            return Ok(Some(false));
        }
        let elapsed = now() - since;
        Ok(self.driver.oldest_requests().and_then(|listing| requests::judge(&listing, elapsed)))
    }

    /// See [`requests::refuse_stuck`].
    pub(super) fn refuse_stuck(&self) -> io::Result<()> {
        requests::refuse_stuck(self.driver.oldest_requests())
    }

    /// None without debugfs.
    pub(super) fn oldest_requests(&self) -> Vec<Request> {
        self.driver.oldest_requests().and_then(|listing| requests::parse(&listing)).unwrap_or_default()
    }

    /// The KiB of data that were sent since the last [`Self::connect`].
    pub(super) fn sent(&self) -> io::Result<Option<u64>> {
        Ok(counter(&self.driver.status()?, &self.minor, "ns:"))
    }

    /// Whether DRBD still flushes the disk for the primary's writes.
    pub(super) fn flushes(&self) -> io::Result<bool> {
        Ok(lines_of(&self.driver.status()?, &self.minor)
            .nth(1)
            .is_none_or(|counters| counters.contains(" wo:f ")))
    }

    /// The handler permits only what [`Self::promote`] asks for. After a loss of the link, I/O stays suspended until [`Self::resume`].
    pub(super) fn install_handler(&self) -> io::Result<()> {
        self.files.set_mark(Mark::Permit, false)?;
        self.driver.install_handler()
    }

    pub(super) fn attach(&self) -> io::Result<()> {
        // New metadata takes the whole disk. After a forced promotion, DRBD would then refuse a standby with a smaller one. So the
        // device begins with the size of the file system, which the metadata keeps until a connection shows that both have more.
        if let Some(bytes) = self.driver.prepare_disk()? {
            self.attach_with(&[&format!("--size={}s", bytes / 512)])?;
        }
        self.attach_with(&[])
    }

    fn attach_with(&self, options: &[&str]) -> io::Result<()> {
        self.down()?;
        let name = &self.name;
        let disk = self.config.disk.display().to_string();
        let rate = format!("--c-max-rate={}M", self.config.resync_mib_per_second);
        self.driver.open_metadata(&|device, kind| {
            self.driver.setup(&["new-resource", name, "--on-no-data-accessible=suspend-io"])?;
            self.driver.setup(&["new-minor", name, &self.minor, "0"])?;
            self.driver.setup(
                &[&["attach", &self.minor, &disk, device, kind, &rate][..], &DISK_OPTIONS, options].concat(),
            )
        })
    }

    pub(super) fn forget(&self) -> io::Result<()> {
        self.down()?;
        self.driver.remove_metadata()
    }

    /// Succeeds if the resource does not exist. An orderly disconnection would let the peer go on without the ledger.
    pub(super) fn down(&self) -> io::Result<()> {
        self.disconnect()?;
        self.driver.setup(&["down", &self.name])
    }

    fn ends(&self) -> [String; 2] {
        let end = |end: SocketAddr| format!("{}:{end}", if end.is_ipv4() { "ipv4" } else { "ipv6" });
        [self.config.link, self.config.peer].map(end)
    }

    pub(super) fn connect(&self, gives_way: bool) -> io::Result<()> {
        let [own, peer] = self.ends();
        let secret = format!("--shared-secret={}", self.driver.secret()?);
        let mut arguments = vec!["connect", &self.name, &own, &peer, &secret];
        arguments.extend(LINK_OPTIONS.into_iter().chain(gives_way.then_some("--discard-my-data")));
        self.driver.setup(&arguments)
    }

    pub(super) fn disconnect(&self) -> io::Result<()> {
        if self.facts()?.is_none_or(|facts| facts.link == Link::Off) {
            return Ok(());
        }
        let [own, peer] = self.ends();
        self.driver.setup(&["disconnect", &own, &peer, "--force"])
    }

    pub(super) fn promote(&self, is_alone: bool, is_forced: bool) -> io::Result<()> {
        if is_alone {
            self.files.set_mark(Mark::Permit, true)?;
        }
        let promoted = self.driver.setup(&Vec::from_iter(
            ["primary", &self.minor].into_iter().chain(is_forced.then_some("--force")),
        ));
        self.files.set_mark(Mark::Permit, false)?;
        promoted
    }

    pub(super) fn demote(&self) -> io::Result<()> {
        self.driver.setup(&["secondary", &self.minor])
    }

    pub(super) fn resume(&self) -> io::Result<()> {
        self.driver.setup(&["resume-io", &self.minor])
    }

    /// Ends all I/O, also what is suspended. Nothing reaches the disk any more.
    pub(super) fn fail_io(&self) -> io::Result<()> {
        // The kernel panics if the disk completes a request after a forced detach.
        self.hold_io(now())?;
        if self.facts()?.is_some_and(|facts| facts.disk != Disk::Failed) {
            self.driver.setup(&["detach", &self.minor, "--force"])?;
        }
        self.resume()
    }

    /// Holds back new requests, and waits for those that the disk has. `since` is the time of the first attempt: later ones
    /// fail at once, so that the server goes on reporting.
    pub(super) fn hold_io(&self, since: Instant) -> io::Result<()> {
        if self.facts()?.is_some_and(|facts| facts.disk != Disk::Failed && !facts.is_suspended) {
            self.driver.setup(&["suspend-io", &self.minor])?;
        }
        let deadline = since + DISK_TIMEOUT;
        while counter(&self.driver.status()?, &self.minor, "lo:") != Some(0) {
            if now() > deadline {
                return Err(io::Error::other(format!(
                    "pair.disk: {} does not complete its requests, so it cannot be detached; if that lasts, reset the server",
                    self.config.disk.display()
                )));
            }
            block_for(DISK_POLL);
        }
        Ok(())
    }

    /// Durably marks each block as one that the other server lacks.
    pub(super) fn mark_all_changed(&self) -> io::Result<()> {
        if !self.facts()?.is_some_and(|facts| facts.is_source() && facts.link == Link::Off) {
            return Err(io::Error::other("only a primary without a link may mount the pool past DRBD"));
        }
        self.driver.setup(&["invalidate-remote", &self.minor])
    }

    /// Makes both servers use what both disks have. The standby then gets a copy of the new part.
    pub(super) fn resize(&self) -> io::Result<()> {
        self.refuse_stuck_request()?;
        self.driver.setup(&["resize", &self.minor])
    }

    /// For a command that holds back all I/O until no request is open.
    fn refuse_stuck_request(&self) -> io::Result<()> {
        let begun = now();
        while now() - begun < REQUESTS_TIMEOUT {
            match self.has_stuck_request(begun)? {
                Some(false) => return Ok(()),
                Some(true) => return Err(io::Error::other(STUCK_REQUEST)),
                None => block_for(DISK_POLL),
            }
        }
        Err(io::Error::other(
            "cannot tell whether a request is stuck, which would stop all I/O; check the disk, and that debugfs is mounted",
        ))
    }

    /// Fails unless both copies are current.
    pub(super) fn require_mirror(&self) -> io::Result<Facts> {
        let unmirrored =
            || io::Error::other("the servers are not connected, or one copy is not current; see `ctl pair`");
        self.facts()?.filter(Facts::is_mirroring).ok_or_else(unmirrored)
    }
}

/// From a device's first line in /proc/drbd on. The second one has its counters.
fn lines_of<'a>(status: &'a str, minor: &str) -> impl Iterator<Item = &'a str> {
    let start = format!("{minor}: cs:");
    status.lines().skip_while(move |line| !line.trim_start().starts_with(&start))
}

/// `lo:` counts the requests that the disk has, and `ap:` those that the file system waits for.
fn counter(status: &str, minor: &str, name: &str) -> Option<u64> {
    let mut lines = lines_of(status, minor);
    let counters = lines.next().filter(|line| !line.contains("cs:Unconfigured")).and(lines.next())?;
    counters.split_whitespace().find_map(|word| word.strip_prefix(name))?.parse().ok()
}

fn parse(status: &str, minor: &str) -> io::Result<Option<Facts>> {
    let mut lines = lines_of(status, minor);
    let Some(first) = lines.next().filter(|line| !line.contains("cs:Unconfigured")) else { return Ok(None) };
    let words =
        Vec::from_iter(first.split_whitespace().chain(lines.next().unwrap_or_default().split_whitespace()));
    let value = |name: &str| words.iter().find_map(|word| word.strip_prefix(name));
    let facts = || {
        let ((role, peer_role), (disk, peer_disk)) =
            (value("ro:")?.split_once('/')?, value("ds:")?.split_once('/')?);
        Some(Facts {
            is_primary: role == "Primary",
            peer_is_primary: peer_role == "Primary",
            link: link_of(value("cs:")?)?,
            disk: disk_of(disk)?,
            peer_disk: disk_of(peer_disk)?,
            is_suspended: first.split_whitespace().last()?.starts_with('s'),
            differing_bytes: value("oos:")?.parse::<u64>().ok()?.checked_mul(1024)?,
            ..Facts::default()
        })
    };
    facts().map(Some).ok_or_else(|| io::Error::other(format!("cannot parse {STATUS}: {first}")))
}

fn link_of(state: &str) -> Option<Link> {
    Some(match state {
        "StandAlone" => Link::Off,
        "Disconnecting" | "Unconnected" | "Timeout" | "BrokenPipe" | "NetworkFailure" | "ProtocolError"
        | "TearDown" | "WFConnection" | "WFReportParams" => Link::Waiting,
        "StartingSyncS" | "StartingSyncT" | "WFBitMapS" | "WFBitMapT" | "WFSyncUUID" | "SyncSource"
        | "SyncTarget" | "PausedSyncS" | "PausedSyncT" => Link::Copying,
        "VerifyS" | "VerifyT" => Link::Verifying,
        "Connected" => Link::Connected,
        _ => return None,
    })
}

fn disk_of(state: &str) -> Option<Disk> {
    Some(match state {
        "DUnknown" | "Attaching" | "Negotiating" => Disk::Unknown,
        "Diskless" | "Failed" => Disk::Failed,
        "Inconsistent" | "Outdated" => Disk::Incomplete,
        "Consistent" => Disk::Consistent,
        "UpToDate" => Disk::UpToDate,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATUS: &str = "version: 8.4.11 (api:1/proto:86-101)
srcversion: 0

4420: cs:StandAlone ro:Primary/Unknown ds:UpToDate/DUnknown   s-----
    ns:8 nr:0 dw:8 dr:0 al:1 bm:0 lo:0 pe:0 ua:0 ap:1 ep:1 wo:f oos:4
4421: cs:SyncTarget ro:Secondary/Primary ds:Inconsistent/UpToDate C r-----
    ns:0 nr:8 dw:8 dr:0 al:0 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:2048
4422: cs:Unconfigured
4423: cs:Ahead ro:Primary/Secondary ds:UpToDate/UpToDate A r-----
    ns:0 oos:0
";

    #[test]
    fn each_pool_has_its_own_state() {
        let suspended = parse(STATUS, "4420").unwrap().unwrap();
        assert!(suspended.is_primary && suspended.is_suspended && suspended.link == Link::Off);
        let copying = parse(STATUS, "4421").unwrap().unwrap();
        assert!(copying.peer_is_primary && !copying.is_suspended && !copying.is_mirroring());
        assert_eq!((copying.disk, copying.differing_bytes), (Disk::Incomplete, 2 << 20));
        assert_eq!([parse(STATUS, "4422").unwrap(), parse(STATUS, "420").unwrap()], [None, None]);
    }

    #[test]
    fn a_missing_counter_is_not_zero() {
        let counters = [("4420", "lo:"), ("4420", "ap:"), ("4422", "lo:"), ("4423", "lo:")];
        assert_eq!(
            counters.map(|(minor, name)| counter(STATUS, minor, name)),
            [Some(0), Some(1), None, None]
        );
    }

    #[test]
    fn an_unknown_state_is_an_error() {
        assert!(parse(STATUS, "4423").unwrap_err().to_string().contains("cs:Ahead"));
    }
}
