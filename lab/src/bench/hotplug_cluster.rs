//! Generates Kubernetes objects and admission reviews for `bench webhook`: VMs with hotplugged volumes.
//!
//! Each VM uses two volumes of this driver, and a third one of another driver is being added. The old
//! attachment pod exposes the first two. The new one lists all three; for VMs with an even number it exposes
//! only the new one, as KubeVirt creates it.

use serde_json::{Value, json};

pub(super) const DRIVER: &str = "rds.csi.srvlab.io";
pub(super) const KUBEVIRT_NAMESPACE: &str = "kubevirt";

const NAMESPACE: &str = "vms";
const NODES: u32 = 20;
/// The number of fields in a pod's `managedFields`, which are most of a review's size.
const MANAGED_FIELDS: u32 = 200;
/// The volumes of each VM, and whether they belong to this driver.
const VOLUMES: [(&str, bool); 3] = [("data", true), ("logs", true), ("extra", false)];

const CREATED: &str = "2020-01-01T00:00:00Z";
/// The first denied deletion. Any time works, because the benchmark's `max_hold` is 100 years.
const HELD_SINCE: &str = "2020-01-01T00:00:01Z";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Review {
    /// The deletion of the old pod, whose volumes the new one does not expose.
    DeleteUncovered,
    /// The deletion of the old pod, whose volumes the new one exposes.
    DeleteCovered,
    /// The creation of the new pod.
    Create,
}

/// All objects of a cluster with this number of VMs.
pub(super) fn objects(vms: u32) -> Vec<Value> {
    let node = |number| {
        json!({"apiVersion": "v1", "kind": "Node",
               "metadata": {"name": node_name(number), "uid": format!("uid-of-node-{number}")}, "spec": {}})
    };
    let mut objects: Vec<_> = (0..NODES).map(node).collect();
    objects
        .push(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}, "spec": {}}));
    for vm in 0..vms {
        objects.extend(VOLUMES.iter().flat_map(|(volume, is_ours)| claim(vm, volume, *is_ours)));
        objects.extend([launcher(vm), vmi(vm), old_pod(vm), new_pod(vm)]);
    }
    objects
}

/// The bodies of the requests for a cluster with this number of VMs.
pub(super) fn reviews(vms: u32, kind: Review) -> Vec<String> {
    // The last VM of an odd number has no neighbour.
    (0..vms - vms % 2).map(|vm| review(vm, kind).to_string()).collect()
}

/// A review for the VM with this number, or for its neighbour if the review needs an even or an odd number.
fn review(vm: u32, review: Review) -> Value {
    let (operation, object, old_object) = match review {
        // Even numbers are uncovered, odd ones covered.
        Review::DeleteUncovered => ("DELETE", Value::Null, old_pod(vm & !1)),
        Review::DeleteCovered => ("DELETE", Value::Null, old_pod(vm | 1)),
        Review::Create => ("CREATE", new_pod(vm & !1), Value::Null),
    };
    let pods = json!({"group": "", "version": "v1", "resource": "pods"});
    json!({
        "kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1",
        "request": {
            "uid": format!("review-of-{vm}"), "kind": {"group": "", "version": "v1", "kind": "Pod"},
            "resource": pods, "requestResource": pods, "namespace": NAMESPACE, "operation": operation,
            "userInfo": {
                "username": format!("system:serviceaccount:{KUBEVIRT_NAMESPACE}:kubevirt-controller"),
                "groups": ["system:serviceaccounts", "system:authenticated"],
            },
            "object": object, "oldObject": old_object, "dryRun": false,
        },
    })
}

fn node_name(vm: u32) -> String {
    format!("node-{}", vm % NODES)
}

fn metadata(name: &str) -> Value {
    json!({"name": name, "namespace": NAMESPACE, "uid": format!("uid-of-{name}"), "resourceVersion": "1",
           "creationTimestamp": CREATED})
}

fn claim(vm: u32, volume: &str, is_ours: bool) -> [Value; 2] {
    let name = format!("vm-{vm}-{volume}");
    let driver = if is_ours { DRIVER } else { "other.csi.example.com" };
    let reference = json!({"namespace": NAMESPACE, "name": name, "uid": format!("uid-of-{name}")});
    [
        json!({"apiVersion": "v1", "kind": "PersistentVolume",
               "metadata": {"name": format!("pv-{name}"), "uid": format!("uid-of-pv-{name}")},
               "spec": {"claimRef": reference, "csi": {"driver": driver, "volumeHandle": format!("pvc-{name}")},
                        "volumeMode": "Filesystem"}}),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata(&name),
               "spec": {"volumeName": format!("pv-{name}")}, "status": {"phase": "Bound"}}),
    ]
}

fn launcher(vm: u32) -> Value {
    let mut metadata = metadata(&format!("virt-launcher-{vm}"));
    metadata["labels"] = json!({"kubevirt.io": "virt-launcher"});
    metadata["ownerReferences"] = json!([{"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance",
                                          "name": format!("vm-{vm}"), "uid": format!("uid-of-vm-{vm}")}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata,
           "spec": {"nodeName": node_name(vm), "containers": [{"name": "compute"}]}, "status": {"phase": "Running"}})
}

fn vmi(vm: u32) -> Value {
    let volume = |(name, _): &(&str, bool)| json!({"name": name, "persistentVolumeClaim": {"claimName": format!("vm-{vm}-{name}"), "hotpluggable": true}});
    let status = |name: &str| {
        json!({"name": name, "target": "sda", "phase": "Ready",
               "hotplugVolume": {"attachPodUID": format!("uid-of-hp-volume-old-{vm}")}})
    };
    json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance", "metadata": metadata(&format!("vm-{vm}")),
           "spec": {"volumes": VOLUMES.iter().map(volume).collect::<Vec<_>>()},
           "status": {"phase": "Running", "nodeName": node_name(vm), "volumeStatus": [status("data"), status("logs")]}})
}

fn old_pod(vm: u32) -> Value {
    let mut pod = attachment_pod(vm, "old", &["data", "logs"], &["data", "logs"]);
    if vm.is_multiple_of(2) {
        // Marks the pod as held already; otherwise the first denial would write this annotation.
        pod["metadata"]["annotations"] = json!({"rds.csi.srvlab.io/held-since": HELD_SINCE});
    }
    pod
}

fn new_pod(vm: u32) -> Value {
    let exposed: &[&str] = if vm.is_multiple_of(2) { &["extra"] } else { &["data", "logs", "extra"] };
    attachment_pod(vm, "new", &["data", "logs", "extra"], exposed)
}

fn attachment_pod(vm: u32, which: &str, volumes: &[&str], exposed: &[&str]) -> Value {
    let mut metadata = metadata(&format!("hp-volume-{which}-{vm}"));
    metadata["labels"] = json!({"kubevirt.io": "hotplug-disk"});
    metadata["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Pod", "name": format!("virt-launcher-{vm}"),
                                          "uid": format!("uid-of-virt-launcher-{vm}")}]);
    let fields: serde_json::Map<_, _> = (0..MANAGED_FIELDS)
        .map(|number| (format!("f:field-of-the-pod-{number}"), json!({".": {}})))
        .collect();
    metadata["managedFields"] =
        json!([{"manager": "virt-controller", "operation": "Update", "fieldsV1": fields}]);
    let volume = |name: &&str| json!({"name": name, "persistentVolumeClaim": {"claimName": format!("vm-{vm}-{name}")}});
    let mount = |name: &&str| json!({"name": name, "mountPath": format!("/{name}")});
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": metadata,
        "spec": {
            "nodeName": node_name(vm),
            "containers": [{"name": "hotplug-disk", "volumeMounts": exposed.iter().map(mount).collect::<Vec<_>>()}],
            "volumes": volumes.iter().map(volume).collect::<Vec<_>>(),
        },
        "status": {"phase": "Running", "containerStatuses": [{"name": "hotplug-disk", "ready": true}]},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_deletion_is_of_a_pod_that_exists() {
        for vms in [2, 3] {
            for body in reviews(vms, Review::DeleteCovered) {
                let review: Value = serde_json::from_str(&body).unwrap();
                let pod = &review["request"]["oldObject"];
                assert!(objects(vms).contains(pod), "{vms} VMs: {}", pod["metadata"]["name"]);
            }
        }
    }
}
