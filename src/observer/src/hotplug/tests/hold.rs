//! Which hold a denial belongs to, and how long a series of holds may be.

use super::*;

const MAX_HOLD_S: u64 = SETTINGS.max_hold.as_secs();
const TOLERANCE_S: u64 = CLOCK_TOLERANCE.as_secs();

fn ago(seconds: u64) -> SystemTime {
    now() - Duration::from_secs(seconds)
}

/// As [`single_pod`], first denied `denied_s` seconds ago, with a sibling that was created `created_s`
/// seconds ago and lists `volumes` without exposing them.
fn replaced(denied_s: u64, volumes: &[&str], created_s: u64) -> Facts {
    let mut facts = single_pod();
    facts.annotated_hold = Some(held(denied_s));
    let new = AttachmentPod { exposes: set(&[]), created: Some(ago(created_s)), ..pod("new", volumes) };
    facts.other_pods = Answer::Known(vec![new]);
    facts
}

fn decided(facts: &Facts) -> Verdict {
    decide(facts, now(), &SETTINGS)
}

#[test]
fn a_first_denial_starts_a_hold_and_later_ones_belong_to_it() {
    let first = decided(&single_pod());
    assert_eq!((first.hold, first.is_new_hold), (held(0), true));
    let mut facts = single_pod();
    facts.annotated_hold = Some(held(30));
    let next = decided(&facts);
    assert_eq!((next.hold, next.is_new_hold), (held(30), false));
    // The annotation takes precedence over this replica's memory, whichever is older.
    for remembered_s in [10, 50] {
        facts.remembered_hold = Some(held(remembered_s));
        assert_eq!(decided(&facts).hold, held(30));
    }
    facts.annotated_hold = None;
    assert_eq!(decided(&facts).hold, held(50));
}

#[test]
fn an_older_sibling_does_not_start_a_new_hold() {
    for created_s in [MAX_HOLD_S + 2_000, 500, 500 - TOLERANCE_S] {
        let facts = replaced(500, &["one", "two", "three"], created_s);
        let verdict = expect(Reason::LastHolder, &facts, &SETTINGS);
        assert_eq!((verdict.hold, verdict.is_new_hold), (held(500), false), "created {created_s} s ago");
    }
    let expired = replaced(MAX_HOLD_S, &["one", "two", "three"], MAX_HOLD_S - TOLERANCE_S);
    expect(Reason::HoldExpired, &expired, &SETTINGS);
}

#[test]
fn a_newer_sibling_starts_a_new_hold() {
    // With other volumes, or with the same ones after a retry.
    for volumes in [&["one", "two", "four"][..], &["one", "two", "three"]] {
        for denied_s in [500, MAX_HOLD_S, MAX_HOLD_S + FORMER_HOLD_AFTER.as_secs() - 1] {
            let facts = replaced(denied_s, volumes, denied_s - TOLERANCE_S - 1);
            let verdict = expect(Reason::LastHolder, &facts, &SETTINGS);
            assert!(verdict.is_new_hold);
            assert_eq!(verdict.hold, HoldTimes { since: now(), series_since: ago(denied_s) });
            assert_eq!(verdict.event, Some(EventReason::HotplugVolumeHeld), "a new hold has a new event");
        }
    }
}

#[test]
fn only_a_possible_replacement_starts_a_new_hold() {
    let mut elsewhere = replaced(MAX_HOLD_S, &["one", "two"], 10);
    edit_sibling(&mut elsewhere, |pod| pod.node = Some(node("b")));
    expect(Reason::HoldExpired, &elsewhere, &SETTINGS);
    let mut trigger = replaced(MAX_HOLD_S, &["one", "two"], 10);
    edit_sibling(&mut trigger, |pod| pod.is_trigger = true);
    expect(Reason::HoldExpired, &trigger, &SETTINGS);
    let mut undated = replaced(MAX_HOLD_S, &["one", "two"], 10);
    edit_sibling(&mut undated, |pod| pod.created = None);
    expect(Reason::HoldExpired, &undated, &SETTINGS);
}

#[test]
fn a_creation_time_in_the_future_does_not_start_a_hold_with_every_denial() {
    let mut facts = replaced(MAX_HOLD_S, &["one", "two"], 0);
    edit_sibling(&mut facts, |pod| pod.created = Some(now() + CLOCK_TOLERANCE));
    let renewed = expect(Reason::LastHolder, &facts, &SETTINGS);
    assert!(renewed.is_new_hold);
    facts.annotated_hold = Some(renewed.hold);
    assert!(!decided(&facts).is_new_hold, "the next request uses the annotation");
    facts.annotated_hold = Some(held(MAX_HOLD_S));
    edit_sibling(&mut facts, |pod| pod.created = Some(now() + CLOCK_TOLERANCE + Duration::from_secs(1)));
    expect(Reason::HoldExpired, &facts, &SETTINGS);
}

#[test]
fn a_remembered_hold_counts_if_the_annotation_is_of_an_earlier_one() {
    let mut facts = replaced(MAX_HOLD_S, &["one", "two"], 100);
    let own = HoldTimes { since: ago(30), series_since: ago(MAX_HOLD_S) };
    facts.remembered_hold = Some(own);
    let verdict = expect(Reason::LastHolder, &facts, &SETTINGS);
    assert_eq!((verdict.hold, verdict.is_new_hold), (own, false));
}

#[test]
fn a_former_hold_does_not_shorten_the_next_one() {
    let over = MAX_HOLD_S + FORMER_HOLD_AFTER.as_secs();
    let mut facts = single_pod();
    facts.annotated_hold = Some(held(over - 1));
    expect(Reason::HoldExpired, &facts, &SETTINGS);
    facts.annotated_hold = Some(held(over));
    let verdict = expect(Reason::LastHolder, &facts, &SETTINGS);
    assert_eq!((verdict.hold, verdict.is_new_hold), (held(0), true), "the former hold is ignored");
    facts.remembered_hold = Some(held(10));
    assert_eq!(decided(&facts).hold, held(10));
    facts.remembered_hold = Some(held(over));
    assert!(decided(&facts).is_new_hold);
}

#[test]
fn the_longest_series_ends_even_with_a_newer_sibling() {
    let series_s = MAX_HOLD_S * u64::from(MAX_HOLDS_IN_SERIES);
    let of = |first_s: u64| {
        let mut facts = replaced(100, &["one", "two"], 0);
        facts.annotated_hold = Some(HoldTimes { since: ago(100), series_since: ago(first_s) });
        facts
    };
    expect(Reason::LastHolder, &of(series_s - 1), &SETTINGS);
    let over = expect(Reason::HoldExpired, &of(series_s), &SETTINGS);
    assert!(!over.is_new_hold && over.message.contains(&format!("{series_s} s")), "{}", over.message);
}

/// A user keeps changing the VM's volumes, and each time KubeVirt creates a new pod that never gets ready.
#[test]
fn repeated_changes_do_not_extend_a_hold_for_ever() {
    let mut facts = single_pod();
    let start = now();
    let mut new_holds = 0;
    let series_s = MAX_HOLD_S * u64::from(MAX_HOLDS_IN_SERIES);
    for second in (0..3 * series_s).step_by(5) {
        let at = start + Duration::from_secs(second);
        if second % (TOLERANCE_S + 20) == 0 {
            let new = AttachmentPod { exposes: set(&[]), created: Some(at), ..pod("new", &["one"]) };
            facts.other_pods = Answer::Known(vec![new]);
        }
        let verdict = decide(&facts, at, &SETTINGS);
        assert_eq!(verdict.allowed, second >= series_s, "after {second} s: {}", verdict.reason);
        if !verdict.allowed {
            new_holds += u32::from(verdict.is_new_hold);
            facts.annotated_hold = Some(verdict.hold);
        }
        if second >= series_s + 60 {
            break;
        }
    }
    assert!(new_holds > MAX_HOLDS_IN_SERIES, "only {new_holds} holds started");
}
