//! A simulation of KubeVirt's hotplug loop with the production guard and mutation.
//!
//! virt-controller, virt-handler and kubelet are modelled after their source code. A seed decides which
//! volumes are plugged in and out, when, how slowly they attach, whether the VM stops, migrates or loses its
//! node, and how late the guard's watches are. The node's in-use check is off unless a test enables it,
//! because it alone prevents all pauses.

// Helpers of tests may panic, too, but clippy only exempts the tests themselves.
#![allow(clippy::unwrap_used)]

mod controller;
mod guard;
mod handler;
mod kubelet;
mod run;
mod stats;
mod world;

use std::collections::BTreeSet;

use observer::hotplug::{MAX_HOLDS_IN_SERIES, PodPhase, Reason};

use run::{Failures, run, trace};
use stats::Stats;
use world::{Layers, Ms, Phase, Replacement, Status, Volume, World};

/// Runs of each setting.
const RUNS: u64 = 1_000;
/// The driver's default.
const MAX_HOLD_MS: Ms = 600_000;
/// Long enough that a newer pod can start a new hold, for runs in which attachments fail for ever.
const SHORT_HOLD_MS: Ms = 90_000;

const NOTHING: Layers = Layers {
    guard: false,
    strict: false,
    remembers: true,
    mutation: false,
    in_use_check: false,
    max_hold_ms: MAX_HOLD_MS,
};
const GUARDED: Layers = Layers { guard: true, mutation: true, ..NOTHING };
const REPLACEMENTS: [Replacement; 2] = [Replacement::Immediate, Replacement::Delayed];

fn runs(replacement: Replacement, layers: Layers, failures: Failures) -> Stats {
    let mut total = Stats::default();
    for seed in 0..RUNS {
        total.add(seed, run(seed, replacement, layers, failures));
    }
    total
}

/// One line of the report.
fn print(replacement: Replacement, what: &str, total: &Stats) {
    println!(
        "{:<9} {:<28} {:>5} runs {:>6} plugged {:>6} unplugged: {:>5} pauses (and {} undetectable), \
         {:>5} uncovered, {:>6} denied, longest hold {:>5.1} s, longest series {:>5.1} s ({} restarted), \
         {} stuck",
        format!("{replacement:?}"),
        what,
        total.runs,
        total.plugged,
        total.unplugged,
        total.pauses,
        total.undetectable_pauses,
        total.uncovered,
        total.denied(),
        total.longest_hold_ms as f64 / 1_000.0,
        total.longest_series_ms as f64 / 1_000.0,
        total.restarted_holds,
        total.stuck.len(),
    );
}

/// Expects that no VM paused. Otherwise it prints the trace of the first run with a pause.
#[track_caller]
fn expect_no_pause(total: &Stats, replacement: Replacement, layers: Layers) {
    if let Some(seed) = total.seeds_with_pauses.first() {
        panic!(
            "seeds {:?}; {seed}:\n{}",
            total.seeds_with_pauses,
            trace(*seed, replacement, layers, Failures::Temporary)
        );
    }
    if replacement == Replacement::Delayed {
        assert_eq!(total.undetectable_pauses, 0, "since 1.0.1 the API shows every volume in use");
    }
}

#[track_caller]
fn expect_clean_end(total: &Stats) {
    assert!(total.stuck.is_empty(), "{}", total.stuck.join("\n"));
    assert!(total.plugged > RUNS && total.unplugged > RUNS / 2, "too little happened");
}

#[test]
fn without_the_guard_vms_pause() {
    for replacement in REPLACEMENTS {
        let total = runs(replacement, NOTHING, Failures::Temporary);
        print(replacement, "nothing", &total);
        assert!(total.pauses > 0, "the bug does not show");
    }
}

/// With guard and mutation no VM pauses, and every unused pod is deleted in the end.
#[track_caller]
fn expect_safe(replacement: Replacement, strict: bool) {
    let layers = Layers { strict, ..GUARDED };
    let total = runs(replacement, layers, Failures::Temporary);
    print(replacement, if strict { "guard and mutation, strict" } else { "guard and mutation" }, &total);
    expect_no_pause(&total, replacement, layers);
    expect_clean_end(&total);
    assert!(total.count(Reason::LastHolder) > 0, "the guard had nothing to do");
    assert_eq!(total.count(Reason::WaitingReady) > 0, strict);
    assert_eq!((total.count(Reason::HoldExpired), total.count(Reason::Unknown)), (0, 0));
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn up_to_1_0_0_no_vm_pauses() {
    expect_safe(Replacement::Immediate, false);
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn up_to_1_0_0_no_vm_pauses_in_strict_mode() {
    expect_safe(Replacement::Immediate, true);
}

#[test]
fn since_1_0_1_no_vm_pauses() {
    expect_safe(Replacement::Delayed, false);
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn since_1_0_1_no_vm_pauses_in_strict_mode() {
    expect_safe(Replacement::Delayed, true);
}

/// Two running pods have the same volume in use. Returns which of them are deleted if both deletions come
/// before the watch shows the first one.
fn delete_both(remembers: bool) -> [bool; 2] {
    let mut world = World::new(0, Replacement::Delayed, Layers { remembers, ..GUARDED });
    world.volumes.push(Volume { block: true, ours: true, attach_ms: 0, fails_until: 0, ready_at: 0 });
    world.vmi.spec.insert(0);
    let status = Status { phase: Phase::Ready, has_target: true, attach_pod: None };
    world.vmi.status.insert(0, status);
    world.vmi_changed();
    let pods = [(); 2].map(|()| world.create_pod(1, &BTreeSet::from([0])));
    for id in pods {
        world.pods.get_mut(&id).unwrap().phase = PodPhase::Running;
        world.pod_ready(id);
    }
    world.now += 1_000;
    pods.map(|id| world.guard_allows(id) && world.remove_pod(id).is_some())
}

#[test]
fn two_pods_that_cover_each_other_are_not_both_deleted() {
    assert_eq!(delete_both(true), [true, false]);
    assert_eq!(delete_both(false), [true, true], "the guard needs its record of allowed deletions");
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn guard_and_mutation_are_both_needed() {
    for replacement in REPLACEMENTS {
        let total = runs(replacement, Layers { guard: false, ..GUARDED }, Failures::Temporary);
        print(replacement, "mutation alone", &total);
        assert!(total.pauses > 0 || replacement == Replacement::Delayed, "the guard is not needed");
        let total = runs(
            replacement,
            Layers { mutation: false, max_hold_ms: 60_000, ..GUARDED },
            Failures::Temporary,
        );
        print(replacement, "guard alone, hold of 60 s", &total);
        assert!(total.pauses > 0, "the mutation is not needed");
    }
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn the_nodes_in_use_check_alone_prevents_pauses() {
    for replacement in REPLACEMENTS {
        let total = runs(replacement, Layers { in_use_check: true, ..NOTHING }, Failures::Temporary);
        print(replacement, "in-use check alone", &total);
        assert_eq!(total.pauses, 0);
        assert!(total.unstages_refused > 0, "it had nothing to do");
    }
}

/// While the spec has a volume that cannot be attached yet, KubeVirt resets the status of others that are
/// being mounted. The guard then cannot see that they are in use, and only the node's check protects them.
#[test]
#[ignore = "slow: tests/all runs it"]
fn the_in_use_check_protects_volumes_whose_use_kubevirt_does_not_show() {
    for strict in [false, true] {
        let layers = Layers { strict, ..GUARDED };
        let total = runs(Replacement::Selective, layers, Failures::Unpopulated);
        print(Replacement::Selective, "claims populated late", &total);
        assert_eq!(total.pauses, 0, "the guard could have seen it");
        let total =
            runs(Replacement::Selective, Layers { in_use_check: true, ..layers }, Failures::Unpopulated);
        print(Replacement::Selective, "the same with in-use check", &total);
        assert_eq!((total.pauses, total.undetectable_pauses), (0, 0));
        expect_clean_end(&total);
    }
}

#[test]
#[ignore = "slow: tests/all runs it"]
fn no_hold_exceeds_its_limit() {
    for replacement in REPLACEMENTS {
        let layers = Layers { max_hold_ms: SHORT_HOLD_MS, in_use_check: true, ..GUARDED };
        let total = runs(replacement, layers, Failures::Permanent);
        print(replacement, "all, attachments fail", &total);
        assert!(total.longest_hold_ms < SHORT_HOLD_MS, "denied for {} ms", total.longest_hold_ms);
        let series_ms = SHORT_HOLD_MS * Ms::from(MAX_HOLDS_IN_SERIES);
        assert!(total.longest_series_ms < series_ms, "series of {} ms", total.longest_series_ms);
        assert!(total.denied() > 0);
        assert_eq!(total.pauses, 0, "the in-use check must still protect the VM");
        expect_clean_end(&total);
    }
    let total =
        runs(Replacement::Immediate, Layers { max_hold_ms: SHORT_HOLD_MS, ..GUARDED }, Failures::Permanent);
    print(Replacement::Immediate, "the same without in-use check", &total);
    assert!(total.count(Reason::HoldExpired) > 0 && total.pauses > 0, "no hold expired");
}
