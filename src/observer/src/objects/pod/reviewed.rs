//! A pod in an admission request. Anyone can send one, so no API server has validated it.
//!
//! Names are copied, the pod's into the claim of each ephemeral volume, and lists are compared with each other. So both
//! are limited here. The watches have the wider limits of `crate::reader`.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use kube::core::ObjectMeta;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

use super::{Container, Pod, PodSpec, PodStatus};

/// The longest name in Kubernetes.
const MAX_NAME_BYTES: usize = 253;
/// Of each list and map. KubeVirt attaches 256 volumes to a VM at most.
const MAX_ENTRIES: usize = 1_024;

/// Unlike [`Pod`], it skips unknown and managed fields without building them in memory.
#[derive(Deserialize)]
struct ReviewedPod {
    metadata: Metadata,
    spec: PodSpec,
    status: Option<PodStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    creation_timestamp: Option<Time>,
    deletion_timestamp: Option<Time>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<BTreeMap<String, String>>,
    owner_references: Option<Vec<OwnerReference>>,
}

/// For `deserialize_with`.
pub(crate) fn pod<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Pod>, D::Error> {
    let Some(pod) = Option::<ReviewedPod>::deserialize(deserializer)? else { return Ok(None) };
    pod.check_counts().and_then(|()| pod.check_names()).map_err(D::Error::custom)?;
    let ReviewedPod { metadata, spec, status } = pod;
    let metadata = ObjectMeta {
        name: metadata.name,
        namespace: metadata.namespace,
        uid: metadata.uid,
        resource_version: metadata.resource_version,
        creation_timestamp: metadata.creation_timestamp,
        deletion_timestamp: metadata.deletion_timestamp,
        labels: metadata.labels,
        annotations: metadata.annotations,
        owner_references: metadata.owner_references,
        ..ObjectMeta::default()
    };
    Ok(Some(Pod { types: None, metadata, spec, status }))
}

pub(crate) fn check_name(field: &str, name: &str) -> Result<(), String> {
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("{field} has {} bytes; the limit is {MAX_NAME_BYTES}", name.len()));
    }
    Ok(())
}

impl ReviewedPod {
    fn check_counts(&self) -> Result<(), String> {
        let Self { metadata, spec, .. } = self;
        let counts = [
            ("metadata.labels", metadata.labels.as_ref().map_or(0, BTreeMap::len)),
            ("metadata.annotations", metadata.annotations.as_ref().map_or(0, BTreeMap::len)),
            ("metadata.ownerReferences", metadata.owner_references.as_ref().map_or(0, Vec::len)),
            ("spec.volumes", spec.volumes.len()),
            ("spec.containers", spec.containers.len()),
            ("volumeMounts and volumeDevices", spec.containers.iter().flat_map(Container::exposes).count()),
        ];
        match counts.into_iter().find(|(_, count)| *count > MAX_ENTRIES) {
            Some((field, count)) => Err(format!("there are {count} {field}; the limit is {MAX_ENTRIES}")),
            None => Ok(()),
        }
    }

    fn check_names(&self) -> Result<(), String> {
        let Self { metadata, spec, .. } = self;
        for (field, name) in [
            ("metadata.name", &metadata.name),
            ("metadata.namespace", &metadata.namespace),
            ("metadata.uid", &metadata.uid),
            ("metadata.resourceVersion", &metadata.resource_version),
        ] {
            check_name(field, name.as_deref().unwrap_or_default())?;
        }
        for volume in &spec.volumes {
            check_name("a name in spec.volumes", &volume.name)?;
            if let Some(claim) = &volume.persistent_volume_claim {
                check_name("a claimName in spec.volumes", &claim.claim_name)?;
            }
        }
        Ok(())
    }
}
