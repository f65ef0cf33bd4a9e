//! The simulator itself: a seed reproduces its run, no seed violates an invariant, and flaws are detected.

mod components;

use std::collections::BTreeSet;
use std::panic::catch_unwind;

use simulator::{ApplianceKind, Flaw, Seed, check, listed_seeds, run_seed, run_seed_with};

/// Number of seeds within which lost synced data has to be detected.
const SEEDS_TO_DETECT: u64 = 5;
/// The same for a reused ID, which requires a seed that wipes a disk.
const SEEDS_TO_DETECT_REUSED_ID: u64 = 30;

fn routeros(number: u64) -> Seed {
    Seed { appliance: ApplianceKind::RouterOs, number }
}

fn linux(number: u64) -> Seed {
    Seed { appliance: ApplianceKind::Linux, number }
}

fn violations(seed: Seed) -> Vec<String> {
    let result = run_seed(seed);
    let (violations, _) = check(&result);
    if !violations.is_empty() {
        result.events.iter().for_each(|line| println!("{line}"));
    }
    violations.into_iter().map(|found| format!("{seed:?}: {}: {}", found.invariant, found.what)).collect()
}

/// Whether any of the seeds up to `last` detects the flaw. openraft may detect it first, and panic.
fn is_detected(flaw: Flaw, last: u64) -> bool {
    let detects = |seed: u64| {
        catch_unwind(|| !check(&run_seed_with(routeros(seed), flaw)).0.is_empty()).unwrap_or(true)
    };
    (1..=last).any(detects)
}

#[test]
fn a_seed_reproduces_its_run() {
    let digests = [routeros(3), linux(5)].map(|seed| {
        let (one, other) = (run_seed(seed), run_seed(seed));
        assert_eq!(one.digest, other.digest, "the events of {seed:?}");
        assert_eq!(one.history, other.history, "the histories of {seed:?}");
        assert_eq!((one.polls, one.messages), (other.polls, other.messages));
        one.digest
    });
    assert!(!digests.contains(&run_seed(routeros(5)).digest), "two seeds have different runs");
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn a_seed_reproduces_its_run_on_parallel_threads() {
    let digest = || run_seed(routeros(3)).digest;
    let others: Vec<_> = (0..2).map(|_| std::thread::spawn(digest)).collect();
    for other in others {
        assert_eq!(other.join().unwrap(), digest());
    }
}

#[test]
fn the_listed_seeds_have_no_violations() {
    for seed in listed_seeds().unwrap() {
        assert_eq!(violations(seed), [""; 0]);
    }
}

#[test]
fn a_publish_is_answered_before_its_grant_for_which_the_node_then_waits() {
    for name in
        ["publish answered before its grant was recorded", "permission to connect waited for the grant"]
    {
        assert!(
            (1..=SEEDS_TO_DETECT).any(|seed| run_seed(linux(seed)).situations.contains_key(name)),
            "{name}"
        );
    }
}

#[test]
fn lost_synced_data_is_detected() {
    assert!(is_detected(Flaw::LosesSyncedData, SEEDS_TO_DETECT));
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn a_wiped_replica_that_reuses_its_id_is_detected() {
    assert!(is_detected(Flaw::ReusesIdAfterWipe, SEEDS_TO_DETECT_REUSED_ID));
}

#[test]
fn a_run_with_several_appliances_uses_each_and_is_reproduced() {
    let seed = Seed { appliance: ApplianceKind::Several, number: 2 };
    let result = run_seed(seed);
    assert_eq!(
        BTreeSet::from_iter(result.history.appliance.iter().map(|mutation| mutation.on)),
        [0, 1, 2].into()
    );
    assert_eq!(run_seed(seed).digest, result.digest);
}

#[test]
fn a_run_records_everything() {
    let result = run_seed(routeros(3));
    let history = &result.history;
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
