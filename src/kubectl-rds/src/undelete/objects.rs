//! The claim and the PersistentVolume of a volume that is back. `volume` is the controllers' description of it.

use proto::operator::v1::UndeleteReply;
use serde_json::{Value, json};
use types::{VM_IDENTITY_ANNOTATION, VM_STATE_LABEL};

use super::cdi;
use super::choice::Wanted;
use crate::objects::{Claim, Labels, StorageClass};
use crate::{DRIVER, quantity};

/// Kubernetes refuses a manifest that changes the source of a bound claim, or lowers its request.
pub(super) fn claim(wanted: &Wanted, volume: &UndeleteReply) -> Value {
    let details = &wanted.details;
    // A larger request, as during an expansion, would never be bound.
    let fits = |request: &String| quantity::bytes(request).is_some_and(|bytes| bytes <= volume.size_bytes);
    let request = details.requested.clone().filter(fits).unwrap_or_else(|| quantity::of(volume.size_bytes));
    let mut spec = json!({
        "volumeName": wanted.id(),
        "storageClassName": wanted.class,
        "volumeAttributesClassName": details.attributes_class,
        "accessModes": wanted.access_modes,
        "volumeMode": wanted.volume_mode,
        "resources": {"requests": {"storage": request}},
    });
    let (mut labels, mut annotations) = (Labels::new(), Labels::new());
    if !wanted.is_renamed() {
        (labels, annotations) = (details.labels.clone(), details.annotations.clone());
        spec["dataSource"] = json!(details.data_source);
        spec["dataSourceRef"] = json!(details.data_source_ref);
    }
    labels.extend(wanted.state_of().map(|vm| (VM_STATE_LABEL.to_owned(), vm.to_owned())));
    annotations.retain(|key, _| !cdi::resumes_work(key));
    annotations.extend(cdi::marks(&wanted.name, &annotations, details.data_source_ref.as_ref()));
    annotations.extend(identity(wanted));
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": wanted.namespace, "name": wanted.name, "labels": labels, "annotations": annotations},
        "spec": without_nulls(spec),
    })
}

/// The annotation from which the controllers' webhook gives a new VM its firmware.
pub(super) fn identity(wanted: &Wanted) -> Option<(String, String)> {
    Some((VM_IDENTITY_ANNOTATION.to_owned(), json!(wanted.identity()?).to_string()))
}

pub(super) fn without_nulls(mut object: Value) -> Value {
    if let Value::Object(fields) = &mut object {
        fields.retain(|_, field| !field.is_null());
    }
    object
}

pub(super) fn reclaim_policy(class: &StorageClass) -> &str {
    class.reclaim_policy.as_deref().unwrap_or("Retain")
}

pub(super) fn reference_to(claim: &Claim) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "namespace": claim.namespace(),
        "name": claim.name(),
        "uid": claim.metadata.uid,
    })
}

/// It has the name that the claim asks for.
pub(super) fn persistent_volume(
    wanted: &Wanted,
    volume: &UndeleteReply,
    claim: &Claim,
    class: &StorageClass,
) -> Value {
    let mut spec = json!({
        "capacity": {"storage": quantity::of(volume.size_bytes)},
        "volumeAttributesClassName": claim.spec.volume_attributes_class_name,
        "storageClassName": claim.spec.storage_class_name,
        "accessModes": claim.spec.access_modes,
        "volumeMode": claim.spec.volume_mode,
        "mountOptions": wanted.entry.mount_options,
        "persistentVolumeReclaimPolicy": reclaim_policy(class),
        "claimRef": reference_to(claim),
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
    named_volume(&claim.spec.volume_name, without_nulls(spec))
}

pub(super) fn named_volume(name: &str, spec: Value) -> Value {
    // The provisioner deletes only what has this annotation.
    let metadata = json!({"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}});
    json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
}
