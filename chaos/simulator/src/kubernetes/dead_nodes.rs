//! What the shipped recovery of dead nodes meets in a simulation: Leases, taints, pods, and the server's list of connections.
//! The clients do not wait for a recovery, so it races with their migrations, restarts and deletions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use invariants::history::PodDeletion;
use observer::recovery::{Choice, LeaseAges, Orchestrator};
use state_machine::{NodeId, State, VolumeId, Workload};

use crate::network::Endpoint;
use crate::recorder::situations::Situation;
use crate::runtime::{now_micros, random, sleep_ms};
use crate::world::{World, lock, spawn_world};

/// Interval of kubelet's renewals of its Lease, in microseconds.
const RENEWAL_US: u64 = 10_000_000;
/// How long the server keeps the connections of a silent host, in microseconds.
const KEEP_ALIVE_US: u64 = 10_000_000;
/// Duration of a request to the API server, in ms.
const REQUEST_MS: (u64, u64) = (1, 300);
/// Changes that time out, of a thousand, and when they still take effect, in ms.
const LATE_PER_MILLE: u64 = 150;
const LATE_MS: (u64, u64) = (1, 60_000);

#[derive(Debug, Default)]
pub(crate) struct SignsOfLife {
    /// When each node last renewed its Lease.
    renewed_at: Mutex<BTreeMap<NodeId, u64>>,
    /// When each node last reached each server through an export.
    connected_at: Mutex<BTreeMap<(usize, NodeId), u64>>,
    tainted: Mutex<BTreeSet<NodeId>>,
}

impl World {
    /// A node reaches all appliances or none.
    pub(crate) fn reaches_server(&self, node: usize) -> bool {
        !self.network().blocked.contains(&(Endpoint::Node(node), Endpoint::Appliance(0)))
    }

    /// A node that is cut off from the controllers has lost the API server too.
    pub(crate) fn give_signs_of_life(&self, node: usize) {
        let (machine, now) = (&self.nodes[node], now_micros());
        if machine.is_up() && !self.network().blocked.contains(&(Endpoint::Node(node), Endpoint::Replica(0)))
        {
            let renew = |at: &mut u64| *at = if now - *at >= RENEWAL_US { now } else { *at };
            lock(&self.signs.renewed_at).entry(machine.id.clone()).and_modify(renew).or_insert(now);
        }
        for (volume, _) in
            machine.connected().iter().filter(|(_, used)| !used.is_lost && self.reaches_server(node))
        {
            lock(&self.signs.connected_at).insert((self.place_of(volume), machine.id.clone()), now);
        }
    }

    /// A node's name is its address.
    pub(crate) fn peers(&self, on: usize) -> BTreeMap<String, Duration> {
        let connected_at = lock(&self.signs.connected_at);
        let live =
            connected_at.iter().filter(|((of, _), at)| *of == on && now_micros() - **at < KEEP_ALIVE_US);
        let silence = |at: u64| Duration::from_micros(now_micros() - at);
        live.map(|((_, node), at)| (node.to_string(), silence(*at))).collect()
    }

    pub(crate) fn unfinished_recovery(&self, state: &State) -> Option<String> {
        let tainted = lock(&self.signs.tainted);
        let node = state.dead_nodes().recoveries.keys().chain(&*tainted).next()?;
        Some(format!("{node} still has its recovery or its taint"))
    }

    fn delete_pods(&self, node: &NodeId, workload: &Workload) {
        for volume in
            workload.volumes.iter().filter(|volume| self.kubernetes.delete_pods(volume, &workload.pods))
        {
            self.log_event(|| format!("the leader deletes the pod of {volume} on {node}"));
            self.count(Situation::PodRecovered);
            if self.nodes.iter().any(|machine| machine.id == *node && machine.is_connected(volume)) {
                self.count(Situation::RunningPodRecovered);
            }
            // The history's check relies on the ledger, which may be a restored one.
            let mut connections =
                self.nodes.iter().filter(|one| one.id == *node).flat_map(|one| one.connected());
            if connections.any(|(id, used)| id == *volume && !used.is_lost) {
                let what = format!("a pod was deleted while {node} could write to {volume}");
                self.records().add_violation("I17", what);
            }
            let deletion =
                PodDeletion { at: now_micros(), node: node.to_string(), volume: volume.to_string() };
            self.records().history.deletions.push(deletion);
        }
    }
}

pub(crate) struct SimOrchestrator {
    pub(crate) world: Arc<World>,
    pub(crate) host: usize,
}

impl SimOrchestrator {
    async fn reach(&self) -> Result<(), String> {
        sleep_ms(random(|rng| rng.between(REQUEST_MS.0, REQUEST_MS.1))).await;
        self.world
            .kubernetes
            .is_reachable(self.host)
            .then_some(())
            .ok_or_else(|| "connection reset".to_owned())
    }

    async fn change(&self, change: impl FnOnce(&World) + Send + 'static) -> Result<(), String> {
        self.reach().await?;
        if !random(|rng| rng.per_mille(LATE_PER_MILLE)) {
            change(&self.world);
            return self.reach().await;
        }
        let world = self.world.clone();
        spawn_world(async move {
            sleep_ms(random(|rng| rng.between(LATE_MS.0, LATE_MS.1))).await;
            change(&world);
        });
        Err("no answer in time".to_owned())
    }
}

#[async_trait]
impl Orchestrator for SimOrchestrator {
    async fn lease_ages(&self) -> Result<LeaseAges, String> {
        self.reach().await?;
        let age = |(node, at): (&NodeId, &u64)| (node.clone(), Duration::from_micros(now_micros() - at));
        Ok(LeaseAges {
            unchanged_for: lock(&self.world.signs.renewed_at).iter().map(age).collect(),
            reachable_for: Duration::MAX,
            ..LeaseAges::default()
        })
    }

    async fn workloads(&self, node: &NodeId, attached: &BTreeSet<VolumeId>) -> Result<Vec<Choice>, String> {
        self.reach().await?;
        Ok(self.world.kubernetes.workloads(node, attached))
    }

    fn tainted_nodes(&self) -> BTreeSet<NodeId> {
        lock(&self.world.signs.tainted).clone()
    }

    async fn set_taint(&self, node: &NodeId, is_tainted: bool) -> Result<(), String> {
        let node = node.clone();
        self.change(move |world| {
            let mut tainted = lock(&world.signs.tainted);
            tainted.remove(&node);
            tainted.extend(is_tainted.then_some(node));
        })
        .await
    }

    async fn release(&self, node: &NodeId, workload: &Workload) -> Result<(), String> {
        if workload.volumes.iter().any(|volume| self.world.kubernetes.migrates_from(volume, node)) {
            self.reach().await?;
            return Err("it migrates".to_owned());
        }
        let (node, workload) = (node.clone(), workload.clone());
        self.change(move |world| world.delete_pods(&node, &workload)).await
    }
}
