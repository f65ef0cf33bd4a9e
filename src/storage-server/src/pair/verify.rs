//! Compares the two copies while they serve.

use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use appliance::pair::{Link, STUCK_REQUEST};

use super::drbd::Drbd;
use super::files::PairFiles;
use crate::config::ServerConfig;

/// Shorter than the leader needs to begin the repair.
const POLL: Duration = Duration::from_millis(50);

const REQUESTS_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns how many bytes differ. The leader then counts the standby as stale, until it has the primary's version of them.
pub fn verify(config: &ServerConfig) -> io::Result<u64> {
    let drbd = Drbd::new(config.require_pair()?.clone(), PairFiles::of(config), config.listen.port());
    let facts = drbd.facts()?.unwrap_or_default();
    if !facts.is_mirroring() {
        return Err(io::Error::other(
            "the servers are not connected, or one copy is not current; see `ctl pair`",
        ));
    }
    if facts.link != Link::Verifying {
        refuse_stuck_request(&drbd)?;
        drbd.start_verification()?;
    }
    let mut found = 0;
    loop {
        let facts = drbd.facts()?.unwrap_or_default();
        match facts.link {
            Link::Verifying => found = facts.differing_bytes,
            Link::Connected => return Ok(found.max(facts.differing_bytes)),
            Link::Off | Link::Waiting | Link::Copying if found > 0 => return Ok(found),
            Link::Off | Link::Waiting | Link::Copying => {
                return Err(io::Error::other("the link ended before the verification did; run it again"));
            }
        }
        sleep(POLL);
    }
}

/// The start of a verification holds back all I/O until no request is open.
fn refuse_stuck_request(drbd: &Drbd) -> io::Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < REQUESTS_TIMEOUT {
        match drbd.has_stuck_request(begun)? {
            Some(false) => return Ok(()),
            Some(true) => return Err(io::Error::other(STUCK_REQUEST)),
            None => sleep(POLL),
        }
    }
    Err(io::Error::other(
        "cannot tell whether a request is stuck, which would stop all I/O; check the disk, and that debugfs is mounted",
    ))
}
