//! Whole runs against a simulated API server.

mod cluster;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::{Cluster, DAY, claim, ready, refused, schedule, vm};
use serde_json::{Value, json};

const NONE: [&str; 0] = [];
const KEEP_ONE: &str = "--namespace vms --daily 1";

fn keep_one() -> crate::run::Schedule {
    schedule(&format!("--name s {KEEP_ONE}")).unwrap()
}

fn edited(mut objects: [Value; 2], edit: impl FnOnce(&mut Value, &mut Value)) -> [Value; 2] {
    let [volume, claim] = &mut objects;
    edit(volume, claim);
    objects
}

#[tokio::test]
async fn two_tiers_share_one_snapshot_and_each_keeps_its_number() {
    let cluster = Cluster::with(claim("db")).await;
    for day in 0..=10 {
        assert_eq!(cluster.run("--label backup=yes --daily 2 --weekly 2", day * DAY).await, NONE);
    }
    // The 3rd and the 10th are Sundays.
    assert_eq!(cluster.days(), [3, 10, 12, 13]);
    let spec = json!({"source": {"persistentVolumeClaimName": "db"}, "volumeSnapshotClassName": "rds"});
    assert_eq!(cluster.snapshot("s-db-20270113-020000")["spec"], spec);
    assert_eq!(cluster.marked().len(), 7, "each deleted one, and no other");
    assert!(cluster.names().iter().all(|name| !cluster.marked().contains(name)));
}

#[tokio::test]
async fn a_refusal_spares_the_last_good_snapshot_and_the_others_and_a_rerun_takes_only_what_is_missing() {
    let cluster = Cluster::with([claim("db"), claim("web")].concat()).await;
    cluster.run(KEEP_ONE, 0).await;
    let status = |name: &str| if name.starts_with("s-db") { refused() } else { ready() };
    let failure = "claim vms/db: the snapshot was refused: the pool is full";
    assert_eq!(cluster.run_with(keep_one(), DAY, status).await, [failure]);
    assert_eq!(cluster.names(), ["s-db-20270103-020000", "s-web-20270104-020000"]);
    assert_eq!(cluster.noted_failure().unwrap(), failure);

    assert_eq!(cluster.run(KEEP_ONE, DAY + 10).await, NONE);
    assert_eq!(cluster.names(), ["s-db-20270104-020010", "s-web-20270104-020000"]);
    assert_eq!(cluster.noted_failure(), None);
}

#[tokio::test]
async fn a_lower_number_expires_nothing_until_a_new_snapshot_succeeds() {
    let cluster = Cluster::with(claim("db")).await;
    for day in 0..3 {
        cluster.run("--namespace vms --daily 3", day * DAY).await;
    }
    cluster.run_with(keep_one(), 3 * DAY, |_| refused()).await;
    assert_eq!(cluster.days(), [3, 4, 5]);
    cluster.run(KEEP_ONE, 4 * DAY).await;
    assert_eq!(cluster.days(), [7]);
}

#[tokio::test]
async fn a_snapshot_that_nobody_takes_is_given_up() {
    let (cluster, mut impatient) = (Cluster::with(claim("db")).await, keep_one());
    impatient.limits.snapshot = Duration::ZERO;
    let failures = cluster.run_with(impatient, 0, |_| Value::Null).await;
    assert_eq!(
        failures,
        ["claim vms/db: the snapshot was not ready in time: is the snapshot controller running?"]
    );
    assert_eq!(cluster.names(), NONE);
}

#[tokio::test]
async fn what_an_interrupted_run_has_left_goes_later_and_never_counts() {
    let cluster = Cluster::with(claim("db")).await;
    let flags = "--namespace vms --daily 2";
    cluster.run(flags, 0).await;
    cluster.run(flags, DAY).await;
    let mut left = cluster.snapshot("s-db-20270104-020000");
    left["status"] = Value::Null;
    cluster.server.put([left]);
    cluster.run(flags, DAY + 60).await;
    assert_eq!(cluster.days(), [3, 4, 4], "another run may be waiting for it");
    cluster.run(flags, DAY + 3_600).await;
    assert_eq!(cluster.names(), ["s-db-20270103-020000", "s-db-20270104-020100"]);
}

#[tokio::test]
async fn only_what_the_schedule_has_made_is_deleted() {
    let cluster = Cluster::with(claim("db")).await;
    for day in 0..4 {
        cluster.run("--namespace vms --daily 9", day * DAY).await;
    }
    let changed = |day: u32, pointer: &str, value: Value| {
        let mut snapshot = cluster.snapshot(&format!("s-db-2027010{day}-020000"));
        *snapshot.pointer_mut(pointer).unwrap() = value;
        snapshot
    };
    cluster.server.put([
        changed(3, "/metadata/labels", json!({})),
        changed(4, "/metadata/labels", json!({types::SCHEDULE_LABEL: "other"})),
        changed(5, "/spec/source", json!({"volumeSnapshotContentName": "restored"})),
        changed(6, "/metadata/name", json!("copy")),
    ]);
    assert_eq!(cluster.run(KEEP_ONE, 9 * DAY).await, NONE);
    assert_eq!((cluster.days(), cluster.names().len()), (vec![3, 4, 5, 12], 5));
}

#[tokio::test]
async fn the_snapshots_of_a_new_claim_do_not_expire_those_of_the_deleted_one() {
    let cluster = Cluster::with(claim("db")).await;
    cluster.run(KEEP_ONE, 0).await;
    cluster.server.put(edited(claim("db"), |_, claim| claim["metadata"]["uid"] = json!("successor")));
    for seconds in [60, DAY, 2 * DAY] {
        assert_eq!(cluster.run(KEEP_ONE, seconds).await, NONE);
    }
    assert_eq!(cluster.names(), ["s-db-20270103-020000", "s-db-20270105-020000"]);
}

#[tokio::test]
async fn a_snapshot_from_the_future_does_not_expire_the_present_one() {
    let cluster = Cluster::with(claim("db")).await;
    for day in [20, 0, 1] {
        assert_eq!(cluster.run(KEEP_ONE, day * DAY).await, NONE);
    }
    assert_eq!(cluster.days(), [4, 23]);
}

#[tokio::test]
async fn a_snapshot_stays_while_it_is_being_restored() {
    let cluster = Cluster::with([&claim("db")[..], &claim("root"), &[vm("web", &["root"])]].concat()).await;
    cluster.run(KEEP_ONE, 0).await;
    let [_, mut copy] = claim("copy");
    copy["status"]["phase"] = json!("Pending");
    copy["spec"]["dataSource"] = json!({"kind": "VolumeSnapshot", "name": "s-db-20270103-020000"});
    let mut restore = json!({"apiVersion": "snapshot.kubevirt.io/v1beta1", "kind": "VirtualMachineRestore",
        "metadata": {"namespace": "vms", "name": "back"}, "spec": {"virtualMachineSnapshotName": "s-web-20270103-020000"}});
    cluster.server.put([copy.clone(), restore.clone()]);
    assert_eq!(cluster.run(KEEP_ONE, DAY).await, NONE);
    assert_eq!(cluster.days(), [3, 4, 3, 4]);

    (copy["status"], restore["status"]) = (json!({"phase": "Bound"}), json!({"complete": true}));
    cluster.server.put([copy, restore]);
    assert_eq!(cluster.run(KEEP_ONE, DAY + 60).await, NONE);
    assert_eq!(cluster.days(), [4, 4]);
}

#[tokio::test]
async fn a_vm_is_taken_whole_and_its_disks_and_temporary_claims_not_at_all() {
    let scratch =
        edited(claim("scratch"), |_, claim| claim["metadata"]["ownerReferences"] = json!([{"kind": "Pod"}]));
    let foreign = edited(claim("nfs"), |volume, _| volume["spec"]["csi"]["driver"] = json!("other.example"));
    let unlabelled = edited(claim("cache"), |_, claim| claim["metadata"]["labels"] = json!({"backup": "no"}));
    let vms = [vm("web", &["root"]), vm("elsewhere", &["nfs"])];
    let objects = [claim("root"), claim("persistent-state-for-web-x"), scratch, foreign, unlabelled, vms];
    let cluster = Cluster::with(objects.concat()).await;
    assert_eq!(cluster.run("--label backup=yes --daily 1", 0).await, NONE);
    assert_eq!(cluster.names(), ["s-web-20270103-020000"]);
    let first = cluster.snapshot("s-web-20270103-020000");
    assert_eq!(first["spec"]["failureDeadline"], "1m");

    assert_eq!(cluster.run("--label backup=yes --daily 1", DAY).await, NONE);
    assert_eq!(cluster.days(), [4]);
    let part = format!("vmsnapshot-{}-volume-root", first["metadata"]["uid"].as_str().unwrap());
    assert_eq!(cluster.marked(), [part].into());
}

#[tokio::test]
async fn a_refused_snapshot_of_a_vm_is_deleted_so_that_the_guest_thaws() {
    let cluster = Cluster::with([&claim("root")[..], &[vm("web", &["root"])]].concat()).await;
    let failures = cluster.run_with(keep_one(), 0, |_| refused()).await;
    assert_eq!(failures, ["VM vms/web: the snapshot was refused: the pool is full"]);
    assert_eq!((cluster.names().len(), cluster.marked().len()), (0, 1));
}

#[tokio::test]
async fn a_partial_or_expendable_snapshot_does_not_replace_a_good_one() {
    let cluster = Cluster::with([&claim("root")[..], &[vm("web", &["root"])]].concat()).await;
    cluster.run(KEEP_ONE, 0).await;
    let partial =
        |_: &str| json!({"readyToUse": true, "snapshotVolumes": {"excludedVolumes": ["cloud-init", "root"]}});
    for day in [1, 2] {
        let failures = cluster.run_with(keep_one(), day * DAY, partial).await;
        assert!(failures.concat().contains("KubeVirt has left out the disk root"), "{failures:?}");
    }
    assert_eq!(cluster.days(), [3, 5]);

    cluster.server.put([json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotClass",
        "metadata": {"name": "of-vms"}, "parameters": {"reservedPercent": "10"}})]);
    let failures = cluster.run(KEEP_ONE, 3 * DAY).await;
    assert!(failures.concat().contains("its class of-vms has reservedPercent"), "{failures:?}");
}

#[tokio::test]
async fn a_snapshot_that_kubevirt_gives_up_as_it_becomes_ready_has_failed() {
    let cluster = Cluster::with([&claim("root")[..], &[vm("web", &["root"])]].concat()).await;
    let complete =
        |_: &str| json!({"readyToUse": true, "snapshotVolumes": {"excludedVolumes": ["cloud-init"]}});
    assert_eq!(cluster.run_with(keep_one(), 0, complete).await, NONE);
    let failures =
        cluster.run_with(keep_one(), DAY, |_| json!({"readyToUse": true, "phase": "Failed"})).await;
    assert!(failures.concat().contains("was not ready in time"), "{failures:?}");
    assert_eq!(cluster.days(), [3]);
}

#[tokio::test]
async fn a_class_that_retains_expired_snapshots_is_a_failure() {
    let class = json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshotClass",
                       "metadata": {"name": "of-vms"}, "deletionPolicy": "Retain"});
    let cluster = Cluster::with([&claim("root")[..], &[vm("web", &["root"]), class]].concat()).await;
    let failures = cluster.run(KEEP_ONE, 0).await;
    assert!(
        failures.concat().starts_with("VM vms/web: the class of-vms has deletionPolicy Retain"),
        "{failures:?}"
    );
}

#[tokio::test]
async fn a_deleted_claim_keeps_its_snapshots_for_the_longest_tier_and_then_its_last_one() {
    let (flags, [volume, gone]) = ("--label backup=yes --daily 3", claim("gone"));
    let cluster = Cluster::with([claim("web"), claim("unselected"), [volume, gone.clone()]].concat()).await;
    for day in 0..3 {
        cluster.run(flags, day * DAY).await;
    }
    cluster.server.delete(gone);
    cluster.server.put(edited(claim("unselected"), |_, claim| claim["metadata"]["labels"] = json!({})));
    cluster.run(flags, 5 * DAY).await;
    assert_eq!(cluster.days()[..6], [3, 4, 5, 3, 4, 5]);
    assert_eq!(cluster.run(flags, 6 * DAY).await, NONE);
    assert_eq!(cluster.days()[..4], [5, 3, 4, 5]);
    assert!(cluster.marked().iter().all(|name| name.starts_with("s-web")), "the others go into the trash");
}

#[tokio::test]
async fn those_that_keep_failing_come_last_and_take_turns() {
    let cluster = Cluster::with(["a", "b", "c", "z"].map(claim).concat()).await;
    let mut next_to_served = BTreeSet::new();
    for day in 0..3 {
        let status = |name: &str| if name.starts_with("s-z") { ready() } else { refused() };
        cluster.run_with(keep_one(), day * DAY, status).await;
        let next = cluster.new_run(keep_one(), (day + 1) * DAY);
        let subjects = next.select().await.unwrap().subjects;
        let due = next.due(&subjects, &next.made().await.unwrap());
        assert_eq!(due[0].name, "z");
        next_to_served.insert(due[1].name.clone());
    }
    assert_eq!(Vec::from_iter(next_to_served), ["a", "b", "c"]);
}

#[tokio::test]
async fn routeros_and_an_empty_namespace_are_failures_that_spare_the_rest() {
    let on_linux =
        edited(claim("db"), |volume, _| volume["spec"]["csi"]["volumeAttributes"] = json!({"pool": "fast"}));
    let cluster =
        Cluster::with([&on_linux[..], &claim("old"), &claim("root"), &[vm("web", &["root"])]].concat()).await;
    let failures = cluster.run("--namespace vms --namespace vsm --routeros-pool default --daily 1", 0).await;
    let [empty, vm, claim] = failures.as_slice() else { panic!("{failures:?}") };
    assert_eq!(
        empty,
        "the selector matches nothing in namespace vsm: no claim or VM has a volume of this driver"
    );
    assert!(
        vm.starts_with("VM vms/web: root is on RouterOS")
            && claim.starts_with("claim vms/old: old is on RouterOS")
    );
    assert_eq!(cluster.names(), ["s-db-20270103-020000"]);
    assert_eq!(cluster.noted_failure().unwrap(), format!("{empty} (2 more in the Job's log)"));

    let failures = cluster.run("--label backup=ja --daily 1", DAY).await;
    assert!(failures.concat().contains("nothing in any namespace: no claim or VM with the labels backup=ja"));
    assert_eq!(cluster.days(), [3]);
}

#[tokio::test]
async fn kubevirt_may_be_absent_but_nothing_is_deleted_while_a_list_fails() {
    let cluster = Cluster::with(claim("db")).await;
    cluster.server.scene(|scene| scene.refused.insert("kubevirt.io/".to_owned(), 404));
    assert_eq!(cluster.run(KEEP_ONE, 0).await, NONE);
    cluster.server.scene(|scene| scene.refused = [("/virtualmachinerestores".to_owned(), 503)].into());
    assert_eq!(cluster.run(KEEP_ONE, DAY).await, ["cannot list virtualmachinerestores: simulated (503)"]);
    assert_eq!(cluster.days(), [3, 4]);
}

#[tokio::test]
async fn a_run_whose_time_is_over_says_how_many_it_has_left_out() {
    let cluster = Cluster::with([claim("db"), claim("web")].concat()).await;
    let failures = cluster.run("--namespace vms --daily 1 --time-limit 0", 0).await;
    assert!(failures.concat().starts_with("the run's time was over before 2 claims and VMs"), "{failures:?}");
}

#[tokio::test]
async fn the_longest_names_give_valid_and_different_names() {
    let names = ["a", "b"].map(|end| format!("{}.{}{end}", "x".repeat(199), "y".repeat(52)));
    let with_uid =
        |name: &String| edited(claim(name), |_, claim| claim["metadata"]["uid"] = json!(name[252..]));
    let cluster = Cluster::with(names.iter().flat_map(with_uid)).await;
    for day in 0..2 {
        assert_eq!(cluster.run(KEEP_ONE, day * DAY).await, NONE);
    }
    assert_eq!(cluster.days(), [4, 4]);
    assert!(cluster.names().iter().all(|name| name.len() <= 253 && !name.contains(".-")));
}

#[test]
fn a_bad_schedule_is_refused_with_the_name_of_its_flag() {
    for (flags, named) in [
        ("--name s --namespace a", "--daily"),
        ("--name s --daily 1", "--namespace"),
        ("--name s --namespace a --daily 0", "--daily"),
        ("--name s --namespace a --daily 1 --at 24:00", "--at"),
        ("--name s --namespace a --weekly 1 --weekday someday", "--weekday"),
        ("--name s --namespace a/b --daily 1", "--namespace"),
        ("--name s --label backup --daily 1", "--label"),
        ("--name Nightly --namespace a --daily 1", "--name"),
    ] {
        let error = schedule(flags).unwrap_err().to_string();
        assert!(error.split("Usage").next().unwrap().contains(named), "{flags}: {error}");
    }
}
