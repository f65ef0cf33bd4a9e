//! The names of snapshots, and whether a schedule has expired one.

use std::time::Instant;

use observer::{Answer, EXPIRED_ANNOTATION, Health, Kind};
use serde_json::{Value, json};
use types::{SCHEDULE_LABEL, SNAPSHOT_OF_ANNOTATION};

use crate::cluster::{Cluster, DRIVER};
use crate::watching::Fixture;

const HANDLE: &str = "snapshot-1";
/// 2027-01-01 at 00:00.
const MARKED: &str = "1798761600";

fn snapshot(name: &str) -> Cluster {
    let named = json!({"namespace": "vms", "name": name, "uid": format!("uid-of-{name}")});
    let api = "snapshot.storage.k8s.io/v1";
    let content = json!({"apiVersion": api, "kind": "VolumeSnapshotContent", "metadata": {"name": format!("of-{name}")},
        "spec": {"driver": DRIVER, "source": {}, "volumeSnapshotClassName": "rds", "volumeSnapshotRef": named},
        "status": {"snapshotHandle": HANDLE}});
    let snapshot = json!({"apiVersion": api, "kind": "VolumeSnapshot", "metadata": named,
        "spec": {"source": {"persistentVolumeClaimName": "root"}}});
    Cluster { objects: vec![content, snapshot] }
}

fn with(cluster: Cluster, field: &str, value: Value) -> Cluster {
    cluster.set("VolumeSnapshot", "monday", &format!("/metadata/{field}"), value)
}

fn expired() -> Cluster {
    let labelled = with(snapshot("monday"), "labels", json!({SCHEDULE_LABEL: "nightly", "app": "shop"}));
    let marked = with(labelled, "annotations", json!({EXPIRED_ANNOTATION: MARKED, "note": "kept"}));
    with(marked, "deletionTimestamp", json!("2027-01-01T00:00:01Z"))
}

#[test]
fn the_trash_gets_the_names_and_the_metadata_without_the_marks_of_the_schedule() {
    let found = expired().index(Instant::now()).deleted_snapshot(HANDLE).known().unwrap();
    let names =
        json!({"namespace": "vms", "name": "monday", "class": "rds", "claim": "root", "schedule": "nightly"});
    assert_eq!(json!(found.names), names);
    assert_eq!(found.details, r#"{"labels":{"app":"shop"},"annotations":{"note":"kept"}}"#);
    assert!(found.is_expired);
}

#[test]
fn in_doubt_a_snapshot_is_not_expired() {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "spec": {},
                           "metadata": {"name": "vms", "deletionTimestamp": "2027-01-01T00:00:00Z"}});
    for (case, cluster) in [
        ("deleted by hand", with(expired(), "annotations", json!({}))),
        (
            "long after an interrupted run",
            with(expired(), "deletionTimestamp", json!("2027-01-01T01:00:00Z")),
        ),
        ("not being deleted", with(expired(), "deletionTimestamp", Value::Null)),
        ("another object of its name", with(expired(), "uid", json!("other"))),
        ("with its namespace", expired().with(namespace)),
        ("without its object", expired().without("VolumeSnapshot", "monday")),
        ("with a second name", Cluster { objects: [expired().objects, snapshot("pinned").objects].concat() }),
    ] {
        let found = cluster.index(Instant::now()).deleted_snapshot(HANDLE).known().unwrap();
        assert_eq!((found.is_expired, found.names.name.as_str()), (false, "monday"), "{case}");
    }
}

#[test]
fn an_undeleted_snapshot_has_its_claim_and_one_of_another_driver_no_names() {
    let imported = with(snapshot("monday"), "annotations", json!({SNAPSHOT_OF_ANNOTATION: "db"}))
        .set("VolumeSnapshot", "monday", "/spec/source", json!({"volumeSnapshotContentName": "of-monday"}))
        .set("VolumeSnapshotContent", "of-monday", "/spec/source", json!({"snapshotHandle": "snapshot-2"}));
    assert_eq!(imported.index(Instant::now()).snapshot_names("snapshot-2").unwrap().claim.unwrap(), "db");
    let foreign =
        snapshot("monday").set("VolumeSnapshotContent", "of-monday", "/spec/driver", json!("other"));
    assert_eq!(foreign.index(Instant::now()).deleted_snapshot(HANDLE), Answer::Absent);
}

#[tokio::test]
async fn the_kinds_may_be_installed_later_and_a_part_keeps_the_name_of_its_deleted_vm_snapshot() {
    let of_vm = json!({"apiVersion": "snapshot.kubevirt.io/v1beta1", "kind": "VirtualMachineSnapshot", "spec": {},
        "metadata": {"namespace": "vms", "name": "web-monday", "uid": "1-2", "labels": {SCHEDULE_LABEL: "nightly"}}});
    let cluster = snapshot("vmsnapshot-1-2-volume-data-volume-a").with(of_vm.clone());
    let fixture = Fixture::of(&cluster, |server| {
        server.scene(|scene| scene.refused.insert("/apis/snapshot.".to_owned(), 404));
    })
    .await;
    fixture.until(|index| matches!(index.health(Kind::SnapshotContent), Health::NotInstalled { .. })).await;
    assert_eq!(fixture.observer.index().snapshot_names(HANDLE), None);

    fixture.server.scene(|scene| scene.refused.clear());
    fixture
        .until(|index| index.snapshot_names(HANDLE).is_some_and(|names| names.vm_snapshot.is_some()))
        .await;
    fixture.delete(Kind::VmSnapshot, &of_vm).await;
    let names = fixture.observer.index().snapshot_names(HANDLE).unwrap();
    assert_eq!([names.vm_snapshot.unwrap(), names.schedule.unwrap()], ["web-monday", "nightly"]);
}
