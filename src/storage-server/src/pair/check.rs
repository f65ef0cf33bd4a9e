//! What `check` says about a server of a pair.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use appliance::Remedy;
use appliance::pair::messages::link_name;

use super::config::PairConfig;
use super::files::{Mark, PairFiles};
use super::linux::address::check_arping;
use super::linux::cache::{self, CACHE_REMEDY};
use super::linux::readiness;
use super::linux::{check_kernel, listing_of_requests, refuse_stuck};
use super::server::{Files, Server};
use crate::check::{Outcome, ok, warning};
use crate::config::ServerConfig;
use crate::nvmet::Nvmet;
use crate::system::System;
use crate::tool::tool;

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
            Ok(_) => io::Error::other(format!(
                "the pool is not served; see {}",
                config.command(Remedy::ServiceLog)
            )),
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
    Ok(Nvmet::open(config, &System::of(config))?.can_authenticate()?)
}

/// Whether this server has the pool mounted. The standby cannot read it.
pub(crate) fn has_pool(config: &ServerConfig) -> bool {
    config.pair.is_none() || PairFiles::of(config).is_marked(Mark::Exporting)
}

pub(crate) fn arping() -> Outcome {
    let usable = match tool("arping", &["-h"]) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(io::Error::other("arping is missing; install iputils-arping, or iputils with dnf"))
        }
        // That of iputils fails after its help.
        help => check_arping(&help.unwrap_or_default()),
    };
    match usable {
        Ok(()) => ok("is installed, to announce the floating address"),
        Err(why) => warning(format!("{why}. Until then, nodes find a new primary only after a timeout")),
    }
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
    let port = config.listen.port();
    let facts = Server::of(config)?.drbd.facts()?.filter(|_| is_running);
    if facts.is_none() && pair.disk.exists() {
        cache::check(&pair.disk, &files)?;
    }
    refuse_stuck(port)?;
    let facts = facts.ok_or_else(|| {
        let (unit, log) = (config.site().service_unit(), config.command(Remedy::ServiceLog));
        io::Error::other(format!("the unit {unit} does not run, or has no disk; see {log}"))
    })?;
    let role = if facts.is_primary { "primary" } else { "not the primary" };
    let (peer, link) = (pair.peer, link_name(facts.link));
    let risks = [
        (!facts.is_mirroring())
            .then(|| format!("not mirrored: the link to {peer} is {link}. `ctl pair` in the cluster says more")),
        files.is_marked(Mark::Maintenance).then(|| format!("I/O waits for {}", config.command(Remedy::EndMaintenance))),
        (!facts.is_primary).then(|| readiness::obstacle(config, pair)).flatten().map(|why| format!("it could not serve: {why}")),
        cache::volatile_cache(&pair.disk).map(|why| format!("{why}; {CACHE_REMEDY}")),
        (!listing_of_requests(port).exists()).then(|| {
            "debugfs is not mounted at /sys/kernel/debug, so the standby is connected only at a moment without I/O".to_owned()
        }),
    ];
    let risks = Vec::from_iter(risks.into_iter().flatten());
    if risks.is_empty() {
        return ok(format!("{role}; both copies get each write, and the disk has no volatile cache"));
    }
    warning(format!("{role}; {}", risks.join("; ")))
}
