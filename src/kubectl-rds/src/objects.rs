//! The fields of Kubernetes' and KubeVirt's objects that the plugin reads.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::{DataSource, SNAPSHOT_OF_ANNOTATION, VM_STATE_LABEL};

use crate::json::{self, partial};
use crate::{DRIVER, appliance_or_default};

pub(crate) const VMS: &str = "virtualmachines.kubevirt.io";
pub(crate) const VMIS: &str = "virtualmachineinstances.kubevirt.io";
pub(crate) const VOLUME_SNAPSHOTS: &str = "volumesnapshots.snapshot.storage.k8s.io";
pub(crate) const SNAPSHOT_CONTENTS: &str = "volumesnapshotcontents.snapshot.storage.k8s.io";

/// The annotations of a VM whose TPM and EFI state `undelete` has replaced: the firmware UUID that it had, and the entry with that state.
pub(crate) const REPLACED_UUID: &str = "rds.csi.srvlab.io/replaced-firmware-uuid";
pub(crate) const REPLACED_STATE: &str = "rds.csi.srvlab.io/replaced-state";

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
pub(crate) type SnapshotContent = Object<SnapshotContentSpec, SnapshotContentStatus>;
pub(crate) type Vm = Object<VmSpec>;
pub(crate) type Vmi = Object<VmiSpec, VmiStatus>;
pub(crate) type VmSnapshot = Object<VmSnapshotSpec, VmSnapshotStatus>;
pub(crate) type VmSnapshotContent = Object<VmSnapshotContentSpec>;
pub(crate) type VolumeSnapshot = Object<VolumeSnapshotSpec, VolumeSnapshotStatus>;
pub(crate) type VolumeAttachment = Object<VolumeAttachmentSpec, VolumeAttachmentStatus>;
/// A StatefulSet, a DaemonSet or a Deployment.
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
        resource_version: String,
        finalizers: Vec<String>,
    }
    struct ConfigMap { data: Labels }
    struct Condition { r#type: String, status: String }

    struct ClaimSpec {
        volume_name: String,
        storage_class_name: String,
        volume_attributes_class_name: Option<String>,
        access_modes: Vec<String>,
        volume_mode: String,
        resources: ClaimResources,
        data_source_ref: Option<DataSource>,
    }
    struct ClaimResources { requests: Storage }
    struct Storage { storage: String }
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

    struct CdiStatus { observed_version: String }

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
        access_modes: Vec<String>,
        volume_mode: String,
        claim_ref: Option<Reference>,
        csi: CsiSource,
        local: Option<Directory>,
        host_path: Option<Directory>,
        node_affinity: VolumeNodeAffinity,
    }
    struct CsiSource { driver: String, volume_handle: String, fs_type: String, volume_attributes: VolumeAttributes }
    struct VolumeAttributes { pool: String }
    struct Directory { path: String }
    struct VolumeNodeAffinity { required: NodeSelector }
    #[derive(PartialEq)]
    struct NodeSelector { node_selector_terms: Vec<NodeSelectorTerm> }
    #[derive(PartialEq)]
    struct NodeSelectorTerm { match_expressions: Vec<Requirement>, match_fields: Vec<Requirement> }
    #[derive(PartialEq)]
    struct Requirement { key: String, operator: String, values: Vec<String> }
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
    struct Container {
        name: String,
        image: String,
        command: Option<Vec<String>>,
        args: Vec<String>,
        env: Vec<Variable>,
        ports: Vec<ContainerPort>,
    }
    struct Variable { name: String, value: String }
    struct ContainerPort { name: String, container_port: u64 }
    struct PodVolume { name: String, persistent_volume_claim: ClaimSource, ephemeral: Option<Unread>, host_path: Directory }
    struct ClaimSource { claim_name: String }
    struct PodStatus {
        phase: String,
        reason: String,
        message: String,
        conditions: Vec<Condition>,
        container_statuses: Vec<ContainerStatus>,
        #[serde(rename = "podIP")]
        pod_ip: String,
    }
    struct ContainerStatus { name: String, restart_count: u64, state: ContainerState }
    struct ContainerState { waiting: Report, terminated: Option<Report> }
    /// Of a container's state, or of a failed attachment.
    struct Report { reason: String, message: String }

    struct VolumeSnapshotSpec { source: SnapshotSource }
    struct SnapshotSource { persistent_volume_claim_name: String, volume_snapshot_content_name: String, snapshot_handle: String }
    struct VolumeSnapshotStatus { bound_volume_snapshot_content_name: String, ready_to_use: bool, creation_time: String }
    struct SnapshotContentSpec { driver: String, volume_snapshot_ref: Reference, source: SnapshotSource, source_volume_mode: String }
    struct SnapshotContentStatus { snapshot_handle: String }
    struct SnapshotClass { metadata: Metadata, driver: String, deletion_policy: String }

    struct StorageClass {
        provisioner: String,
        parameters: ClassParameters,
        reclaim_policy: Option<String>,
        volume_binding_mode: String,
    }
    struct ClassParameters { pools: String, pool_selector: String, preallocated: String }

    struct VmSpec { template: VmTemplate }
    struct VmTemplate { spec: VmiSpec }
    struct VmiSpec { domain: Domain, volumes: Vec<VmVolume> }
    struct Domain { firmware: Firmware }
    struct Firmware { uuid: String, serial: String }
    struct VmVolume { name: String, persistent_volume_claim: ClaimSource, data_volume: Reference, ephemeral: EphemeralDisk, memory_dump: ClaimSource }
    struct EphemeralDisk { persistent_volume_claim: ClaimSource }
    struct VmiStatus { volume_status: Vec<VmVolumeStatus> }
    struct VmVolumeStatus { persistent_volume_claim_info: ClaimSource }
    struct VmSnapshotSpec { source: Reference }
    struct VmSnapshotStatus { virtual_machine_snapshot_content_name: String, ready_to_use: bool, creation_time: String }
    struct VmSnapshotContentSpec { source: VmSnapshotSource, volume_backups: Vec<VolumeBackup> }
    struct VmSnapshotSource { virtual_machine: Vm }
    struct VolumeBackup { volume_name: String, volume_snapshot_name: String, persistent_volume_claim: Object }

    struct VolumeAttachmentSpec { attacher: String, node_name: String, source: AttachmentSource }
    struct AttachmentSource { persistent_volume_name: String }
    struct VolumeAttachmentStatus { attached: bool, attach_error: Report, detach_error: Report }

    struct WebhookConfiguration { webhooks: Vec<Webhook> }
    struct Webhook { name: String, namespace_selector: NodeSelectorTerm }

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

impl Claim {
    /// Whether KubeVirt takes it for the VM's TPM and EFI state. Its first releases had a fixed name, and no label.
    pub(crate) fn is_state_of(&self, vm: &str) -> bool {
        let is_its =
            self.label(VM_STATE_LABEL) == Some(vm) || self.name() == format!("{VM_STATE_LABEL}-{vm}");
        is_its && !self.is_being_deleted()
    }

    pub(crate) fn is_block(&self) -> bool {
        self.spec.volume_mode == "Block"
    }
}

impl VmVolume {
    /// `None` unless it is a disk that the guest writes to a claim.
    pub(crate) fn claim(&self) -> Option<&str> {
        let names = [&self.persistent_volume_claim.claim_name, &self.data_volume.name];
        names.into_iter().map(String::as_str).find(|name| !name.is_empty())
    }
}

impl Vm {
    pub(crate) fn volumes(&self) -> &[VmVolume] {
        &self.spec.template.spec.volumes
    }

    pub(crate) fn firmware(&self) -> &Firmware {
        &self.spec.template.spec.domain.firmware
    }
}

impl VolumeSnapshot {
    /// The name of the claim that it was taken of; empty if that is unknown.
    pub(crate) fn claim(&self) -> &str {
        match self.spec.source.persistent_volume_claim_name.as_str() {
            "" => self.annotation(SNAPSHOT_OF_ANNOTATION).unwrap_or_default(),
            name => name,
        }
    }
}

impl Node {
    pub(crate) fn is_ready(&self) -> bool {
        has_ready(&self.status.conditions)
    }
}

impl NodeSelector {
    /// One without terms admits all nodes. A comparison of numbers admits each node that has the label.
    pub(crate) fn admits(&self, node: &Node) -> bool {
        let holds = |rule: &Requirement, found: Option<&str>| {
            let is_listed = rule.values.iter().any(|value| Some(value.as_str()) == found);
            match rule.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "DoesNotExist" => found.is_none(),
                _ => found.is_some(),
            }
        };
        let fits = |term: &NodeSelectorTerm| {
            term.match_expressions.iter().all(|rule| holds(rule, node.label(&rule.key)))
                && term.match_fields.iter().all(|rule| holds(rule, Some(node.name())))
        };
        self.node_selector_terms.is_empty() || self.node_selector_terms.iter().any(fits)
    }
}

impl Pod {
    pub(crate) fn is_ready(&self) -> bool {
        has_ready(&self.status.conditions)
    }

    /// Whether it has this claim of its namespace, and has not ended.
    pub(crate) fn uses(&self, claim: &str) -> bool {
        let is_claim = |volume: &PodVolume| {
            volume.persistent_volume_claim.claim_name == claim
                || volume.ephemeral.is_some() && format!("{}-{}", self.name(), volume.name) == claim
        };
        self.spec.volumes.iter().any(is_claim)
            && !["Succeeded", "Failed"].contains(&self.status.phase.as_str())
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

    pub(crate) fn is_bound_to(&self, claim: &Claim) -> bool {
        self.spec.claim_ref.as_ref().is_some_and(|bound| bound.uid == claim.metadata.uid)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    #[test]
    fn a_node_is_admitted_by_all_rules_of_any_term() {
        let node: Node = typed!({"metadata": {"name": "a", "labels": {"zone": "x"}}});
        let rule =
            |key, operator, value| serde_json::json!({"key": key, "operator": operator, "values": [value]});
        let yes = rule("zone", "In", "x");
        for (rules, is_admitted) in [
            (vec![yes.clone(), rule("rack", "NotIn", "x"), rule("rack", "DoesNotExist", "")], true),
            (vec![yes, rule("zone", "NotIn", "x")], false),
            (vec![rule("zone", "In", "y")], false),
            (vec![rule("zone", "DoesNotExist", "")], false),
            (vec![rule("rack", "Exists", "")], false),
        ] {
            let others = serde_json::json!({"matchFields": [rule("metadata.name", "NotIn", "a")]});
            let selector: NodeSelector = typed!({"nodeSelectorTerms": [others, {"matchExpressions": rules}]});
            assert_eq!(selector.admits(&node), is_admitted, "{selector:?}");
        }
    }
}
