//! DRBD's oldest requests, and among them one that it will never complete.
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

/// A request that the file system waits for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) age: Duration,
    /// The local disk has completed it.
    pub(super) is_done_here: bool,
    is_write: bool,
    is_stuck: bool,
}

impl Request {
    fn parse(line: &str) -> Option<Self> {
        let [_, _, sectors, direction, age_ms, state @ ..] = &Vec::from_iter(line.split('\t'))[..] else {
            return None;
        };
        let local = state.iter().find_map(|flags| flags.strip_prefix("local:"))?;
        Some(Self {
            age: Duration::from_millis(age_ms.parse().ok()?),
            is_done_here: local.contains("completed"),
            is_write: *direction != "R",
            is_stuck: *sectors == "0" && local.contains("suspended"),
        })
    }
}

/// The oldest writes, and then the oldest reads; none without debugfs.
pub(super) fn oldest(minor: u16) -> Vec<Request> {
    fs::read_to_string(listing(minor)).ok().and_then(|listing| parse(&listing)).unwrap_or_default()
}

fn parse(listing: &str) -> Option<Vec<Request>> {
    listing
        .strip_prefix("v: 0\n\nepoch\tsector\tsize\trw\tstart\t")?
        .lines()
        .skip(1)
        .map(Request::parse)
        .collect()
}

fn judge(listing: &str, elapsed: Duration) -> Option<bool> {
    match parse(listing)?.first().filter(|oldest| oldest.is_write) {
        None => Some(false),
        Some(oldest) if oldest.is_stuck => Some(true),
        Some(oldest) => (oldest.age + AGE_MARGIN < elapsed).then_some(false),
    }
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
