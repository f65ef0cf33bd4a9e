//! The simulated Kubernetes and KubeVirt: each volume's VM with its pods and migrations.
//!
//! A replica sees them through watches that lag, become stale or break. It gets the objects in the format of
//! the API, and reads them with the controller's own index.

pub(crate) mod dead_nodes;
pub(crate) mod objects;
pub(crate) mod watches;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use observer::recovery::Choice;
use observer::{Answer, AwaitedResult, Health, Index, Kind, MigrationSeen};
use serde_json::{Value, json};
use state_machine::{NodeId, PodRef, VmResult, VolumeId, Workload};

use super::runtime::{SimInstant, now_micros, random};

/// The driver's name in PersistentVolumes.
const DRIVER: &str = "rds.csi.example";
const NAMESPACE: &str = "vms";
/// Maximum lag of a healthy watch, in microseconds.
const LAG_US: u64 = 200_000;
/// Duration of a watch's initial listing, in microseconds.
const LISTING_US: (u64, u64) = (20_000, 2_000_000);
/// Number of past states of a VM that are kept for watches that lag.
const KEPT_STATES: usize = 24;
/// Kinds of objects with a watch of their own, which can fail separately.
const WATCHED: [Kind; 3] = [Kind::Pod, Kind::Vmi, Kind::Vmim];

/// Identifies an instance of a VM; a restart creates another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct VmNumber(pub u64);

/// The phase of a migration object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// There is no target pod yet.
    Pending,
    Running,
    Succeeded,
    Failed,
}

#[derive(Debug, Clone)]
struct Migration {
    uid: u64,
    phase: Phase,
}

#[derive(Debug, Clone)]
struct Pod {
    uid: u64,
    node: NodeId,
    /// The migration whose target pod this is.
    migration: Option<u64>,
}

impl Pod {
    fn reference(&self) -> PodRef {
        PodRef {
            namespace: NAMESPACE.to_owned(),
            name: format!("virt-launcher-{}", self.uid),
            uid: format!("pod-{}", self.uid),
        }
    }
}

/// The VM that uses a volume, according to the API server.
#[derive(Debug, Clone)]
struct Vm {
    number: VmNumber,
    /// The VM's node, once it runs.
    runs_on: Option<NodeId>,
    pods: Vec<Pod>,
    migrations: Vec<Migration>,
}

/// A replica's watch of one kind of object.
#[derive(Debug, Clone, Copy, Default)]
struct Watch {
    lag_us: u64,
    /// Since this time, the watch receives nothing, and that was not detected.
    stuck_since: Option<u64>,
    is_broken: bool,
    /// When the initial listing is complete.
    listed_at: u64,
}

impl Watch {
    /// The watch has the changes up to this time, in microseconds.
    fn shows_until(self) -> u64 {
        self.stuck_since.unwrap_or(now_micros()).saturating_sub(self.lag_us)
    }
}

#[derive(Debug)]
struct VmState {
    number: u64,
    since_us: u64,
    /// None if no VM uses the volume.
    vm: Option<Vm>,
}

/// What a watch shows of one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    state_of: Option<u64>,
    is_broken: bool,
    is_listed: bool,
}

#[derive(Debug, Default)]
struct Inner {
    /// The states of each volume's VM, the newest last.
    vms: BTreeMap<VolumeId, VecDeque<VmState>>,
    /// The last index of each host: a controller that waits for a pod looks fifty times a second.
    indexes: BTreeMap<usize, (VolumeId, [Seen; 3], Arc<Index>)>,
    /// By the replica's host, in the order of [`WATCHED`].
    watches: BTreeMap<usize, [Watch; 3]>,
    last_uid: u64,
    /// The next publish beside another node breaks the watches of its replica.
    breaks_in_publish: bool,
}

/// The API server, and the replicas' watches.
#[derive(Debug, Default)]
pub struct Kubernetes {
    inner: Mutex<Inner>,
}

impl Inner {
    fn uid(&mut self) -> u64 {
        self.last_uid += 1;
        self.last_uid
    }

    fn record(&mut self, volume: &VolumeId, vm: Option<Vm>) {
        let states = self.vms.entry(volume.clone()).or_default();
        if states.len() == KEPT_STATES {
            states.pop_front();
        }
        let number = states.back().map_or(0, |last| last.number + 1);
        states.push_back(VmState { number, since_us: now_micros(), vm });
    }

    fn present(&self, volume: &VolumeId) -> Option<&Vm> {
        self.vms.get(volume)?.back()?.vm.as_ref()
    }

    fn change(&mut self, volume: &VolumeId, change: impl FnOnce(&mut Vm)) {
        let Some(mut vm) = self.present(volume).cloned() else { return };
        change(&mut vm);
        self.record(volume, Some(vm));
    }

    /// The volume's VM as a watch shows it, with the number of that state.
    fn visible(&self, volume: &VolumeId, watch: Watch) -> Option<(u64, &Vm)> {
        let state = self.vms.get(volume)?.iter().rev().find(|state| state.since_us <= watch.shows_until())?;
        Some((state.number, state.vm.as_ref()?))
    }

    fn index(&self, host: usize, volume: &VolumeId) -> Index {
        let watches = self.watches(host);
        let mut objects = vec![persistent_volume(volume), claim(volume)];
        for (kind, watch) in WATCHED.into_iter().zip(watches) {
            let Some((_, vm)) = self.visible(volume, watch) else { continue };
            match kind {
                Kind::Pod => objects.extend(vm.pods.iter().map(|pod| launcher(volume, vm, pod))),
                Kind::Vmi => objects.push(instance(volume, vm)),
                Kind::Vmim => objects.extend(vm.migrations.iter().map(|one| migration(volume, one))),
                Kind::Node
                | Kind::PersistentVolume
                | Kind::Claim
                | Kind::KubeVirt
                | Kind::Namespace
                | Kind::Vm
                | Kind::Snapshot
                | Kind::SnapshotContent
                | Kind::VmSnapshot
                | Kind::Schedule => {}
            }
        }
        let now = SimInstant::now();
        let mut index = Index::recorded(DRIVER, &objects, now.into()).expect("the objects are valid");
        for (kind, watch) in WATCHED.into_iter().zip(watches) {
            let health = if watch.is_broken {
                Health::Broken { since: now.into(), reason: "connection reset".to_owned() }
            } else if watch.listed_at > now_micros() {
                Health::NotListed
            } else {
                Health::Current {
                    as_of: (now - Duration::from_micros(now_micros() - watch.shows_until())).into(),
                }
            };
            index.set_health(kind, health);
        }
        index
    }

    fn watches(&self, host: usize) -> [Watch; 3] {
        self.watches.get(&host).copied().unwrap_or_default()
    }
}

impl Kubernetes {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a VM with a pod on `node`. It replaces an existing one in the API, even if that still runs, as
    /// when its pod is force-deleted.
    pub fn start_vm(&self, volume: &VolumeId, node: &NodeId) {
        let mut inner = self.inner();
        let number = VmNumber(inner.uid());
        let pods = vec![Pod { uid: inner.uid(), node: node.clone(), migration: None }];
        inner.record(volume, Some(Vm { number, runs_on: None, pods, migrations: Vec::new() }));
    }

    /// The VM that uses the volume.
    pub fn vm(&self, volume: &VolumeId) -> Option<VmNumber> {
        self.inner().present(volume).map(|vm| vm.number)
    }

    /// A VM instance that the API server does not know.
    pub fn unlisted_vm(&self) -> VmNumber {
        VmNumber(self.inner().uid())
    }

    /// Whether the volume's VM is running.
    pub fn is_vm_running(&self, volume: &VolumeId) -> bool {
        self.inner().present(volume).is_some_and(|vm| vm.runs_on.is_some())
    }

    /// The VM runs on the node of its pod.
    pub fn set_vm_running(&self, volume: &VolumeId) {
        self.inner().change(volume, |vm| vm.runs_on = vm.pods.first().map(|pod| pod.node.clone()));
    }

    /// Deletes the VM and its pods.
    pub fn remove_vm(&self, volume: &VolumeId) {
        self.inner().record(volume, None);
    }

    /// Creates a migration object without a target pod.
    pub fn request_migration(&self, volume: &VolumeId) {
        let mut inner = self.inner();
        let migration = Migration { uid: inner.uid(), phase: Phase::Pending };
        inner.change(volume, |vm| vm.migrations.push(migration));
    }

    /// Creates the target pod of the pending migration.
    pub fn start_migration(&self, volume: &VolumeId, to: &NodeId) {
        let mut inner = self.inner();
        let uid = inner.uid();
        inner.change(volume, |vm| {
            let Some(waiting) = vm.migrations.last_mut() else { return };
            waiting.phase = Phase::Running;
            vm.pods.push(Pod { uid, node: to.clone(), migration: Some(waiting.uid) });
        });
    }

    /// Completes the migration, and deletes the pod on the side without the VM.
    pub fn end_migration(&self, volume: &VolumeId, has_moved: bool) {
        self.inner().change(volume, |vm| {
            let Some(last) = vm.migrations.last_mut() else { return };
            last.phase = if has_moved { Phase::Succeeded } else { Phase::Failed };
            let uid = last.uid;
            vm.pods.retain(|pod| (pod.migration == Some(uid)) == has_moved);
            vm.runs_on = vm.pods.first().map(|pod| pod.node.clone());
        });
    }

    /// The node's pods, by volume, and the `attached` volumes without one.
    pub(crate) fn workloads(&self, node: &NodeId, attached: &BTreeSet<VolumeId>) -> Vec<Choice> {
        let inner = self.inner();
        let choice = |volume: &VolumeId| {
            let vm = inner.present(volume)?;
            let pods =
                BTreeSet::from_iter(vm.pods.iter().filter(|pod| pod.node == *node).map(Pod::reference));
            (!pods.is_empty() || attached.contains(volume)).then(|| Choice {
                workload: Workload { pods, volumes: [volume.clone()].into() },
                obstacle: None,
            })
        };
        inner.vms.keys().filter_map(choice).collect()
    }

    /// Whether the volume's VM runs on the node, and has a pod on another one.
    pub(crate) fn migrates_from(&self, volume: &VolumeId, node: &NodeId) -> bool {
        let migrates =
            |vm: &Vm| vm.runs_on.as_ref() == Some(node) && vm.pods.iter().any(|pod| pod.node != *node);
        self.inner().present(volume).is_some_and(migrates)
    }

    /// Returns whether the volume's VM had one of the pods.
    pub(crate) fn delete_pods(&self, volume: &VolumeId, pods: &BTreeSet<PodRef>) -> bool {
        let (mut inner, is_meant) = (self.inner(), |pod: &Pod| pods.contains(&pod.reference()));
        let exists = inner.present(volume).is_some_and(|vm| vm.pods.iter().any(is_meant));
        inner.change(volume, |vm| vm.pods.retain(|pod| !is_meant(pod)));
        exists
    }

    /// Whether the API server answers the replica's requests.
    pub(crate) fn is_reachable(&self, host: usize) -> bool {
        !self.inner().watches(host).iter().any(|watch| watch.is_broken)
    }

    /// Starts the watches of a replica's process.
    pub fn start_watches(&self, host: usize) {
        let now = now_micros();
        let watch = |_| {
            random(|rng| Watch {
                lag_us: rng.below(LAG_US),
                listed_at: now + rng.between(LISTING_US.0, LISTING_US.1),
                ..Watch::default()
            })
        };
        self.inner().watches.insert(host, WATCHED.map(watch));
    }

    fn change_watches(&self, host: usize, change: impl Fn(&mut Watch)) {
        let mut inner = self.inner();
        let chosen = random(|rng| rng.between(1, (1 << WATCHED.len()) - 1));
        for (index, watch) in inner.watches.entry(host).or_default().iter_mut().enumerate() {
            if chosen & (1 << index) != 0 {
                change(watch);
            }
        }
    }

    /// Makes some of the replica's watches stale without notice.
    pub fn stall_watches(&self, host: usize) {
        self.change_watches(host, |watch| watch.stuck_since = watch.stuck_since.or(Some(now_micros())));
    }

    /// Breaks some of the replica's watches.
    pub fn break_watches(&self, host: usize) {
        self.change_watches(host, |watch| watch.is_broken = true);
    }

    /// Repairs the replica's watches.
    pub fn repair_watches(&self, host: usize) {
        let mut inner = self.inner();
        for watch in inner.watches.entry(host).or_default() {
            (watch.stuck_since, watch.is_broken) = (None, false);
        }
    }

    /// Sets or clears the fault that breaks watches during a publish. Returns whether it was set.
    pub fn break_in_publish(&self, is_to_break: bool) -> bool {
        std::mem::replace(&mut self.inner().breaks_in_publish, is_to_break)
    }

    /// The controller's index of the objects that a replica sees for the volume.
    pub fn index(&self, host: usize, volume: &VolumeId) -> Arc<Index> {
        let mut inner = self.inner();
        let view = inner.watches(host).map(|watch| Seen {
            state_of: inner.visible(volume, watch).map(|(number, _)| number),
            is_broken: watch.is_broken,
            is_listed: watch.listed_at <= now_micros(),
        });
        if let Some((_, _, index)) =
            inner.indexes.get(&host).filter(|(of, seen, _)| (of, seen) == (volume, &view))
        {
            return index.clone();
        }
        let index = Arc::new(inner.index(host, volume));
        inner.indexes.insert(host, (volume.clone(), view, index.clone()));
        index
    }

    /// The migration as the replica of the current process sees it.
    pub(crate) fn migration(
        &self,
        host: usize,
        volume: &VolumeId,
        migration: &state_machine::Migration,
        newer_than: Instant,
    ) -> Answer<MigrationSeen> {
        // A new index, as the age of the facts counts.
        self.inner().index(host, volume).migration(volume, &migration.source, &migration.target, newer_than)
    }

    pub(crate) fn vm_result(
        &self,
        host: usize,
        awaited: &AwaitedResult,
        newer_than: Instant,
    ) -> Answer<VmResult> {
        self.inner().index(host, &awaited.volume).vm_result(awaited, newer_than)
    }
}

fn persistent_volume(volume: &VolumeId) -> Value {
    json!({
        "kind": "PersistentVolume",
        "metadata": { "name": volume },
        "spec": {
            "csi": { "driver": DRIVER, "volumeHandle": volume },
            "claimRef": { "namespace": NAMESPACE, "name": volume, "uid": volume },
            "volumeMode": "Block",
        },
    })
}

fn claim(volume: &VolumeId) -> Value {
    json!({
        "kind": "PersistentVolumeClaim",
        "metadata": { "namespace": NAMESPACE, "name": volume, "uid": volume },
        "spec": {},
        "status": { "phase": "Bound" },
    })
}

fn launcher(volume: &VolumeId, vm: &Vm, pod: &Pod) -> Value {
    let PodRef { name, uid, .. } = pod.reference();
    let owner = json!({
        "apiVersion": "kubevirt.io/v1",
        "kind": "VirtualMachineInstance",
        "name": volume,
        "uid": format!("vmi-{}", vm.number.0),
    });
    let migration = pod.migration.map(|uid| format!("migration-{uid}")).unwrap_or_default();
    json!({
        "kind": "Pod",
        "metadata": {
            "namespace": NAMESPACE,
            "name": name,
            "uid": uid,
            "labels": { "kubevirt.io": "virt-launcher", "kubevirt.io/migrationJobUID": migration },
            "ownerReferences": [owner],
        },
        "spec": {
            "nodeName": pod.node,
            "volumes": [{ "name": "disk", "persistentVolumeClaim": { "claimName": volume } }],
        },
        "status": { "phase": if vm.runs_on.is_some() { "Running" } else { "Pending" } },
    })
}

fn instance(volume: &VolumeId, vm: &Vm) -> Value {
    json!({
        "kind": "VirtualMachineInstance",
        "metadata": {
            "namespace": NAMESPACE,
            "name": volume,
            "uid": format!("vmi-{}", vm.number.0),
        },
        "spec": { "volumes": [{ "name": "disk", "persistentVolumeClaim": { "claimName": volume } }] },
        "status": {
            "phase": if vm.runs_on.is_some() { "Running" } else { "Scheduling" },
            "nodeName": vm.runs_on,
        },
    })
}

fn migration(volume: &VolumeId, migration: &Migration) -> Value {
    let phase = match migration.phase {
        Phase::Pending => "Pending",
        Phase::Running => "Running",
        Phase::Succeeded => "Succeeded",
        Phase::Failed => "Failed",
    };
    json!({
        "kind": "VirtualMachineInstanceMigration",
        "metadata": {
            "namespace": NAMESPACE,
            "name": format!("migration-{}", migration.uid),
            "uid": format!("migration-{}", migration.uid),
        },
        "spec": { "vmiName": volume },
        "status": { "phase": phase },
    })
}
