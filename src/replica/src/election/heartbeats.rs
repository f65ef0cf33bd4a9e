//! Tracks the leader's heartbeats, to distinguish a stopped leader from an overloaded one.
//!
//! Only a sudden silence is suspicious. A leader that is new, or was late recently, gets Raft's full timeout: each election
//! makes all nodes reconnect, which would overload its successor, too. For the same reason it happens rarely: a leader needs
//! half a minute to learn which nodes are silent.

use std::time::Duration;

use tasks::Instant;

use crate::config::Timing;

/// How long a leader's messages must have been on time before its silence leads to a fast election.
pub const PUNCTUAL_FOR: Duration = Duration::from_secs(5);

/// After the replacement of a suspected leader, no other one is suspected for this time.
const COOL_DOWN: Duration = Duration::from_secs(600);

pub(crate) struct Heartbeats {
    not_before: Instant,
    late_after: Duration,
    term: u64,
    last: Instant,
    punctual_since: Instant,
}

impl Heartbeats {
    pub(crate) fn new(timing: Timing, now: Instant) -> Self {
        Self {
            late_after: timing.election_min - timing.probe_timeout(),
            not_before: now,
            term: 0,
            last: now,
            punctual_since: now,
        }
    }

    /// A message has arrived from the leader of `term`.
    pub(crate) fn record(&mut self, term: u64, now: Instant) {
        if term < self.term {
            return;
        }
        if term > self.term && self.suspected_at(self.term).is_some_and(|at| at <= now) {
            self.not_before = now + COOL_DOWN;
        }
        if term > self.term || now >= self.last + self.late_after {
            self.punctual_since = now;
        }
        (self.term, self.last) = (term, now);
    }

    /// When the leader of `term` is suspected unless it sends a message; `None` if it has not been punctual.
    pub(crate) fn suspected_at(&self, term: u64) -> Option<Instant> {
        (term == self.term && self.last >= self.not_before.max(self.punctual_since + PUNCTUAL_FOR))
            .then(|| self.last + self.late_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_punctual_leader_is_suspected() {
        let start = tasks::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut heartbeats = Heartbeats::new(Timing::default(), start);
        let rows = [
            ("new", 2, 0..=4_950, None),
            ("punctual", 2, 5_000..=5_000, Some(5_100)),
            ("a deposed leader does not count", 1, 5_050..=5_050, Some(5_100)),
            ("late once", 2, 5_100..=10_050, None),
            ("punctual again", 2, 10_100..=10_100, Some(10_200)),
            ("a successor starts over", 3, 10_150..=10_150, None),
            ("punctual successor", 3, 10_200..=20_000, Some(20_100)),
            ("replaced for its silence", 4, 20_200..=620_150, None),
            ("ten minutes later", 4, 620_200..=620_200, Some(620_300)),
        ];
        for (what, term, times, expected) in rows {
            times.step_by(50).for_each(|ms| heartbeats.record(term, at(ms)));
            assert_eq!(heartbeats.suspected_at(term.max(2)), expected.map(at), "{what}");
            assert_eq!(heartbeats.suspected_at(1), None, "{what}");
        }
    }
}
