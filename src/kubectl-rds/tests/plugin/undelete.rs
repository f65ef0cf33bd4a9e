//! `kubectl rds undelete`.

use std::time::Duration;
use std::{fs, thread};

use serde_json::{Value, json};

use crate::Cluster;

const DRIVER: &str = "rds.csi.srvlab.io";
const VM: &str = "virtualmachines.kubevirt.io/web";
const MIB: u64 = 1 << 20;
const OWN_CLAIM: &str =
    r#"{"metadata": {"uid": "u"}, "spec": {"volumeName": "pvc-1"}, "status": {"phase": "Bound"}}"#;

/// Kubernetes keeps a created PersistentVolume.
const BINDS: &str = r#"if grep -qs '"volumeHandle":"pvc-1"' created; then
    echo '{"spec": {"claimRef": {"uid": "u"}, "csi": {"volumeHandle": "pvc-1"}}}' >pv_pvc-1.json
fi"#;

/// The claim shop/root is in the trash.
fn with_trash() -> Cluster {
    let cluster = Cluster::new();
    let entry =
        json!({"id": "pvc-1", "names": {"namespace": "shop", "claim": "root"}, "storage_class": "vm"});
    cluster.write("trash", &json!({"entries": [entry]}).to_string());
    cluster.write("on-call", BINDS);
    cluster.write("undelete-volume", r#"{"size_bytes": 1048576, "topology": {"zone": "a"}}"#);
    cluster.set_ctl("cat $3");
    cluster.write("namespace_shop.json", "{}");
    cluster
        .write("storageclass_vm.json", r#"{"provisioner": "rds.csi.srvlab.io", "reclaimPolicy": "Delete"}"#);
    cluster
}

#[test]
fn an_undeletion_changes_nothing_while_something_is_in_its_way() {
    for (file, content, flag, code, expected) in [
        ("other", "", " --dry-run", 0, "shop/root would come back"),
        ("namespace_shop", "", "", 1, "add --create-namespace"),
        ("namespace_shop", r#"{"metadata": {"deletionTimestamp": "t"}}"#, "", 1, "is still being deleted"),
        ("storageclass_vm", "", "", 1, "another one with --class"),
        ("pvc_root", "{}", "", 1, "add --replace"),
        ("pv_pvc-1", r#"{"spec": {"claimRef": {"namespace": "a", "name": "b"}}}"#, "", 1, "to the claim a/b"),
    ] {
        let cluster = with_trash();
        cluster.write(&format!("{file}.json"), content);
        let (status, output) = cluster.run(&format!("undelete shop/root{flag}"));
        assert!(status == code && output.contains(expected), "{output}");
        assert!(cluster.read("created").is_empty() && !cluster.read("calls").contains("undelete-volume"));
    }
}

#[test]
fn an_entry_with_a_field_of_the_wrong_type_is_not_undeleted() {
    let cluster = with_trash();
    cluster.write("trash", &json!({"entries": [{"id": "pvc-1", "mount_options": "noatime"}]}).to_string());
    let (status, output) = cluster.run("undelete pvc-1");
    assert!(
        status == 1 && output.contains("`ctl trash`: .entries[0].mount_options: invalid type"),
        "{output}"
    );
    assert!(!cluster.read("calls").contains("undelete-volume"));
}

#[test]
fn an_interrupted_undeletion_goes_on_and_binds_the_volume_to_the_uid_of_its_claim() {
    let cluster = with_trash();
    cluster.write("after-create", &format!("echo '{OWN_CLAIM}' >pvc_root.json; rm after-create; exit 1"));
    assert_eq!(cluster.run("undelete shop/root").0, 1);
    assert!(
        cluster.read("created").contains(r#""volumeName":"pvc-1""#)
            && !cluster.read("calls").contains("--finish")
    );
    cluster.write("created", "");
    assert_eq!(cluster.run("undelete shop/root").0, 0);
    let created: Value = serde_json::from_str(&cluster.read("created")).unwrap();
    let spec = &created["items"][0]["spec"];
    assert!(spec["claimRef"]["uid"] == "u" && spec["nodeAffinity"].to_string().contains("zone"), "{spec}");
    assert!(cluster.read("calls").contains("--finish"));
}

#[test]
fn the_undeletion_of_a_namespace_waits_for_a_volume_that_is_not_yet_in_the_trash() {
    let cluster = with_trash();
    let volume = |namespace: &str, name: &str, policy: &str| {
        json!({"spec": {"csi": {"driver": "rds.csi.srvlab.io"}, "persistentVolumeReclaimPolicy": policy,
                        "claimRef": {"namespace": namespace, "name": name, "uid": name}}})
    };
    let mut volumes = vec![
        volume("shop", "used", "Delete"),
        volume("shop", "kept", "Retain"),
        volume("other", "gone", "Delete"),
    ];
    cluster.list("later", json!(volumes));
    volumes.push(volume("shop", "root", "Delete"));
    cluster.list("pv", json!(volumes));
    cluster.list("pvc", json!([{"metadata": {"uid": "used"}}]));
    cluster.write("after-create", &format!("echo '{OWN_CLAIM}' >pvc_root.json"));
    cluster.set_ctl("[ -e later.json ] && echo {} || cat $3");
    let (status, output) = thread::scope(|scope| {
        let command = scope.spawn(|| cluster.run("undelete --all -n shop"));
        while cluster.read("calls").matches(" pvc --namespace=shop").count() < 2 && !command.is_finished() {
            thread::sleep(Duration::from_millis(10));
        }
        fs::rename(cluster.0.path().join("later.json"), cluster.0.path().join("pv.json")).unwrap();
        command.join().unwrap()
    });
    assert!(status == 0 && output.contains("not yet in the trash: shop/root\n"), "{output}");
}

#[test]
fn a_claim_that_appears_during_an_undeletion_does_not_get_the_volume() {
    let cluster = with_trash();
    cluster.set_ctl("cat $3; [ $3 = trash ] || echo {} >pvc_root.json");
    let (status, output) = cluster.run("undelete shop/root");
    assert!(
        status == 1 && output.contains("add --replace") && cluster.read("created").is_empty(),
        "{output}"
    );
}

fn entry(id: &str, claim: &str, details: Value) -> Value {
    json!({"id": id, "kind": "volume", "names": {"namespace": "shop", "claim": claim, "vms": ["web"]}, "storage_class": "vm",
           "volume_mode": "Block", "size_bytes": MIB, "left_ms": 1000, "deleted_unix_ms": 1_800_000_000_000_u64,
           "details": details.to_string()})
}

fn of_vm() -> Value {
    json!({"vm": {"name": "web", "firmware_uuid": "old", "firmware_serial": "serial"}})
}

fn with_entries(entries: Value) -> Cluster {
    let cluster = with_trash();
    cluster.write("trash", &json!({"entries": entries}).to_string());
    cluster.write("after-create", &format!("echo '{OWN_CLAIM}' >pvc_root.json"));
    cluster
}

fn succeeds(cluster: &Cluster, line: &str) -> String {
    let (status, output) = cluster.run(line);
    assert_eq!(status, 0, "{output}");
    output
}

fn is_refused(cluster: &Cluster, line: &str, expected: &str) {
    let (status, output) = cluster.run(line);
    assert!(status == 1 && output.contains(expected), "{expected}: {output}");
    assert_eq!(cluster.changes(), [""; 0]);
}

/// A claim that was created again, with the volume `pvc-NAME`.
fn successor(cluster: &Cluster, name: &str) -> Value {
    let volume = format!("pvc-{name}");
    let claim = json!({"metadata": {"name": name, "namespace": "shop", "uid": name}, "status": {"phase": "Bound"},
                       "spec": {"volumeName": volume, "volumeMode": "Block", "storageClassName": "vm",
                                "resources": {"requests": {"storage": "1Mi"}}}});
    cluster.put(&format!("pvc/{name}"), claim.clone());
    let spec = json!({"claimRef": {"uid": name}, "csi": {"driver": DRIVER, "volumeHandle": volume}, "capacity": {"storage": "1Mi"}});
    cluster.put(&format!("pv/{volume}"), json!({"spec": spec}));
    cluster.write("volume", &json!({"size_bytes": MIB}).to_string());
    cluster.write("rollback", r#"{"volumes": [{"kept_entry_id": "pvc-kept"}]}"#);
    claim
}

fn vm(uuid: &str, created: &str) -> Value {
    let spec = json!({"domain": {"firmware": {"uuid": uuid}}, "volumes": [{"dataVolume": {"name": "root"}}]});
    json!({"metadata": {"name": "web", "creationTimestamp": created}, "spec": {"template": {"spec": spec}}})
}

#[test]
fn a_claim_comes_back_as_its_manifest_has_it_and_counts_as_filled() {
    let mut details = of_vm();
    let source = json!({"apiGroup": "cdi.kubevirt.io", "kind": "VolumeCloneSource", "name": "golden"});
    details["labels"] = json!({"app": "web"});
    details["annotations"] = json!({"team": "a", "k8s.io/CloneRequest": "images/golden",
        "cdi.kubevirt.io/storage.pod.phase": "Running", "cdi.kubevirt.io/storage.checkpoint.current": "1"});
    (details["requested"], details["attributes_class"]) = (json!("1M"), json!("slow"));
    (details["data_source"], details["data_source_ref"]) = (source.clone(), source.clone());
    let cluster = with_entries(json!([entry("pvc-1", "root", details)]));
    let output = succeeds(&cluster, "undelete shop/web");
    assert!(output.contains("UUID old and serial serial; set that in its manifest"), "{output}");
    expect_changes(
        &cluster,
        &["undelete-volume", "--field-manager=rds-csi", "managedFields", "create", "--finish"],
    );
    let claim = &cluster.created()[0];
    let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
    assert_eq!(metadata["labels"], json!({"app": "web"}));
    let annotations = json!({
        "team": "a",
        "k8s.io/CloneRequest": "images/golden",
        "k8s.io/CloneOf": "true",
        "cdi.kubevirt.io/clonePhase": "Succeeded",
        "cdi.kubevirt.io/storage.pod.phase": "Succeeded",
        "cdi.kubevirt.io/storage.populatedFor": "root",
        "rds.csi.srvlab.io/vm-identity": of_vm()["vm"].to_string(),
    });
    assert_eq!(metadata["annotations"], annotations);
    assert!(spec["dataSource"] == source && spec["dataSourceRef"] == source, "{spec}");
    assert!(spec["resources"]["requests"]["storage"] == "1M" && spec["volumeAttributesClassName"] == "slow");
}

#[test]
fn a_copy_under_another_name_belongs_to_no_vm_and_requests_no_more_than_it_has() {
    let mut details = of_vm();
    (details["labels"], details["requested"]) = (json!({"persistent-state-for": "web"}), json!("2Mi"));
    let cluster = with_entries(json!([entry("pvc-1", "persistent-state-for-web-a", details)]));
    succeeds(&cluster, "undelete pvc-1 --to-name root");
    let claim = &cluster.created()[0];
    assert!(
        !claim.to_string().contains("web") && claim["spec"]["resources"]["requests"]["storage"] == "1024Ki",
        "{claim}"
    );
}

#[test]
fn what_was_removed_early_is_named_and_holds_up_no_other_claim() {
    let mut lost = entry("pvc-2", "data", json!({}));
    lost["early_removal"] = json!({"reason": "a guest needed the room"});
    let (status, output) =
        with_entries(json!([entry("pvc-1", "root", json!({})), lost])).run("undelete shop/web");
    assert!(status == 1 && output.contains("shop/root is back"), "{output}");
    assert!(
        output.contains("shop/data: its data was removed") && output.contains("a guest needed"),
        "{output}"
    );
}

#[test]
fn a_vm_gets_no_claim_while_one_of_its_volumes_cannot_come_back() {
    let state = entry("pvc-2", "persistent-state-for-web-a", json!({}));
    let cluster = with_entries(json!([entry("pvc-1", "root", json!({})), state]));
    cluster.set_ctl("[ $3$5 != undelete-volumepvc-2 ] && cat $3");
    let (status, output) = cluster.run("undelete shop/web");
    assert!(status == 1 && output.contains("shop/root: its VM would start without"), "{output}");
    expect_changes(&cluster, &["undelete-volume default pvc-2", "undelete-volume default pvc-1"]);
}

/// The VM has a state, and the trash has another one, and the VM's disk.
fn with_two_states(uuid: &str, created: &str) -> Cluster {
    let old = entry("pvc-2", "persistent-state-for-web-a", of_vm());
    let cluster = with_entries(json!([entry("pvc-1", "root", of_vm()), old]));
    let mut state = successor(&cluster, "persistent-state-for-web-b");
    state["metadata"]["labels"] = json!({"persistent-state-for": "web"});
    cluster.list("pvc", json!([state]));
    cluster.put(VM, vm(uuid, created));
    cluster
}

#[test]
fn a_vm_that_has_migrated_keeps_its_state() {
    for has_successor in [false, true] {
        let cluster = with_two_states("old", "2020-01-01T00:00:00Z");
        if has_successor {
            successor(&cluster, "root");
        }
        let output = succeeds(&cluster, "undelete shop/web --replace");
        assert!(
            output.contains("has a later TPM and EFI state") && output.contains("shop/root is back"),
            "{output}"
        );
        assert!(!cluster.changes().concat().contains("pvc-2"), "{:?}", cluster.changes());
    }
}

#[test]
fn a_vm_that_was_created_again_gets_its_firmware_and_then_all_its_data_at_once() {
    for uuid in ["new", "old"] {
        let cluster = with_two_states(uuid, "2030-01-01T00:00:00Z");
        successor(&cluster, "root");
        cluster.write("rollback", r#"{"volumes": [{}, {}]}"#);
        is_refused(&cluster, "undelete shop/web", "add --replace");
        succeeds(&cluster, "undelete shop/web --replace --dry-run");
        assert_eq!(cluster.changes(), [""; 0]);
        succeeds(&cluster, "undelete shop/web --replace");
        let changes = cluster.changes();
        assert_eq!(
            changes[0].contains(r#""firmware":{"serial":"serial","uuid":"old"}"#),
            uuid == "new",
            "{changes:?}"
        );
        assert_eq!(changes[0].contains(r#"replaced-firmware-uuid":"new""#), uuid == "new");
        let last = changes.last().unwrap();
        assert!(
            last.contains("pvc-persistent-state-for-web-b=pvc-2") && last.contains("pvc-root=pvc-1"),
            "{last}"
        );
        assert_eq!(cluster.read("created"), "");
    }
}

#[test]
fn a_successor_that_cannot_take_the_data_is_left_as_it_is() {
    type Obstacle = fn(&Cluster, &mut Value);
    let obstacles: [(Obstacle, &str); 7] = [
        (|_, claim| claim["spec"]["volumeMode"] = json!("Filesystem"), "lacks the volumeMode Block"),
        (
            |_, claim| claim["metadata"]["annotations"] = json!({"k8s.io/CloneRequest": "a/b"}),
            "CDI is still filling",
        ),
        (|cluster, _| cluster.put("pv/pvc-root", json!({})), "not bound to a volume of"),
        (
            |_, claim| {
                claim["spec"] = json!({"volumeMode": "Block", "resources": {"requests": {"storage": "2Mi"}}})
            },
            "it requests 2Mi",
        ),
        (
            |cluster, _| cluster.write("rollback", r#"{"volumes": [{"node_ids": ["a"]}]}"#),
            "in use by pod reader",
        ),
        (|cluster, _| cluster.write("volume", r#"{"appliance": "other"}"#), "in use by pod reader"),
        (
            |cluster, _| cluster.put("virtualmachineinstances.kubevirt.io/web", json!({})),
            "is started, with another firmware",
        ),
    ];
    for (obstacle, expected) in obstacles {
        let cluster = with_entries(json!([entry("pvc-1", "root", of_vm())]));
        let mut claim = successor(&cluster, "root");
        let spec = json!({"volumes": [{"persistentVolumeClaim": {"claimName": "root"}}]});
        cluster.list("pods", json!([{"metadata": {"name": "reader"}, "spec": spec}]));
        cluster.put(VM, vm("new", ""));
        obstacle(&cluster, &mut claim);
        cluster.put("pvc/root", claim);
        is_refused(&cluster, "undelete shop/root --replace", expected);
    }
}

#[test]
fn a_pending_successor_is_reserved_before_its_volume_appears() {
    let cluster = with_entries(json!([entry("pvc-1", "root", json!({}))]));
    let mut claim = successor(&cluster, "root");
    claim["spec"]["dataSourceRef"] = json!({"apiGroup": "cdi.kubevirt.io", "kind": "VolumeImportSource"});
    claim["spec"]["volumeName"] = json!("pvc-1");
    cluster.put("reserved", claim.clone());
    claim["spec"]["volumeName"] = json!("");
    cluster.put("pvc/root", claim);
    cluster.write("after-create", "");
    cluster.write("on-call", &format!("{BINDS}\n[ $1 != patch ] || cp reserved.json pvc_root.json"));
    succeeds(&cluster, "undelete shop/root --replace");
    let steps = [
        "undelete-volume",
        r#""uid":"root"},"spec":{"volumeName":"pvc-1"}"#,
        "create",
        "delete pvc/prime-root",
        "--finish",
    ];
    expect_changes(&cluster, &steps);
    assert_eq!(cluster.created()[0]["spec"]["claimRef"]["uid"], "root");
}

fn expect_changes(cluster: &Cluster, parts: &[&str]) {
    let changes = cluster.changes();
    assert!(changes.len() == parts.len(), "{changes:#?}");
    assert!(changes.iter().zip(parts).all(|(change, part)| change.contains(part)), "{changes:#?}");
}

/// Plays Kubernetes for the exchange of the PersistentVolume pvc-root.
const SWAPS: &str = r#"case $* in
patch*finalizers*) rm pv_pvc-root.json; sed -i s/Bound/Lost/ pvc_root.json ;;
esac"#;
const AFTER_SWAP_CREATE: &str = r#"if grep -q '"volumeHandle":"pvc-1"' created; then
    echo '{"spec": {"csi": {"volumeHandle": "pvc-1"}}}' >pv_pvc-root.json; sed -i s/Lost/Bound/ pvc_root.json
fi
echo '{"metadata": {"uid": "keeper"}, "spec": {"volumeName": "replaced-by-pvc-1"}}' >pvc_replaced-root-1.json"#;

#[test]
fn a_successor_that_is_smaller_or_elsewhere_loses_its_volume_only_after_that_has_another_claim() {
    for volume in [json!({"size_bytes": MIB - 1}), json!({"size_bytes": MIB, "appliance": "other"})] {
        let cluster = with_entries(json!([entry("pvc-1", "root", json!({}))]));
        successor(&cluster, "root");
        cluster.write("volume", &volume.to_string());
        cluster.write("on-call", SWAPS);
        cluster.write("after-create", AFTER_SWAP_CREATE);
        assert!(
            succeeds(&cluster, "undelete shop/root --replace").contains("kept as the claim replaced-root-1")
        );
        let steps = [
            "undelete-volume",
            "create",
            "create",
            "Retain",
            "delete pv/pvc-root",
            "finalizers",
            "Delete",
            "create",
            "--finish",
        ];
        expect_changes(&cluster, &steps);
        let facts = |pv: &Value| {
            json!([pv["metadata"]["name"], pv["spec"]["csi"]["volumeHandle"], pv["spec"]["claimRef"]["uid"]])
        };
        let volumes = Value::from_iter(cluster.created()[1..].iter().map(facts));
        assert_eq!(
            volumes,
            json!([["replaced-by-pvc-1", "pvc-root", "keeper"], ["pvc-root", "pvc-1", "root"]])
        );
    }
}

#[test]
fn an_interrupted_exchange_goes_on_and_only_for_its_claim() {
    let mut half = entry("pvc-1", "root", json!({}));
    half["left_ms"] = Value::Null;
    let cluster = with_entries(json!([half]));
    let mut claim = successor(&cluster, "root");
    claim["status"]["phase"] = json!("Lost");
    cluster.put("pvc/root", claim);
    cluster.write("pv_pvc-root.json", "");
    cluster.put(
        "pv/replaced-by-pvc-1",
        json!({"spec": {"claimRef": {"namespace": "shop", "name": "replaced-root-1"}}}),
    );
    cluster.write("after-create", AFTER_SWAP_CREATE);
    is_refused(&cluster, "undelete pvc-1 --to-name twin", "repeat that command");
    succeeds(&cluster, "undelete shop/root --replace");
    expect_changes(&cluster, &["undelete-volume", "patch pv/replaced-by-pvc-1", "create", "--finish"]);
}

#[test]
fn a_snapshot_comes_back_under_its_name_unless_that_is_taken() {
    let mut snapshot = entry("pvc-7", "root", json!({"labels": {"app": "web"}}));
    (snapshot["kind"], snapshot["former_id"]) = (json!("snapshot"), json!("pvc-0"));
    snapshot["snapshot_names"] = json!({"namespace": "shop", "name": "monday"});
    snapshot["label"] = json!(json!({"snapshots": {"pvc-0": {"class": "kept"}}}).to_string());
    let cluster = with_entries(json!([snapshot]));
    let file = "volumesnapshots.snapshot.storage.k8s.io_monday.json";
    cluster.write(file, "{}");
    is_refused(&cluster, "undelete shop/monday", "a VolumeSnapshot of that name exists");

    cluster.write(file, "");
    cluster.write("undelete-snapshot", r#"{"snapshot_id": "snapshot-7"}"#);
    cluster.put(
        "volumesnapshotclasses.snapshot.storage.k8s.io/kept",
        json!({"driver": DRIVER, "deletionPolicy": "Delete"}),
    );
    let own =
        json!({"metadata": {"uid": "s"}, "spec": {"source": {"volumeSnapshotContentName": "snapcontent-7"}}});
    cluster.write("after-create", &format!("echo '{own}' >{file}"));
    succeeds(&cluster, "undelete shop/monday");
    expect_changes(&cluster, &["undelete-snapshot default pvc-7", "create", "create", "--finish"]);
    let [snapshot, content] = &cluster.created()[..] else { panic!() };
    let metadata = json!({"namespace": "shop", "name": "monday", "labels": {"app": "web"},
                          "annotations": {"rds.csi.srvlab.io/snapshot-of": "root"}});
    assert_eq!(snapshot["metadata"], metadata);
    let spec = &content["spec"];
    assert!(
        spec["source"]["snapshotHandle"] == "snapshot-7" && spec["volumeSnapshotRef"]["uid"] == "s",
        "{spec}"
    );
    assert!(spec["deletionPolicy"] == "Delete" && spec["sourceVolumeMode"] == "Block", "{spec}");
}
