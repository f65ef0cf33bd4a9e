//! The simulator itself: a seed reproduces its run, no seed violates an invariant, and flaws are detected.
//!
//! This build is not optimized, so the tests share their runs. `tests/long seeds` runs thousands.

mod components;
mod stories;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{catch_unwind, resume_unwind, set_hook, take_hook};
use std::sync::{LazyLock, Once};

use simulator::{ApplianceKind, Flaw, Seed, SeedResult, check, run_seed, run_seed_with};

/// Number of seeds within which lost synced data has to be detected.
const SEEDS_TO_DETECT: u64 = 5;
/// The same for a reused ID, which requires a seed that wipes a disk.
const SEEDS_TO_DETECT_REUSED_ID: u64 = 30;

static ROUTEROS: LazyLock<SeedResult> = LazyLock::new(|| run_seed(routeros(3)));
static LINUX: LazyLock<SeedResult> = LazyLock::new(|| run_seed(linux(1)));
/// This seed draws no small pool, which placement would avoid.
static SEVERAL: LazyLock<SeedResult> =
    LazyLock::new(|| run_seed(Seed { appliance: ApplianceKind::Several, number: 65 }));
static PAIR: LazyLock<SeedResult> =
    LazyLock::new(|| run_seed(Seed { appliance: ApplianceKind::Pair, number: 1 }));

fn routeros(number: u64) -> Seed {
    Seed { appliance: ApplianceKind::RouterOs, number }
}

fn linux(number: u64) -> Seed {
    Seed { appliance: ApplianceKind::Linux, number }
}

fn violations(result: &SeedResult) -> Vec<String> {
    let (seed, (violations, _)) = (result.seed, check(result));
    if !violations.is_empty() {
        result.events.iter().for_each(|line| println!("{line}"));
    }
    violations.into_iter().map(|found| format!("{seed:?}: {}: {}", found.invariant, found.what)).collect()
}

/// Whether any of the seeds up to `last` detects the flaw. An assertion of openraft may do so first; any other panic is a failure.
fn is_detected(flaw: Flaw, last: u64) -> bool {
    thread_local!(static HAS_RAFT_PANICKED: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = take_hook();
        set_hook(Box::new(move |panic| {
            if panic.location().is_some_and(|at| at.file().contains("/openraft-")) {
                HAS_RAFT_PANICKED.set(true);
            }
            print(panic);
        }));
    });
    (1..=last).any(|seed| match catch_unwind(|| check(&run_seed_with(routeros(seed), flaw)).0) {
        Ok(violations) => !violations.is_empty(),
        Err(_) if HAS_RAFT_PANICKED.take() => true,
        Err(panic) => resume_unwind(panic),
    })
}

fn assert_same(one: &SeedResult, other: &SeedResult) {
    assert_eq!(one.digest, other.digest, "the events of {:?}", one.seed);
    assert_eq!(one.history, other.history, "the histories of {:?}", one.seed);
    assert_eq!((one.polls, one.messages), (other.polls, other.messages));
}

#[test]
fn a_seed_reproduces_its_run_on_another_thread() {
    assert_same(&SEVERAL, &std::thread::spawn(|| run_seed(SEVERAL.seed)).join().unwrap());
}

#[test]
fn a_seed_of_each_kind_has_no_violations() {
    for result in [&PAIR, &ROUTEROS, &LINUX, &SEVERAL] {
        assert_eq!(violations(result), [""; 0]);
    }
}

#[test]
fn a_publish_is_answered_before_its_grant_for_which_the_node_then_waits() {
    for name in
        ["publish answered before its grant was recorded", "permission to connect waited for the grant"]
    {
        assert!(
            LINUX.situations.contains_key(name)
                || (2..=SEEDS_TO_DETECT).any(|seed| run_seed(linux(seed)).situations.contains_key(name)),
            "{name}"
        );
    }
}

#[test]
fn nodes_learn_that_a_pair_changes_its_primary() {
    let is_told =
        |result: &SeedResult| result.situations.contains_key("node learned that a pair changes its primary");
    assert!(
        is_told(&PAIR)
            || (2..=SEEDS_TO_DETECT).any(|number| is_told(&run_seed(Seed { number, ..PAIR.seed })))
    );
}

#[test]
fn lost_synced_data_is_detected() {
    assert!(is_detected(Flaw::LosesSyncedData, SEEDS_TO_DETECT));
}

#[test]
fn a_run_with_several_appliances_uses_each() {
    let used = BTreeSet::from_iter(SEVERAL.history.appliance.iter().map(|mutation| mutation.on));
    assert_eq!(used, [0, 1, 2].into());
}

#[test]
fn a_run_records_everything() {
    let history = &ROUTEROS.history;
    assert!(!history.operations.is_empty() && !history.appliance.is_empty());
    assert!(!history.connections.is_empty() && !history.ledger.is_empty());
    assert!(!history.hashes.is_empty() && !history.votes.is_empty() && !history.faults.is_empty());
    assert!(
        history
            .data
            .iter()
            .any(|event| matches!(event, invariants::history::DataEvent::Read { is_snapshot: true, .. }))
    );
    assert!(history.end.is_some(), "the run has ended");
    let replicas: BTreeSet<_> = history.hashes.iter().map(|hash| hash.replica).collect();
    assert!(replicas.len() >= 3, "a replica that lost its disk has a second ID: {replicas:?}");
}

mod long_run {
    use super::*;

    #[test]
    #[ignore = "slow: tests/long runs it"]
    fn a_seed_reproduces_its_run_after_others_on_its_thread() {
        let other = run_seed(routeros(5));
        for result in [&ROUTEROS, &LINUX, &PAIR] {
            assert_same(result, &run_seed(result.seed));
            assert_ne!(result.digest, other.digest, "two seeds have different runs");
        }
    }

    #[test]
    #[ignore = "slow: tests/long runs it"]
    fn a_wiped_replica_that_reuses_its_id_is_detected() {
        assert!(is_detected(Flaw::ReusesIdAfterWipe, SEEDS_TO_DETECT_REUSED_ID));
    }
}
