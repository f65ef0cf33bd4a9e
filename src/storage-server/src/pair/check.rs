//! What `check` says about a server of a pair.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use appliance::pair::messages::link_name;

use super::config::PairConfig;
use super::drbd::{Drbd, check_kernel};
use super::files::PairFiles;
use super::machine::EXPORTING;
use crate::check::{Outcome, ok, warning};
use crate::config::ServerConfig;
use crate::nvmet::Nvmet;

const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(200);

/// Waits until the disk is attached, and a server that has just made the pair serves again.
pub fn await_start(config: &ServerConfig) -> io::Result<()> {
    let (pair, deadline) = (config.require_pair()?, Instant::now() + START_TIMEOUT);
    let is_founder =
        PairFiles::of(config).note()?.is_some_and(|note| note.cluster.is_none() && note.pair.is_some());
    loop {
        let problem = match state(config, pair) {
            Ok(_) if !is_founder || has_pool(config) => return Ok(()),
            Ok(_) => io::Error::other("the pool is not served; see `journalctl -u rds-csi-pair`"),
            Err(error) => error,
        };
        if Instant::now() > deadline {
            return Err(problem);
        }
        sleep(POLL);
    }
}

/// Whether the kernel's target has DH-HMAC-CHAP.
pub fn can_authenticate(config: &ServerConfig) -> io::Result<bool> {
    Nvmet::open(config)?.can_authenticate()
}

/// Whether this server has the pool mounted. The standby cannot read it.
pub(crate) fn has_pool(config: &ServerConfig) -> bool {
    config.pair.is_none() || PairFiles::of(config).transient(EXPORTING).exists()
}

pub(crate) fn state(config: &ServerConfig, pair: &PairConfig) -> Outcome {
    check_kernel()?;
    let files = PairFiles::of(config);
    files.secret()?;
    files.note()?;
    if !Path::new("/sys/class/net").join(&pair.interface).exists() {
        return Err(io::Error::other(format!("pair.interface: this machine has no {}", pair.interface)));
    }
    let is_running = UnixStream::connect(files.transient("socket")).is_ok();
    let facts = Drbd::new(pair.clone(), files, config.listen.port()).facts()?.filter(|_| is_running);
    let facts = facts.ok_or_else(|| {
        io::Error::other(
            "the unit rds-csi-pair does not run, or has no disk; see `journalctl -u rds-csi-pair`",
        )
    })?;
    let role = if facts.is_primary { "primary" } else { "not the primary" };
    if facts.is_mirroring() {
        return ok(format!("{role}; both copies get each write"));
    }
    let (peer, link) = (pair.peer, link_name(facts.link));
    warning(format!(
        "{role}; not mirrored: the link to {peer} is {link}. `ctl pair` in the cluster says more"
    ))
}
