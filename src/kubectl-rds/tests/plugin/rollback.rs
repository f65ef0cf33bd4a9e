//! `kubectl rds rollback`. `tests/cluster/volumes/rollback.rs` has the controllers' part.

use serde_json::{Value, json};

use crate::Cluster;

const DRIVER: &str = "rds.csi.srvlab.io";
const SNAPSHOTS: &str = "volumesnapshots.snapshot.storage.k8s.io";
const CONTENTS: &str = "volumesnapshotcontents.snapshot.storage.k8s.io";
const VM_CONTENT: &str = "virtualmachinesnapshotcontents.snapshot.kubevirt.io/content";
const OLD_STATE: &str = "persistent-state-for-web-a";
const STATE: &str = "persistent-state-for-web-b";
const OF_CLAIM: &str = "rollback pvc root -n shop --to of-root";
const OF_VM: &str = "rollback vm web -n shop --to monday";

const UNDO: &str = "rollback vm web -n shop --undo";

/// Answers with a row for each target. The file `row` has its fields, and `refusal` an error.
const CTL: &str = r#"[ $3 = rollback ] || exec cat $3
case $* in *--dry-run*) row=$(cat row) ;; *) row='{"state": "done", "kept_entry_id": "pvc-kept"}'; cat failure >&2 2>/dev/null && exit 1 ;; esac
cat refusal >&2 2>/dev/null && exit 1
for word; do case $word in pvc-*=*) rows="$rows${rows:+,}$row" ;; esac; done
echo "{\"volumes\": [$rows]}""#;

fn vm(claims: &[&str]) -> Value {
    let volumes =
        Value::from_iter(claims.iter().map(|name| json!({"name": name, "dataVolume": {"name": name}})));
    json!({"metadata": {"name": "web", "namespace": "shop"},
           "spec": {"template": {"spec": {"domain": {"firmware": {"uuid": "u"}}, "volumes": volumes}}}})
}

/// Since its snapshot, the VM has migrated, lost the disk `removed`, and got the disk `added`.
fn cluster() -> Cluster {
    let cluster = Cluster::new();
    cluster.set_ctl(CTL);
    cluster.write("row", r#"{"state": "planned"}"#);
    cluster.write("volume", "{}");
    let claims = ["root", "data", "added", STATE].map(|name| {
        let labels = if name == STATE { json!({"persistent-state-for": "web"}) } else { json!({}) };
        let claim = json!({"metadata": {"name": name, "namespace": "shop", "labels": labels},
                           "spec": {"volumeName": name}, "status": {"phase": "Bound"}});
        cluster.put(&format!("pvc/{name}"), claim.clone());
        let csi = json!({"driver": DRIVER, "volumeHandle": format!("pvc-{name}")});
        cluster.put(&format!("pv/{name}"), json!({"spec": {"csi": csi}}));
        claim
    });
    cluster.list("pvc", json!(claims));
    let backups = ["root", "data", "removed", OLD_STATE].map(|claim| {
        let name = format!("of-{claim}");
        let snapshot = json!({"metadata": {"name": name, "uid": name}, "spec": {"source": {"persistentVolumeClaimName": claim}},
                              "status": {"readyToUse": true, "boundVolumeSnapshotContentName": name}});
        cluster.put(&format!("{SNAPSHOTS}/{name}"), snapshot);
        let spec = json!({"driver": DRIVER, "volumeSnapshotRef": {"uid": name}});
        cluster.put(&format!("{CONTENTS}/{name}"), json!({"spec": spec, "status": {"snapshotHandle": format!("s-{claim}")}}));
        json!({"volumeName": claim, "volumeSnapshotName": name, "persistentVolumeClaim": {"metadata": {"name": claim}}})
    });
    cluster.put("virtualmachines.kubevirt.io/web", vm(&["root", "data", "added"]));
    let status = json!({"readyToUse": true, "virtualMachineSnapshotContentName": "content"});
    let snapshot = json!({"spec": {"source": {"name": "web"}}, "status": status});
    cluster.put("virtualmachinesnapshots.snapshot.kubevirt.io/monday", snapshot);
    let source = json!({"virtualMachine": vm(&["root", "data", "removed"])});
    cluster.put(VM_CONTENT, json!({"spec": {"source": source, "volumeBackups": backups}}));
    cluster
}

fn change(cluster: &Cluster, object: &str, pointer: &str, value: Value) {
    let mut found: Value =
        serde_json::from_str(&cluster.read(&format!("{}.json", object.replace('/', "_")))).unwrap();
    let (parent, field) = pointer.rsplit_once('/').unwrap();
    found.pointer_mut(parent).unwrap()[field] = value;
    cluster.put(object, found);
}

/// The targets of the only change.
fn targets(cluster: &Cluster) -> String {
    let [change] = &cluster.changes()[..] else { panic!("{:?}", cluster.changes()) };
    Vec::from_iter(change.split(' ').filter(|word| word.starts_with("pvc-"))).join(" ")
}

fn expect(cluster: &Cluster, line: &str, code: i32, parts: &[&str]) {
    let (status, output) = cluster.run(line);
    assert!(status == code && parts.iter().all(|part| output.contains(part)), "{parts:?}: {output}");
}

#[test]
fn a_vm_goes_back_with_its_state_in_one_request_and_no_object_changes() {
    let cluster = cluster();
    expect(&cluster, &format!("{OF_VM} --dry-run"), 0, &["shop/root would get", "Nothing was changed"]);
    assert_eq!(cluster.changes(), [""; 0]);
    let parts = [
        "added stays as it is: it was added",
        "removed stays as it is",
        "pvc-kept",
        "rollback vm web -n shop --undo",
    ];
    expect(&cluster, OF_VM, 0, &parts);
    assert_eq!(targets(&cluster), format!("pvc-data=s-data pvc-{STATE}=s-{OLD_STATE} pvc-root=s-root"));
    assert!(cluster.changes()[0].contains(&format!("--of-any-volume=pvc-{STATE}")));
}

#[test]
fn bad_input_changes_nothing() {
    let (snapshot, content) = (format!("{SNAPSHOTS}/of-root"), format!("{CONTENTS}/of-root"));
    let (snapshot, content) = (snapshot.as_str(), content.as_str());
    let vm_snapshot = "virtualmachinesnapshots.snapshot.kubevirt.io/monday";
    let vm_spec = "/spec/source/virtualMachine/spec/template/spec";
    for (line, object, pointer, value, expected) in [
        (OF_CLAIM, "pvc/root", "/status/phase", json!("Pending"), "root is not bound"),
        (OF_CLAIM, "pv/root", "/spec/csi/driver", json!("other"), "has no volume of rds.csi"),
        (
            OF_CLAIM,
            snapshot,
            "/spec/source/persistentVolumeClaimName",
            json!("data"),
            "is of the claim data, not of root",
        ),
        (OF_CLAIM, snapshot, "/status/readyToUse", json!(false), "is not ready"),
        (OF_CLAIM, snapshot, "/metadata/deletionTimestamp", json!("t"), "is being deleted"),
        (OF_CLAIM, content, "/spec/volumeSnapshotRef/uid", json!("other"), "has no VolumeSnapshotContent"),
        (OF_CLAIM, content, "/spec/sourceVolumeMode", json!("Block"), "volumeMode Block"),
        (OF_VM, snapshot, "/status/readyToUse", json!(false), "add --except root"),
        (OF_VM, vm_snapshot, "/spec/source/name", json!("other"), "is of the VM other"),
        (OF_VM, vm_snapshot, "/status/readyToUse", json!(false), "monday is not ready"),
        (OF_VM, VM_CONTENT, &format!("{vm_spec}/domain/firmware/uuid"), json!("old"), "firmware.uuid to old"),
        (
            OF_VM,
            VM_CONTENT,
            "/spec/volumeBackups/0/persistentVolumeClaim",
            json!({}),
            "KubeVirt has left it out",
        ),
        (
            OF_VM,
            VM_CONTENT,
            &format!("{vm_spec}/volumes/2/name"),
            json!("added"),
            "the disk added had the claim removed",
        ),
        (OF_VM, "pvc", "/items/3/metadata/labels", json!({}), "the VM has no claim for it"),
        (
            OF_VM,
            "pvc",
            "/items/2/metadata/labels",
            json!({"persistent-state-for": "web"}),
            "2 claims have the label",
        ),
    ] {
        let cluster = cluster();
        change(&cluster, object, pointer, value);
        expect(&cluster, line, 1, &[expected]);
        assert_eq!(cluster.changes(), [""; 0]);
    }
    let cluster = cluster();
    for (line, expected) in [
        ("rollback pvc none -n shop --undo", "no claim none in namespace shop"),
        ("rollback pvc root --to none", "no VolumeSnapshot none"),
        ("rollback pvc root --dry-run", "add --to SNAPSHOT or --undo"),
        ("rollback vm web --to monday --except typo", "--except: the VM web has no claim typo"),
    ] {
        expect(&cluster, line, 1, &[expected]);
    }
    cluster.write("refusal", "RESOURCE_EXHAUSTED: the pool lacks room");
    expect(&cluster, OF_CLAIM, 1, &["nothing was changed", "lacks room"]);
    assert_eq!(cluster.changes(), [""; 0]);
}

#[test]
fn only_a_snapshot_of_a_claim_of_that_name_may_be_of_another_volume() {
    let cluster = cluster();
    change(
        &cluster,
        &format!("{SNAPSHOTS}/of-root"),
        "/spec/source",
        json!({"volumeSnapshotContentName": "of-root"}),
    );
    expect(&cluster, OF_CLAIM, 0, &[]);
    assert!(targets(&cluster) == "pvc-root=s-root" && !cluster.changes()[0].contains("any-volume"));
}

#[test]
fn a_vm_is_in_the_way_only_while_it_has_the_volume() {
    let cluster = cluster();
    let spec = json!({"volumes": [{"persistentVolumeClaim": {"claimName": "root"}}]});
    cluster.list("pods", json!([{"metadata": {"annotations": {"kubevirt.io/domain": "web"}}, "spec": spec}]));
    cluster.write("row", r#"{"state": "planned", "node_ids": ["a"]}"#);
    expect(&cluster, &format!("{OF_CLAIM} --dry-run"), 0, &["It is in use by VM web"]);
    expect(&cluster, OF_CLAIM, 1, &["nothing was changed: in use by VM web"]);
    assert_eq!(cluster.changes(), [""; 0]);

    // The VM was started during an interrupted rollback, and waits for it.
    cluster.write("row", r#"{"state": "running"}"#);
    cluster.write("failure", "UNAVAILABLE: no leader");
    expect(&cluster, OF_CLAIM, 1, &["repeat the command to complete it"]);
    assert_eq!(targets(&cluster), "pvc-root=s-root");
}

#[test]
fn the_snapshots_are_listed_oldest_first() {
    let cluster = cluster();
    let snapshot = |name: &str, claim: &str, time: &str| {
        json!({"metadata": {"name": name, "annotations": {"rds.csi.srvlab.io/snapshot-of": claim}},
               "status": {"readyToUse": true, "creationTime": time}})
    };
    cluster.list(
        SNAPSHOTS,
        json!([snapshot("a", "root", "2"), snapshot("b", "root", "1"), snapshot("c", "data", "3")]),
    );
    let (status, output) = cluster.run("rollback pvc root");
    let first_words = Vec::from_iter(output.lines().filter_map(|line| line.split(' ').next()));
    assert_eq!((status, first_words), (0, vec!["SNAPSHOT", "b", "a", "Choose"]));
    expect(&cluster, "rollback vm web", 0, &["The VM web has no VirtualMachineSnapshot"]);
}

/// The last rollback has changed `root`, and a state that has migrated since.
fn with_replaced_data() -> Cluster {
    let cluster = cluster();
    let entry = |(id, claim, rollback, ms): (&str, &str, &str, u64)| {
        json!({"id": id, "kind": "replaced", "former_id": format!("pvc-{claim}"), "rollback_id": rollback, "rollback_volumes": 2,
               "deleted_unix_ms": ms, "names": {"namespace": "shop", "claim": claim}})
    };
    let entries =
        [("pvc-1", "data", "first", 1), ("pvc-2", "root", "last", 3), ("pvc-3", OLD_STATE, "last", 2)];
    cluster.put("trash", json!({"entries": entries.map(entry)}));
    cluster.write("on-call", "cp trash.json trash");
    cluster
}

#[test]
fn an_undoing_takes_exactly_the_claims_of_the_last_rollback() {
    let cluster = with_replaced_data();
    expect(&cluster, UNDO, 0, &["The rollback is undone"]);
    assert_eq!(targets(&cluster), format!("pvc-{STATE}=undo:pvc-3 pvc-root=undo"));

    for (pointer, value, expected) in [
        ("/entries/2/rollback_id", json!("first"), "the trash has the data of only 1"),
        ("/entries/1/early_removal", json!({"reason": "of a guest"}), "because of a guest"),
        ("/entries/1/kind", json!("replacing"), "is not complete"),
        ("/entries/2/names", Value::Null, "the claim of the entry pvc-3 is unknown"),
        ("/problems", json!({"fast": "timed out"}), "the trash of fast is unknown"),
    ] {
        let cluster = with_replaced_data();
        change(&cluster, "trash", pointer, value);
        expect(&cluster, UNDO, 1, &[expected]);
        assert_eq!(cluster.changes(), [""; 0]);
    }

    let cluster = with_replaced_data();
    cluster.write("row", r#"{"state": "unchanged"}"#);
    expect(&cluster, UNDO, 1, &["only a part of the VM's rollback was undone", "for data"]);
    change(&cluster, "trash", "/entries/0/rollback_volumes", json!(1));
    expect(&cluster, UNDO, 0, &["this is done already"]);
    assert_eq!(cluster.changes(), [""; 0]);
}

#[test]
fn an_entry_without_names_is_undone_by_its_volume() {
    let cluster = with_replaced_data();
    change(&cluster, "trash", "/entries/1/names", Value::Null);
    expect(&cluster, UNDO, 0, &[]);
    assert!(targets(&cluster).contains("pvc-root=undo"));
}

#[test]
fn the_state_of_a_successor_comes_back_only_with_its_firmware() {
    for (uuid, entry, code) in [
        ("new", json!("pvc-3"), 1),
        ("new", Value::Null, 1),
        ("new", json!("pvc-0"), 0),
        ("u", json!("pvc-3"), 0),
    ] {
        let cluster = with_replaced_data();
        let annotations = json!({"rds.csi.srvlab.io/replaced-firmware-uuid": uuid, "rds.csi.srvlab.io/replaced-state": entry});
        change(&cluster, "virtualmachines.kubevirt.io/web", "/metadata/annotations", annotations);
        expect(&cluster, UNDO, code, if code == 0 { &[] } else { &["firmware.uuid from u to new"] });
    }
}
