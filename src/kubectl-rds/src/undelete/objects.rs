//! The claim and the PersistentVolume of a volume that is back. `volume` is the controllers' description of it.

use proto::operator::v1::UndeleteReply;
use serde_json::{Value, json};

use super::choice::{VM_STATE, Wanted};
use crate::DRIVER;
use crate::objects::{Claim, StorageClass};

fn storage(volume: &UndeleteReply) -> Value {
    let bytes = volume.size_bytes;
    // Kubernetes shortens a quantity only within its kind of unit.
    json!({"storage": if bytes.is_multiple_of(1024) { format!("{}Ki", bytes / 1024) } else { bytes.to_string() }})
}

pub(super) fn claim(wanted: &Wanted, volume: &UndeleteReply) -> Value {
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

pub(super) fn persistent_volume(
    wanted: &Wanted,
    volume: &UndeleteReply,
    claim: &Claim,
    class: &StorageClass,
) -> Value {
    let mut spec = json!({
        "capacity": storage(volume),
        "storageClassName": claim.spec.storage_class_name,
        "accessModes": claim.spec.access_modes,
        "volumeMode": claim.spec.volume_mode,
        "mountOptions": wanted.entry.mount_options,
        "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Retain"),
        "claimRef": {
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "namespace": claim.namespace(),
            "name": claim.name(),
            "uid": claim.metadata.uid,
        },
        "csi": {"driver": DRIVER, "volumeHandle": wanted.id(), "volumeAttributes": volume.volume_attributes},
    });
    if claim.spec.volume_mode != "Block" {
        spec["csi"]["fsType"] = json!(volume.fs_type);
    }
    let labels = volume.topology.iter();
    let terms =
        Vec::from_iter(labels.map(|(key, value)| json!({"key": key, "operator": "In", "values": [value]})));
    if !terms.is_empty() {
        spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": terms}]}});
    }
    // The provisioner deletes only what has this annotation.
    let metadata = json!({"name": wanted.id(), "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}});
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
}
