//! Objects of a small cluster in the API's format. All of them are in one namespace.

use serde_json::{Value, json};

pub const NAMESPACE: &str = "vms";

const DRIVER: &str = "rds.csi.srvlab.io";

fn metadata(name: &str) -> Value {
    json!({"name": name, "namespace": NAMESPACE, "uid": format!("uid-of-{name}"),
           "creationTimestamp": "2026-11-20T09:00:00Z"})
}

/// A healthy node.
pub fn node(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "uid": format!("uid-of-{name}")},
           "spec": {}, "status": {}})
}

/// A node with the out-of-service taint.
pub fn node_out_of_service(name: &str) -> Value {
    let mut node = node(name);
    let taint =
        json!({"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"});
    node["spec"] = json!({"taints": [taint]});
    node
}

/// The PersistentVolume of `volume_id` and its claim `claim`, bound to each other.
pub fn bound_claim(volume_id: &str, claim: &str) -> [Value; 2] {
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": format!("pv-of-{claim}"), "uid": format!("uid-of-pv-of-{claim}")},
        "spec": {
            "accessModes": ["ReadWriteMany"],
            "claimRef": {"kind": "PersistentVolumeClaim", "namespace": NAMESPACE, "name": claim,
                         "uid": format!("uid-of-{claim}")},
            "csi": {"driver": DRIVER, "volumeHandle": volume_id},
            "volumeMode": "Block",
        },
    });
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata(claim),
                       "spec": {"volumeName": format!("pv-of-{claim}")}});
    [volume, claim]
}

/// The virt-launcher pod `name` of the VMI `vm` on `node`, with these claims.
pub fn launcher(name: &str, vm: &str, node: &str, claims: &[&str]) -> Value {
    let volumes = claims
        .iter()
        .map(|claim| json!({"name": format!("disk-{claim}"), "persistentVolumeClaim": {"claimName": claim}}));
    let mut metadata = metadata(name);
    metadata["labels"] = json!({"kubevirt.io": "virt-launcher", "vm.kubevirt.io/name": vm});
    metadata["ownerReferences"] = json!([{"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance",
                                          "name": vm, "uid": format!("uid-of-{vm}"), "controller": true}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata,
           "spec": {"nodeName": node, "volumes": volumes.collect::<Vec<_>>()}, "status": {"phase": "Running"}})
}

/// The pod `name` on `node`, with these claims and a controller of this kind.
pub fn pod_of(kind: &str, name: &str, node: &str, claims: &[&str]) -> Value {
    let mut pod = launcher(name, "owner", node, claims);
    pod["metadata"]["labels"] = json!({});
    pod["metadata"]["ownerReferences"][0]["kind"] = json!(kind);
    pod["metadata"]["ownerReferences"][0]["apiVersion"] = json!("apps/v1");
    pod
}

/// The Lease of a node. Putting it again renews it.
pub fn lease(node: &str) -> Value {
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": {"leaseDurationSeconds": 40},
           "metadata": {"name": node, "namespace": "kube-node-lease"}})
}

/// The VirtualMachine `vm` that always runs, its VMI on `node`, and its virt-launcher, which is named after that node.
pub fn running_vm(vm: &str, node: &str, claims: &[&str]) -> [Value; 3] {
    let mut instance = vmi(vm, node, "1Gi", claims);
    instance["metadata"]["ownerReferences"] = json!([{"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachine",
        "name": vm, "uid": format!("uid-of-{vm}"), "controller": true}]);
    let machine = json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachine", "metadata": metadata(vm),
                         "spec": {"runStrategy": "Always"}});
    [machine, instance, launcher(&format!("virt-launcher-{vm}-{node}"), vm, node, claims)]
}

/// The VMI `vm`, which runs on `node` with this memory and these claims.
pub fn vmi(vm: &str, node: &str, guest_memory: &str, claims: &[&str]) -> Value {
    let volumes = claims
        .iter()
        .map(|claim| json!({"name": format!("disk-{claim}"), "persistentVolumeClaim": {"claimName": claim}}));
    json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance", "metadata": metadata(vm),
           "spec": {"domain": {"memory": {"guest": guest_memory}}, "volumes": volumes.collect::<Vec<_>>()},
           "status": {"phase": "Running", "nodeName": node}})
}

/// A migration of the VMI `vm` in this phase.
pub fn migration(vm: &str, phase: &str) -> Value {
    let mut metadata = metadata(&format!("{vm}-migration"));
    metadata["labels"] = json!({"kubevirt.io/vmi-name": vm});
    json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstanceMigration", "metadata": metadata,
           "spec": {"vmiName": vm}, "status": {"phase": phase}})
}

/// Marks the pod as the target of the VMI's [`migration`].
pub fn target_of_migration(mut launcher: Value, vm: &str) -> Value {
    launcher["metadata"]["labels"]["kubevirt.io/migrationJobUID"] = json!(format!("uid-of-{vm}-migration"));
    launcher
}

/// The VMI `vm` during a migration from `source` to `target`: its object, the migration object, and both
/// virt-launcher pods.
pub fn migrating_vm(vm: &str, source: &str, target: &str, claims: &[&str]) -> [Value; 4] {
    let pod = |side: &str, node| launcher(&format!("virt-launcher-{vm}-{side}"), vm, node, claims);
    [
        vmi(vm, source, "1Gi", claims),
        migration(vm, "Scheduling"),
        pod("source", source),
        target_of_migration(pod("target", target), vm),
    ]
}

/// The TokenReview status of a valid token of a service account, for this audience and for a pod on this
/// node.
pub fn reviewed(namespace: &str, service_account: &str, audience: &str, node: &str) -> Value {
    json!({
        "authenticated": true,
        "audiences": [audience],
        "user": {
            "username": format!("system:serviceaccount:{namespace}:{service_account}"),
            "uid": "uid-of-the-account",
            "groups": ["system:serviceaccounts"],
            "extra": {
                "authentication.kubernetes.io/node-name": [node],
                "authentication.kubernetes.io/pod-name": [format!("{service_account}-{node}")],
                "authentication.kubernetes.io/pod-uid": [format!("uid-of-pod-on-{node}")],
            },
        },
    })
}
