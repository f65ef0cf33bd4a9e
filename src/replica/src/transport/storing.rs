//! Notices that a follower's disk hangs.
//!
//! openraft answers a heartbeat without the disk. The leader would then count on a replica that can store nothing: in its status,
//! and when it decides whether a quorum is left after a removal.

use std::time::Duration;

use tasks::Instant;

/// The appends that wait for the disk.
#[derive(Debug, Default)]
pub(crate) struct Storing {
    waiting: usize,
    /// Since when some have waited, and none has ended.
    since: Option<Instant>,
}

impl Storing {
    pub(crate) fn begin(&mut self, now: Instant) {
        self.waiting += 1;
        self.since.get_or_insert(now);
    }

    pub(crate) fn end(&mut self, now: Instant) {
        self.waiting -= 1;
        self.since = (self.waiting > 0).then_some(now);
    }

    /// How long the disk has had work without completing any.
    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        self.since.map_or_default(|since| now.saturating_duration_since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_stalls_only_while_it_has_work_and_completes_none() {
        let (start, mut storing) = (tasks::now(), Storing::default());
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        assert_eq!(storing.stalled_for(at(1)).as_secs(), 0);
        storing.begin(at(1));
        storing.begin(at(3));
        assert_eq!(storing.stalled_for(at(6)).as_secs(), 5, "a repeated append is no progress");
        storing.end(at(7));
        assert_eq!(storing.stalled_for(at(8)).as_secs(), 1);
        storing.end(at(9));
        assert_eq!(storing.stalled_for(at(60)).as_secs(), 0);
    }
}
