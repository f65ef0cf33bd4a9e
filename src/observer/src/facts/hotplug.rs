//! The facts that one decision on the deletion of an attachment pod needs.
//!
//! A part that comes from a watch is an [`Answer`] and may be unknown. Parts of the request itself are always
//! known.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use types::NodeId;

use super::{Answer, NodeSeen, UnknownReason};

/// Everything that the decision on one DELETE of an attachment pod needs.
#[derive(Debug, Clone)]
pub struct Facts {
    pub request: Request,
    /// The pod to delete, as in the request (`oldObject`).
    pub pod: AttachmentPod,
    /// The hold in the pod's annotations. It may belong to an earlier deletion of the same pod.
    pub annotated_hold: Option<HoldTimes>,
    /// The hold in this replica's memory, for when the annotations could not be written.
    pub remembered_hold: Option<HoldTimes>,
    /// Whether the pod's namespace is terminating. Absent: the namespace does not exist.
    pub namespace_terminating: Answer<bool>,
    /// The virt-launcher pod that owns the attachment pod. Absent: the owner is not a Pod, is deleted, or was
    /// replaced by another pod of the same name.
    pub owner: Answer<OwnerPod>,
    /// The VMI that the owner refers to by name.
    pub vmi: Answer<Vmi>,
    /// The known target nodes of the VMI's unfinished migrations. Absent: no migration.
    pub migration_targets: Answer<BTreeSet<NodeId>>,
    /// The pod's node. Absent: the Node object does not exist.
    pub node: Answer<NodeSeen>,
    /// The VMI's other attachment pods, on any node and of any of its virt-launcher pods. Absent: none. A pod
    /// whose deletion was just allowed is marked as terminating, because the watch may not show it yet.
    pub other_pods: Answer<Vec<AttachmentPod>>,
    /// The claims of the pod's volumes, by claim name. A missing entry is unknown.
    pub claims: BTreeMap<String, Answer<Claim>>,
}

impl Facts {
    /// The other attachment pods of the VMI on the same node, without trigger pods.
    ///
    /// A pod on another node, as in a migration, keeps nothing staged on this one.
    pub(crate) fn siblings(&self) -> Result<Vec<&AttachmentPod>, UnknownReason> {
        let pod = &self.pod;
        let others = self.other_pods.as_known()?.map(Vec::as_slice).unwrap_or_default();
        let is_sibling =
            |other: &&AttachmentPod| other.uid != pod.uid && other.node == pod.node && !other.is_trigger;
        Ok(others.iter().filter(is_sibling).collect())
    }
}

/// The kind of the admission request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Request {
    /// It is a DELETE of a pod with the label `kubevirt.io=hotplug-disk`.
    pub deletes_attachment_pod: bool,
    /// The user is KubeVirt's controller.
    pub by_kubevirt: bool,
    /// A dry run must have no side effects, and so no event.
    pub dry_run: bool,
}

/// When the deletion of a pod was first denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldTimes {
    /// The first denial of this hold.
    pub since: SystemTime,
    /// The first denial of the series of holds that this one belongs to.
    pub series_since: SystemTime,
}

/// An attachment pod (`hp-volume-*`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachmentPod {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// `metadata.creationTimestamp`, in whole seconds of the API server's clock.
    pub created: Option<SystemTime>,
    /// It has a deletion timestamp.
    pub terminating: bool,
    pub phase: PodPhase,
    /// `None` until the pod is scheduled.
    pub node: Option<NodeId>,
    /// It has the annotation `kubevirt.io/ephemeral-provisioning`, and exists only to have a volume
    /// provisioned.
    pub is_trigger: bool,
    /// It has containers, and all of them are ready.
    pub containers_ready: bool,
    /// Claim names by volume name. The VMI uses the same volume names.
    pub volumes: BTreeMap<String, String>,
    /// The volumes that some container lists in `volumeMounts` or `volumeDevices`.
    pub exposes: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodPhase {
    Pending,
    Running,
    Succeeded,
    Failed,
    /// `Unknown`, none, or a phase that this version does not know.
    Other,
}

impl PodPhase {
    pub(crate) fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

/// The virt-launcher pod that owns an attachment pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerPod {
    /// It has a deletion timestamp.
    pub terminating: bool,
    pub phase: PodPhase,
    /// The UID of the VMI that owns it, if any.
    pub vmi_uid: Option<String>,
}

/// A VirtualMachineInstance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vmi {
    pub name: String,
    pub uid: String,
    /// Its phase is Succeeded or Failed.
    pub finished: bool,
    /// It has a deletion timestamp.
    pub deleting: bool,
    /// `status.nodeName`.
    pub node: Option<NodeId>,
    /// `spec.volumes` and `spec.utilityVolumes`, by name.
    pub spec_volumes: BTreeMap<String, SpecVolume>,
    /// `status.volumeStatus`, by name.
    pub volume_status: BTreeMap<String, VolumeStatus>,
}

/// A volume in a VMI's `spec.volumes` or `spec.utilityVolumes`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SpecVolume {
    /// It has `hotpluggable: true`, or is a memory-dump or utility volume.
    pub hotplug: bool,
    /// Memory-dump and utility volumes never become Ready.
    pub never_ready: bool,
}

/// One entry of a VMI's `status.volumeStatus`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatus {
    pub phase: VolumePhase,
    /// The disk's name in the guest (`target`); empty if the guest does not have it.
    pub target: String,
    /// `hotplugVolume.attachPodUID`: the attachment pod that this status refers to.
    pub attach_pod_uid: Option<String>,
    /// It is a memory-dump or utility volume.
    pub never_ready: bool,
}

/// The phases of a hotplugged volume that matter here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VolumePhase {
    /// The guest has the volume.
    Ready,
    /// The volume is mounted into the virt-launcher pod.
    MountedToPod,
    /// An attachment pod has the volume, and virt-handler may be about to mount it from there.
    AttachedToNode,
    Other,
}

/// A PersistentVolumeClaim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    pub uid: String,
    pub bound: bool,
    /// Its PersistentVolume belongs to this driver.
    pub ours: bool,
    /// `volumeMode` is Block, not Filesystem.
    pub block: bool,
}
