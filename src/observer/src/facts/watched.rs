//! What the index keeps of each watched object.

use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

use types::{NodeId, VmIdentity};

use super::details::{DetailsJson, Note};
use super::hotplug::{AttachmentPod, PodPhase, SpecVolume, VolumeStatus};

/// A fact's key in its table. Queries select a range by the first name.
pub(crate) type Key = (String, String);

/// An entry of a table.
pub(crate) trait Fact: fmt::Debug {
    /// Does not change while the object exists.
    fn key(&self) -> Key;

    /// The namespace whose share of the memory it uses, if that is not the first name of its key.
    fn tenant(&self) -> Option<&str> {
        None
    }

    /// Drops what no decision needs, so that the rest fits into the memory.
    fn reduce(&mut self) {}
}

/// A reference to a PersistentVolumeClaim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimRef {
    pub namespace: String,
    pub name: String,
    /// May be missing if an administrator reserved the volume for a claim by hand.
    pub uid: Option<String>,
}

impl fmt::Display for ClaimRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct NodeFact {
    pub(crate) name: String,
    pub(crate) uid: String,
    /// It has the taint `node.kubernetes.io/out-of-service`, with any effect.
    pub(crate) out_of_service: bool,
    pub(crate) has_recovery_taint: bool,
    pub(crate) deleting: bool,
}

impl Fact for NodeFact {
    fn key(&self) -> Key {
        (self.name.clone(), String::new())
    }
}

/// A PersistentVolume of this driver.
#[derive(Debug, Clone)]
pub(crate) struct VolumeFact {
    pub(crate) handle: String,
    pub(crate) name: String,
    pub(crate) claim: Option<ClaimRef>,
    /// `volumeMode` is Block.
    pub(crate) block: bool,
    pub(crate) class: String,
    pub(crate) access_modes: Vec<String>,
    pub(crate) mount_options: Vec<String>,
    /// The reclaim policy is not `Delete`.
    pub(crate) is_retained: bool,
    pub(crate) note: Option<Note>,
}

impl Fact for VolumeFact {
    fn key(&self) -> Key {
        (self.handle.clone(), self.name.clone())
    }

    fn tenant(&self) -> Option<&str> {
        self.claim.as_ref().map(|claim| claim.namespace.as_str())
    }

    fn reduce(&mut self) {
        if let Some(note) = &mut self.note {
            note.details = None;
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct ClaimFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) bound: bool,
    pub(crate) terminating: bool,
    pub(crate) created: Option<SystemTime>,
    /// The VM whose state it has, by KubeVirt's label.
    pub(crate) state_of: Option<String>,
    /// The VM that it had before it was undeleted.
    pub(crate) former_vm: Option<Box<VmIdentity>>,
    /// `None` for the claim of another driver.
    pub(crate) details: Option<DetailsJson>,
}

impl Fact for ClaimFact {
    fn reduce(&mut self) {
        self.details = None;
    }

    fn key(&self) -> Key {
        (self.namespace.clone(), self.name.clone())
    }
}

#[derive(Debug, Clone)]
pub(crate) struct NamespaceFact {
    pub(crate) name: String,
    pub(crate) terminating: bool,
}

impl Fact for NamespaceFact {
    fn key(&self) -> Key {
        (self.name.clone(), String::new())
    }
}

/// A pod that uses a claim, or a virt-launcher pod.
#[derive(Debug, Clone)]
pub(crate) struct PodFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) node: Option<NodeId>,
    pub(crate) phase: PodPhase,
    pub(crate) terminating: bool,
    pub(crate) claims: Vec<String>,
    pub(crate) owner: PodOwner,
    /// The UID of the VMI that owns a virt-launcher pod.
    pub(crate) vmi_uid: Option<String>,
    /// The UID of the migration whose target pod this is.
    pub(crate) migration: Option<String>,
    /// Only of an attachment pod.
    pub(crate) hotplug: Option<Box<HotplugFact>>,
}

/// What is kept of an attachment pod in addition to [`PodFact`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HotplugFact {
    pub(crate) pod: AttachmentPod,
    /// Name and UID of the Pod that owns it.
    pub(crate) owner: Option<(String, String)>,
    /// The unparsed annotation `held-since`: the first denial of its deletion.
    pub(crate) held_since: Option<String>,
    /// The unparsed annotation `held-first`: the first denial of the series of holds.
    pub(crate) held_first: Option<String>,
}

impl Fact for PodFact {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.name.clone())
    }
}

/// The VM that a pod belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PodOwner {
    None,
    /// The VMI of this name.
    Vm(String),
    /// A hotplug pod's: the VMI of the virt-launcher pod with this UID.
    Launcher(String),
}

/// A VirtualMachine, which also exists while it is stopped.
#[derive(Debug, Clone)]
pub(crate) struct VmFact {
    pub(crate) namespace: String,
    pub(crate) identity: VmIdentity,
    pub(crate) claims: Vec<String>,
}

impl Fact for VmFact {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.identity.name.clone())
    }
}

#[derive(Debug, Clone)]
pub(crate) struct VmiFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) node: Option<NodeId>,
    pub(crate) phase: VmiPhase,
    pub(crate) identity: VmIdentity,
    pub(crate) claims: Vec<String>,
    pub(crate) memory_bytes: Option<u64>,
    /// The size of the volumes that a migration copies to other claims.
    pub(crate) migrated_bytes: u64,
    pub(crate) migration: Option<MigrationFact>,
    pub(crate) deleting: bool,
    /// `spec.volumes` and `spec.utilityVolumes`, by name.
    pub(crate) spec_volumes: BTreeMap<String, SpecVolume>,
    /// `status.volumeStatus`, by name.
    pub(crate) volume_status: BTreeMap<String, VolumeStatus>,
}

impl Fact for VmiFact {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.name.clone())
    }
}

/// The VMI phases that matter here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VmiPhase {
    Starting,
    Running,
    /// Succeeded or Failed.
    Final,
}

/// `status.migrationState` of a VMI. Until the hand-off it describes the previous migration.
#[derive(Debug, Clone)]
pub(crate) struct MigrationFact {
    pub(crate) uid: String,
    pub(crate) source: Option<NodeId>,
    pub(crate) target: Option<NodeId>,
    pub(crate) source_pod: Option<String>,
    /// Also set for a failed migration.
    pub(crate) completed: bool,
    pub(crate) failed: bool,
    pub(crate) completion_seconds_per_gib: Option<u64>,
    pub(crate) allow_workload_disruption: Option<bool>,
}

impl MigrationFact {
    pub(crate) fn succeeded(&self) -> bool {
        self.completed && !self.failed
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.completed || self.failed
    }
}

/// A VirtualMachineInstanceMigration.
#[derive(Debug, Clone)]
pub(crate) struct VmimFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) vmi: String,
    pub(crate) phase: MigrationPhase,
    /// Its phase is `Pending` or none: it is queued, or its target pod was just created.
    pub(crate) is_pending: bool,
    /// The target node, once the object has it.
    pub(crate) target: Option<NodeId>,
}

impl Fact for VmimFact {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.name.clone())
    }
}

/// The migration phases that matter here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MigrationPhase {
    /// Any phase that is not final, or none.
    Unfinished,
    Succeeded,
    Failed,
}

/// The migration settings of a KubeVirt object.
#[derive(Debug, Clone)]
pub(crate) struct SettingsFact {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) completion_seconds_per_gib: Option<u64>,
    pub(crate) allow_workload_disruption: Option<bool>,
}

impl Fact for SettingsFact {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.name.clone())
    }
}
