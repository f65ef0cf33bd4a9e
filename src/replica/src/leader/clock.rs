//! The ledger's clock (docs/design.md, "Time").
//!
//! A new leader reads the ledger's time from the applied state, advances it by its own monotonic clock, and stamps each
//! command with it. Wall clocks are not used.

use std::time::Duration;

use state_machine::LedgerTime;

/// A monotonic clock: it returns the time since a moment that is the same for the life of the process.
pub(crate) type Elapsed = dyn Fn() -> Duration + Send + Sync;

/// The clock of this process.
pub(crate) fn process_clock() -> impl Fn() -> Duration + Send + Sync {
    let origin = tasks::now();
    move || tasks::since(origin)
}

fn now(clock: &Elapsed) -> Duration {
    if planted::is(planted::Bug::WallClockReaper) { planted::wall_clock() } else { clock() }
}

/// The ledger's clock during one leader's term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LedgerClock {
    base: LedgerTime,
    /// When the ledger's time was `base`, by the leader's clock.
    started_at: Duration,
}

impl LedgerClock {
    /// The ledger's time is `base` now.
    pub(crate) fn start(base: LedgerTime, clock: &Elapsed) -> Self {
        Self { base, started_at: now(clock) }
    }

    pub(crate) fn now(&self, clock: &Elapsed) -> LedgerTime {
        let millis = now(clock).saturating_sub(self.started_at).as_millis();
        LedgerTime(self.base.0.saturating_add(u64::try_from(millis).unwrap_or(u64::MAX)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn a_new_leader_continues_the_ledgers_time() {
        let at_micros = |micros| move || Duration::from_micros(micros);
        // The leader's own clock is at one hour, and the ledger's at five seconds.
        let ledger = LedgerClock::start(LedgerTime(5_000), &at_micros(3_600_000_000));
        assert_eq!(ledger.now(&at_micros(3_600_000_000)), LedgerTime(5_000));
        assert_eq!(ledger.now(&at_micros(3_600_000_999)), LedgerTime(5_000), "only whole milliseconds count");
        assert_eq!(ledger.now(&at_micros(3_601_502_000)), LedgerTime(6_502));

        // The next leader's clock began much later; the ledger's does not go back.
        let next = LedgerClock::start(LedgerTime(6_502), &at_micros(0));
        assert_eq!(next.now(&at_micros(0)), LedgerTime(6_502));
    }

    const TIMEOUT_MS: u64 = 300_000;
    const TICK_MS: u64 = 1_000;

    /// The real time after which a deadline has passed, over a series of leaders. Each leads for `term_ms` with a clock of
    /// the next rate, and there is no leader for `leaderless_ms` between two.
    fn passed_after_ms(percents: &[u64], term_ms: u64, leaderless_ms: u64) -> u64 {
        let real_ms: &'static AtomicU64 = Box::leak(Box::default());
        let mut time = LedgerTime(7_000);
        let deadline = LedgerTime(time.0 + TIMEOUT_MS);
        for (n, percent) in percents.iter().copied().cycle().enumerate() {
            // Another machine's clock, with its own origin and rate.
            let origin_ms = n as u64 * 86_400_000;
            let clock =
                move || Duration::from_millis(origin_ms + real_ms.load(Ordering::SeqCst) * percent / 100);
            let ledger = LedgerClock::start(time, &clock);
            for _ in 0..term_ms / TICK_MS {
                real_ms.fetch_add(TICK_MS, Ordering::SeqCst);
                time = time.max(ledger.now(&clock));
                if time >= deadline {
                    return real_ms.load(Ordering::SeqCst);
                }
            }
            real_ms.fetch_add(leaderless_ms, Ordering::SeqCst);
        }
        unreachable!("the leaders never end")
    }

    #[test]
    fn a_clock_rate_error_shifts_a_deadline_by_at_most_that_error() {
        for percent in [80, 100, 120] {
            let passed = passed_after_ms(&[percent], 86_400_000, 0);
            let expected = TIMEOUT_MS * 100 / percent;
            assert!(
                (expected..=expected + TICK_MS).contains(&passed),
                "{percent} %: {passed}, not {expected}"
            );
        }
    }

    #[test]
    fn changes_of_leader_delay_a_deadline_and_never_advance_it() {
        for percents in [[100, 100, 100], [80, 100, 120], [120, 80, 100], [120, 120, 120]] {
            let (term_ms, leaderless_ms) = (30_000, 4_000);
            let passed = passed_after_ms(&percents, term_ms, leaderless_ms);
            let changes = passed / (term_ms + leaderless_ms);
            let (fastest, slowest) = (percents.iter().max().unwrap(), percents.iter().min().unwrap());
            let least = TIMEOUT_MS * 100 / fastest;
            let most = TIMEOUT_MS * 100 / slowest + changes * (leaderless_ms + TICK_MS) + TICK_MS;
            assert!((least..=most).contains(&passed), "{percents:?}: {passed}, not {least} to {most}");
        }
    }
}
