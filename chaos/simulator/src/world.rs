//! The simulated cluster: replicas, appliances, nodes, Kubernetes and network, and the record of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use backend::FenceNumber;
use state_machine::{Generation, NodeId, Nqn, VolumeId};
use storage::Vote;
use tokio::sync::oneshot;

use super::appliance::{Appliance, ApplianceKind};
use super::kubernetes::{Kubernetes, VmNumber};
use super::network::Network;
use super::node::Node;
use super::recorder::Recorder;
use super::runtime::{ProcessId, WORLD, now_micros, random, spawn_in};
use crate::clients::contents::Contents;
use crate::clients::operator::Deployment;
use crate::kubernetes::dead_nodes::SignsOfLife;
use crate::kubernetes::objects::Objects;
use crate::nemesis::faults::{CrashPoint, Kind};
use crate::recorder::features::{Feature, Features};
use crate::recorder::situations::Situation;
use crate::replica::hosts::{Host, host_name};
use invariants::history::{
    Answer, ApplianceChange, Connection, ConnectionChange, Export, ExportEvent, FaultRecord, Installed,
    Mutation, Operation, VoteGranted,
};

/// Number of replicas.
pub(crate) const REPLICAS: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RunPhase {
    /// Faults are injected.
    Chaos,
    /// All faults are healed, and the clients finish.
    Healing,
}

pub(crate) struct World {
    pub(crate) hosts: Vec<Host>,
    /// The nodes, followed by a clone of each in the same order.
    pub(crate) nodes: Vec<Node>,
    /// Number of nodes without the clones.
    pub(crate) node_count: usize,
    pub(crate) kubernetes: Kubernetes,
    /// If not, the reaper has only the nodes' reports, as when KubeVirt's objects contradict each other.
    pub(crate) kubevirt_judges_migrations: bool,
    /// Whether the controllers recover dead nodes.
    pub(crate) has_recovery: bool,
    pub(crate) signs: SignsOfLife,
    pub(crate) kind: ApplianceKind,
    pub(crate) appliances: Vec<Appliance>,
    pub(crate) features: Features,
    pub(crate) contents: Contents,
    pub(crate) deployment: Mutex<Deployment>,
    objects: Mutex<Objects>,
    network: Mutex<Network>,
    records: Mutex<Recorder>,
    armed: Mutex<Option<(usize, CrashPoint)>>,
    phase: Mutex<RunPhase>,
    /// Whether a node has the out-of-service taint. The controllers know only the nodes that had a fault.
    taints: Mutex<BTreeMap<NodeId, bool>>,
    /// Hosts whose disk was rolled back, until their replica participates again or was replaced.
    pub(super) rolled_back: Mutex<BTreeSet<usize>>,
    /// The volume that each client currently uses.
    client_volumes: Mutex<BTreeMap<u32, VolumeId>>,
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    pub(crate) fn new(nodes: usize, kind: ApplianceKind, features: Features) -> Arc<Self> {
        let node = |(machine, index): (u32, usize)| {
            let id = NodeId::parse(&format!("node-{index}")).expect("the node ID is valid");
            let nqn = Nqn::parse(&format!("nqn.2014-08.org.example:node-{index}"));
            Node::new(id, nqn.expect("the NQN is valid"), machine)
        };
        let machines = [0, 1].into_iter().flat_map(|machine| (0..nodes).map(move |index| (machine, index)));
        Arc::new(Self {
            hosts: (0..REPLICAS).map(Host::new).collect(),
            nodes: machines.map(node).collect(),
            node_count: nodes,
            kubernetes: Kubernetes::default(),
            kubevirt_judges_migrations: random(|rng| rng.per_mille(500)),
            has_recovery: features.has(Feature::DeadNodes),
            signs: SignsOfLife::default(),
            kind,
            appliances: kind.appliances(&features),
            deployment: Mutex::new(Deployment::first(|feature| features.has(feature))),
            features,
            contents: Contents::default(),
            objects: Mutex::default(),
            network: Mutex::default(),
            records: Mutex::default(),
            armed: Mutex::default(),
            phase: Mutex::new(RunPhase::Chaos),
            taints: Mutex::default(),
            rolled_back: Mutex::default(),
            client_volumes: Mutex::default(),
        })
    }

    pub(crate) fn network(&self) -> MutexGuard<'_, Network> {
        lock(&self.network)
    }

    pub(crate) fn objects(&self) -> MutexGuard<'_, Objects> {
        lock(&self.objects)
    }

    pub(crate) fn records(&self) -> MutexGuard<'_, Recorder> {
        lock(&self.records)
    }

    pub(crate) fn phase(&self) -> RunPhase {
        *lock(&self.phase)
    }

    pub(crate) fn set_phase(&self, phase: RunPhase) {
        *lock(&self.phase) = phase;
    }

    /// The host of the leader; with several, that of the latest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let holders = (0..self.hosts.len()).filter_map(|host| {
            let term = self.replica(host)?.leader_term()?;
            Some((term, host))
        });
        holders.max().map(|(_, host)| host)
    }

    /// Adds an event to the log.
    pub(crate) fn log_event(&self, line: impl FnOnce() -> String) {
        let line = line();
        self.records().log_event(&line);
    }

    pub(crate) fn count(&self, situation: Situation) {
        self.records().count(situation);
    }

    /// The volumes that clients currently use.
    pub(crate) fn client_volumes(&self) -> Vec<VolumeId> {
        lock(&self.client_volumes).values().cloned().collect()
    }

    /// The client with the highest number only creates and deletes its volumes.
    pub(crate) fn is_of_a_vm(&self, volume: &VolumeId) -> bool {
        lock(&self.client_volumes).values().rev().skip(1).any(|used| used == volume)
    }

    pub(crate) fn set_client_volume(&self, client: u32, volume: &VolumeId) {
        lock(&self.client_volumes).insert(client, volume.clone());
    }

    pub(crate) fn is_out_of_service(&self, node: &NodeId) -> Option<bool> {
        lock(&self.taints).get(node).copied()
    }

    pub(crate) fn set_out_of_service(&self, node: &NodeId, is_tainted: bool) {
        lock(&self.taints).insert(node.clone(), is_tainted);
    }

    /// Sets the point at which a replica crashes, in place of the previous one. Returns whether that was
    /// still set.
    pub(crate) fn arm(&self, point: Option<(usize, CrashPoint)>) -> bool {
        std::mem::replace(&mut *lock(&self.armed), point).is_some()
    }

    /// Returns whether the replica has to crash at this point.
    pub(crate) fn reaches(&self, host: usize, point: CrashPoint) -> bool {
        let mut armed = lock(&self.armed);
        if *armed != Some((host, point)) {
            return false;
        }
        *armed = None;
        drop(armed);
        self.record_fault(Kind::CrashAt(point).name(), host_name(host), Installed::Yes, Some(host));
        true
    }

    /// Records a fault, and returns its number.
    pub(crate) fn record_fault(
        &self,
        kind: &str,
        target: String,
        installed: Installed,
        host: Option<usize>,
    ) -> usize {
        let hit_leader = host.is_some() && host == self.leader();
        let mut records = self.records();
        let in_migration = records.is_migrating();
        if installed != Installed::Skipped {
            let led = if hit_leader { ", the leader" } else { "" };
            records.log_event(&format!("FAULT {kind} on {target}{led}"));
        }
        let kind = kind.to_owned();
        let at = now_micros();
        let healed = None;
        let fault = FaultRecord { at, healed, kind, target, installed, in_migration, hit_leader };
        records.history.faults.push(fault);
        records.history.faults.len() - 1
    }

    /// Records that a disk fault had an effect, and returns its number.
    pub(crate) fn record_disk_fault(&self, kind: &str, host: usize) -> usize {
        let target = format!("the disk of {}", host_name(host));
        self.record_fault(kind, target, Installed::Yes, Some(host))
    }

    /// Corrects whether a fault had an effect.
    pub(crate) fn set_installed(&self, fault: usize, installed: Installed) {
        if let Some(fault) = self.records().history.faults.get_mut(fault) {
            fault.installed = installed;
        }
    }

    pub(crate) fn record_healed(&self, fault: usize) {
        if let Some(fault) = self.records().history.faults.get_mut(fault) {
            fault.healed = Some(now_micros());
        }
    }

    /// Records that a client starts an operation, and returns its number.
    pub(crate) fn begin_operation(&self, operation: Operation) -> usize {
        let mut records = self.records();
        records.history.operations.push(operation);
        records.history.operations.len() - 1
    }

    pub(crate) fn end_operation(&self, number: usize, answer: Answer) {
        let mut records = self.records();
        let Some(operation) = records.history.operations.get_mut(number) else { return };
        operation.ended = Some(now_micros());
        operation.answer = answer;
        let line = format!("client {}: {:?} -> {:?}", operation.client, operation.request, operation.answer);
        records.log_event(&line);
    }

    pub(crate) fn record_mutation(
        &self,
        on: usize,
        number: FenceNumber,
        volume: &str,
        change: ApplianceChange,
    ) {
        let term = number.term();
        let sequence = number.raw() & u64::from(u32::MAX);
        let mut records = self.records();
        records.log_event(&format!("appliance {on}: {volume} {change:?} by {term}/{sequence}"));
        let (term, sequence) = (Some(term), Some(sequence));
        let (at, volume) = (now_micros(), volume.to_string());
        records.history.appliance.push(Mutation { on, at, term, sequence, volume, change });
    }

    pub(crate) fn record_export(&self, volume: &VolumeId, generation: Generation, change: Export) {
        let mut records = self.records();
        if change != Export::Written {
            records.log_event(&format!("appliance: export {generation} of {volume} {change:?}"));
        }
        let (at, volume, generation) = (now_micros(), volume.to_string(), generation.0);
        records.history.exports.push(ExportEvent { at, volume, generation, change });
    }

    /// Records a change of a node's connection; `vm` is the VM that opened the device.
    pub(crate) fn record_connection(
        &self,
        node: usize,
        volume: &VolumeId,
        change: Connection,
        vm: Option<VmNumber>,
    ) {
        let machine = &self.nodes[node];
        let mut records = self.records();
        records.log_event(&format!("{}: {volume} {change:?}", machine.name()));
        let (at, node, volume) = (now_micros(), machine.id.to_string(), volume.to_string());
        let (machine, vm) = (machine.instance, vm.map(|vm| vm.0));
        records.history.connections.push(ConnectionChange { at, node, machine, volume, change, vm });
    }

    /// Records a vote that is on disk. A committed one is the replica's confirmation of an elected leader,
    /// not a vote.
    pub(crate) fn record_vote(&self, host: usize, replica: u64, vote: &Vote) {
        if vote.committed {
            return;
        }
        let (term, candidate) = (vote.leader_id.term, vote.leader_id.voted_for);
        let cluster = self.hosts[host].disk().identity.cluster;
        let granted = VoteGranted {
            at: now_micros(),
            replica,
            place: host_name(host),
            cluster: cluster.map(|id| id.to_string()).unwrap_or_default(),
            term,
            candidate,
        };
        let mut records = self.records();
        let is_new = records
            .history
            .votes
            .last()
            .is_none_or(|last| (last.replica, last.term, last.candidate) != (replica, term, candidate));
        if is_new {
            records.log_event(&format!("replica {replica} votes for {candidate} in term {term}"));
            records.history.votes.push(granted);
        }
    }
}

/// Runs `work` in a process; none if the process ends first. As with a gRPC call, `work` is cancelled if the
/// caller stops waiting.
pub(crate) async fn in_process<T: Send + 'static>(
    process: ProcessId,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let (mut sender, result) = oneshot::channel();
    spawn_in(process, async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            done = work => drop(sender.send(done)),
        }
    });
    result.await.ok()
}

/// Runs `work` outside the simulated processes.
pub(crate) fn spawn_world(work: impl Future<Output = ()> + Send + 'static) {
    spawn_in(WORLD, work);
}
