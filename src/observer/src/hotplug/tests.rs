//! Tests every row of the guard's table with its limits, and the mutation.
//!
//! Each case changes one fact of a situation that leads to row 13: a single pod that exposes a volume in use.

mod hold;
mod mutation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use types::NodeId;

use super::*;
use crate::events::EventReason;
use crate::facts::{Answer, Kind, NodeSeen, UnknownReason};

const NOW: SystemTime = SystemTime::UNIX_EPOCH;
const SETTINGS: Settings =
    Settings { strict: false, max_hold: Duration::from_secs(600), waiting_ready_limit: WAITING_READY_LIMIT };
const STRICT: Settings = Settings { strict: true, ..SETTINGS };

fn now() -> SystemTime {
    NOW + Duration::from_secs(100_000)
}

fn node(name: &str) -> NodeId {
    NodeId::parse(name).expect("a node's name")
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// A running attachment pod on node `a`, ready, that lists and exposes `volumes`.
fn pod(name: &str, volumes: &[&str]) -> AttachmentPod {
    AttachmentPod {
        namespace: "vms".to_owned(),
        name: name.to_owned(),
        uid: format!("uid-{name}"),
        created: None,
        terminating: false,
        phase: PodPhase::Running,
        node: Some(node("a")),
        is_trigger: false,
        containers_ready: true,
        volumes: volumes.iter().map(|volume| ((*volume).to_owned(), format!("{volume}-claim"))).collect(),
        exposes: set(volumes),
    }
}

fn claim(name: &str) -> Claim {
    Claim { uid: format!("uid-{name}"), bound: true, ours: true, block: false }
}

fn ready(pod: &str, target: &str) -> VolumeStatus {
    VolumeStatus {
        phase: VolumePhase::Ready,
        target: target.to_owned(),
        attach_pod_uid: Some(format!("uid-{pod}")),
        never_ready: false,
    }
}

/// The first hold of a series, which started so many seconds ago.
fn held(seconds_ago: u64) -> HoldTimes {
    let since = now() - Duration::from_secs(seconds_ago);
    HoldTimes { since, series_since: since }
}

const HOTPLUG: SpecVolume = SpecVolume { hotplug: true, never_ready: false };

/// Pod `old` is the only one that exposes `one` and `two`, which the running VM uses.
fn single_pod() -> Facts {
    let volumes = ["one", "two"];
    Facts {
        request: Request { deletes_attachment_pod: true, by_kubevirt: true, dry_run: false },
        pod: pod("old", &volumes),
        annotated_hold: None,
        remembered_hold: None,
        namespace_terminating: Answer::Known(false),
        owner: Answer::Known(OwnerPod {
            terminating: false,
            phase: PodPhase::Running,
            vmi_uid: Some("uid-web".to_owned()),
        }),
        vmi: Answer::Known(Vmi {
            name: "web".to_owned(),
            uid: "uid-web".to_owned(),
            finished: false,
            deleting: false,
            node: Some(node("a")),
            spec_volumes: volumes.iter().map(|volume| ((*volume).to_owned(), HOTPLUG)).collect(),
            volume_status: volumes.iter().map(|volume| ((*volume).to_owned(), ready("old", "sda"))).collect(),
        }),
        migration_targets: Answer::Absent,
        node: Answer::Known(NodeSeen { uid: "uid-a".to_owned(), out_of_service: false, deleting: false }),
        other_pods: Answer::Absent,
        claims: volumes
            .iter()
            .map(|volume| (format!("{volume}-claim"), Answer::Known(claim(volume))))
            .collect(),
    }
}

/// As [`single_pod`], and the pod `new` also exposes both volumes.
fn covered() -> Facts {
    let mut facts = single_pod();
    facts.other_pods = Answer::Known(vec![pod("new", &["one", "two"])]);
    facts
}

fn edit<T>(answer: &mut Answer<T>, change: impl FnOnce(&mut T)) {
    match answer {
        Answer::Known(value) => change(value),
        Answer::Absent | Answer::Unknown(_) => panic!("not known"),
    }
}

fn edit_vmi(facts: &mut Facts, change: impl FnOnce(&mut Vmi)) {
    edit(&mut facts.vmi, change);
}

fn edit_status(facts: &mut Facts, volume: &str, change: impl FnOnce(&mut VolumeStatus)) {
    edit_vmi(facts, |vmi| change(vmi.volume_status.get_mut(volume).expect("a status")));
}

fn edit_claim(facts: &mut Facts, volume: &str, change: impl FnOnce(&mut Claim)) {
    edit(facts.claims.get_mut(&format!("{volume}-claim")).expect("a claim"), change);
}

fn edit_sibling(facts: &mut Facts, change: impl FnOnce(&mut AttachmentPod)) {
    edit(&mut facts.other_pods, |siblings| change(siblings.first_mut().expect("a sibling")));
}

fn unknown<T>() -> Answer<T> {
    Answer::Unknown(UnknownReason::NotListed(Kind::Pod))
}

fn gone_from_guest(status: &mut VolumeStatus) {
    status.phase = VolumePhase::Other;
    status.target.clear();
}

#[track_caller]
fn expect(reason: Reason, facts: &Facts, settings: &Settings) -> Verdict {
    let verdict = decide(facts, now(), settings);
    assert_eq!(verdict.reason, reason, "{}", verdict.message);
    let denies = matches!(reason, Reason::WaitingReady | Reason::LastHolder);
    assert_eq!(verdict.allowed, !denies, "{}", verdict.message);
    verdict
}

/// Expects `reason` for [`single_pod`] after a change.
#[track_caller]
fn case(reason: Reason, change: impl FnOnce(&mut Facts)) {
    let mut facts = single_pod();
    change(&mut facts);
    expect(reason, &facts, &SETTINGS);
}

/// Expects `reason` for [`covered`] after a change.
#[track_caller]
fn covered_case(reason: Reason, change: impl FnOnce(&mut Facts)) {
    let mut facts = covered();
    change(&mut facts);
    expect(reason, &facts, &SETTINGS);
}

#[test]
fn row_1_other_requests_are_not_guarded() {
    case(Reason::NotGuarded, |facts| facts.request.deletes_attachment_pod = false);
    case(Reason::NotGuarded, |facts| facts.request.by_kubevirt = false);
    case(Reason::NotGuarded, |facts| {
        facts.request.by_kubevirt = false;
        facts.vmi = unknown();
    });
}

#[test]
fn row_2_a_pod_that_does_not_run_may_be_deleted() {
    case(Reason::NotRunning, |facts| facts.pod.terminating = true);
    for phase in [PodPhase::Pending, PodPhase::Succeeded, PodPhase::Failed, PodPhase::Other] {
        case(Reason::NotRunning, |facts| facts.pod.phase = phase);
    }
    case(Reason::LastHolder, |facts| facts.pod.containers_ready = false);
}

#[test]
fn row_3_a_trigger_pod_may_be_deleted() {
    case(Reason::TriggerPod, |facts| facts.pod.is_trigger = true);
}

#[test]
fn row_4_a_terminating_namespace() {
    case(Reason::NamespaceGone, |facts| facts.namespace_terminating = Answer::Known(true));
    case(Reason::NamespaceGone, |facts| facts.namespace_terminating = Answer::Absent);
}

#[test]
fn row_5_an_owner_that_has_ended() {
    case(Reason::OwnerGone, |facts| facts.owner = Answer::Absent);
    case(Reason::OwnerGone, |facts| edit(&mut facts.owner, |owner| owner.terminating = true));
    for phase in [PodPhase::Succeeded, PodPhase::Failed] {
        case(Reason::OwnerGone, |facts| edit(&mut facts.owner, |owner| owner.phase = phase));
    }
    for phase in [PodPhase::Pending, PodPhase::Other] {
        case(Reason::LastHolder, |facts| edit(&mut facts.owner, |owner| owner.phase = phase));
    }
}

#[test]
fn row_6_a_vmi_that_has_ended_or_was_replaced() {
    case(Reason::VmiFinal, |facts| facts.vmi = Answer::Absent);
    case(Reason::VmiFinal, |facts| edit_vmi(facts, |vmi| vmi.uid = "uid-web-2".to_owned()));
    case(Reason::VmiFinal, |facts| edit(&mut facts.owner, |owner| owner.vmi_uid = None));
    case(Reason::VmiFinal, |facts| edit_vmi(facts, |vmi| vmi.deleting = true));
    case(Reason::VmiFinal, |facts| edit_vmi(facts, |vmi| vmi.finished = true));
}

#[test]
fn row_7_a_vmi_that_migrated_away() {
    let to = |name| Answer::Known(BTreeSet::from([node(name)]));
    let away = |facts: &mut Facts| edit_vmi(facts, |vmi| vmi.node = Some(node("b")));
    case(Reason::MigratedAway, away);
    case(Reason::MigratedAway, |facts| edit_vmi(facts, |vmi| vmi.node = None));
    case(Reason::MigratedAway, |facts| {
        away(facts);
        facts.migration_targets = to("c");
    });
    case(Reason::LastHolder, |facts| {
        away(facts);
        facts.migration_targets = to("a");
    });
    // The source of a running migration: the VM is still there.
    case(Reason::LastHolder, |facts| facts.migration_targets = to("b"));
    case(Reason::Unknown, |facts| facts.pod.node = None);
}

#[test]
fn row_8_a_node_that_is_deleted_or_out_of_service() {
    case(Reason::NodeGone, |facts| facts.node = Answer::Absent);
    case(Reason::NodeGone, |facts| edit(&mut facts.node, |node| node.out_of_service = true));
    // Its VMs may still run.
    case(Reason::LastHolder, |facts| edit(&mut facts.node, |node| node.deleting = true));
}

#[test]
fn row_9_no_volume_in_use() {
    let each = |facts: &mut Facts, change: fn(&mut VolumeStatus)| {
        for volume in ["one", "two"] {
            edit_status(facts, volume, change);
        }
    };
    case(Reason::NothingInUse, |facts| each(facts, gone_from_guest));
    case(Reason::NothingInUse, |facts| each(facts, |status| status.never_ready = true));
    case(Reason::NothingInUse, |facts| edit_vmi(facts, |vmi| vmi.volume_status.clear()));
    case(Reason::NothingInUse, |facts| {
        edit_vmi(facts, |vmi| vmi.spec_volumes.values_mut().for_each(|volume| volume.never_ready = true));
    });
    case(Reason::NothingInUse, |facts| facts.pod.volumes.clear());
    case(Reason::NothingInUse, |facts| {
        edit_claim(facts, "one", |claim| claim.ours = false);
        edit_claim(facts, "two", |claim| claim.ours = false);
    });
    case(Reason::NothingInUse, |facts| facts.claims.values_mut().for_each(|claim| *claim = Answer::Absent));
    // One protected volume is enough, and so is each single sign of use.
    case(Reason::LastHolder, |facts| edit_claim(facts, "one", |claim| claim.ours = false));
    case(Reason::LastHolder, |facts| edit_status(facts, "two", gone_from_guest));
    for phase in [VolumePhase::Ready, VolumePhase::MountedToPod] {
        case(Reason::LastHolder, |facts| {
            edit_status(facts, "two", gone_from_guest);
            edit_status(facts, "one", |status| {
                status.phase = phase;
                status.target.clear();
            });
        });
    }
    case(Reason::LastHolder, |facts| {
        edit_status(facts, "two", gone_from_guest);
        edit_status(facts, "one", |status| status.phase = VolumePhase::Other);
    });
    // virt-handler may be mounting the volume through this pod, or through another one.
    for (pod, reason) in [("old", Reason::LastHolder), ("new", Reason::NothingInUse)] {
        case(reason, |facts| {
            edit_status(facts, "two", gone_from_guest);
            edit_status(facts, "one", |status| {
                *status = VolumeStatus { phase: VolumePhase::AttachedToNode, ..ready(pod, "") };
            });
        });
    }
}

#[test]
fn row_10_another_pod_exposes_everything_in_use() {
    covered_case(Reason::Covered, |_| {});
    covered_case(Reason::LastHolder, |facts| edit_sibling(facts, |pod| pod.terminating = true));
    for phase in [PodPhase::Pending, PodPhase::Succeeded, PodPhase::Failed, PodPhase::Other] {
        covered_case(Reason::LastHolder, |facts| edit_sibling(facts, |pod| pod.phase = phase));
    }
    covered_case(Reason::LastHolder, |facts| edit_sibling(facts, |pod| pod.containers_ready = false));
    covered_case(Reason::LastHolder, |facts| edit_sibling(facts, |pod| pod.is_trigger = true));
    covered_case(Reason::LastHolder, |facts| edit_sibling(facts, |pod| pod.node = Some(node("b"))));
    // kubelet ignores a volume that the pod lists but does not expose.
    covered_case(Reason::LastHolder, |facts| edit_sibling(facts, |pod| pod.exposes = set(&["one"])));
    // A volume that is not in use need not be covered.
    covered_case(Reason::Covered, |facts| {
        edit_status(facts, "two", gone_from_guest);
        edit_sibling(facts, |pod| pod.exposes = set(&["one"]));
    });
    // The volume was removed and added again with another claim.
    covered_case(Reason::LastHolder, |facts| {
        edit_sibling(facts, |pod| {
            pod.volumes.insert("two".to_owned(), "other-claim".to_owned());
        });
    });
    // Two siblings together cover all volumes.
    covered_case(Reason::Covered, |facts| {
        facts.other_pods = Answer::Known(vec![pod("x", &["one"]), pod("y", &["two"])]);
    });
    // The pod itself does not count as its sibling.
    covered_case(Reason::LastHolder, |facts| facts.other_pods = Answer::Known(vec![facts.pod.clone()]));
}

#[test]
fn row_11_strict_waits_until_the_volumes_are_ready_for_the_new_pod() {
    let facts = covered();
    let verdict = expect(Reason::WaitingReady, &facts, &STRICT);
    assert_eq!(verdict.volumes, ["one", "two"]);

    let mut of_new = covered();
    edit_status(&mut of_new, "one", |status| *status = ready("new", "sda"));
    let verdict = expect(Reason::WaitingReady, &of_new, &STRICT);
    assert_eq!(verdict.volumes, ["two"], "the status of the other volume refers to the old pod");
    edit_status(&mut of_new, "two", |status| *status = ready("new", "sdb"));
    expect(Reason::Covered, &of_new, &STRICT);
    edit_status(&mut of_new, "two", |status| status.phase = VolumePhase::MountedToPod);
    expect(Reason::WaitingReady, &of_new, &STRICT);
    edit_status(&mut of_new, "two", |status| *status = ready("new", "sdb"));
    edit_sibling(&mut of_new, |pod| pod.containers_ready = false);
    expect(Reason::WaitingReady, &of_new, &STRICT);

    let mut single = covered();
    edit_vmi(&mut single, |vmi| _ = vmi.spec_volumes.remove("two"));
    expect(Reason::Covered, &single, &STRICT);
    let mut never = covered();
    edit_vmi(&mut never, |vmi| {
        vmi.spec_volumes.insert("two".to_owned(), SpecVolume { hotplug: true, never_ready: true });
    });
    expect(Reason::Covered, &never, &STRICT);
    let mut fixed = covered();
    edit_vmi(&mut fixed, |vmi| _ = vmi.spec_volumes.insert("two".to_owned(), SpecVolume::default()));
    expect(Reason::Covered, &fixed, &STRICT);

    let mut alone = single_pod();
    expect(Reason::LastHolder, &alone, &STRICT);
    alone.other_pods = Answer::Known(vec![pod("new", &["one"])]);
    expect(Reason::LastHolder, &alone, &STRICT);
}

#[test]
fn row_11_does_not_wait_while_a_volume_cannot_be_attached() {
    // KubeVirt creates the new pod without the third volume, and the status keeps the old pod's UID.
    let mut facts = covered();
    edit_vmi(&mut facts, |vmi| {
        vmi.spec_volumes.insert("three".to_owned(), SpecVolume { hotplug: true, never_ready: false });
    });
    expect(Reason::Covered, &facts, &STRICT);
    edit_sibling(&mut facts, |pod| _ = pod.volumes.insert("three".to_owned(), "three-claim".to_owned()));
    expect(Reason::WaitingReady, &facts, &STRICT);
}

#[test]
fn row_11_ends_after_its_limit() {
    let at = |held_s: u64| {
        let mut facts = covered();
        facts.annotated_hold = Some(held(held_s));
        facts
    };
    expect(Reason::WaitingReady, &at(119), &STRICT);
    expect(Reason::Covered, &at(120), &STRICT);
    let short = Settings { max_hold: Duration::from_secs(30), ..STRICT };
    expect(Reason::WaitingReady, &at(29), &short);
    expect(Reason::Covered, &at(30), &short);
    let mut uncovered = at(120);
    edit_sibling(&mut uncovered, |pod| pod.exposes = set(&["one"]));
    expect(Reason::LastHolder, &uncovered, &STRICT);
}

#[test]
fn row_12_volumes_that_leave_the_vm() {
    let mut unbound = single_pod();
    edit_claim(&mut unbound, "one", |claim| claim.bound = false);
    expect(Reason::LastHolder, &unbound, &SETTINGS);
    edit_claim(&mut unbound, "two", |claim| claim.bound = false);
    let verdict = expect(Reason::Leaving, &unbound, &SETTINGS);
    assert_eq!(verdict.event, Some(EventReason::HotplugVolumeLeaving));
    assert_eq!(EventReason::HotplugVolumeLeaving.kind(), "Normal");
    // A sibling may still expose them later.
    unbound.other_pods = Answer::Known(vec![pod("new", &["one"])]);
    expect(Reason::LastHolder, &unbound, &SETTINGS);
    edit_sibling(&mut unbound, |pod| pod.node = Some(node("b")));
    expect(Reason::Leaving, &unbound, &SETTINGS);
    // Removal from the spec is not enough: the guest still has the volumes.
    case(Reason::LastHolder, |facts| edit_vmi(facts, |vmi| vmi.spec_volumes.clear()));
}

#[test]
fn rows_13_and_14_hold_the_last_pod_for_a_limited_time() {
    let at = |held_s: u64| {
        let mut facts = single_pod();
        facts.annotated_hold = Some(held(held_s));
        facts
    };
    let first = expect(Reason::LastHolder, &single_pod(), &SETTINGS);
    assert_eq!(first.event, Some(EventReason::HotplugVolumeHeld), "the first denial has an event");
    assert_eq!(first.volumes, ["one", "two"]);
    for word in ["vms/old", "one, two", "600 s"] {
        assert!(first.message.contains(word), "{word:?} is missing: {}", first.message);
    }
    assert_eq!(expect(Reason::LastHolder, &at(599), &SETTINGS).event, None, "later denials have none");
    let last = expect(Reason::HoldExpired, &at(600), &SETTINGS);
    assert_eq!((last.event, last.volumes.len()), (Some(EventReason::HotplugHoldExpired), 2));
    let kinds = [first.event, last.event].map(|event| event.map(EventReason::kind));
    assert_eq!(kinds, [Some("Normal"), Some("Warning")]);
    let none = Settings { max_hold: Duration::ZERO, ..SETTINGS };
    expect(Reason::HoldExpired, &single_pod(), &none);
    // After the hold expired, the reason is still Covered if a sibling covers the volumes.
    let mut late = at(600);
    late.other_pods = Answer::Known(vec![pod("new", &["one", "two"])]);
    expect(Reason::Covered, &late, &SETTINGS);
}

#[test]
fn a_first_denial_too_far_in_the_future_counts_as_expired() {
    let ahead = |by: Duration| {
        let mut facts = single_pod();
        facts.annotated_hold = Some(HoldTimes { since: now() + by, series_since: now() });
        facts
    };
    expect(Reason::LastHolder, &ahead(CLOCK_TOLERANCE), &SETTINGS);
    expect(Reason::HoldExpired, &ahead(CLOCK_TOLERANCE + Duration::from_millis(1)), &SETTINGS);
}

#[test]
fn unknown_facts_allow_the_deletion_and_are_named() {
    let changes: [fn(&mut Facts); 7] = [
        |facts| facts.namespace_terminating = unknown(),
        |facts| facts.owner = unknown(),
        |facts| facts.vmi = unknown(),
        |facts| facts.node = unknown(),
        |facts| facts.other_pods = unknown(),
        |facts| facts.claims.values_mut().for_each(|claim| *claim = unknown()),
        |facts| facts.claims.clear(),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut facts = single_pod();
        change(&mut facts);
        let verdict = expect(Reason::Unknown, &facts, &SETTINGS);
        let reason = if index == 6 { "claim one-claim" } else { "not listed yet" };
        assert!(verdict.message.contains(reason), "{}", verdict.message);
    }
    // Migrations only matter if the VM is not on the pod's node.
    case(Reason::LastHolder, |facts| facts.migration_targets = unknown());
    case(Reason::Unknown, |facts| {
        facts.migration_targets = unknown();
        edit_vmi(facts, |vmi| vmi.node = Some(node("b")));
    });
}

#[test]
fn a_dry_run_has_no_event() {
    let mut facts = single_pod();
    facts.request.dry_run = true;
    assert_eq!(expect(Reason::LastHolder, &facts, &SETTINGS).event, None);
}

#[test]
fn a_message_names_some_volumes_and_counts_the_rest() {
    let names: Vec<_> = (0..12).map(|n| format!("volume-{n:02}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let mut facts = single_pod();
    facts.pod = pod("old", &names);
    for name in &names {
        facts.claims.insert(format!("{name}-claim"), Answer::Known(claim(name)));
        edit_vmi(&mut facts, |vmi| _ = vmi.volume_status.insert((*name).to_owned(), ready("old", "sda")));
    }
    let verdict = expect(Reason::LastHolder, &facts, &SETTINGS);
    assert!(verdict.message.contains("volume-07 and 4 more"), "{}", verdict.message);
    assert_eq!(verdict.volumes.len(), 12);
}

#[test]
fn reasons_have_unique_names() {
    let names: BTreeSet<_> = Reason::ALL.iter().map(|reason| reason.name()).collect();
    assert_eq!(names.len(), Reason::ALL.len());
    assert_eq!(Reason::VmiFinal.to_string(), "VMIFinal");
}
