//! The fields of Kubernetes' and KubeVirt's objects that the plugin reads.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::json::{self, partial};
use crate::{DRIVER, appliance_or_default};

pub(crate) type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Object<Spec = Unread, Status = Unread> {
    pub(crate) metadata: Metadata,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
}

pub(crate) type Claim = Object<ClaimSpec, ClaimStatus>;
pub(crate) type Node = Object<NodeSpec, NodeStatus>;
pub(crate) type PersistentVolume = Object<PersistentVolumeSpec, PersistentVolumeStatus>;
pub(crate) type Pod = Object<PodSpec, PodStatus>;
pub(crate) type Vm = Object<VmSpec>;
pub(crate) type Vmi = Object<VmiSpec, VmiStatus>;
pub(crate) type VolumeAttachment = Object<VolumeAttachmentSpec, VolumeAttachmentStatus>;
/// A StatefulSet or a DaemonSet.
pub(crate) type Workload = Object<WorkloadSpec, WorkloadStatus>;

partial! {
    "camelCase";

    struct Unread {}
    /// What tells the objects of a list apart.
    struct Header { kind: String, metadata: Reference }
    struct Reference { namespace: String, name: String, uid: String }
    struct Metadata {
        namespace: String,
        name: String,
        uid: String,
        labels: Labels,
        annotations: Labels,
        creation_timestamp: String,
        deletion_timestamp: Option<String>,
    }
    struct Condition { r#type: String, status: String }

    struct ClaimSpec { volume_name: String, storage_class_name: String, access_modes: Vec<String>, volume_mode: String }
    struct ClaimStatus { phase: String, conditions: Vec<Condition> }

    struct Event {
        r#type: String,
        reason: String,
        message: String,
        involved_object: Reference,
        source: EventSource,
        series: EventSeries,
        last_timestamp: String,
        event_time: String,
    }
    struct EventSource { component: String }
    struct EventSeries { last_observed_time: String }

    struct NodeSpec { taints: Vec<Taint> }
    struct Taint { key: String, value: String, effect: String }
    struct NodeStatus { conditions: Vec<Condition>, node_info: NodeInfo }
    struct NodeInfo {
        container_runtime_version: String,
        kernel_version: String,
        kubelet_version: String,
        os_image: String,
        #[serde(rename = "systemUUID")]
        system_uuid: String,
    }

    struct PersistentVolumeSpec {
        storage_class_name: String,
        persistent_volume_reclaim_policy: String,
        claim_ref: Option<Reference>,
        csi: CsiSource,
        local: Option<Directory>,
        host_path: Option<Directory>,
        node_affinity: VolumeNodeAffinity,
    }
    struct CsiSource { driver: String, volume_handle: String, volume_attributes: VolumeAttributes }
    struct VolumeAttributes { pool: String }
    struct Directory { path: String }
    struct VolumeNodeAffinity { required: NodeSelector }
    struct NodeSelector { node_selector_terms: Vec<NodeSelectorTerm> }
    struct NodeSelectorTerm { match_expressions: Vec<Requirement>, match_fields: Vec<Requirement> }
    struct Requirement { key: String, values: Vec<String> }
    struct PersistentVolumeStatus { phase: String }

    struct PodSpec {
        node_name: String,
        node_selector: Labels,
        affinity: Affinity,
        tolerations: Vec<Toleration>,
        init_containers: Vec<Container>,
        containers: Vec<Container>,
        volumes: Vec<PodVolume>,
    }
    struct Affinity { node_affinity: NodeAffinity }
    struct NodeAffinity { required_during_scheduling_ignored_during_execution: NodeSelector }
    /// It has all fields, because `check` passes the installed ones to Helm.
    #[derive(PartialEq, Serialize)]
    struct Toleration {
        #[serde(skip_serializing_if = "String::is_empty")]
        key: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        operator: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        value: String,
        #[serde(skip_serializing_if = "String::is_empty")]
        effect: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        toleration_seconds: Option<i64>,
    }
    struct Container { name: String, command: Option<Vec<String>> }
    struct PodVolume { name: String, persistent_volume_claim: ClaimSource, ephemeral: Option<Unread>, host_path: Directory }
    struct ClaimSource { claim_name: String }
    struct PodStatus {
        phase: String,
        reason: String,
        message: String,
        conditions: Vec<Condition>,
        container_statuses: Vec<ContainerStatus>,
    }
    struct ContainerStatus { name: String, restart_count: u64, state: ContainerState }
    struct ContainerState { waiting: Report, terminated: Option<Report> }
    /// Of a container's state, or of a failed attachment.
    struct Report { reason: String, message: String }

    struct StorageClass {
        provisioner: String,
        parameters: ClassParameters,
        reclaim_policy: Option<String>,
        volume_binding_mode: String,
    }
    struct ClassParameters { pools: String, pool_selector: String }

    struct VmSpec { template: VmTemplate }
    struct VmTemplate { spec: VmiSpec }
    struct VmiSpec { domain: Domain, volumes: Vec<VmVolume> }
    struct Domain { firmware: Firmware }
    struct Firmware { uuid: String }
    struct VmVolume { persistent_volume_claim: ClaimSource, data_volume: Reference, ephemeral: EphemeralDisk, memory_dump: ClaimSource }
    struct EphemeralDisk { persistent_volume_claim: ClaimSource }
    struct VmiStatus { volume_status: Vec<VmVolumeStatus> }
    struct VmVolumeStatus { persistent_volume_claim_info: ClaimSource }

    struct VolumeAttachmentSpec { attacher: String, node_name: String, source: AttachmentSource }
    struct AttachmentSource { persistent_volume_name: String }
    struct VolumeAttachmentStatus { attached: bool, attach_error: Report, detach_error: Report }

    struct WorkloadSpec { replicas: u64, template: PodTemplate, volume_claim_templates: Vec<Claim> }
    struct PodTemplate { spec: PodSpec }
    struct WorkloadStatus { desired_number_scheduled: u64 }
}

/// Warns of a field of the wrong type, and leaves it empty.
pub(crate) fn read<T: DeserializeOwned + Default>(object: Value) -> T {
    json::parse_or_warn(&Header::of(&object).describe(), object)
}

impl Header {
    pub(crate) fn of(object: &Value) -> Self {
        Self::deserialize(object).unwrap_or_default()
    }

    fn describe(&self) -> String {
        let kind = if self.kind.is_empty() { "the object" } else { &self.kind };
        match &self.metadata {
            Reference { namespace, name, .. } if namespace.is_empty() => format!("{kind} {name}"),
            Reference { namespace, name, .. } => format!("{kind} {namespace}/{name}"),
        }
    }
}

impl<Spec, Status> Object<Spec, Status> {
    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.metadata.namespace
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.metadata.labels.get(key).map(String::as_str)
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.metadata.annotations.get(key).map(String::as_str)
    }

    pub(crate) fn is_being_deleted(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }
}

impl Node {
    pub(crate) fn is_ready(&self) -> bool {
        has_ready(&self.status.conditions)
    }
}

impl Pod {
    pub(crate) fn is_ready(&self) -> bool {
        has_ready(&self.status.conditions)
    }

    /// For the plugin's own pods, which have one container.
    pub(crate) fn container_state(&self) -> ContainerState {
        self.status.container_statuses.first().map(|status| status.state.clone()).unwrap_or_default()
    }
}

fn has_ready(conditions: &[Condition]) -> bool {
    conditions.iter().any(|one| one.r#type == "Ready" && one.status == "True")
}

impl PersistentVolume {
    pub(crate) fn is_of_driver(&self) -> bool {
        self.spec.csi.driver == DRIVER
    }

    pub(crate) fn appliance(&self) -> &str {
        appliance_or_default(&self.spec.csi.volume_attributes.pool)
    }

    /// The namespace and the name; both are empty without a claim.
    pub(crate) fn claim(&self) -> (&str, &str) {
        self.spec.claim_ref.as_ref().map_or(("", ""), |claim| (&claim.namespace, &claim.name))
    }

    /// The node of a local volume.
    pub(crate) fn node(&self) -> Option<&str> {
        let term = self.spec.node_affinity.required.node_selector_terms.first()?;
        let lists = [&term.match_expressions, &term.match_fields];
        lists.into_iter().find_map(|list| list.first()?.values.first()).map(String::as_str)
    }
}

impl Event {
    pub(crate) fn is_warning(&self) -> bool {
        self.r#type == "Warning"
    }

    pub(crate) fn is_about(&self, object: &Metadata) -> bool {
        self.involved_object.uid == object.uid
    }
}
