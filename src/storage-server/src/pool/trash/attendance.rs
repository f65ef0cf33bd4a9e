//! Nobody can undelete while the cluster has no leader, so that time must not end an entry.

use std::time::Duration;

use appliance::DEFAULT_TRASH_SECONDS;
use tokio::time::Instant;

/// A leader asks for the inventory far more often.
const LONGEST_SILENCE: Duration = Duration::from_secs(600);
const LONGEST_RESPITE: Duration = Duration::from_secs(DEFAULT_TRASH_SECONDS as u64);

#[derive(Debug)]
pub(super) struct Attendance {
    /// Of a leader; at first, the start of this process.
    last_visit: Instant,
    /// An absence is followed by as long a time in which nothing expires.
    respite_until: Instant,
}

impl Attendance {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_visit: now, respite_until: now }
    }

    pub(super) fn visit(&mut self, now: Instant) {
        let absence = now - std::mem::replace(&mut self.last_visit, now);
        if absence >= LONGEST_SILENCE {
            self.respite_until = self.respite_until.max(now + absence.min(LONGEST_RESPITE));
        }
    }

    pub(super) fn lets_entries_expire(&self, now: Instant) -> bool {
        now - self.last_visit < LONGEST_SILENCE && now >= self.respite_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_expires_without_a_leader_nor_for_as_long_after_its_return() {
        let start = Instant::now();
        let at = |minute: u64| start + Duration::from_secs(60 * minute);
        for (back_at, expires_at) in [(5, 5), (120, 240), (3 * 1_440, 4 * 1_440)] {
            let mut attendance = Attendance::new(start);
            assert_eq!(attendance.lets_entries_expire(at(back_at)), back_at == expires_at);
            let first = (back_at..).find(|minute| {
                attendance.visit(at(*minute));
                attendance.lets_entries_expire(at(*minute))
            });
            assert_eq!(first, Some(expires_at));
        }
    }
}
