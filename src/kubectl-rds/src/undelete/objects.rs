//! The claim and the PersistentVolume of a volume that is back. `volume` is the controllers' description of it.

use serde_json::{Value, json};

use super::choice::{VM_STATE, Wanted};
use crate::DRIVER;
use crate::json::Fields;

fn storage(volume: &Value) -> Value {
    let bytes = volume.number("/size_bytes");
    // Kubernetes shortens a quantity only within its kind of unit.
    json!({"storage": if bytes.is_multiple_of(1024) { format!("{}Ki", bytes / 1024) } else { bytes.to_string() }})
}

pub(super) fn claim(wanted: &Wanted, volume: &Value) -> Value {
    // With this, CDI lets a DataVolume of the same name take the claim as it is.
    let annotations = json!({"cdi.kubevirt.io/storage.populatedFor": wanted.name});
    let labels = Value::from_iter(wanted.state_of().map(|vm| (VM_STATE, vm)));
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": wanted.namespace, "name": wanted.name, "labels": labels, "annotations": annotations},
        "spec": {
            "volumeName": wanted.id(),
            "storageClassName": wanted.class,
            "accessModes": wanted.access_modes,
            "volumeMode": wanted.volume_mode,
            "resources": {"requests": storage(volume)},
        },
    })
}

pub(super) fn persistent_volume(wanted: &Wanted, volume: &Value, claim: &Value, class: &Value) -> Value {
    let mut spec = json!({
        "capacity": storage(volume),
        "storageClassName": claim["spec"]["storageClassName"],
        "accessModes": claim["spec"]["accessModes"],
        "volumeMode": claim["spec"]["volumeMode"],
        "mountOptions": wanted.entry.list("/mount_options"),
        "persistentVolumeReclaimPolicy": class["reclaimPolicy"].as_str().unwrap_or("Retain"),
        "claimRef": {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": claim.namespace(),
            "name": claim.name(),
            "uid": claim["metadata"]["uid"],
        },
        "csi": {"driver": DRIVER, "volumeHandle": wanted.id(), "volumeAttributes": volume["volume_attributes"]},
    });
    if spec["volumeMode"] != "Block" {
        spec["csi"]["fsType"] = volume["fs_type"].clone();
    }
    let labels = volume["topology"].as_object().into_iter().flatten();
    let terms =
        Vec::from_iter(labels.map(|(key, value)| json!({"key": key, "operator": "In", "values": [value]})));
    if !terms.is_empty() {
        spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": terms}]}});
    }
    // The provisioner deletes only what has this annotation.
    let metadata = json!({"name": wanted.id(), "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}});
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
}
