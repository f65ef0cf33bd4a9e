//! What is known of a claim and its VM when the volume is deleted, and the notes on PersistentVolumes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use observer::{Answer, Health, Index, Kind, UnknownReason};
use serde_json::{Value, json};
use testkit::objects::{bound_claim, launcher, vmi};
use types::{TrashDetails, VM_STATE_LABEL, VmIdentity, VolumeId};

use crate::cluster::Cluster;
use crate::server::client;
use crate::watching::Fixture;

const VOLUMES: &str = "/api/v1/persistentvolumes";

/// Its volume has its name.
pub(crate) fn claim(name: &str, labels: Value) -> [Value; 2] {
    let [volume, mut claim] = bound_claim(name, name);
    claim["metadata"]["labels"] = labels;
    [volume, claim]
}

pub(crate) fn vm(firmware: Value, disk: &str) -> Value {
    let volumes = json!([{"name": "disk", "dataVolume": {"name": disk}}]);
    json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachine", "metadata": {"namespace": "vms", "name": "web"},
           "spec": {"template": {"spec": {"domain": {"firmware": firmware, "memory": {"guest": 1024}}, "volumes": volumes}}}})
}

fn vm_with(uuid: &str) -> Value {
    vm(json!({"uuid": uuid, "serial": "serial"}), "root")
}

fn identity(uuid: &str) -> Option<VmIdentity> {
    let (firmware_uuid, firmware_serial) = (Some(uuid.to_owned()), Some("serial".to_owned()));
    Some(VmIdentity { name: "web".to_owned(), firmware_uuid, firmware_serial })
}

fn details(index: &Index, volume: &str) -> Option<TrashDetails> {
    let found = index.claim_details(&VolumeId::parse(volume).unwrap()).known()?;
    let details: TrashDetails = serde_json::from_str(&found.json).unwrap();
    assert_eq!(found.vm, details.vm.as_ref().map(|vm| format!("vms/{}", vm.name)));
    assert_eq!(found.is_superseded, details.is_superseded);
    Some(details)
}

impl Fixture {
    pub(crate) async fn with(objects: &[&[Value]]) -> Self {
        Self::ready_with(&Cluster { objects: objects.concat() }).await
    }

    fn details(&self, volume: &str) -> TrashDetails {
        details(&self.observer.index(), volume).unwrap()
    }

    /// Waits until the observer has seen it.
    pub(crate) async fn delete(&self, kind: Kind, object: &Value) {
        let count = self.observer.index().facts_of(kind);
        self.server.delete(object.clone());
        self.until(|index| index.facts_of(kind) < count).await;
    }

    async fn create(&self, kind: Kind, object: &Value) {
        let count = self.observer.index().facts_of(kind);
        self.server.put([object.clone()]);
        self.until(|index| index.facts_of(kind) > count).await;
    }

    fn keep_notes(&self, leads: impl Fn() -> bool + Send + Sync + 'static) {
        let (observer, client) = (self.observer.clone(), client(&self.server));
        tokio::spawn(async move { observer.keep_notes(&client, leads).await });
    }

    async fn until_noted(&self, text: &str) {
        self.server.until(|scene| json!(scene.of_path(VOLUMES)).to_string().contains(text)).await;
    }
}

#[tokio::test]
async fn a_deleted_claim_and_its_stopped_vm_are_remembered() {
    let [volume, mut root] = claim("root", json!({"app": "shop"}));
    root["metadata"]["annotations"] = json!({"owner": "ada", "pv.kubernetes.io/bind-completed": "yes"});
    let source = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"});
    root["spec"] = json!({"resources": {"requests": {"storage": "100M"}}, "dataSource": source, "dataSourceRef": source,
                          "volumeAttributesClassName": "slow"});
    let fixture = Fixture::with(&[&[volume, root.clone(), vm_with("first")]]).await;
    fixture.delete(Kind::Vm, &vm_with("first")).await;
    fixture.delete(Kind::Claim, &root).await;
    let expected = json!({"labels": {"app": "shop"}, "annotations": {"owner": "ada"}, "requested": "100M",
        "data_source": source, "data_source_ref": source, "attributes_class": "slow", "vm": identity("first")});
    assert_eq!(json!(fixture.details("root")), expected);
}

#[tokio::test]
async fn a_successor_does_not_lend_its_identity_or_its_labels() {
    let [volume, mut root] = claim("root", json!({"age": "old"}));
    let fixture = Fixture::with(&[&[volume, root.clone(), vm_with("first")]]).await;
    fixture.delete(Kind::Vm, &vm_with("first")).await;
    root["metadata"]["deletionTimestamp"] = json!("2027-01-01T00:00:00Z");
    root["metadata"]["labels"]["seen"] = json!("yes");
    fixture.server.put([root.clone()]);
    fixture.until(|index| details(index, "root").unwrap().labels.len() == 2).await;
    fixture.create(Kind::Vm, &vm_with("second")).await;
    assert_eq!(fixture.details("root").vm, identity("first"));

    fixture.delete(Kind::Claim, &root).await;
    let [_, mut successor] = claim("root", json!({"age": "new"}));
    successor["metadata"]["uid"] = json!("successor");
    fixture.create(Kind::Claim, &successor).await;
    let found = fixture.details("root");
    assert_eq!((found.vm, found.labels["age"].as_str()), (identity("first"), "old"));
}

#[tokio::test]
async fn a_successor_that_is_seen_before_the_claims_deletion_counts_only_once_it_has_run() {
    let ([volume, root], data) = (claim("root", json!({})), claim("data", json!({VM_STATE_LABEL: "web"})));
    let fixture = Fixture::with(&[&[volume, root.clone(), vm_with("first")], &data]).await;
    fixture.delete(Kind::Vm, &vm_with("first")).await;
    fixture.create(Kind::Vm, &vm_with("second")).await;
    fixture.delete(Kind::Claim, &root).await;
    assert_eq!(fixture.details("root").vm, identity("first"));
    assert_eq!(fixture.details("data").vm, identity("first"));
    fixture.create(Kind::Vmi, &vmi("web", "a", "1Gi", &[])).await;
    assert_eq!(fixture.details("data").vm, identity("second"));
}

#[tokio::test]
async fn a_new_claim_without_details_does_not_inherit_the_note_of_the_previous_one() {
    let [mut volume, mut root] = claim("root", json!({}));
    volume["metadata"]["annotations"] = json!({
        "rds.csi.srvlab.io/claim-use": r#"{"uid":"previous"}"#,
        "rds.csi.srvlab.io/claim-details": r#"{"labels":{"of":"previous"}}"#,
    });
    root["metadata"]["annotations"] = json!({"volume.kubernetes.io/storage-provisioner": "other"});
    let fixture = Fixture::with(&[&[volume, root]]).await;
    fixture.keep_notes(|| true);
    fixture.until_noted(r#"{\"uid\":\"uid-of-root"#).await;
    assert_eq!(json!(fixture.restarted().await.details("root")), json!({"is_partial": true}));
}

#[tokio::test]
async fn a_migration_supersedes_the_state_that_the_vm_has_left() {
    let is_state = json!({VM_STATE_LABEL: "web"});
    let state = |age: &str, labels: &Value| claim(&format!("persistent-state-for-web-{age}"), labels.clone());
    let (old, failed) = (state("old", &is_state), state("failed", &json!({})));
    let target = launcher("target", "web", "b", &["persistent-state-for-web-failed"]);
    // Before KubeVirt 1.6, only the VMI has the UUID.
    let mut running = vmi("web", "a", "1Gi", &[]);
    running["spec"]["domain"]["firmware"] = json!({"uuid": "first", "serial": "serial"});
    let fixture =
        Fixture::with(&[&old, &failed, &[running.clone(), vm(Value::Null, "root"), target.clone()]]).await;
    fixture.delete(Kind::Pod, &target).await;
    fixture.delete(Kind::Claim, &failed[1]).await;

    let mut new = state("new", &is_state);
    new[1]["metadata"]["creationTimestamp"] = json!("2027-01-01T00:00:00Z");
    fixture.create(Kind::PersistentVolume, &new[0]).await;
    fixture.create(Kind::Claim, &new[1]).await;
    assert!(
        fixture.details("persistent-state-for-web-old").is_superseded,
        "also before its deletion is seen"
    );
    fixture.delete(Kind::Vmi, &running).await;
    // In either order, the newer one is the VM's last state.
    let other = fixture.restarted().await;
    other.delete(Kind::Claim, &new[1]).await;
    assert!(!other.details("persistent-state-for-web-new").is_superseded);
    fixture.until(|index| index.facts_of(Kind::Claim) == 1).await;
    fixture.create(Kind::Claim, &new[1]).await;
    fixture.delete(Kind::Claim, &old[1]).await;
    fixture.delete(Kind::Claim, &new[1]).await;
    for (age, is_superseded) in [("failed", true), ("old", true), ("new", false)] {
        let found = fixture.details(&format!("persistent-state-for-web-{age}"));
        assert_eq!((found.vm, found.is_superseded), (identity("first"), is_superseded), "{age}");
    }
}

#[tokio::test]
async fn the_leaders_note_serves_a_controller_that_starts_after_the_deletion() {
    let [volume, mut root] = claim("root", json!({"version": "one"}));
    let fixture = Fixture::with(&[&[volume, root.clone(), vm_with("first")]]).await;
    fixture.server.refuse_writes(1);
    fixture.keep_notes(|| true);
    fixture.until_noted("one").await;
    fixture.delete(Kind::Vm, &vm_with("first")).await;
    root["metadata"]["labels"]["version"] = json!("two");
    fixture.server.put([root.clone()]);
    fixture.until_noted("two").await;
    assert_eq!(fixture.restarted().await.details("root").vm, identity("first"), "the claim outlives its VM");
    fixture.delete(Kind::Claim, &root).await;

    let found = fixture.restarted().await.details("root");
    assert_eq!((found.vm, found.labels["version"].as_str()), (identity("first"), "two"));
}

#[tokio::test]
async fn only_the_leader_writes_and_only_what_has_changed() {
    let fixture = Fixture::with(&[&claim("a", json!({})), &claim("b", json!({}))]).await;
    let (leads, asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let (is_leader, count, server) = (leads.clone(), asked.clone(), fixture.server.clone());
    fixture.keep_notes(move || {
        // The scene wakes the test.
        server.scene(|_| count.fetch_add(1, Ordering::SeqCst));
        is_leader.load(Ordering::SeqCst)
    });
    let versions = |volume: &str| {
        let history = fixture.server.scene(|scene| scene.history(VOLUMES));
        history.iter().filter(|it| it["metadata"]["name"] == format!("pv-of-{volume}")).count()
    };
    fixture.server.until(|_| asked.load(Ordering::SeqCst) >= 3).await;
    assert_eq!(versions("a"), 1);

    leads.store(true, Ordering::SeqCst);
    fixture.server.until(|scene| scene.history(VOLUMES).len() == 4).await;
    // The watch shows the notes before it shows this volume.
    fixture.create(Kind::PersistentVolume, &claim("c", json!({}))[0]).await;
    let before = versions("a");
    fixture.server.put([claim("b", json!({"changed": "yes"}))[1].clone()]);
    fixture.until_noted("changed").await;
    assert_eq!(versions("a"), before);
}

#[tokio::test]
async fn the_note_of_another_claim_is_ignored() {
    let [mut volume, _] = claim("root", json!({}));
    volume["metadata"]["annotations"] = json!({
        "rds.csi.srvlab.io/claim-use": r#"{"uid":"uid-of-root","vm":{"name":"web"},"is_superseded":true}"#,
        "rds.csi.srvlab.io/claim-details": r#"{"requested":"1Gi"}"#,
    });
    let index = |volume: &Value| Cluster { objects: vec![volume.clone()] }.index(std::time::Instant::now());
    let found = details(&index(&volume), "root").unwrap();
    assert_eq!(json!(found), json!({"requested": "1Gi", "vm": {"name": "web"}, "is_superseded": true}));

    let mut starting = index(&volume);
    starting.set_health(Kind::Claim, Health::NotListed);
    let answer = starting.claim_details(&VolumeId::parse("root").unwrap());
    assert_eq!(answer, Answer::Unknown(UnknownReason::NotListed(Kind::Claim)));

    volume["spec"]["claimRef"]["uid"] = json!("another");
    assert_eq!(details(&index(&volume), "root"), None);
}

#[test]
fn large_details_make_way_before_a_claim_becomes_unknown() {
    let large = |number: usize| {
        let mut pair = claim(&format!("c{number}"), json!({}));
        pair[1]["metadata"]["annotations"] = json!({"large": "x".repeat(14_000)});
        pair
    };
    let index = Cluster { objects: (0..2_000).flat_map(large).collect() }.index(std::time::Instant::now());
    assert_eq!(index.facts_of(Kind::Claim), 2_000);
    assert_eq!(
        [0, 1_999].map(|number| details(&index, &format!("c{number}")).unwrap().is_partial),
        [false, true]
    );
}
