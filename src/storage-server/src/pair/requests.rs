//! DRBD's oldest requests, and among them one that it will never complete.
//!
//! DRBD holds back each request that ends while I/O is suspended, and later releases those in its transfer log. An empty flush is
//! never in that log. Whatever then waits for all requests also blocks new ones: a connection, a verification, an export's end.
//! /proc/drbd only counts the open requests, which a busy pool always has. debugfs shows the oldest one.

use std::io;
use std::time::Duration;

use appliance::pair::STUCK_REQUEST;

/// The kernel counts a request's age in ticks of up to 10 ms.
const AGE_MARGIN: Duration = Duration::from_millis(20);

/// Fails if a request is stuck. The end of that request's export would hold the target's lock for ever, and no node could connect
/// to any pool of the machine.
pub(super) fn refuse_stuck(listing: Option<String>) -> io::Result<()> {
    if listing.and_then(|listing| judge(&listing, Duration::ZERO)) == Some(true) {
        return Err(io::Error::other(STUCK_REQUEST));
    }
    Ok(())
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

/// The oldest writes, and then the oldest reads.
pub(super) fn parse(listing: &str) -> Option<Vec<Request>> {
    listing
        .strip_prefix("v: 0\n\nepoch\tsector\tsize\trw\tstart\t")?
        .lines()
        .skip(1)
        .map(Request::parse)
        .collect()
}

/// Whether a request is stuck. `None` if that does not show, or not yet: a write that is older than `elapsed` hides the others.
pub(super) fn judge(listing: &str, elapsed: Duration) -> Option<bool> {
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
