//! Answers from the watched facts, without IO and without a clock.

mod answers;
mod details;
mod hotplug;
mod migration;
mod names;
mod recent;
mod schedules;
mod second_node;
mod snapshots;
mod table;
mod vm_result;

pub use answers::{PodSeen, Users};
pub use details::ClaimDetails;
use details::Remembered;
pub use migration::{
    DEFAULT_COMPLETION_SECONDS_PER_GIB, MigrationSeen, UNLIMITED_COMPLETION_SECONDS, VmSeen,
};
pub use names::Names;
use recent::Recent;
pub use schedules::ScheduleSeen;
pub use snapshots::DeletedSnapshot;
use table::AnyTable;
pub(crate) use table::{Change, Table};
pub use table::{Health, MAX_FACTS_OF_A_KIND};
pub use vm_result::AwaitedResult;

use crate::facts::{
    ClaimFact, ContentFact, Kind, NamespaceFact, NodeFact, PodFact, ScheduleFact, SettingsFact, SnapshotFact,
    VmFact, VmSnapshotFact, VmiFact, VmimFact, VolumeFact,
};

/// What is known of the cluster: one table for each watched kind.
#[derive(Debug, Clone)]
pub struct Index {
    pub(crate) nodes: Table<NodeFact>,
    pub(crate) volumes: Table<VolumeFact>,
    pub(crate) claims: Table<ClaimFact>,
    pub(crate) pods: Table<PodFact>,
    pub(crate) vmis: Table<VmiFact>,
    pub(crate) vmims: Table<VmimFact>,
    pub(crate) settings: Table<SettingsFact>,
    pub(crate) namespaces: Table<NamespaceFact>,
    pub(crate) vms: Table<VmFact>,
    pub(crate) snapshots: Table<SnapshotFact>,
    pub(crate) contents: Table<ContentFact>,
    pub(crate) vm_snapshots: Table<VmSnapshotFact>,
    pub(crate) schedules: Table<ScheduleFact>,
    /// By the UID of a claim.
    remembered: Recent<Remembered>,
    /// By their UIDs. Their VolumeSnapshots are deleted after them.
    deleted_vm_snapshots: Recent<VmSnapshotFact>,
}

impl Default for Index {
    fn default() -> Self {
        Self::new()
    }
}

impl Index {
    /// An index without a complete listing: every answer is unknown.
    pub fn new() -> Self {
        Self {
            nodes: Table::new(Kind::Node),
            volumes: Table::new(Kind::PersistentVolume),
            claims: Table::new(Kind::Claim),
            pods: Table::new(Kind::Pod),
            vmis: Table::new(Kind::Vmi),
            vmims: Table::new(Kind::Vmim),
            settings: Table::new(Kind::KubeVirt),
            namespaces: Table::new(Kind::Namespace),
            vms: Table::new(Kind::Vm),
            snapshots: Table::new(Kind::Snapshot),
            contents: Table::new(Kind::SnapshotContent),
            vm_snapshots: Table::new(Kind::VmSnapshot),
            schedules: Table::new(Kind::Schedule),
            remembered: Recent::new(),
            deleted_vm_snapshots: Recent::new(),
        }
    }

    /// An index whose answers stay unknown, because the driver runs without Kubernetes.
    pub fn without_kubernetes() -> Self {
        let mut index = Self::new();
        for kind in Kind::ALL {
            index.set_health(kind, Health::NoKubernetes);
        }
        index
    }

    pub fn health(&self, kind: Kind) -> &Health {
        self.table(kind).health()
    }

    /// For tests and simulations.
    pub fn set_health(&mut self, kind: Kind, health: Health) {
        let table: &mut dyn AnyTable = match kind {
            Kind::Node => &mut self.nodes,
            Kind::PersistentVolume => &mut self.volumes,
            Kind::Claim => &mut self.claims,
            Kind::Pod => &mut self.pods,
            Kind::Vmi => &mut self.vmis,
            Kind::Vmim => &mut self.vmims,
            Kind::KubeVirt => &mut self.settings,
            Kind::Namespace => &mut self.namespaces,
            Kind::Vm => &mut self.vms,
            Kind::Snapshot => &mut self.snapshots,
            Kind::SnapshotContent => &mut self.contents,
            Kind::VmSnapshot => &mut self.vm_snapshots,
            Kind::Schedule => &mut self.schedules,
        };
        table.set_health(health);
    }

    /// The number of facts kept of `kind`.
    pub fn facts_of(&self, kind: Kind) -> usize {
        self.table(kind).len()
    }

    fn table(&self, kind: Kind) -> &dyn AnyTable {
        match kind {
            Kind::Node => &self.nodes,
            Kind::PersistentVolume => &self.volumes,
            Kind::Claim => &self.claims,
            Kind::Pod => &self.pods,
            Kind::Vmi => &self.vmis,
            Kind::Vmim => &self.vmims,
            Kind::KubeVirt => &self.settings,
            Kind::Namespace => &self.namespaces,
            Kind::Vm => &self.vms,
            Kind::Snapshot => &self.snapshots,
            Kind::SnapshotContent => &self.contents,
            Kind::VmSnapshot => &self.vm_snapshots,
            Kind::Schedule => &self.schedules,
        }
    }
}
