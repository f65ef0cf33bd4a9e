//! The index's answers about VMs, their migrations, and the time limits of those.

use std::time::{Duration, Instant};

use observer::{Answer, AwaitedResult, Health, Index, Kind, MigrationSeen, UnknownReason, Users};
use serde_json::{Value, json};
use types::{SecondNode, VmResult};

use crate::cluster::{Cluster, FIRST, SECOND, node, second_node, volume};

const VMI: &str = "VirtualMachineInstance";
const VMIM: &str = "VirtualMachineInstanceMigration";
/// The target pod of the running migration.
const TARGET_POD: &str = "virt-launcher-web-q2m8z";

/// The target pod without the migration's label, as after a restart of the VM.
fn restarted_on_worker_b(cluster: &Cluster) -> Cluster {
    cluster.clone().set("Pod", TARGET_POD, "/metadata/labels", json!({"kubevirt.io": "virt-launcher"}))
}

#[derive(Debug, PartialEq, Eq)]
enum Expect {
    Running(&'static str),
    /// The VM is on the target. With the UID in the VMI.
    Completed(Option<&'static str>),
    /// The VM stayed on the source.
    Failed(Option<&'static str>),
    Absent,
    /// Unclear, for a reason with this text.
    Unclear(&'static str),
}

fn migration(index: &Index) -> Answer<MigrationSeen> {
    let long_ago = Instant::now() - Duration::from_secs(60);
    index.migration(&volume(), &node("worker-a"), &node("worker-b"), long_ago)
}

fn check(name: &str, cluster: &Cluster, expect: &Expect) {
    let answer = migration(&cluster.index(Instant::now()));
    let is_expected = match (&answer, expect) {
        (Answer::Known(MigrationSeen::Running { uid }), Expect::Running(expect)) => uid == expect,
        (Answer::Known(MigrationSeen::Ended { completed: true, lost, uid }), Expect::Completed(expect)) => {
            *lost == node("worker-a") && uid.as_deref() == *expect
        }
        (Answer::Known(MigrationSeen::Ended { completed: false, lost, uid }), Expect::Failed(expect)) => {
            *lost == node("worker-b") && uid.as_deref() == *expect
        }
        (Answer::Absent, Expect::Absent) => true,
        (Answer::Unknown(UnknownReason::Unclear(text)), Expect::Unclear(expect)) => text.contains(expect),
        _ => false,
    };
    assert!(is_expected, "{name}: {answer:?}, not {expect:?}");
}

#[test]
fn a_migration_is_running_while_its_object_is_unfinished() {
    let base = Cluster::recorded();
    for phase in
        ["", "Pending", "Scheduling", "Scheduled", "PreparingTarget", "TargetReady", "Running", "New"]
    {
        check(phase, &base.clone().phase("web-migration-2", phase), &Expect::Running(SECOND));
    }
    let fresh = base.clone().set(VMIM, "web-migration-2", "/status", json!({}));
    check("no phase yet", &fresh, &Expect::Running(SECOND));
    // Until the hand-off the VMI still has the first migration, which failed between the same nodes.
    let previous = base.state(FIRST, "worker-a", "worker-b", "failed");
    check("migrationState is the previous one", &previous, &Expect::Running(SECOND));
    let handed_off = previous.state(SECOND, "worker-a", "worker-b", "completed").runs_on("worker-b");
    check("not final yet", &handed_off, &Expect::Running(SECOND));
}

/// The VM has migrated from worker-a to worker-b, and its next migration object exists already.
fn migrated_with_next_pending() -> Cluster {
    Cluster::recorded()
        .phase("web-migration-1", "Succeeded")
        .state(FIRST, "worker-a", "worker-b", "completed")
        .runs_on("worker-b")
        .phase("web-migration-2", "Pending")
}

#[test]
fn a_queued_migration_does_not_hide_the_result_of_the_previous_one() {
    let queued = migrated_with_next_pending().without("Pod", TARGET_POD);
    check("no target pod yet", &queued, &Expect::Completed(Some(FIRST)));
    let elsewhere = migrated_with_next_pending().set("Pod", TARGET_POD, "/spec/nodeName", json!("worker-c"));
    check("its target pod is on another node", &elsewhere, &Expect::Completed(Some(FIRST)));
    check(
        "back to the source",
        &{
            let back =
                migrated_with_next_pending().set("Pod", TARGET_POD, "/spec/nodeName", json!("worker-a"));
            back.phase("web-migration-2", "Scheduling")
        },
        &Expect::Running(SECOND),
    );
    // In this phase a target pod exists, but the watch does not show it yet.
    check("late pod", &queued.clone().phase("web-migration-2", "Scheduling"), &Expect::Running(SECOND));
    let mut index = queued.index(Instant::now());
    index.set_health(Kind::Pod, Health::Broken { since: Instant::now(), reason: "503".to_owned() });
    let running = MigrationSeen::Running { uid: SECOND.to_owned() };
    assert_eq!(migration(&index), Answer::Known(running), "pods are unknown");
}

#[test]
fn a_migration_has_ended_if_both_objects_agree() {
    let base = Cluster::recorded();
    let succeeded = base.clone().phase("web-migration-2", "Succeeded");
    let failed = base.clone().phase("web-migration-2", "Failed");
    let (a, b, c) = ("worker-a", "worker-b", "worker-c");
    let rows = [
        (
            "completed",
            succeeded.clone().state(SECOND, a, b, "completed").runs_on(b),
            Expect::Completed(Some(SECOND)),
        ),
        ("failed", failed.clone().state(SECOND, a, b, "failed"), Expect::Failed(Some(SECOND))),
        ("failed before the hand-off, the VMI's first migration", failed.clone(), Expect::Failed(None)),
        (
            "failed before the hand-off, after a migration from another node",
            failed.clone().state(FIRST, c, a, "completed"),
            Expect::Failed(None),
        ),
        (
            "succeeded, but the VMI still has the previous migration",
            succeeded.clone().state(FIRST, a, b, "failed"),
            Expect::Unclear("does not report the result"),
        ),
        (
            "succeeded, but the VMI has no migration",
            succeeded.clone(),
            Expect::Unclear("does not report the result"),
        ),
        (
            "succeeded, but failed in the VMI",
            succeeded.clone().state(SECOND, a, b, "failed"),
            Expect::Unclear("does not report the result"),
        ),
        (
            "failed, but completed in the VMI",
            failed.clone().state(SECOND, a, b, "completed").runs_on(b),
            Expect::Unclear("does not report the result"),
        ),
        (
            "the migration object is deleted, but running in the VMI",
            base.clone().without(VMIM, "web-migration-2").state(SECOND, a, b, "running"),
            Expect::Unclear("has not ended"),
        ),
        (
            "completed, but the VM is on the source",
            succeeded.clone().state(SECOND, a, b, "completed"),
            Expect::Unclear("contradicts"),
        ),
        (
            "the VM is on neither node",
            succeeded.clone().state(SECOND, a, c, "completed").runs_on(c),
            Expect::Unclear("neither"),
        ),
        (
            "the VM does not run",
            failed.clone().set(VMI, "web", "/status/phase", json!("Scheduling")),
            Expect::Unclear("does not run"),
        ),
        (
            "the VM has ended",
            failed.clone().set(VMI, "web", "/status/phase", json!("Failed")),
            Expect::Unclear("does not run"),
        ),
        (
            "the VM was restarted on the target",
            succeeded.clone().set(VMI, "web", "/metadata/uid", json!("restarted")).runs_on(b),
            Expect::Completed(None),
        ),
        ("no VM", failed.clone().without(VMI, "web"), Expect::Absent),
    ];
    for (name, cluster, expect) in rows {
        check(name, &cluster, &expect);
    }
}

#[test]
fn the_end_of_a_migration_needs_a_new_listing() {
    let listed = Instant::now();
    let deadline = listed + Duration::from_millis(1);
    let ended = Cluster::recorded()
        .phase("web-migration-2", "Succeeded")
        .state(SECOND, "worker-a", "worker-b", "completed")
        .runs_on("worker-b");
    let mut index = ended.index(listed);
    let ask = |index: &Index| index.migration(&volume(), &node("worker-a"), &node("worker-b"), deadline);
    assert_eq!(ask(&index), Answer::Unknown(UnknownReason::TooOld(Kind::Vmi)));
    index.set_health(Kind::Vmi, Health::Current { as_of: deadline });
    assert_eq!(ask(&index), Answer::Unknown(UnknownReason::TooOld(Kind::Vmim)));
    index.set_health(Kind::Vmim, Health::Current { as_of: deadline });
    std::assert_matches!(ask(&index), Answer::Known(MigrationSeen::Ended { completed: true, .. }));
    // The absence of the VM needs a new listing, too.
    let none = ended.without(VMI, "web").index(listed);
    assert_eq!(ask(&none), Answer::Unknown(UnknownReason::TooOld(Kind::Vmi)));
}

#[test]
fn without_kubevirt_there_is_no_vm_but_without_vmims_migrations_are_unknown() {
    let now = Instant::now();
    let mut index = Cluster::recorded().index(now);
    index.set_health(Kind::Vmim, Health::NotInstalled { as_of: now });
    assert_eq!(migration(&index), Answer::Unknown(UnknownReason::NotInstalled(Kind::Vmim)));
    std::assert_matches!(second_node(&index), SecondNode::Unknown { .. });
    index.set_health(Kind::Vmi, Health::NotInstalled { as_of: now });
    assert_eq!(index.vm(&volume()), Answer::Absent);
    assert_eq!(migration(&index), Answer::Absent);
    assert_eq!(second_node(&index), SecondNode::NotJudged);
}

#[test]
fn a_vm_migrates_to_a_node_with_a_target_pod_of_an_unfinished_migration() {
    let base = Cluster::recorded();
    let judged = |cluster: &Cluster| second_node(&cluster.index(Instant::now()));
    // KubeVirt creates the target pod while the object is Pending, and may attach volumes in every later
    // phase.
    for phase in ["", "Pending", "Scheduling", "Scheduled", "PreparingTarget", "TargetReady", "Running"] {
        assert_eq!(judged(&base.clone().phase("web-migration-2", phase)), SecondNode::Migrates, "{phase}");
    }
    let post_copy = base.clone().state(SECOND, "worker-a", "worker-b", "running");
    assert_eq!(judged(&post_copy), SecondNode::Migrates);
    let labels = json!({"kubevirt.io": "hotplug-disk", "kubevirt.io/migrationJobUID": SECOND});
    let of_hotplug = restarted_on_worker_b(&base)
        .set("Pod", "hp-volume-x7k2p", "/spec/nodeName", json!("worker-b"))
        .set("Pod", "hp-volume-x7k2p", "/metadata/labels", labels);
    assert_eq!(judged(&of_hotplug), SecondNode::Migrates, "the target's attachment pod");

    let pending = base.clone().phase("web-migration-2", "Pending");
    let restarted = restarted_on_worker_b(&pending);
    let starts = pending.clone().set(VMI, "web", "/status/phase", json!("Scheduling"));
    let rows = [
        ("a restarted VM with a queued migration", restarted.clone()),
        ("the same before the VM runs", restarted.set(VMI, "web", "/status/phase", json!("Scheduling"))),
        ("the VM starts", starts.clone()),
        ("the VM starts, on no node yet", starts.set(VMI, "web", "/status/nodeName", json!(null))),
        ("the VM runs elsewhere", base.clone().runs_on("worker-c")),
        ("the migration ended", base.clone().phase("web-migration-2", "Succeeded")),
        ("the target pod ended", base.clone().set("Pod", TARGET_POD, "/status/phase", json!("Failed"))),
        (
            "the target is another node",
            base.clone().set("Pod", TARGET_POD, "/spec/nodeName", json!("worker-c")),
        ),
        ("another VM's migration", base.clone().set(VMIM, "web-migration-2", "/spec/vmiName", json!("mail"))),
        (
            "another namespace's migration",
            base.clone().set(VMIM, "web-migration-2", "/metadata/namespace", json!("other")),
        ),
        (
            "the migration of a deleted VMI with the same name",
            base.clone().set(VMI, "web", "/metadata/uid", json!("restarted")),
        ),
    ];
    for (name, cluster) in rows {
        assert_eq!(judged(&cluster), SecondNode::DoesNotMigrate, "{name}");
    }
}

#[test]
fn no_timestamp_relates_or_orders_migrations() {
    let ahead = |kind, name| {
        Cluster::recorded().set(kind, name, "/metadata/creationTimestamp", json!("2036-01-01T00:00:00Z"))
    };
    let early_vm = ahead(VMI, "web");
    assert_eq!(second_node(&early_vm.index(Instant::now())), SecondNode::Migrates);
    check("the VMI is from the future", &early_vm, &Expect::Running(SECOND));
    let moved = ahead(VMIM, "web-migration-1")
        .phase("web-migration-1", "Succeeded")
        .phase("web-migration-2", "Succeeded")
        .state(SECOND, "worker-a", "worker-b", "completed")
        .runs_on("worker-b");
    check("the previous migration is from the future", &moved, &Expect::Completed(Some(SECOND)));
}

#[test]
fn a_leftover_target_pod_does_not_hide_where_the_vm_runs() {
    let restarted = Cluster::recorded().set(VMI, "web", "/metadata/uid", json!("restarted"));
    check("of a deleted VMI", &restarted, &Expect::Failed(None));
    let back = Cluster::recorded().phase("web-migration-2", "Succeeded").state(
        "back",
        "worker-b",
        "worker-a",
        "completed",
    );
    check("the VM may be in it", &back, &Expect::Unclear("does not report the result"));
    let left = back.set(VMI, "web", "/status/migrationState/sourcePod", json!(TARGET_POD));
    check("the VM has left it", &left, &Expect::Failed(None));
}

#[test]
fn the_result_of_a_migration_is_whether_its_vmi_has_reached_the_target() {
    use VmResult::{Failed, Migrated, Stopped, Unknown};
    let (a, b, listed) = ("worker-a", "worker-b", Instant::now());
    let running = || Cluster::recorded().state("arrival", b, a, "completed");
    let failed = || running().phase("web-migration-2", "Failed");
    let succeeded = || running().phase("web-migration-2", "Succeeded");
    let deleted = || running().without(VMIM, "web-migration-2");
    let dead = |cluster: Cluster| cluster.set(VMI, "web", "/status/phase", json!("Failed"));
    let restarted = |cluster: Cluster| cluster.set(VMI, "web", "/metadata/uid", json!("new")).runs_on(b);
    // The result; whether it is final while both nodes have the volume; whether it needs a new listing.
    let rows = [
        ("running", running(), None, false, false),
        ("not finalized", running().state(SECOND, a, b, "running").runs_on(b), None, false, false),
        ("succeeded", succeeded(), Some(Migrated), true, false),
        ("stopped afterwards", succeeded().without(VMI, "web"), Some(Migrated), true, false),
        ("died afterwards", dead(deleted().state(SECOND, a, b, "completed")), Some(Migrated), true, false),
        ("there and back", deleted().state("back", b, a, "completed"), Some(Migrated), true, true),
        ("being repeated", failed().state("again", a, b, "running"), None, false, false),
        ("repeated", failed().state("again", a, b, "completed"), Some(Migrated), true, true),
        ("failed", failed().state(SECOND, a, b, "failed"), Some(Failed), false, true),
        ("failed at the very end", failed().state(SECOND, a, b, "completed"), Some(Failed), false, true),
        (
            "failed on the target",
            failed().state(SECOND, a, b, "completed").runs_on(b),
            Some(Migrated),
            true,
            false,
        ),
        ("long ago", deleted().state("later", "worker-c", a, "completed"), Some(Unknown), false, true),
        ("cancelled before the hand-off", deleted(), Some(Failed), false, true),
        ("a cancelled retry", deleted().state("earlier", a, b, "failed"), Some(Failed), false, true),
        ("moved on", deleted().state("later", "worker-c", a, "failed"), Some(Unknown), false, true),
        ("died", dead(running().state(SECOND, a, b, "running")), Some(Stopped), true, false),
        ("restarted on the target", restarted(failed()), Some(Failed), true, true),
        ("all is deleted", restarted(deleted()), Some(Unknown), false, true),
    ];
    let vm = running().index(listed).migrating_vm(&volume(), &node(a), &node(b)).unwrap();
    let awaited = |has_ended| AwaitedResult { volume: volume(), vm: vm.clone(), target: node(b), has_ended };
    for (name, cluster, result, is_early, needs_listing) in rows {
        let mut index = cluster.index(listed);
        assert_eq!(index.vm_result(&awaited(true), listed).known(), result, "{name}");
        let early = index.vm_result(&awaited(false), listed).known();
        assert_eq!(early, if is_early { result } else { None }, "{name}");
        let stale = index.vm_result(&awaited(true), listed + Duration::from_secs(1));
        assert_eq!(matches!(stale, Answer::Unknown(UnknownReason::TooOld(_))), needs_listing, "{name}");
        index.set_health(Kind::Vmim, Health::NotListed);
        assert_eq!(index.vm_result(&awaited(true), listed).known(), None, "{name}");
    }
}

/// Adds a pod of no VM that uses the claim.
fn with_importer(cluster: &Cluster, node: Option<&str>) -> Cluster {
    let pending = cluster.clone().set("Pod", "importer-web-disk", "/status/phase", json!("Pending"));
    pending.set("Pod", "importer-web-disk", "/spec/nodeName", json!(node))
}

/// Adds the VM `mail`, which uses the claim, too, and whose pod is on `node`.
fn with_second_vm(cluster: &Cluster, node: Option<&str>) -> Cluster {
    let owner = json!([{"apiVersion": "kubevirt.io/v1", "kind": VMI, "name": "mail", "uid": "uid-of-mail", "controller": true}]);
    cluster
        .clone()
        .copy(VMI, "web", "mail")
        .set(VMI, "mail", "/status", json!({"phase": "Scheduling"}))
        .copy("Pod", "virt-launcher-web-4xk9d", "virt-launcher-mail")
        .set("Pod", "virt-launcher-mail", "/metadata/ownerReferences", owner)
        .set("Pod", "virt-launcher-mail", "/spec/nodeName", json!(node))
}

#[test]
fn only_the_pods_on_its_two_nodes_count_for_a_migration() {
    let base = Cluster::recorded();
    let (a, b, c) = (node("worker-a"), node("worker-b"), node("worker-c"));
    let timeout = base.index(Instant::now()).completion_timeout_seconds(&volume()).known().unwrap();
    for with_other in [with_importer, with_second_vm] {
        for elsewhere in [Some("worker-c"), None] {
            let index = with_other(&base, elsewhere).index(Instant::now());
            assert_eq!(second_node(&index), SecondNode::Migrates, "{elsewhere:?}");
            assert!(!index.is_behind(&volume(), &b));
            assert_eq!(index.vm_on(&volume(), Some(&a), &b).known().unwrap().name, "web");
            assert!(index.completion_timeout_seconds(&volume()).known().unwrap() >= timeout);
            let seen = index.migration(&volume(), &a, &b, Instant::now());
            assert_eq!(seen, Answer::Known(MigrationSeen::Running { uid: SECOND.to_owned() }));

            // The other pod does not turn a restart into something that is not judged.
            let restarted = with_other(&restarted_on_worker_b(&base), elsewhere).index(Instant::now());
            assert_eq!(second_node(&restarted), SecondNode::DoesNotMigrate, "{elsewhere:?}");
            let without_target = with_other(&base, elsewhere).without("Pod", TARGET_POD);
            assert!(without_target.index(Instant::now()).is_behind(&volume(), &b));
        }
        // On these nodes it would be a second writer.
        for (on, target) in [("worker-a", &b), ("worker-b", &b), ("worker-c", &c)] {
            let index = with_other(&base, Some(on)).index(Instant::now());
            assert_eq!(index.second_node(&volume(), Some(&a), target), SecondNode::NotJudged, "{on}");
            let users = index.users_on(&volume(), Some(&a), target);
            assert!(matches!(users, Answer::Known(Users::NotOneVm { .. })), "{on}: {users:?}");
        }
    }
}

#[test]
fn a_volume_is_needed_on_a_node_with_a_pod_that_is_not_being_deleted() {
    let is_needed = |index: Index| index.is_needed_on(&volume(), &node("worker-c"));
    let there = with_importer(&Cluster::recorded(), Some("worker-c"));
    assert!(is_needed(there.index(Instant::now())));
    let changed = |pointer, value| there.clone().set("Pod", "importer-web-disk", pointer, json!(value));
    for (pointer, value) in [
        ("/spec/nodeName", "worker-a"),
        ("/status/phase", "Succeeded"),
        ("/metadata/deletionTimestamp", "2026-11-20T09:00:00Z"),
    ] {
        assert!(!is_needed(changed(pointer, value).index(Instant::now())), "{pointer}");
    }
    let mut broken = there.index(Instant::now());
    broken.set_health(Kind::Pod, Health::Broken { since: Instant::now(), reason: "503".to_owned() });
    assert!(!is_needed(broken) && !is_needed(Index::without_kubernetes()));
}

#[test]
fn an_unknown_answer_about_a_vm_has_a_reason() {
    let base = Cluster::recorded();
    let why = |index: &Index| match second_node(index) {
        SecondNode::Unknown { why } => why,
        known @ (SecondNode::NotJudged | SecondNode::Migrates | SecondNode::DoesNotMigrate) => {
            panic!("{known:?}")
        }
    };
    for kind in [Kind::PersistentVolume, Kind::Claim, Kind::Pod, Kind::Vmi, Kind::Vmim] {
        let mut index = base.index(Instant::now());
        index.set_health(kind, Health::Broken { since: Instant::now(), reason: "503".to_owned() });
        assert_eq!(why(&index), format!("the watch of {kind} is broken: 503"));
        index.set_health(kind, Health::NotListed);
        assert_eq!(why(&index), format!("{kind} are not listed yet"));
    }
    assert!(why(&base.clone().without(VMI, "web").index(Instant::now())).contains("no VMI"));
    let without_pods = base
        .without("Pod", TARGET_POD)
        .without("Pod", "virt-launcher-web-4xk9d")
        .without("Pod", "hp-volume-x7k2p");
    let two = without_pods.copy(VMI, "web", "mail").index(Instant::now());
    assert!(why(&two).contains("several VMIs"), "{}", why(&two));
}

#[test]
fn a_replica_is_behind_until_it_sees_the_pod_and_its_migration() {
    let base = Cluster::recorded();
    let is_behind = |cluster: &Cluster| cluster.index(Instant::now()).is_behind(&volume(), &node("worker-b"));
    assert!(!is_behind(&base));
    assert!(
        !is_behind(&base.clone().phase("web-migration-2", "Succeeded")),
        "the watch shows that it has ended"
    );
    assert!(is_behind(&base.clone().without("Pod", TARGET_POD)));
    assert!(is_behind(&base.clone().without(VMIM, "web-migration-2")));
    assert!(is_behind(&base.clone().without(VMI, "web")));
    let restarted = restarted_on_worker_b(&base);
    assert!(!is_behind(&restarted.without(VMIM, "web-migration-2")), "an ordinary pod has no migration");
    let mut index = base.index(Instant::now());
    index.set_health(Kind::Pod, Health::Broken { since: Instant::now(), reason: "503".to_owned() });
    assert!(!index.is_behind(&volume(), &node("worker-b")), "a broken watch is not waited for");
    assert!(!Index::without_kubernetes().is_behind(&volume(), &node("worker-b")));
}

#[test]
fn the_vm_of_a_volume_is_found_for_every_type_of_vmi_volume() {
    let base = Cluster::recorded().set(VMI, "web", "/status/volumeStatus", json!([]));
    let vm = |cluster: &Cluster| cluster.index(Instant::now()).vm(&volume());
    let volumes = [
        json!([{"name": "d", "persistentVolumeClaim": {"claimName": "web-disk"}}]),
        json!([{"name": "d", "persistentVolumeClaim": {"claimName": "web-disk", "hotpluggable": true}}]),
        json!([{"name": "d", "dataVolume": {"name": "web-disk", "hotpluggable": true}}]),
        json!([{"name": "d", "memoryDump": {"claimName": "web-disk"}}]),
        json!([{"name": "d", "ephemeral": {"persistentVolumeClaim": {"claimName": "web-disk"}}}]),
    ];
    for volumes in volumes {
        let seen = vm(&base.clone().set(VMI, "web", "/spec/volumes", volumes.clone())).known();
        assert!(seen.is_some_and(|vm| vm.name == "web" && vm.node == Some(node("worker-a"))), "{volumes}");
    }
    let none = base.set(VMI, "web", "/spec/volumes", json!([]));
    assert_eq!(vm(&none), Answer::Absent);
    let status = json!([{"name": "state", "persistentVolumeClaimInfo": {"claimName": "web-disk"}}]);
    assert!(vm(&none.set(VMI, "web", "/status/volumeStatus", status)).known().is_some());
}

#[test]
fn of_several_vms_the_one_that_has_not_ended_counts() {
    let two = Cluster::recorded().copy(VMI, "web", "mail");
    let vm = |cluster: &Cluster| cluster.index(Instant::now()).vm(&volume());
    std::assert_matches!(vm(&two), Answer::Unknown(UnknownReason::Unclear(_)));
    let one_over = two.set(VMI, "web", "/status/phase", json!("Succeeded"));
    assert_eq!(vm(&one_over).known().map(|vm| vm.name), Some("mail".to_owned()));
    let both_over = one_over.set(VMI, "mail", "/status/phase", json!("Failed"));
    std::assert_matches!(vm(&both_over), Answer::Unknown(UnknownReason::Unclear(_)));
}

#[test]
fn the_completion_timeout_is_calculated_like_in_kubevirt() {
    let guest = |cluster: &Cluster, memory: &str| {
        cluster.clone().set(VMI, "web", "/spec/domain/memory", json!({"guest": memory}))
    };
    let seconds = |cluster: &Cluster| cluster.index(Instant::now()).completion_timeout_seconds(&volume());
    let plain = Cluster::recorded().without("KubeVirt", "kubevirt");
    // 7.5 min, 45 min and 2 h 52 min.
    for (memory, expect) in [("2Gi", 450), ("16Gi", 2_700), ("64Gi", 10_350)] {
        assert_eq!(seconds(&guest(&plain, memory)), Answer::Known(expect), "{memory}");
    }
    let requested = plain.clone().set(VMI, "web", "/spec/domain/memory", json!(null));
    assert_eq!(seconds(&requested), Answer::Known(750), "4Gi are requested");
    let nothing = requested.set(VMI, "web", "/spec/domain/resources", json!({}));
    std::assert_matches!(seconds(&nothing), Answer::Unknown(UnknownReason::Unclear(_)));

    let of_cluster = Cluster::recorded();
    assert_eq!(seconds(&of_cluster), Answer::Known(3_600), "200 s a GiB");
    let migrations = json!({"completionTimeoutPerGiB": 200, "allowWorkloadDisruption": true});
    let disrupting = of_cluster.set("KubeVirt", "kubevirt", "/spec/configuration/migrations", migrations);
    assert_eq!(seconds(&disrupting), Answer::Known(7_200));
    let policy = json!({"completionTimeoutPerGiB": 100, "allowWorkloadDisruption": false});
    let of_vmi = disrupting.state(FIRST, "worker-a", "worker-b", "failed").set(
        VMI,
        "web",
        "/status/migrationState/migrationConfiguration",
        policy,
    );
    assert_eq!(seconds(&of_vmi), Answer::Known(1_800), "the VMI's settings take precedence");
    assert_eq!(seconds(&plain.without(VMI, "web")), Answer::Absent);
}

#[test]
fn volumes_that_are_copied_add_to_the_completion_timeout() {
    let seconds = |volumes: Value| {
        let cluster = Cluster::recorded()
            .without("KubeVirt", "kubevirt")
            .set(VMI, "web", "/spec/domain/memory", json!({"guest": "2Gi"}))
            .set(VMI, "web", "/status/migratedVolumes", volumes);
        cluster.index(Instant::now()).completion_timeout_seconds(&volume())
    };
    let claim = |size: &str| json!({"claimName": "web-disk", "capacity": {"storage": size}});
    assert_eq!(
        seconds(json!([{"volumeName": "disk", "sourcePVCInfo": claim("500Gi")}])),
        Answer::Known(81_000)
    );
    let both = json!({"sourcePVCInfo": claim("1Gi"), "destinationPVCInfo": claim("9Gi")});
    assert_eq!(seconds(json!([both])), Answer::Known(600), "the source's size counts");
    let requested = json!({"destinationPVCInfo": {"requests": {"storage": "1Gi"}}});
    assert_eq!(seconds(json!([requested, {"volumeName": "no size"}])), Answer::Known(600));
}

#[test]
fn kubevirt_may_set_no_limit_or_a_negative_one() {
    let seconds = |per_gib: i64| {
        let migrations = json!({"completionTimeoutPerGiB": per_gib});
        let cluster =
            Cluster::recorded().set("KubeVirt", "kubevirt", "/spec/configuration/migrations", migrations);
        cluster.index(Instant::now()).completion_timeout_seconds(&volume())
    };
    assert_eq!(seconds(0), Answer::Known(observer::UNLIMITED_COMPLETION_SECONDS));
    assert_eq!(seconds(-1), Answer::Known(2_700), "as if nothing were set: 150 s for each of 18 GB");
}
