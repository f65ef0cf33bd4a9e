//! Deadlines of migrations while leaders are paused, replaced or all down. Each replica has its own monotonic
//! clock with another start value, which only the test advances.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use replica::ProposeError;
use state_machine::{LedgerTime, MigrationPhase, State, VolumeId};

use crate::harness::{Cluster, DEADLINE, MAX_REPLICAS, register};
use crate::time::{FakeClock, MIGRATION_TIMEOUT_SECONDS, volume_on_two_nodes};

const TIMEOUT_MS: u64 = MIGRATION_TIMEOUT_SECONDS as u64 * 1000;
/// Maximum delay of a deadline for each change of leader, in addition to the time without a leader.
const DELAY_PER_CHANGE_MS: u64 = 1_000;

/// Three replicas, and a volume whose migration started at time 0.
struct MigrationTest {
    cluster: Cluster,
    clocks: [Arc<FakeClock>; MAX_REPLICAS],
    volume: VolumeId,
    /// The time that has passed.
    passed_ms: u64,
    /// The part of it that the ledger may have missed because of unplanned changes of leader on a busy
    /// machine.
    unplanned_ms: u64,
}

impl MigrationTest {
    async fn start() -> Self {
        let clocks: [_; MAX_REPLICAS] =
            std::array::from_fn(|i| Arc::new(FakeClock(AtomicU64::new(31_000_000 * (i as u64 + 1)))));
        let mut cluster = Cluster::new();
        cluster.clocks = Some(clocks.clone());
        cluster.start_all().await;
        let volume = volume_on_two_nodes(&cluster).await;
        let started = Self { cluster, clocks, volume, passed_ms: 0, unplanned_ms: 0 };
        let leader = started.cluster.leader().await;
        assert_eq!(started.applied_time(leader), LedgerTime(0), "the ledger's clock must start at 0");
        started
    }

    fn pass(&mut self, ms: u64) {
        self.passed_ms += ms;
        for clock in &self.clocks {
            clock.0.fetch_add(ms, Ordering::SeqCst);
        }
    }

    /// Advances the clocks by `ms`, and waits until a tick of `leader` has advanced the ledger's clock.
    async fn pass_with_leader(&mut self, leader: usize, ms: u64) {
        let term = self.term(leader);
        let Some(since) = self.cluster.replica(leader).ledger_time() else { return };
        self.pass(ms);
        let (expected, is_replaced) = (LedgerTime(since.0 + ms), || self.term(leader) != term);
        let what = format!("the ledger's time is {}", expected.0);
        self.cluster.until(&what, || self.applied_time(leader) >= expected || is_replaced()).await;
        let seen = self.applied_time(leader);
        assert!(
            seen <= expected || is_replaced(),
            "the ledger's time is {}, more than expected: {what}",
            seen.0
        );
        if seen < expected {
            self.unplanned_ms += ms;
        }
    }

    fn applied_time(&self, i: usize) -> LedgerTime {
        self.cluster.replica(i).read_local(State::clock)
    }

    /// The term in which the replica is the leader, if it is.
    fn term(&self, i: usize) -> Option<u64> {
        self.cluster.replica(i).watch_leadership().borrow().map(|leadership| leadership.term)
    }

    fn phase(&self, i: usize) -> MigrationPhase {
        let read = |state: &State| state.volume(&self.volume).and_then(|v| v.migration.as_deref().cloned());
        self.cluster.replica(i).read_local(read).unwrap().phase
    }

    /// Advances the clocks until the migration is overdue, the last millisecond separately. Returns the
    /// delay.
    async fn until_overdue(&mut self) -> u64 {
        loop {
            let leader = self.cluster.leader().await;
            if self.phase(leader) == MigrationPhase::Overdue {
                break;
            }
            let Some(now) = self.cluster.replica(leader).ledger_time() else { continue };
            let still_ms = TIMEOUT_MS.saturating_sub(now.0);
            self.pass_with_leader(leader, if still_ms > 1 { still_ms - 1 } else { still_ms }).await;
        }
        assert!(self.passed_ms >= TIMEOUT_MS, "overdue too early, after {} ms", self.passed_ms);
        self.passed_ms - TIMEOUT_MS
    }

    /// Checks that the deadline is late only by the time without a leader.
    async fn expect_delay(&mut self, leaderless_ms: u64) {
        let late_ms = self.until_overdue().await;
        let max_ms = leaderless_ms + self.unplanned_ms;
        assert!(
            (leaderless_ms..=max_ms).contains(&late_ms),
            "{late_ms} ms late, not {leaderless_ms} to {max_ms}"
        );
    }
}

#[tokio::test]
async fn a_leader_that_was_paused_does_not_advance_the_ledgers_clock() {
    let mut test = MigrationTest::start().await;
    let leader = test.cluster.leader().await;
    test.pass_with_leader(leader, 10_000).await;
    test.cluster.until_equal().await;
    let old = test.cluster.leader().await;
    let term = test.term(old).unwrap();
    let before = test.applied_time(old);

    let paused = test.cluster.running(old).pause().await;
    let others: Vec<usize> = (0..3).filter(|i| *i != old).collect();
    test.cluster.until("there is another leader", || others.iter().any(|i| test.term(*i).is_some())).await;
    let next = others.into_iter().find(|i| test.term(*i).is_some()).unwrap();
    test.pass_with_leader(next, 60_000).await;
    let after = test.applied_time(next);

    // The old leader has not noticed, and its clock is an hour ahead: a command with its timestamp would be
    // visible.
    assert_eq!(test.term(old), Some(term));
    test.clocks[old].0.fetch_add(3_600_000, Ordering::SeqCst);
    let replica = test.cluster.replica(old).clone();
    assert_eq!(replica.ledger_time(), Some(LedgerTime(before.0 + 3_660_000)));
    let late = tokio::spawn(async move { replica.propose_as_leader(term, register(7)).await });
    // The command gets its timestamp here, and then waits for the blocked threads.
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    drop(paused);
    let refused = tokio::time::timeout(DEADLINE, late).await.expect("the proposal fails");
    assert!(matches!(refused.unwrap(), Err(ProposeError::NotLeader { .. })), "the proposal was accepted");
    test.cluster.until("the old leader has lost leadership", || test.term(old) != Some(term)).await;
    test.cluster.until_equal().await;
    for i in 0..3 {
        assert_eq!(test.applied_time(i), after, "replica {i} applied a timestamp of the old leader");
        assert_eq!(test.phase(i), MigrationPhase::Active);
    }
    test.expect_delay(0).await;
}

#[tokio::test]
async fn ten_changes_of_leader_delay_a_deadline_only_by_the_time_without_a_leader() {
    const CHANGES: u64 = 10;
    const TERM_MS: u64 = 40_000;
    /// Time after the last tick of a term.
    const UNTICKED_MS: u64 = 900;
    const LEADERLESS_MS: u64 = 5_000;
    let mut test = MigrationTest::start().await;
    for n in 0..CHANGES {
        let leader = test.cluster.leader().await;
        test.pass_with_leader(leader, TERM_MS).await;
        test.cluster.until_equal().await;
        test.pass(UNTICKED_MS);
        if n % 2 == 0 {
            test.cluster.crash(leader).await;
        } else {
            test.cluster.stop(leader).await;
        }
        test.pass(LEADERLESS_MS);
        test.cluster.leader().await;
        test.cluster.start(leader).await;
        test.cluster.until_equal().await;
        let ledger_ms = test.applied_time(leader).0;
        let max_lost_ms = (n + 1) * (LEADERLESS_MS + DELAY_PER_CHANGE_MS) + test.unplanned_ms;
        assert!(ledger_ms <= test.passed_ms, "{ledger_ms} after {}", test.passed_ms);
        assert!(ledger_ms + max_lost_ms >= test.passed_ms, "{ledger_ms} after {}", test.passed_ms);
    }
    let late_ms = test.until_overdue().await;
    let max_ms = CHANGES * (LEADERLESS_MS + DELAY_PER_CHANGE_MS) + test.unplanned_ms;
    assert!(late_ms <= max_ms, "late by {late_ms} ms");
    println!(
        "late by {late_ms} ms of at most {max_ms} ms, of which {} ms are for unplanned changes of leader",
        test.unplanned_ms
    );
}

#[tokio::test]
async fn an_hour_without_replicas_delays_a_deadline_by_an_hour() {
    const HOUR_MS: u64 = 3_600_000;
    let mut test = MigrationTest::start().await;
    let leader = test.cluster.leader().await;
    test.pass_with_leader(leader, 100_000).await;
    test.cluster.until_equal().await;
    let before = test.applied_time(leader);
    for i in 0..3 {
        test.cluster.crash(i).await;
    }
    test.pass(HOUR_MS);
    // The machines were rebooted as well, which resets their monotonic clocks.
    for (i, clock) in test.clocks.iter().enumerate() {
        clock.0.store(i as u64 * 5, Ordering::SeqCst);
    }
    test.cluster.start_all().await;
    let times = || (0..3).filter_map(|i| test.cluster.replica(i).ledger_time()).collect::<Vec<_>>();
    test.cluster.until("a leader continues the ledger's clock", || times() == [before]).await;
    let leader = test.cluster.leader().await;
    assert_eq!(test.phase(leader), MigrationPhase::Active);
    test.expect_delay(HOUR_MS).await;
}
