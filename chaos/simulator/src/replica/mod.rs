//! The process of a controller: the shipped replica, and the shipped core around it.

pub(crate) mod disk;
pub(crate) mod hosts;
pub(crate) mod machine;
pub(crate) mod platform;
pub(crate) mod types;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use controller::{ControllerConfig, Core};
use http_body_util::{BodyExt, Collected};
use proto::leader::v1::leader_server::{self, LeaderServer};
use proto::peer::v1::peer_server::PeerServer;
use replica::{Decided, MemberStatus, PeerService, ReplicaStatus, Settings, StartError, Timing};
use state_machine::{Command, NodeId, State, VolumeId};
use tasks::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, Service, http};

use super::REAP_AFTER_SECONDS;
use super::appliance::Appliance;
use super::runtime::{ProcessId, SimInstant, current_process, exit_process, spawn, with_clock_of};
use super::world::World;
use super::world::lock;
use crate::clients::operator::{CHANGING_APPLIANCE, Deployment, Listing};
use crate::kubernetes::dead_nodes::SimOrchestrator;
use crate::kubernetes::watches::SimObserver;
use crate::recorder::features::Feature;
use hosts::{address_of, host_name};
use platform::SimHost;
use types::SimTypeConfig;

/// Factor for Raft's timeouts, compared with production. It makes idle time cheaper to simulate.
const TIMEOUT_FACTOR: u64 = 4;
/// Number of log entries between two snapshots: small, so that snapshots are frequent.
const SNAPSHOT_EVERY: u64 = 150;
/// Short, so that each run has backups.
const LEDGER_BACKUP_SECONDS: u32 = 15;

/// The settings of each controller. What is not here has the default of production; files and addresses are not used.
fn config(world: &World, deployment: Deployment) -> ControllerConfig {
    let login = |one: &Appliance| {
        let kind = if one.is_linux { "linux" } else { "routeros" };
        let pair = format!(
            r#", pair = {{ servers = ["first", "second"], automatic_takeover = {} }}"#,
            deployment.takes_over_automatically
        );
        let pair = if one.pair.is_some() { pair.as_str() } else { "" };
        format!(r#"{{ kind = "{kind}", address = "{}", private_key_file = ""{pair} }}"#, one.name)
    };
    let mut text = format!(
        r#"
        data_dir = ""
        listen = "192.0.2.2:1"
        csi_socket = ""
        peers = []
        tls = {{ ca = "", cert = "", key = "" }}
        appliance = {}
        volumes = {{ nvme_address = "192.0.2.1", volume_path = "/csi" }}
        reap_after_seconds = {REAP_AFTER_SECONDS}
        recovery = {{ min_interval_seconds = 30 }}
        ledger_backups = {{ interval_seconds = {} }}
        "#,
        login(&world.appliances[0]),
        if world.features.has(Feature::RestoredLedger) { LEDGER_BACKUP_SECONDS } else { 0 },
    );
    for one in &world.appliances[1..] {
        let (name, login) = (&one.name, login(one));
        let listing = if name.as_str() == CHANGING_APPLIANCE { deployment.listing } else { Listing::Open };
        if listing != Listing::Absent {
            text += &format!(
                r#"
                [appliances.{name}]
                login = {login}
                volumes = {{ nvme_address = "{name}", volume_path = "/csi" }}
                labels = {{ kind = "linux" }}
                closed = {}
                "#,
                listing == Listing::Closed
            );
        }
    }
    ControllerConfig::parse_unchecked(&text).expect("the settings are valid")
}

/// The process of a controller.
pub(crate) struct Replica {
    pub(crate) world: Arc<World>,
    pub(crate) host: usize,
    pub(crate) id: u64,
    pub(crate) process: ProcessId,
    raft: replica::Replica,
    peers: PeerService<SimTypeConfig>,
    pub(crate) core: Core,
    observer: Arc<SimObserver>,
}

fn settings(world: &World, host: usize) -> Settings {
    let ms = |ms: u64| Duration::from_millis(ms * TIMEOUT_FACTOR);
    Settings {
        name: host_name(host),
        peers: (0..world.hosts.len()).map(address_of).collect(),
        timing: Timing { heartbeat: ms(50), election_min: ms(150), election_max: ms(300) },
        snapshot_every: SNAPSHOT_EVERY,
        finalization: replica::Finalization::default(),
    }
}

/// Starts the controller of a host in the current process.
pub(crate) async fn start(world: Arc<World>, host: usize) -> Result<Arc<Replica>, StartError> {
    world.kubernetes.start_watches(host);
    let deployment = *lock(&world.deployment);
    let cluster_version = deployment.cluster_versions[host];
    world.records().offered_versions[host] = cluster_version;
    let sim_host = SimHost { world: world.clone(), host, cluster_version };
    let (raft, peers) = replica::Replica::start_on(sim_host, settings(&world, host)).await?;
    let observer = Arc::new(SimObserver::new(world.clone(), host));
    let orchestrator =
        world.has_recovery.then(|| Arc::new(SimOrchestrator { world: world.clone(), host }) as _);
    let core = Core::alone(
        &config(&world, deployment),
        raft.clone(),
        |name| world.backend(host, name),
        observer.clone(),
        orchestrator,
    );
    let core = core.expect("the metrics are valid");
    core.service.hold.set(world.objects().is_recovering.then(|| "recover-ledger.1".to_owned()));
    // A simulated process is only ever killed.
    let loops = core.run(CancellationToken::new());
    spawn(async { loops.await.unwrap_or_else(|panicked| panic!("{panicked}")) });
    let (id, process) = (world.id_of(host), current_process());
    let replica = Arc::new(Replica { world, host, id, process, raft, peers, core, observer });
    spawn(exit_on_failure(replica.clone()));
    Ok(replica)
}

async fn exit_on_failure(replica: Arc<Replica>) {
    let failure = replica.raft.failed().await;
    replica.world.log_event(|| format!("replica {} exits: {failure}", replica.id));
    if matches!(failure, replica::Failure::Foreign(_)) {
        replica.world.report_foreign_directory(replica.host);
    }
    exit_process().await;
}

impl Replica {
    /// Handles a call of another replica.
    pub(crate) async fn serve(
        self: Arc<Self>,
        request: http::Request<Body>,
    ) -> Result<http::Response<Collected<Bytes>>, Status> {
        let response = if request.uri().path().contains(leader_server::SERVICE_NAME) {
            LeaderServer::new(self.core.leader.clone()).call(request).await
        } else {
            PeerServer::new(self.peers.clone()).call(request).await
        };
        let response = response.unwrap_or_else(|never: Infallible| match never {});
        let (head, body) = response.into_parts();
        Ok(http::Response::from_parts(head, body.collect().await?))
    }

    /// Proposes `command` through the leader.
    pub(crate) async fn propose(&self, command: Command, until: SimInstant) -> Result<Decided, String> {
        self.raft.decide(command, Instant::from_std(until.into())).await.map_err(|error| error.to_string())
    }

    pub(crate) async fn read<T>(
        &self,
        until: SimInstant,
        read: impl FnOnce(&State) -> T + Send,
    ) -> Result<T, String> {
        self.raft.read(Instant::from_std(until.into()), read).await.map_err(|error| error.to_string())
    }

    /// Reads the state that this replica has applied.
    pub(crate) fn read_local<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.raft.read_local(read)
    }

    pub(crate) fn applied_index(&self) -> u64 {
        *self.raft.watch_applied().borrow()
    }

    /// The term in which this replica leads.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        self.raft.watch_leadership().borrow().map(|leader| leader.term)
    }

    /// Can be called from any process.
    pub(crate) fn status(&self) -> ReplicaStatus {
        with_clock_of(self.process, || self.raft.status())
    }

    /// Whether the replica votes and acknowledges without restrictions.
    pub(crate) fn participates_fully(&self) -> bool {
        self.raft.participates_fully()
    }

    /// Precedes each request for which the controller asks Kubernetes whether the node may have the volume.
    pub(crate) fn before_admission(&self, volume: &str, node: &str) {
        let is_second = |state: &State| {
            let known = state.volume(&VolumeId::parse(volume).ok()?)?;
            Some(known.attachments.keys().any(|holder| holder.as_str() != node))
        };
        if self.read_local(is_second) == Some(true) {
            self.observer.second_node_asks();
        }
    }

    /// Time since the node's last report by this replica's clock; none without a report. Can be called from any process.
    pub(crate) fn silence_of(&self, node: &NodeId) -> Option<Duration> {
        with_clock_of(self.process, || self.core.silent_for(node))
    }

    /// Why this leader does not have three running voters, if so. Can be called from any process.
    pub(crate) fn why_incomplete(&self) -> Option<String> {
        let status = self.status();
        let runs = |member: &MemberStatus| {
            self.world.id_of(World::host_of(member.id)) == member.id && member.answering == Some(true)
        };
        let is_whole = status.members_committed
            && status.members.len() == self.world.hosts.len()
            && status.members.iter().all(|member| member.voter && runs(member));
        (!is_whole)
            .then(|| format!("replica {} does not see all members as running voters: {status:?}", self.id))
    }
}
