//! What goes into a server's trash with a volume, so that it can come back without this ledger. No rule reads any of it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;
use crate::is_default;
use crate::parameters::VolumeParameters;

/// The annotation of an undeleted claim with a [`VmIdentity`] as JSON. A new VM of that name gets the identity.
pub const VM_IDENTITY_ANNOTATION: &str = "rds.csi.srvlab.io/vm-identity";
/// The annotation of an undeleted VolumeSnapshot with the name of the claim that it was taken of.
pub const SNAPSHOT_OF_ANNOTATION: &str = "rds.csi.srvlab.io/snapshot-of";
/// KubeVirt's label of the claim with a VM's TPM and EFI state. Its value is the VM's name.
pub const VM_STATE_LABEL: &str = "persistent-state-for";
/// The label of a VolumeSnapshot or VirtualMachineSnapshot that a schedule has made. Its value is the schedule's name.
pub const SCHEDULE_LABEL: &str = "rds.csi.srvlab.io/schedule";

/// The claim of a volume that is being deleted, as its PersistentVolume describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FormerClaim {
    pub namespace: String,
    pub name: String,
    pub class: String,
    pub access_modes: Vec<String>,
    pub is_block: bool,
    pub mount_options: Vec<String>,
}

/// Pools store it as JSON, so a name never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashLabel {
    pub parameters: VolumeParameters,
    pub claim: Option<FormerClaim>,
    /// The last VM that the volume was published for, as `NAMESPACE/NAME`.
    pub vm: Option<String>,
    /// The IDs that the volume had before it was undeleted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_ids: Vec<VolumeId>,
    /// See [`TrashDetails::is_superseded`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_superseded: bool,
    /// Only of an entry that was a snapshot: the names of the members, by their volumes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: BTreeMap<VolumeId, SnapshotNames>,
    /// Only of the data that a rollback has replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rollback: Option<RollbackMark>,
}

/// The same for all entries that one rollback has made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollbackMark {
    pub id: String,
    /// How many volumes it has changed.
    pub volumes: u32,
}

/// What a snapshot is called in Kubernetes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotNames {
    pub namespace: String,
    /// Of the VolumeSnapshot.
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub class: Option<String>,
    /// The claim that it was taken of.
    #[serde(skip_serializing_if = "is_default")]
    pub claim: Option<String>,
    /// The VirtualMachineSnapshot that it is a part of.
    #[serde(skip_serializing_if = "is_default")]
    pub vm_snapshot: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub schedule: Option<String>,
}

/// What a claim or a VolumeSnapshot had besides its names. Pools and PersistentVolumes store it as JSON, so a name never changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrashDetails {
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// Without those of Kubernetes' binding and provisioning.
    #[serde(skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    /// Some labels or annotations were too large to keep.
    #[serde(skip_serializing_if = "is_default")]
    pub is_partial: bool,
    /// `spec.resources.requests.storage`, as Kubernetes wrote it.
    #[serde(skip_serializing_if = "is_default")]
    pub requested: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub data_source: Option<DataSource>,
    #[serde(skip_serializing_if = "is_default")]
    pub data_source_ref: Option<DataSource>,
    #[serde(skip_serializing_if = "is_default")]
    pub attributes_class: Option<String>,
    /// The last VM that used the claim.
    #[serde(skip_serializing_if = "is_default")]
    pub vm: Option<VmIdentity>,
    /// The claim had a VM's TPM and EFI state, and the VM went on with another claim after a migration.
    #[serde(skip_serializing_if = "is_default")]
    pub is_superseded: bool,
}

/// Its JSON is that of a claim's `dataSource` and `dataSourceRef`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DataSource {
    #[serde(skip_serializing_if = "is_default")]
    pub api_group: Option<String>,
    pub kind: String,
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub namespace: Option<String>,
}

/// A VM in the claim's namespace. Its TPM's state and cloud-init's instance ID depend on the firmware's values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VmIdentity {
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub firmware_uuid: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub firmware_serial: Option<String>,
}
