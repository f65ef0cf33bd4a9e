//! Finds a request that DRBD will never complete.
//!
//! DRBD holds back each request that ends while I/O is suspended, and later releases those in its transfer log. An empty flush is
//! never in that log. Whatever then waits for all requests also blocks new ones: a connection, a verification, an export's end.
//! /proc/drbd only counts the open requests, which a busy pool always has. debugfs shows the oldest one.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use appliance::pair::STUCK_REQUEST;

/// The kernel counts a request's age in ticks of up to 10 ms.
const AGE_MARGIN: Duration = Duration::from_millis(20);

pub(super) fn listing(minor: u16) -> PathBuf {
    Path::new("/sys/kernel/debug/drbd/minors").join(minor.to_string()).join("oldest_requests")
}

/// Whether a request is stuck. `None` if that does not show, or not yet: an older write from before `since` hides the others.
pub(super) fn is_stuck(minor: u16, since: Instant) -> Option<bool> {
    let elapsed = since.elapsed();
    judge(&fs::read_to_string(listing(minor)).ok()?, elapsed)
}

/// Fails if the pool with this port is that of a pair, and has a stuck request. The end of that request's export would hold the
/// target's lock for ever, and no node could connect to any pool of the machine.
pub(crate) fn refuse_stuck(port: u16) -> io::Result<()> {
    if is_stuck(port, Instant::now()) == Some(true) { Err(io::Error::other(STUCK_REQUEST)) } else { Ok(()) }
}

fn judge(listing: &str, elapsed: Duration) -> Option<bool> {
    let mut lines = listing.strip_prefix("v: 0\n\nepoch\tsector\tsize\trw\tstart\t")?.lines().skip(1);
    let Some(oldest) = lines.next() else { return Some(false) };
    let [_, _, sectors, direction, age_ms, state @ ..] = &Vec::from_iter(oldest.split('\t'))[..] else {
        return None;
    };
    // Writes come first.
    if *direction == "R" {
        return Some(false);
    }
    if *sectors == "0" && state.iter().any(|flags| flags.contains("suspended")) {
        return Some(true);
    }
    (Duration::from_millis(age_ms.parse().ok()?) + AGE_MARGIN < elapsed).then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "v: 0\n\nepoch\tsector\tsize\trw\tstart\tin AL\tsubmit\tsent\tacked\tdone\tstate\n";

    #[test]
    fn only_a_young_write_or_none_proves_that_nothing_is_stuck() {
        for (sectors, direction, age_ms, local, expected) in [
            (0, "W", 300, "suspended completed|ok", Some(true)),
            (0, "W", 9_000, "suspended completed|ok", Some(true)),
            (0, "W", 9_000, "pending", None),
            (8, "W", 9_000, "in-AL|suspended completed|ok", None),
            (8, "W", 990, "in-AL pending", None),
            (8, "W", 300, "in-AL pending", Some(false)),
            (8, "R", 9_000, "pending", Some(false)),
        ] {
            let request = format!(
                "0x5\t0\t{sectors}\t{direction}\t{age_ms}\t-\t-\t-\t-\t-\t0x0\tmaster: pending\tlocal: {local}\tnet: - : -\n"
            );
            assert_eq!(judge(&format!("{HEAD}{request}"), Duration::from_secs(1)), expected, "{request}");
        }
        assert_eq!(judge(HEAD, Duration::ZERO), Some(false));
        assert_eq!(judge(&HEAD.replace("v: 0", "v: 1"), Duration::ZERO), None);
    }
}
