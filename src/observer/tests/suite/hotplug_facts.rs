//! The webhook collects the right facts: each change of the cluster leads to its row of the guard's table.

use observer::hotplug::{Reason, Settings, WAITING_READY_LIMIT};
use observer::{DELETE_PATH, WebhookOutcome, WebhookSettings};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::webhook::{LONG_HOLD, NEW_POD, OLD_POD, WebhookFixture, delete_review, settings};

const VMI: &str = "VirtualMachineInstance";
const VMIM: &str = "VirtualMachineInstanceMigration";
const LAUNCHER: &str = "virt-launcher-db-7xq2m";
const DATA_PV: &str = "pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff100";
const LOGS_PV: &str = "pvc-0b4fb0c0-5f5a-4a53-a6d8-2f6f4b1ff101";
const DELETED_AT: &str = "2026-11-20T09:00:00Z";
const MIGRATION: &str = "66666666-0000-4000-8000-000000000101";

fn base() -> Cluster {
    Cluster::hotplugging()
}

fn deleted(kind: &str, name: &str) -> Cluster {
    base().set(kind, name, "/metadata/deletionTimestamp", json!(DELETED_AT))
}

/// The VM runs on worker-b; its old pod is on worker-a.
fn migrated() -> Cluster {
    base().set(VMI, "db", "/status/nodeName", json!("worker-b"))
}

fn migration(phase: &str) -> Value {
    json!({"apiVersion": "kubevirt.io/v1", "kind": VMIM,
           "metadata": {"name": "db-migration", "namespace": "vms", "uid": MIGRATION},
           "spec": {"vmiName": "db"}, "status": {"phase": phase}})
}

/// The VM runs on worker-b and has a migration back to worker-a in this phase. Only `value`, at `pointer` in
/// `object`, shows the target.
fn migrating_back(phase: &str, object: (&str, &str), pointer: &str, value: Value) -> Cluster {
    migrated().with(migration(phase)).set(object.0, object.1, pointer, value)
}

fn without_new_pod(cluster: Cluster) -> Cluster {
    cluster.without("Pod", NEW_POD)
}

async fn reason(cluster: &Cluster, settings: WebhookSettings) -> Reason {
    let fixture = WebhookFixture::shown(cluster, settings).await;
    let mut review = delete_review();
    review["request"]["oldObject"] = cluster.find("Pod", OLD_POD).clone();
    let _ = fixture.review(DELETE_PATH, &review).await;
    match fixture.counted()[0] {
        WebhookOutcome::Decided(reason) => reason,
        other @ (WebhookOutcome::Released(_) | WebhookOutcome::Mutated) => panic!("{other:?}"),
    }
}

async fn expect(case: &str, cluster: Cluster, expected: Reason) {
    assert_eq!(reason(&cluster, settings(LONG_HOLD)).await, expected, "{case}");
}

#[tokio::test]
async fn facts_about_the_pod_its_namespace_and_its_owner() {
    expect("as recorded", base(), Reason::LastHolder).await;
    expect("terminating", deleted("Pod", OLD_POD), Reason::NotRunning).await;
    let pending = base().set("Pod", OLD_POD, "/status/phase", json!("Pending"));
    expect("pending", pending, Reason::NotRunning).await;
    let trigger = json!({"kubevirt.io/ephemeral-provisioning": "true"});
    let trigger = base().set("Pod", OLD_POD, "/metadata/annotations", trigger);
    expect("trigger", trigger, Reason::TriggerPod).await;
    expect("namespace", deleted("Namespace", "vms"), Reason::NamespaceGone).await;
    expect("no namespace", base().without("Namespace", "vms"), Reason::NamespaceGone).await;
    expect("owner", base().without("Pod", LAUNCHER), Reason::OwnerGone).await;
    expect("owner is terminating", deleted("Pod", LAUNCHER), Reason::OwnerGone).await;
    let ended = base().set("Pod", LAUNCHER, "/status/phase", json!("Failed"));
    expect("owner ended", ended, Reason::OwnerGone).await;
    let other = base().set("Pod", LAUNCHER, "/metadata/uid", json!("another"));
    expect("another pod with the owner's name", other, Reason::OwnerGone).await;
    let none = base().set("Pod", OLD_POD, "/metadata/ownerReferences", json!([]));
    expect("no owner", none, Reason::OwnerGone).await;
}

#[tokio::test]
async fn facts_about_the_vmi_and_its_node() {
    expect("no VMI", base().without(VMI, "db"), Reason::VmiFinal).await;
    expect("VMI is being deleted", deleted(VMI, "db"), Reason::VmiFinal).await;
    let restarted = base().set(VMI, "db", "/metadata/uid", json!("another"));
    expect("another VMI with the same name", restarted, Reason::VmiFinal).await;
    let ended = base().set(VMI, "db", "/status/phase", json!("Succeeded"));
    expect("VMI ended", ended, Reason::VmiFinal).await;

    expect("migrated", migrated(), Reason::MigratedAway).await;
    let queued = migrated().with(migration("Pending"));
    expect("migrated, with another migration queued", queued, Reason::MigratedAway).await;
    let state = json!({"migrationUid": MIGRATION, "sourceNode": "worker-b", "targetNode": "worker-a"});
    let in_vmi = ((VMI, "db"), "/status/migrationState");
    let in_vmim = ((VMIM, "db-migration"), "/status/migrationState");
    let in_pod = (("Pod", LAUNCHER), "/metadata/labels");
    let labels = json!({"kubevirt.io": "virt-launcher", "kubevirt.io/migrationJobUID": MIGRATION});
    for ((object, pointer), value) in [(in_vmi, &state), (in_vmim, &state), (in_pod, &labels)] {
        let running = migrating_back("Running", object, pointer, value.clone());
        expect(&format!("migrating back, target in {}", object.0), running, Reason::LastHolder).await;
        let ended = migrating_back("Succeeded", object, pointer, value.clone());
        expect(&format!("migration back ended, target in {}", object.0), ended, Reason::MigratedAway).await;
    }
    // Until the hand-off the VMI has the previous migration.
    let previous = json!({"migrationUid": "another", "targetNode": "worker-a"});
    let previous = migrating_back("Scheduling", in_vmi.0, in_vmi.1, previous);
    expect("target of the previous migration", previous, Reason::MigratedAway).await;

    expect("no node", base().without("Node", "worker-a"), Reason::NodeGone).await;
    let taint = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
    expect("out of service", base().set("Node", "worker-a", "/spec/taints", taint), Reason::NodeGone).await;
}

#[tokio::test]
async fn facts_about_the_volumes_and_their_claims() {
    let others = [DATA_PV, LOGS_PV].into_iter().fold(base(), |cluster, volume| {
        cluster.set("PersistentVolume", volume, "/spec/csi/driver", json!("other.csi.example.com"))
    });
    expect("volumes of another driver", others, Reason::NothingInUse).await;
    let recreated = ["db-data", "db-logs"].into_iter().fold(base(), |cluster, claim| {
        cluster.set("PersistentVolumeClaim", claim, "/metadata/uid", json!("another"))
    });
    expect("claims that were created again", recreated, Reason::NothingInUse).await;
    let unused = base().set(VMI, "db", "/status/volumeStatus", json!([]));
    expect("not in use", unused, Reason::NothingInUse).await;

    // virt-handler may be mounting the volume through this pod, or through another one.
    for (pod, expected) in [(OLD_POD, Reason::LastHolder), (NEW_POD, Reason::NothingInUse)] {
        let uid = base().find("Pod", pod)["metadata"]["uid"].clone();
        let status =
            json!({"name": "data", "phase": "AttachedToNode", "hotplugVolume": {"attachPodUID": uid}});
        let attached = base().set(VMI, "db", "/status/volumeStatus", json!([status]));
        expect(&format!("attached through {pod}"), attached, expected).await;
    }

    let dumped = |volume: &str| json!({"name": volume, "memoryDump": {"claimName": format!("db-{volume}")}});
    let dumps = base().set(VMI, "db", "/spec/volumes", json!([dumped("data"), dumped("logs")]));
    expect("memory dumps", dumps, Reason::NothingInUse).await;
    let utility = |volume: &str| json!({"name": volume, "claimName": format!("db-{volume}")});
    let utilities = base().set(VMI, "db", "/spec/volumes", json!([])).set(
        VMI,
        "db",
        "/spec/utilityVolumes",
        json!([utility("data"), utility("logs")]),
    );
    expect("utility volumes", utilities, Reason::NothingInUse).await;
}

#[tokio::test]
async fn facts_about_the_other_pods_of_the_vmi() {
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let devices = json!([{"name": "logs", "devicePath": "/path/logs"}]);
    let covered = base().set("Pod", NEW_POD, "/spec/containers/0/volumeMounts", mounts).set(
        "Pod",
        NEW_POD,
        "/spec/containers/0/volumeDevices",
        devices,
    );
    expect("a mount and a device", covered.clone(), Reason::Covered).await;
    let unready = covered.clone().set("Pod", NEW_POD, "/status/containerStatuses/0/ready", json!(false));
    expect("not ready", unready, Reason::LastHolder).await;
    let no_status = covered.clone().set("Pod", NEW_POD, "/status/containerStatuses", json!([]));
    expect("no container status", no_status, Reason::LastHolder).await;
    let terminating = covered.clone().set("Pod", NEW_POD, "/metadata/deletionTimestamp", json!(DELETED_AT));
    expect("terminating", terminating, Reason::LastHolder).await;
    let elsewhere = covered.clone().set("Pod", NEW_POD, "/spec/nodeName", json!("worker-b"));
    expect("on another node", elsewhere, Reason::LastHolder).await;
    let other_owner =
        json!([{"apiVersion": "v1", "kind": "Pod", "name": "virt-launcher-web", "uid": "another"}]);
    let of_other_vmi = covered.clone().set("Pod", NEW_POD, "/metadata/ownerReferences", other_owner);
    expect("pod of another VMI", of_other_vmi, Reason::LastHolder).await;

    let strict = || WebhookSettings {
        guard: Settings { strict: true, max_hold: LONG_HOLD, waiting_ready_limit: WAITING_READY_LIMIT },
        ..settings(LONG_HOLD)
    };
    assert_eq!(
        reason(&covered, strict()).await,
        Reason::WaitingReady,
        "the volumes are Ready for the old pod"
    );
    let new_uid = covered.find("Pod", NEW_POD)["metadata"]["uid"].clone();
    let ready = |volume: &str| json!({"name": volume, "target": "sdx", "phase": "Ready", "hotplugVolume": {"attachPodUID": new_uid}});
    let statuses = json!([ready("data"), ready("logs"), ready("extra")]);
    let handed_over = covered.set(VMI, "db", "/status/volumeStatus", statuses);
    assert_eq!(reason(&handed_over, strict()).await, Reason::Covered);

    // Removed from the spec, but the guest still has the volumes.
    let removed = without_new_pod(base()).set(VMI, "db", "/spec/volumes", json!([]));
    expect("removed", removed, Reason::LastHolder).await;
    let lost = ["db-data", "db-logs"].into_iter().fold(without_new_pod(base()), |cluster, claim| {
        cluster.set("PersistentVolumeClaim", claim, "/status/phase", json!("Lost"))
    });
    expect("claims that are not bound", lost, Reason::Leaving).await;
}
