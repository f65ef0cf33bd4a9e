//! A client that acts as Kubernetes, KubeVirt and kubelet: it creates volumes, runs VMs on them and migrates
//! the VMs.
//!
//! A client makes one call at a time, about one volume, and retries as the sidecars do. When the faults are
//! healed, it finishes, and leaves its volume deleted or in use on one node.

use std::sync::Arc;
use std::time::Duration;

use state_machine::{State, VolumeId};
use tonic::Status;

use super::sidecars::{Claim, DEADLINE, Published, is_final};
use crate::node::NodeError;
use crate::recorder::features::Feature;
use crate::replica::Replica;
use crate::rng::SimRng;
use crate::runtime::{now_micros, random, sleep_ms, timeout};
use crate::world::{RunPhase, World, in_process};
use invariants::history::{Answer, Operation, Request, VolumeRead};

/// Time limit of a call.
const CALL_LIMIT: Duration = Duration::from_secs(12);
/// Pause between two attempts, in ms.
const RETRY_MS: (u64, u64) = (200, 3_000);
/// Maximum number of attempts for a step that may fail.
const MAX_ATTEMPTS: u32 = 12;
/// Volumes that are deleted right after their creation, of a thousand.
const SHORT_LIFE_PER_MILLE: u64 = 250;
/// Detached volumes that are read afterwards, and successful publishes that are repeated, of a thousand.
const READ_AFTER_PER_MILLE: u64 = 300;
const REPEATED_PER_MILLE: u64 = 200;
/// Failed creations and publishes that are undone instead of retried, of a thousand.
const UNDONE_PER_MILLE: u64 = 300;
/// Failed unpublishes after which another node is tried first, of a thousand.
const TRY_ELSEWHERE_PER_MILLE: u64 = 400;
/// Unpublishes without unstaging if the node plugin does not answer, of a thousand attempts.
const FORCED_PER_MILLE: u64 = 150;
/// How long a client waits until an overdue migration loses a side, in ms: the deadline, a lost session and
/// some reports.
const REAP_WAIT_MS: u64 = 100_000;
const GIBIBYTE: u64 = 1 << 30;

pub(crate) struct Client {
    pub(crate) world: Arc<World>,
    number: u32,
    volumes: u32,
    pub(crate) rng: SimRng,
}

/// Why a call failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The call had no effect, and a retry cannot succeed.
    Refused,
    /// It may have had an effect.
    Unknown,
}

type Outcome<T> = Result<T, Failure>;

pub(crate) struct Volume {
    pub(crate) id: VolumeId,
    pub(crate) shared: bool,
    pub(crate) size_bytes: u64,
    /// See [`Claim::pool`].
    pub(crate) pool: Option<usize>,
}

/// How a migration proceeds.
#[derive(Debug, Clone, Copy)]
enum Scenario {
    /// The VM moves, and the source is detached.
    Success,
    /// The VM stays, and the target is detached.
    Failure,
    /// The VM stays, and the target is left attached.
    IdleTarget,
    /// The VM moves, and the source is left attached.
    IdleSource,
    /// Both sides have the volume open for a long time.
    BothOpen,
}

impl Client {
    pub(crate) fn new(world: Arc<World>, number: u32) -> Self {
        Self { world, number, volumes: 0, rng: random(SimRng::fork) }
    }

    pub(crate) fn faults_active(&self) -> bool {
        self.world.phase() == RunPhase::Chaos
    }

    /// Uses volumes until the faults are healed and the last volume is at rest.
    pub(crate) async fn run(mut self) {
        sleep_ms(self.rng.below(2_000)).await;
        while self.faults_active() {
            let Some(volume) = self.next_volume() else { return };
            if self.rng.per_mille(SHORT_LIFE_PER_MILLE) {
                self.create_and_delete(&volume).await;
            } else {
                self.use_volume(volume).await;
            }
        }
    }

    /// A new volume, which this client uses from now on.
    pub(crate) fn next_volume(&mut self) -> Option<Volume> {
        let id = self.next_id()?;
        let size_bytes = self.rng.between(1, 4) * GIBIBYTE;
        self.world.set_client_volume(self.number, &id);
        Some(Volume { id, shared: self.rng.per_mille(800), size_bytes, pool: None })
    }

    /// A new, small volume in this pool, which other clients leave alone.
    pub(crate) fn next_disk(&mut self, pool: usize) -> Option<Volume> {
        Some(Volume { id: self.next_id()?, shared: true, size_bytes: GIBIBYTE, pool: Some(pool) })
    }

    pub(crate) fn next_id(&mut self) -> Option<VolumeId> {
        let (number, volumes) = (self.number, self.volumes);
        self.volumes += 1;
        VolumeId::parse(&format!("pvc-00000000-0000-4000-{number:04}-{volumes:012}")).ok()
    }

    /// Deletes a volume right after its creation. This shows the effects of delayed commands.
    pub(crate) async fn create_and_delete(&mut self, volume: &Volume) {
        if self.create(volume).await {
            self.read(volume).await;
            self.delete(volume).await;
            self.read(volume).await;
        }
    }

    async fn use_volume(&mut self, mut volume: Volume) {
        if !self.create(&volume).await {
            return;
        }
        for _ in 0..self.rng.between(1, 3) {
            if !self.faults_active() {
                break;
            }
            if let Some(at) = self.run_vm(&mut volume).await {
                if !self.faults_active() {
                    return self.republish(&volume, at).await;
                }
                self.stop_vm(&volume, at).await;
            }
            self.read(&volume).await;
        }
        self.delete(&volume).await;
    }

    /// The attacher publishes again what ListVolumes leaves out, such as an imported attachment. The model does so only at the end.
    pub(crate) async fn republish(&mut self, volume: &Volume, node: usize) {
        let (world, mut attempts) = (self.world.clone(), 0);
        let is_left_out = |state: &State| {
            state
                .volume(&volume.id)
                .is_some_and(|known| known.needs_publish(&world.nodes[node].id, state.clock()))
        };
        while attempts < MAX_ATTEMPTS && world.records().lost_ledger.is_some() {
            let leader = world.leader().and_then(|host| world.replica(host));
            let is_due =
                leader.filter(|_| !world.objects().is_recovering).map(|it| it.read_local(is_left_out));
            match is_due {
                Some(true) if self.publish_once(volume, node).await.is_err() => attempts += 1,
                Some(_) => return,
                None => {}
            }
            self.pause().await;
        }
    }

    /// Runs a VM on a node and migrates it. Returns its node at the end, if it still runs.
    async fn run_vm(&mut self, volume: &mut Volume) -> Option<usize> {
        let mut at = self.any_node(None);
        self.world.kubernetes.start_vm(&volume.id, &self.world.nodes[at].id);
        if !self.publish_and_stage(volume, at).await {
            self.stop_vm(volume, at).await;
            return None;
        }
        self.open(volume, at);
        self.world.kubernetes.set_vm_running(&volume.id);
        for _ in 0..self.rng.between(1, 4) {
            sleep_ms(self.rng.between(100, 8_000)).await;
            if !self.faults_active() {
                break;
            }
            match self.rng.below(8) {
                0 if self.world.features.has(Feature::Growth) => self.expand(volume).await,
                1 => self.read(volume).await,
                2 => at = self.restart_elsewhere(volume, at).await,
                _ => at = self.migrate(volume, at).await,
            }
            if !self.world.nodes[at].is_connected(&volume.id) {
                // The node rebooted, or lost the volume.
                self.stop_vm(volume, at).await;
                return None;
            }
        }
        Some(at)
    }

    async fn migrate(&mut self, volume: &Volume, at: usize) -> usize {
        let to = self.any_node(Some(at));
        self.world.kubernetes.request_migration(&volume.id);
        self.world.kubernetes.start_migration(&volume.id, &self.world.nodes[to].id);
        if !self.publish_and_stage(volume, to).await {
            self.world.kubernetes.end_migration(&volume.id, false);
            self.unstage_and_unpublish(volume, to).await;
            return at;
        }
        let scenario = match self.rng.below(10) {
            0..=3 => Scenario::Success,
            4 => Scenario::Failure,
            5 | 6 => Scenario::IdleTarget,
            7 | 8 => Scenario::IdleSource,
            _ => Scenario::BothOpen,
        };
        self.world.log_event(|| format!("client {} migrates {}: {scenario:?}", self.number, volume.id));
        let leaving = match scenario {
            Scenario::Success | Scenario::IdleSource | Scenario::BothOpen => {
                if self.open(volume, to) {
                    at
                } else {
                    to
                }
            }
            Scenario::Failure | Scenario::IdleTarget => to,
        };
        let both_open_ms = match scenario {
            Scenario::BothOpen => self.rng.between(31_000, 50_000),
            Scenario::Success | Scenario::Failure | Scenario::IdleTarget | Scenario::IdleSource => {
                self.rng.between(100, 4_000)
            }
        };
        sleep_ms(both_open_ms).await;
        self.world.use_device(leaving, &volume.id, |used| used.vm = None);
        self.world.kubernetes.end_migration(&volume.id, leaving == at);
        if matches!(scenario, Scenario::IdleTarget | Scenario::IdleSource) {
            self.wait_for_reap(volume, leaving).await;
        }
        self.unstage_and_unpublish(volume, leaving).await;
        if leaving == at { to } else { at }
    }

    /// Waits until the node loses the volume, or as long as that may take.
    async fn wait_for_reap(&self, volume: &Volume, node: usize) {
        let until = now_micros() + REAP_WAIT_MS * 1_000;
        while self.world.nodes[node].is_connected(&volume.id) && now_micros() < until && self.faults_active()
        {
            sleep_ms(500).await;
        }
    }

    pub(crate) fn any_node(&mut self, but: Option<usize>) -> usize {
        let nodes: Vec<usize> = (0..self.world.node_count).filter(|node| Some(*node) != but).collect();
        self.rng.pick(&nodes).copied().unwrap_or(0)
    }

    pub(crate) async fn pause(&mut self) {
        sleep_ms(self.rng.between(RETRY_MS.0, RETRY_MS.1)).await;
    }

    /// The VM opens the volume on a node; false if the volume is not connected there.
    pub(crate) fn open(&self, volume: &Volume, node: usize) -> bool {
        let vm = self.world.kubernetes.vm(&volume.id);
        self.world.use_device(node, &volume.id, |used| used.vm = vm)
    }

    /// Stops the VM, and detaches the volume from its node.
    async fn stop_vm(&mut self, volume: &Volume, node: usize) {
        self.world.use_device(node, &volume.id, |used| used.vm = None);
        self.world.kubernetes.remove_vm(&volume.id);
        self.unstage_and_unpublish(volume, node).await;
    }

    /// Publishes and stages the volume; false if that is refused.
    pub(crate) async fn publish_and_stage(&mut self, volume: &Volume, node: usize) -> bool {
        let Some(published) = self.publish(volume, node).await else { return false };
        for _ in 0..MAX_ATTEMPTS {
            match self.world.stage(node, &volume.id, published.context.clone()).await {
                Ok(()) => return true,
                Err(NodeError::Refused(_)) => return false,
                Err(NodeError::Unavailable) => self.pause().await,
            }
        }
        false
    }

    /// Closes, unstages and unpublishes the volume. Retries until it is detached.
    pub(crate) async fn unstage_and_unpublish(&mut self, volume: &Volume, node: usize) {
        self.world.use_device(node, &volume.id, |used| used.vm = None);
        let mut is_staged = true;
        while is_staged {
            match self.world.unstage(node, &volume.id).await {
                Ok(()) => is_staged = false,
                // The unpublish waits for the proof that a machine is off.
                Err(NodeError::Unavailable) if !self.world.nodes[node].is_up() => break,
                Err(NodeError::Unavailable) if self.rng.per_mille(FORCED_PER_MILLE) => break,
                Err(NodeError::Unavailable | NodeError::Refused(_)) => self.pause().await,
            }
        }
        while self.unpublish_once(volume, node).await.is_err() {
            if self.rng.per_mille(TRY_ELSEWHERE_PER_MILLE) {
                self.publish_elsewhere(volume, node).await;
            } else {
                self.pause().await;
            }
            // Only kubelet removes a mount.
            is_staged = is_staged && (volume.shared || self.world.unstage(node, &volume.id).await.is_err());
        }
        if self.rng.per_mille(READ_AFTER_PER_MILLE) {
            self.read(volume).await;
        }
    }

    pub(crate) async fn create(&mut self, volume: &Volume) -> bool {
        let &Volume { ref id, shared, size_bytes, pool } = volume;
        let request = Request::Create { volume: id.to_string(), size_bytes, shared };
        loop {
            let id = id.clone();
            let serve = move |replica: Arc<Replica>| async move {
                replica.create_volume(Claim { pool, ..Claim::new(id.to_string(), size_bytes, shared) }).await
            };
            match self.call(request.clone(), serve, |()| Answer::Ok).await {
                Ok(()) => return true,
                Err(Failure::Refused) => {
                    self.pause().await;
                    return false;
                }
                Err(_) if self.rng.per_mille(UNDONE_PER_MILLE) => {
                    self.delete(volume).await;
                    return false;
                }
                Err(_) => self.pause().await,
            }
        }
    }

    pub(crate) async fn delete(&mut self, volume: &Volume) {
        let request = Request::Delete { volume: volume.id.to_string() };
        loop {
            let id = volume.id.clone();
            let serve = move |replica: Arc<Replica>| async move { replica.delete_volume(&id).await };
            match self.call(request.clone(), serve, |()| Answer::Ok).await {
                Ok(()) => return,
                Err(_) => self.pause().await,
            }
        }
    }

    async fn publish(&mut self, volume: &Volume, node: usize) -> Option<Published> {
        for _ in 0..MAX_ATTEMPTS {
            match self.publish_once(volume, node).await {
                Ok(_) if self.rng.per_mille(REPEATED_PER_MILLE) => {}
                Ok(published) => return Some(published),
                Err(Failure::Refused) => return None,
                Err(_) if self.rng.per_mille(UNDONE_PER_MILLE) => return None,
                Err(_) => self.pause().await,
            }
        }
        None
    }

    pub(crate) async fn unpublish_once(&mut self, volume: &Volume, node: usize) -> Outcome<()> {
        let (id, node_id) = (volume.id.clone(), self.world.nodes[node].id.clone());
        let request = Request::Unpublish { volume: id.to_string(), node: node_id.to_string() };
        let serve = move |replica: Arc<Replica>| async move { replica.unpublish(&id, &node_id).await };
        self.call(request, serve, |()| Answer::Ok).await
    }

    pub(crate) async fn publish_once(&mut self, volume: &Volume, node: usize) -> Outcome<Published> {
        let (id, node_id) = (volume.id.clone(), self.world.nodes[node].id.clone());
        let request = Request::Publish { volume: id.to_string(), node: node_id.to_string() };
        let shared = volume.shared;
        let serve = move |replica: Arc<Replica>| async move { replica.publish(&id, &node_id, shared).await };
        self.call(request, serve, |published| Answer::Published(published.context.clone())).await
    }

    pub(crate) async fn expand(&mut self, volume: &mut Volume) {
        let (size_bytes, _active) = (volume.size_bytes + GIBIBYTE, self.world.during(Feature::Growth));
        let request = Request::Expand { volume: volume.id.to_string(), size_bytes };
        for _ in 0..MAX_ATTEMPTS {
            let id = volume.id.clone();
            let serve = move |replica: Arc<Replica>| async move { replica.expand(&id, size_bytes).await };
            match self.call(request.clone(), serve, |()| Answer::Ok).await {
                Ok(()) => {
                    volume.size_bytes = size_bytes;
                    return;
                }
                Err(Failure::Refused) => return,
                Err(_) => self.pause().await,
            }
        }
    }

    async fn read(&mut self, volume: &Volume) {
        self.read_volume(&volume.id, DEADLINE).await;
    }

    /// Reads a volume through any replica, without retries.
    pub(crate) async fn read_volume(&mut self, id: &VolumeId, deadline: Duration) {
        let request = Request::Read { volume: id.to_string() };
        let id = id.clone();
        let serve = move |replica: Arc<Replica>| async move { replica.get_volume(&id, deadline).await };
        let answer = |read: &Option<VolumeRead>| Answer::Read(read.clone());
        let _ = self.call(request, serve, answer).await;
    }

    pub(crate) fn any_replica(&mut self) -> Option<Arc<Replica>> {
        let running: Vec<_> =
            (0..self.world.hosts.len()).filter_map(|host| self.world.replica(host)).collect();
        self.rng.pick(&running).cloned()
    }

    /// Makes one call to any running replica, which the history does not have.
    pub(crate) async fn succeeds<F: Future<Output = Result<(), Status>> + Send + 'static>(
        &mut self,
        call: impl FnOnce(Arc<Replica>) -> F,
    ) -> bool {
        let Some(replica) = self.any_replica() else { return false };
        matches!(in_process(replica.process, call(replica)).await, Some(Ok(())))
    }

    /// Makes one call to any running replica, and records it.
    async fn call<T, F>(
        &mut self,
        request: Request,
        serve: impl FnOnce(Arc<Replica>) -> F + Send,
        answer: impl Fn(&T) -> Answer,
    ) -> Outcome<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let Some(replica) = self.any_replica() else {
            return Err(Failure::Unknown);
        };
        let started = now_micros();
        let number = self.world.begin_operation(Operation {
            client: self.number,
            started,
            ended: None,
            request: request.clone(),
            answer: Answer::Unknown("not answered".to_owned()),
        });
        let served = in_process(replica.process, serve(replica.clone()));
        drop(replica);
        let result = match timeout(CALL_LIMIT, served).await {
            Some(Some(result)) => result,
            Some(None) => Err(Status::unavailable("the replica ended during the call")),
            None => Err(Status::unavailable("the call timed out")),
        };
        let (recorded, outcome) = match result {
            Ok(value) => (answer(&value), Ok(value)),
            Err(status) if is_final(&request, status.code()) => {
                (Answer::Refused(format!("{:?}", status.code())), Err(Failure::Refused))
            }
            Err(status) => {
                (Answer::Unknown(format!("{:?}: {}", status.code(), status.message())), Err(Failure::Unknown))
            }
        };
        self.world.end_operation(number, recorded);
        outcome
    }
}

pub(crate) fn read_of(volume: &state_machine::Volume) -> VolumeRead {
    let nodes = volume.attachments.keys().map(ToString::to_string).collect();
    VolumeRead { size_bytes: volume.size.bytes(), nodes }
}
