//! What the choice of pods reads of Kubernetes' and KubeVirt's objects. A field that is missing or null has its default.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use crate::objects::pod::HOTPLUG_DISK;
use crate::reader::{Item, ReadError};

pub(super) const VMI: &str = "VirtualMachineInstance";
pub(super) const VM: &str = "VirtualMachine";
/// The kinds of volumes through which a pod changes nothing that outlives it.
const HARMLESS: [&str; 6] = ["emptyDir", "configMap", "secret", "projected", "downwardAPI", "image"];

fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Structs that skip unknown fields.
macro_rules! lenient {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$meta:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub(super) struct $name {
            $($(#[$meta])* #[serde(deserialize_with = "or_default")] pub(super) $field: $type,)*
        }
    )*};
}

lenient! {
    struct Metadata {
        namespace: String,
        name: String,
        uid: String,
        labels: Marks,
        annotations: Marks,
        owner_references: Vec<Owner>,
    }

    /// Labels or annotations.
    struct Marks {
        #[serde(rename = "rds.csi.srvlab.io/recovery")]
        switch: Option<String>,
        #[serde(rename = "kubevirt.io")]
        role: String,
    }

    struct Owner {
        kind: String,
        name: String,
        uid: String,
        controller: bool,
    }

    struct Namespace {
        metadata: Metadata,
    }

    struct Pod {
        metadata: Metadata,
        spec: PodSpec,
        status: PodStatus,
    }

    struct PodSpec {
        node_name: String,
        volumes: Vec<PodVolume>,
        containers: Vec<Container>,
        init_containers: Vec<Container>,
        ephemeral_containers: Vec<Container>,
    }

    struct PodStatus {
        phase: String,
    }

    struct Container {
        volume_mounts: Vec<Use>,
        volume_devices: Vec<Use>,
    }

    struct Use {
        name: String,
        read_only: bool,
    }

    /// Of a volume of a pod or a VMI.
    struct Source {
        claim_name: Option<String>,
        /// Of a DataVolume, and so of its claim.
        name: Option<String>,
        read_only: bool,
        hotpluggable: bool,
    }

    struct Vmi {
        metadata: Metadata,
        spec: VmiSpec,
        status: VmiStatus,
    }

    struct VmiSpec {
        volumes: Vec<VmiVolume>,
    }

    struct VmiVolume {
        persistent_volume_claim: Source,
        data_volume: Source,
    }

    struct VmiStatus {
        node_name: String,
        migration_state: MigrationState,
        volume_status: Vec<VolumeStatus>,
    }

    struct MigrationState {
        target_node: String,
        target_pod: Option<String>,
        failed: bool,
    }

    struct VolumeStatus {
        hotplug_volume: Option<IgnoredAny>,
        persistent_volume_claim_info: Source,
    }

    struct Vm {
        metadata: Metadata,
        spec: VmSpec,
    }

    struct VmSpec {
        run_strategy: String,
        running: bool,
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodVolume {
    pub(super) name: String,
    persistent_volume_claim: Option<Source>,
    ephemeral: Option<Source>,
    /// By their kinds, also those of later versions of Kubernetes.
    #[serde(flatten)]
    others: BTreeMap<String, Option<Source>>,
}

impl Metadata {
    pub(super) fn controller(&self) -> Option<&Owner> {
        self.owner_references.iter().find(|owner| owner.controller)
    }

    pub(super) fn controller_of_kind(&self, kind: &str) -> Option<&Owner> {
        self.controller().filter(|owner| owner.kind == kind)
    }

    /// The values of [`super::choice::SWITCH`].
    pub(super) fn switches(&self) -> impl Iterator<Item = &str> {
        [&self.labels, &self.annotations].into_iter().filter_map(|marks| marks.switch.as_deref())
    }
}

impl Pod {
    /// Works for a pod of any size.
    pub(super) fn with_only_phase(item: &Item) -> Result<Self, ReadError> {
        Ok(Self { status: PodStatus { phase: item.phase()? }, ..Self::default() })
    }

    pub(super) fn is_launcher(&self) -> bool {
        self.metadata.controller_of_kind(VMI).is_some()
    }

    pub(super) fn has_ended(&self) -> bool {
        ["Succeeded", "Failed"].contains(&self.status.phase.as_str())
    }

    /// `None` unless this is a hotplug pod.
    pub(super) fn launcher_uid(&self) -> Option<&str> {
        let launcher = self.metadata.controller_of_kind("Pod")?;
        (self.metadata.labels.role == HOTPLUG_DISK).then_some(&launcher.uid)
    }

    /// The name of the claim behind one of its volumes.
    pub(super) fn claim_of(&self, volume: &PodVolume) -> Option<String> {
        match volume.ephemeral {
            Some(_) => Some(format!("{}-{}", self.metadata.name, volume.name)),
            None => volume.persistent_volume_claim.as_ref()?.claim_name.clone(),
        }
    }

    /// A volume that no container names counts as writable: KubeVirt reaches those of hotplug pods through the host.
    pub(super) fn may_leave_changes_in(&self, volume: &PodVolume) -> bool {
        let is_harmless = HARMLESS.iter().any(|kind| volume.others.get(*kind).is_some_and(Option::is_some));
        let sources =
            [&volume.persistent_volume_claim, &volume.ephemeral].into_iter().chain(volume.others.values());
        let PodSpec { containers, init_containers, ephemeral_containers, .. } = &self.spec;
        let containers = containers.iter().chain(init_containers).chain(ephemeral_containers);
        let uses =
            containers.flat_map(|container| container.volume_mounts.iter().chain(&container.volume_devices));
        let uses = Vec::from_iter(uses.filter(|one| one.name == volume.name));
        let is_only_read = !uses.is_empty() && uses.iter().all(|one| one.read_only);
        !(is_harmless || is_only_read || sources.flatten().any(|source| source.read_only))
    }
}

impl Vmi {
    /// A guest keeps such a disk also when its hotplug pod is gone. The status still has one that is being removed.
    pub(super) fn hotplugged_claims(&self) -> impl Iterator<Item = &String> {
        let wanted =
            self.spec.volumes.iter().flat_map(|VmiVolume { persistent_volume_claim: claim, data_volume }| {
                [(claim.hotpluggable, &claim.claim_name), (data_volume.hotpluggable, &data_volume.name)]
            });
        let present = self.status.volume_status.iter();
        let present =
            present.map(|one| (one.hotplug_volume.is_some(), &one.persistent_volume_claim_info.claim_name));
        wanted.chain(present).filter(|(is_hotplugged, _)| *is_hotplugged).flat_map(|(_, claim)| claim)
    }
}

impl Vm {
    pub(super) fn restarts(&self) -> bool {
        self.spec.running || ["Always", "RerunOnFailure"].contains(&self.spec.run_strategy.as_str())
    }
}
