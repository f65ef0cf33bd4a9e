//! Whether the primary completes its writes. The pool's own write every few seconds shows that also while no node writes.

use std::time::Duration;

use appliance::pair::Writing;
use tokio::time::Instant;

/// A request that has waited this long for the standby may be what all others wait for.
const STANDBY_IS_SLOW: Duration = Duration::from_secs(1);

/// What the primary waits for at one moment.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Waits {
    /// The oldest request that this server has not completed: in the file system, in DRBD or on the disk.
    pub(super) own: Duration,
    /// The oldest one that lacks only the standby's answer, or is stuck.
    pub(super) for_standby: Duration,
}

#[derive(Debug)]
pub(super) struct WriteClock {
    /// The last moment at which a wait was not this server's fault.
    excused_at: Instant,
    /// Since when each attempt to serve has failed.
    failing_since: Option<Instant>,
    /// This server was replaced for such failures, and has not served since. If it is the primary again, the other one has failed too.
    has_given_up: bool,
}

impl WriteClock {
    pub(super) fn new(now: Instant) -> Self {
        Self { excused_at: now, failing_since: None, has_given_up: false }
    }

    /// `waits` is `None` while this server is not expected to write.
    pub(super) fn judge(&mut self, now: Instant, waits: Option<Waits>) -> Writing {
        if waits.is_none_or(|waits| waits.for_standby >= STANDBY_IS_SLOW) {
            self.excused_at = now;
        }
        let failing =
            self.failing_since.filter(|_| !self.has_given_up).map_or(Duration::ZERO, |since| now - since);
        waits.map_or(Writing::Unknown, |waits| {
            Writing::after(waits.own.max(failing).min(now - self.excused_at))
        })
    }

    pub(super) fn failed_to_serve(&mut self, now: Instant) {
        self.failing_since.get_or_insert(now);
    }

    /// It serves, or an operator has unmounted the pool.
    pub(super) fn forget_failures(&mut self) {
        (self.failing_since, self.has_given_up) = (None, false);
    }

    pub(super) fn deposed(&mut self) {
        self.has_given_up |= self.failing_since.take().is_some();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn a_wait_for_the_standby_or_the_ledger_is_not_the_primarys_fault() {
        let (start, hung) = (Instant::now(), Waits { own: MINUTE, ..Waits::default() });
        for excuse in [None, Some(Waits { for_standby: MINUTE, ..hung })] {
            let mut clock = WriteClock::new(start);
            assert_ne!(clock.judge(start + MINUTE, excuse), Writing::Stalled);
            let later = [1, 5, 15]
                .map(|seconds| clock.judge(start + MINUTE + Duration::from_secs(seconds), Some(hung)));
            assert_eq!(later, [Writing::Prompt, Writing::Late, Writing::Stalled]);
        }
    }

    #[test]
    fn a_pool_that_no_server_can_mount_is_handed_over_only_once() {
        let start = Instant::now();
        let mut clock = WriteClock::new(start);
        let fail = |clock: &mut WriteClock| {
            clock.failed_to_serve(start);
            let writing = clock.judge(start + MINUTE, Some(Waits::default()));
            clock.deposed();
            writing == Writing::Stalled
        };
        assert_eq!([fail(&mut clock), fail(&mut clock)], [true, false]);
        clock.forget_failures();
        assert!(fail(&mut clock));
    }
}
