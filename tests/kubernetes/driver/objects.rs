//! Claims and pods in the API's format.

use serde_json::{Value, json};

use crate::cluster::NAMESPACE;
use crate::cluster::images::BUSYBOX;
use crate::driver;

pub(crate) fn class(name: &str, parameters: &Value) -> Value {
    json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
           "provisioner": driver::NAME, "parameters": parameters})
}

/// A claim of 1 GiB.
pub(crate) fn claim(name: &str, class: &str, access_mode: &str, volume_mode: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
           "metadata": {"name": name, "namespace": NAMESPACE},
           "spec": {"storageClassName": class, "accessModes": [access_mode], "volumeMode": volume_mode,
                    "resources": {"requests": {"storage": "1Gi"}}}})
}

/// An RWX block claim, for VMs that migrate.
pub(crate) fn disk(name: &str) -> Value {
    claim(name, "rds-vm", "ReadWriteMany", "Block")
}

/// A pod that mounts each claim at its path. Claims below `/dev` are block volumes. Without a `node`, the scheduler
/// selects one.
pub(crate) fn pod(name: &str, node: &str, claims: &[(&str, &str)]) -> Value {
    let (devices, mounts): (Vec<_>, Vec<_>) = claims.iter().partition(|(_, path)| path.starts_with("/dev/"));
    let all = |claims: Vec<(&str, &str)>, field: &str| -> Value {
        claims.into_iter().map(|(claim, path)| json!({"name": claim, field: path})).collect()
    };
    let volume =
        |(claim, _): &(&str, &str)| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    let volumes: Vec<_> = claims.iter().map(volume).collect();
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": NAMESPACE},
           "spec": {"nodeName": node, "terminationGracePeriodSeconds": 1, "volumes": volumes,
                    "containers": [{"name": "main", "image": BUSYBOX, "volumeMounts": all(mounts, "mountPath"),
                                    "volumeDevices": all(devices, "devicePath")}]}})
}
