//! KubeVirt's objects (`kubevirt.io/v1`), and the VM that a pod belongs to.

use std::collections::BTreeMap;

use kube::core::{NotUsed, Object, ObjectMeta};
use serde::Deserialize;
use types::VmIdentity;

use super::{ClaimName, Watched, names, node_id};
use crate::facts::hotplug::{SpecVolume, VolumePhase, VolumeStatus as HotplugStatus};
use crate::facts::{
    Kind, MigrationFact, MigrationPhase, PodOwner, SettingsFact, VmFact, VmiFact, VmiPhase, VmimFact,
};
use crate::index::{Change, Index, Table};
use crate::reader::{Item, ReadError, is_unused_beside_template};

/// The VMI's name on a virt-launcher pod. An annotation, because a name may be too long for a label.
const DOMAIN: &str = "kubevirt.io/domain";
/// The VMI's name on a hotplug pod, since v1.9.
const OWNER_VMI: &str = "kubevirt.io/owner-vmi-name";
/// The label with the role of a KubeVirt pod.
pub(super) const ROLE: &str = "kubevirt.io";
/// The label with the UID of the migration whose target pod this is.
pub(super) const MIGRATION_JOB: &str = "kubevirt.io/migrationJobUID";
/// A label with the VM's host name, which usually is its name. Only used if nothing else is set.
const VM_NAME: &str = "vm.kubevirt.io/name";
/// Of a UUID or a serial number. A longer one is not kept.
const MAX_FIRMWARE_BYTES: usize = 256;

/// The VM that the pod belongs to. The owner reference comes first, because labels and annotations may be
/// copied from other pods.
pub(super) fn owner(metadata: &ObjectMeta) -> PodOwner {
    let owners = metadata.owner_references.as_deref().unwrap_or_default();
    if let Some(vmi) = owners.iter().find(|owner| owner.kind == "VirtualMachineInstance") {
        return PodOwner::Vm(vmi.name.clone());
    }
    let of = |map: &Option<BTreeMap<String, String>>, key: &str| {
        map.as_ref().and_then(|map| map.get(key)).filter(|value| !value.is_empty()).cloned()
    };
    if let Some(vmi) = of(&metadata.annotations, OWNER_VMI).or_else(|| of(&metadata.annotations, DOMAIN)) {
        return PodOwner::Vm(vmi);
    }
    if of(&metadata.labels, ROLE).as_deref() == Some(super::pod::HOTPLUG_DISK)
        && let Some(launcher) = owners.iter().find(|owner| owner.kind == "Pod")
    {
        return PodOwner::Launcher(launcher.uid.clone());
    }
    match of(&metadata.labels, DOMAIN).or_else(|| of(&metadata.labels, VM_NAME)) {
        Some(vmi) => PodOwner::Vm(vmi),
        None => PodOwner::None,
    }
}

/// `spec` of a VMI.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VmiSpec {
    #[serde(default)]
    domain: Domain,
    #[serde(default)]
    volumes: Vec<VmiVolume>,
    #[serde(default)]
    utility_volumes: Vec<UtilityVolume>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UtilityVolume {
    name: String,
    claim_name: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct Domain {
    memory: Option<GuestMemory>,
    resources: Option<Resources>,
    firmware: Option<Firmware>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Firmware {
    pub(crate) uuid: Option<String>,
    pub(crate) serial: Option<String>,
}

fn identity(name: &str, firmware: Option<&Firmware>) -> VmIdentity {
    let Firmware { uuid, serial } = firmware.cloned().unwrap_or_default();
    let is_usable = |value: &String| (1..=MAX_FIRMWARE_BYTES).contains(&value.len());
    VmIdentity {
        name: name.to_owned(),
        firmware_uuid: uuid.filter(is_usable),
        firmware_serial: serial.filter(is_usable),
    }
}

/// `spec` of a VirtualMachine.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct VmSpec {
    template: Option<Template>,
}

#[derive(Debug, Clone, Deserialize)]
struct Template {
    spec: Option<TemplateSpec>,
}

#[derive(Debug, Clone, Deserialize)]
struct TemplateSpec {
    domain: Option<TemplateDomain>,
    volumes: Option<Vec<VmiVolume>>,
}

/// Unlike [`Domain`] it has no quantities, which may be numbers in a manifest.
#[derive(Debug, Clone, Deserialize)]
struct TemplateDomain {
    firmware: Option<Firmware>,
}

impl VmSpec {
    fn instance(&self) -> Option<&TemplateSpec> {
        self.template.as_ref()?.spec.as_ref()
    }

    fn volumes(&self) -> impl Iterator<Item = VmiVolume> {
        self.instance().and_then(|spec| spec.volumes.clone()).into_iter().flatten()
    }

    pub(crate) fn has_domain(&self) -> bool {
        self.instance().is_some_and(|spec| spec.domain.is_some())
    }

    pub(crate) fn firmware(&self) -> Option<&Firmware> {
        self.instance()?.domain.as_ref()?.firmware.as_ref()
    }

    /// The names of the volumes that a complete snapshot has.
    pub fn disks(&self) -> Vec<String> {
        let is_disk =
            |volume: &VmiVolume| volume.persistent_volume_claim.is_some() || volume.data_volume.is_some();
        self.volumes().filter(is_disk).map(|volume| volume.name).collect()
    }

    /// The claims that the VM writes to. It only reads that of an ephemeral disk, which other VMs may share.
    pub fn claims(&self) -> Vec<String> {
        self.volumes().filter(|volume| volume.ephemeral.is_none()).filter_map(VmiVolume::claim).collect()
    }
}

impl Watched for VmFact {
    const KIND: Kind = Kind::Vm;
    const API: (&'static str, &'static str, &'static str) = ("kubevirt.io", "v1", "VirtualMachine");
    const MAY_BE_ABSENT: bool = true;
    type Object = Object<VmSpec, NotUsed>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let (namespace, name) = names(&object.metadata)?;
        Some(Self {
            namespace,
            identity: identity(&name, object.spec.firmware()),
            claims: object.spec.claims(),
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.vms
    }

    fn parse(item: &Item) -> Result<Self::Object, ReadError> {
        item.parse_without(is_unused_beside_template)
    }

    fn before(index: &mut Index, change: &Change<Self>) {
        if let Change::Deleted(key) = change {
            index.remember_vm(key);
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
struct GuestMemory {
    guest: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
struct Resources {
    requests: Option<Requests>,
}

#[derive(Debug, Clone, Deserialize)]
struct Requests {
    memory: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VmiVolume {
    #[serde(default)]
    name: String,
    persistent_volume_claim: Option<ClaimOfVmi>,
    data_volume: Option<DataVolume>,
    memory_dump: Option<ClaimName>,
    ephemeral: Option<Ephemeral>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClaimOfVmi {
    claim_name: String,
    #[serde(default)]
    hotpluggable: bool,
}

#[derive(Debug, Clone, Deserialize)]
struct DataVolume {
    name: String,
    #[serde(default)]
    hotpluggable: bool,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Ephemeral {
    persistent_volume_claim: Option<ClaimName>,
}

impl VmiVolume {
    fn claim(self) -> Option<String> {
        let ephemeral = self.ephemeral.and_then(|volume| volume.persistent_volume_claim);
        let claim = self.memory_dump.or(ephemeral).map(|claim| claim.claim_name);
        // A DataVolume and its claim have the same name.
        let claim = claim.or(self.data_volume.map(|volume| volume.name));
        self.persistent_volume_claim.map(|claim| claim.claim_name).or(claim)
    }

    fn spec_volume(&self) -> SpecVolume {
        let is_dump = self.memory_dump.is_some();
        let hotplug = is_dump
            || self.persistent_volume_claim.as_ref().is_some_and(|claim| claim.hotpluggable)
            || self.data_volume.as_ref().is_some_and(|volume| volume.hotpluggable);
        SpecVolume { hotplug, never_ready: is_dump }
    }
}

/// `status` of a VMI.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VmiStatus {
    #[serde(default)]
    phase: String,
    node_name: Option<String>,
    migration_state: Option<MigrationState>,
    #[serde(default)]
    volume_status: Vec<VolumeStatus>,
    #[serde(default)]
    migrated_volumes: Vec<MigratedVolume>,
}

/// A volume that a migration copies to another claim.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MigratedVolume {
    #[serde(rename = "sourcePVCInfo")]
    source: Option<ClaimSize>,
    #[serde(rename = "destinationPVCInfo")]
    destination: Option<ClaimSize>,
}

#[derive(Debug, Clone, Deserialize)]
struct ClaimSize {
    capacity: Option<Storage>,
    requests: Option<Storage>,
}

#[derive(Debug, Clone, Deserialize)]
struct Storage {
    storage: Option<String>,
}

impl ClaimSize {
    fn bytes(&self) -> Option<u64> {
        let sizes = [&self.capacity, &self.requests];
        sizes.into_iter().flatten().find_map(|size| text::units::quantity(size.storage.as_deref()?))
    }
}

impl MigratedVolume {
    /// The size of the copy; 0 if it is not reported.
    fn bytes(&self) -> u64 {
        [&self.source, &self.destination].into_iter().flatten().find_map(ClaimSize::bytes).unwrap_or(0)
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeStatus {
    #[serde(default)]
    name: String,
    #[serde(default)]
    target: String,
    #[serde(default)]
    phase: String,
    hotplug_volume: Option<HotplugVolume>,
    memory_dump_volume: Option<NotUsed>,
    persistent_volume_claim_info: Option<VolumeClaimInfo>,
}

#[derive(Debug, Clone, Deserialize)]
struct HotplugVolume {
    // `rename_all` would make it `attachPodUid`.
    #[serde(rename = "attachPodUID")]
    attach_pod_uid: Option<String>,
}

impl VolumeStatus {
    fn hotplug_status(&self) -> HotplugStatus {
        let attached = self.hotplug_volume.as_ref().and_then(|volume| volume.attach_pod_uid.clone());
        HotplugStatus {
            phase: match self.phase.as_str() {
                "Ready" => VolumePhase::Ready,
                "MountedToPod" => VolumePhase::MountedToPod,
                "AttachedToNode" => VolumePhase::AttachedToNode,
                _ => VolumePhase::Other,
            },
            target: self.target.clone(),
            attach_pod_uid: attached.filter(|uid| !uid.is_empty()),
            never_ready: self.memory_dump_volume.is_some(),
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeClaimInfo {
    claim_name: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MigrationState {
    #[serde(default)]
    migration_uid: String,
    source_node: Option<String>,
    source_pod: Option<String>,
    target_node: Option<String>,
    #[serde(default)]
    completed: bool,
    #[serde(default)]
    failed: bool,
    migration_configuration: Option<MigrationSettings>,
}

/// `configuration.migrations` of a KubeVirt object, or the settings that a VMI got from there and from its
/// policy.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MigrationSettings {
    // `rename_all` would make it `completionTimeoutPerGib`. KubeVirt's field is signed, and one negative
    // value must not break the whole watch.
    #[serde(rename = "completionTimeoutPerGiB")]
    completion_timeout_per_gib: Option<i64>,
    allow_workload_disruption: Option<bool>,
}

impl MigrationSettings {
    /// 0 means "no limit". A negative value has no meaning in KubeVirt and is ignored.
    fn completion_seconds_per_gib(&self) -> Option<u64> {
        self.completion_timeout_per_gib.and_then(|seconds| u64::try_from(seconds).ok())
    }
}

impl MigrationState {
    fn fact(self) -> MigrationFact {
        let settings = self.migration_configuration.unwrap_or_default();
        MigrationFact {
            uid: self.migration_uid,
            source: node_id(self.source_node.as_deref()),
            target: node_id(self.target_node.as_deref()),
            source_pod: self.source_pod,
            completed: self.completed,
            failed: self.failed,
            completion_seconds_per_gib: settings.completion_seconds_per_gib(),
            allow_workload_disruption: settings.allow_workload_disruption,
        }
    }
}

impl Domain {
    /// The memory by which KubeVirt sizes a migration: the guest's, or else the requested one.
    fn memory_bytes(&self) -> Option<u64> {
        let guest = self.memory.as_ref().and_then(|memory| memory.guest.as_deref());
        let requested =
            || self.resources.as_ref().and_then(|r| r.requests.as_ref()).and_then(|r| r.memory.as_deref());
        text::units::quantity(guest.or_else(requested)?)
    }
}

impl VmiSpec {
    fn hotplug_volumes(&self) -> BTreeMap<String, SpecVolume> {
        let volumes = self.volumes.iter().map(|volume| (volume.name.clone(), volume.spec_volume()));
        let utility = self.utility_volumes.iter();
        let utility =
            utility.map(|volume| (volume.name.clone(), SpecVolume { hotplug: true, never_ready: true }));
        volumes.chain(utility).collect()
    }
}

/// The statuses by name. For a utility volume only the spec shows that it never becomes Ready.
fn hotplug_statuses(
    statuses: &[VolumeStatus],
    spec: &BTreeMap<String, SpecVolume>,
) -> BTreeMap<String, HotplugStatus> {
    let of = |status: &VolumeStatus| {
        let parsed = status.hotplug_status();
        let by_spec = spec.get(&status.name).is_some_and(|volume| volume.never_ready);
        (status.name.clone(), HotplugStatus { never_ready: parsed.never_ready || by_spec, ..parsed })
    };
    statuses.iter().map(of).collect()
}

impl Watched for VmiFact {
    const KIND: Kind = Kind::Vmi;
    const API: (&'static str, &'static str, &'static str) = ("kubevirt.io", "v1", "VirtualMachineInstance");
    const MAY_BE_ABSENT: bool = true;
    type Object = Object<VmiSpec, VmiStatus>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let (namespace, name) = names(&object.metadata)?;
        let status = object.status.unwrap_or_default();
        let memory_bytes = object.spec.domain.memory_bytes();
        let migrated_bytes =
            status.migrated_volumes.iter().fold(0_u64, |sum, volume| sum.saturating_add(volume.bytes()));
        let spec_volumes = object.spec.hotplug_volumes();
        let volume_status = hotplug_statuses(&status.volume_status, &spec_volumes);
        // The status also has volumes that KubeVirt adds itself, and those that are being removed.
        let reported =
            status.volume_status.into_iter().filter_map(|volume| volume.persistent_volume_claim_info);
        let mut claims: Vec<_> = object.spec.volumes.into_iter().filter_map(VmiVolume::claim).collect();
        claims.extend(object.spec.utility_volumes.into_iter().filter_map(|volume| volume.claim_name));
        claims.extend(reported.filter_map(|claim| claim.claim_name));
        claims.sort_unstable();
        claims.dedup();
        Some(Self {
            identity: identity(&name, object.spec.domain.firmware.as_ref()),
            namespace,
            name,
            uid: object.metadata.uid?,
            node: node_id(status.node_name.as_deref().filter(|node| !node.is_empty())),
            phase: match status.phase.as_str() {
                "Running" => VmiPhase::Running,
                "Succeeded" | "Failed" => VmiPhase::Final,
                _ => VmiPhase::Starting,
            },
            claims,
            memory_bytes,
            migrated_bytes,
            migration: status.migration_state.map(MigrationState::fact),
            deleting: object.metadata.deletion_timestamp.is_some(),
            spec_volumes,
            volume_status,
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.vmis
    }

    fn before(index: &mut Index, change: &Change<Self>) {
        if let Change::Deleted(key) = change {
            index.remember_vm(key);
        }
    }
}

/// `spec` of a VMIM.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VmimSpec {
    #[serde(default)]
    vmi_name: String,
}

/// `status` of a VMIM.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct VmimStatus {
    #[serde(default)]
    phase: String,
    migration_state: Option<TargetState>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TargetState {
    target_node: Option<String>,
}

impl Watched for VmimFact {
    const KIND: Kind = Kind::Vmim;
    const API: (&'static str, &'static str, &'static str) =
        ("kubevirt.io", "v1", "VirtualMachineInstanceMigration");
    const MAY_BE_ABSENT: bool = true;
    type Object = Object<VmimSpec, VmimStatus>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let (namespace, name) = names(&object.metadata)?;
        let phase = match object.status.as_ref().map(|status| status.phase.as_str()) {
            Some("Succeeded") => MigrationPhase::Succeeded,
            Some("Failed") => MigrationPhase::Failed,
            // An unknown phase counts as not final.
            Some(_) | None => MigrationPhase::Unfinished,
        };
        let is_pending =
            object.status.as_ref().is_none_or(|status| matches!(status.phase.as_str(), "" | "Pending"));
        let (uid, vmi) = (object.metadata.uid?, object.spec.vmi_name);
        let state = object.status.and_then(|status| status.migration_state);
        let target = node_id(state.and_then(|state| state.target_node).as_deref());
        Some(Self { namespace, name, uid, vmi, phase, is_pending, target })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.vmims
    }
}

/// `spec` of a KubeVirt object.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct KubeVirtSpec {
    #[serde(default)]
    configuration: Configuration,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct Configuration {
    #[serde(default)]
    migrations: MigrationSettings,
}

impl Watched for SettingsFact {
    const KIND: Kind = Kind::KubeVirt;
    const API: (&'static str, &'static str, &'static str) = ("kubevirt.io", "v1", "KubeVirt");
    const MAY_BE_ABSENT: bool = true;
    type Object = Object<KubeVirtSpec, kube::core::NotUsed>;

    fn read(object: Self::Object, _: &str) -> Option<Self> {
        let (namespace, name) = names(&object.metadata)?;
        let settings = object.spec.configuration.migrations;
        Some(Self {
            namespace,
            name,
            completion_seconds_per_gib: settings.completion_seconds_per_gib(),
            allow_workload_disruption: settings.allow_workload_disruption,
        })
    }

    fn table(index: &mut Index) -> &mut Table<Self> {
        &mut index.settings
    }
}
