//! Makes a new attachment pod expose every volume that it lists.
//!
//! KubeVirt leaves a volume that the VM already uses out of the new pod's `volumeMounts` (Filesystem mode;
//! before 1.0.0 also out of `volumeDevices`), and kubelet ignores volumes that no container uses.
//! `spec.volumes` never changes, because KubeVirt recognises its pods by the number of volumes. Volumes of
//! other drivers or with an unknown claim, and trigger pods, are not changed either. The mutation is
//! idempotent.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::{Value, json};

use crate::facts::Answer;
use crate::facts::hotplug::Claim;

/// An attachment pod that is being created.
#[derive(Debug, Clone)]
pub struct NewPod {
    /// See [`AttachmentPod::is_trigger`](super::AttachmentPod::is_trigger).
    pub is_trigger: bool,
    /// Claim names by volume name.
    pub volumes: BTreeMap<String, String>,
    /// In the pod's order.
    pub containers: Vec<NewContainer>,
    /// The claims of its volumes, by claim name. A missing entry is unknown.
    pub claims: BTreeMap<String, Answer<Claim>>,
}

/// The volumes that a container of a new pod exposes. A list is `None` if the container does not have it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NewContainer {
    /// `volumeMounts`: volume names and mount paths.
    pub mounts: Option<Vec<(String, String)>>,
    /// `volumeDevices`: volume names and device paths.
    pub devices: Option<Vec<(String, String)>>,
}

/// One operation of a JSON patch (RFC 6902).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PatchOperation {
    /// Always `add`.
    pub op: &'static str,
    /// A JSON pointer.
    pub path: String,
    pub value: Value,
}

/// The operations that make the first container of `pod` expose every volume of this driver that the pod
/// lists.
///
/// KubeVirt's own container is the first one; injected containers come after it.
pub fn mutate(pod: &NewPod) -> Vec<PatchOperation> {
    let Some(first) = pod.containers.first().filter(|_| !pod.is_trigger) else { return Vec::new() };
    let mut mounts = Vec::new();
    let mut devices = Vec::new();
    for (volume, claim) in &pod.volumes {
        if pod.containers.iter().any(|container| container.exposes(volume)) {
            continue;
        }
        match pod.claims.get(claim) {
            Some(Answer::Known(claim)) if claim.ours => {
                let (list, value) = if claim.block {
                    (&mut devices, device(volume, claim))
                } else {
                    (&mut mounts, json!({ "name": volume, "mountPath": mount_path(volume) }))
                };
                list.push(value);
            }
            Some(Answer::Known(_) | Answer::Absent | Answer::Unknown(_)) | None => {}
        }
    }
    let taken = first.paths();
    mounts.retain(|mount| is_free(&taken, &mount["mountPath"]));
    devices.retain(|device| is_free(&taken, &device["devicePath"]));
    let mut patch = additions("volumeMounts", first.mounts.is_some(), mounts);
    patch.extend(additions("volumeDevices", first.devices.is_some(), devices));
    patch
}

/// The path where KubeVirt mounts a volume.
fn mount_path(volume: &str) -> String {
    format!("/{volume}")
}

/// As KubeVirt writes it: virt-handler finds the device by the claim's UID.
fn device(volume: &str, claim: &Claim) -> Value {
    json!({ "name": volume, "devicePath": format!("/path/{volume}/{}", claim.uid) })
}

/// The API server would reject a pod with a duplicate path.
fn is_free(taken: &BTreeSet<&str>, path: &Value) -> bool {
    path.as_str().is_some_and(|path| !taken.contains(path))
}

/// Appends `values` to a list of the first container, or creates the list.
fn additions(list: &str, exists: bool, values: Vec<Value>) -> Vec<PatchOperation> {
    let path = format!("/spec/containers/0/{list}");
    if values.is_empty() {
        Vec::new()
    } else if exists {
        values
            .into_iter()
            .map(|value| PatchOperation { op: "add", path: format!("{path}/-"), value })
            .collect()
    } else {
        vec![PatchOperation { op: "add", path, value: Value::Array(values) }]
    }
}

impl NewContainer {
    fn lists(&self) -> impl Iterator<Item = &(String, String)> {
        self.mounts.iter().chain(&self.devices).flatten()
    }

    fn exposes(&self, volume: &str) -> bool {
        self.lists().any(|(name, _)| name == volume)
    }

    fn paths(&self) -> BTreeSet<&str> {
        self.lists().map(|(_, path)| path.as_str()).collect()
    }
}
