//! The objects that a run reads, with the fields that it needs.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use observer::{Collection, RequestError, Requests, VmSpec};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use types::DataSource;

const SNAPSHOT_API: &str = "snapshot.storage.k8s.io/v1";
const VM_SNAPSHOT_API: &str = "snapshot.kubevirt.io/v1beta1";

pub(crate) const CLAIMS: Collection = Collection { api_version: "v1", plural: "persistentvolumeclaims" };
pub(crate) const VMS: Collection = Collection { api_version: "kubevirt.io/v1", plural: "virtualmachines" };
pub(crate) const SNAPSHOTS: Collection = Collection { api_version: SNAPSHOT_API, plural: "volumesnapshots" };
pub(crate) const CLASSES: Collection =
    Collection { api_version: SNAPSHOT_API, plural: "volumesnapshotclasses" };
pub(crate) const VM_SNAPSHOTS: Collection =
    Collection { api_version: VM_SNAPSHOT_API, plural: "virtualmachinesnapshots" };
pub(crate) const VM_RESTORES: Collection =
    Collection { api_version: VM_SNAPSHOT_API, plural: "virtualmachinerestores" };
pub(crate) const CRON_JOBS: Collection = Collection { api_version: "batch/v1", plural: "cronjobs" };

/// The objects of these namespaces, or of all if there is none.
pub(crate) async fn list<T: DeserializeOwned>(
    api: &Requests,
    of: Collection,
    namespaces: &BTreeSet<String>,
) -> Result<Vec<T>> {
    let everywhere = namespaces.is_empty().then_some(None);
    let mut objects = Vec::new();
    for namespace in namespaces.iter().map(|namespace| Some(namespace.as_str())).chain(everywhere) {
        match api.list(of, namespace).await {
            // A cluster may be without KubeVirt.
            Err(RequestError::NotFound(_)) if of.api_version.contains("kubevirt.io") => {}
            listed => objects.extend(listed.with_context(|| format!("cannot list {}", of.plural))?),
        }
    }
    Ok(objects)
}

#[derive(Debug, Deserialize)]
pub(crate) struct Object<Spec, Status = Unread> {
    pub(crate) metadata: Metadata,
    pub(crate) spec: Spec,
    pub(crate) status: Option<Status>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Unread {}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) deletion_timestamp: Option<String>,
    pub(crate) owner_references: Vec<Owner>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Owner {
    pub(crate) kind: String,
}

pub(crate) type Vm = Object<VmSpec>;
pub(crate) type Claim = Object<ClaimSpec, ClaimStatus>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimSpec {
    pub(crate) volume_name: String,
    pub(crate) data_source: Option<DataSource>,
    pub(crate) data_source_ref: Option<DataSource>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ClaimStatus {
    phase: Option<String>,
}

impl Claim {
    pub(crate) fn is_bound(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
    }
}

pub(crate) type Volume = Object<VolumeSpec>;

#[derive(Debug, Deserialize)]
pub(crate) struct VolumeSpec {
    pub(crate) csi: Option<CsiSource>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CsiSource {
    pub(crate) driver: String,
    pub(crate) volume_attributes: VolumeAttributes,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VolumeAttributes {
    /// `None` for the default one.
    pub(crate) pool: Option<String>,
    pub(crate) is_read_only: Option<String>,
}

/// A VolumeSnapshot or a VirtualMachineSnapshot.
pub(crate) type Snapshot = Object<SnapshotSpec, SnapshotStatus>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SnapshotSpec {
    pub(crate) source: SnapshotSource,
    pub(crate) volume_snapshot_class_name: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
pub(crate) struct SnapshotSource {
    /// Of the VM or the claim. An imported snapshot has none.
    #[serde(alias = "persistentVolumeClaimName")]
    pub(crate) name: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SnapshotStatus {
    pub(crate) ready_to_use: Option<bool>,
    pub(crate) creation_time: Option<String>,
    pub(crate) error: Option<Message>,
    /// These three only of a VM.
    pub(crate) phase: Option<String>,
    pub(crate) snapshot_volumes: Option<SnapshotVolumes>,
    pub(crate) conditions: Option<Vec<Condition>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SnapshotVolumes {
    /// Also those that are no claims, such as that of cloud-init.
    pub(crate) excluded_volumes: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Message {
    pub(crate) message: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Condition {
    pub(crate) r#type: String,
    pub(crate) reason: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SnapshotClass {
    pub(crate) deletion_policy: Option<String>,
    pub(crate) metadata: Metadata,
    #[serde(default)]
    parameters: BTreeMap<String, String>,
}

impl SnapshotClass {
    /// The server may give its snapshots up, and Kubernetes would still call them ready.
    pub(crate) fn is_expendable(&self) -> bool {
        self.parameters.get("reservedPercent").is_some_and(|percent| percent != "100")
    }
}

pub(crate) type VmRestore = Object<RestoreSpec, RestoreStatus>;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RestoreSpec {
    pub(crate) virtual_machine_snapshot_name: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct RestoreStatus {
    pub(crate) complete: Option<bool>,
}
