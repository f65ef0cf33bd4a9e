//! A simulated controller: the shipped replica, and loops around it that follow `src/controller` and use its
//! cores.

mod leader;
mod pool;
mod publish;
mod service;
mod sessions;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Collected};
use openraft::AsyncRuntime;
use openraft::async_runtime::Watch;
use proto::peer::v1::peer_server::PeerServer;
use replica::{Decided, LeaderLocation, MemberStatus, ReplicaRole, Settings, StartError, Timing};
use state_machine::{Command, Response, State};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, Service, http};

use super::hosts::{address_of, host_name};
use super::platform::{SimClock, SimHost};
use super::runtime::{
    ProcessId, SimInstant, SimRuntime, current_process, exit_process, spawn, with_clock_of,
};
use super::types::SimTypeConfig;
use super::world::World;
pub(crate) use service::{Failure, Outcome, Published, unavailable};
pub(crate) use sessions::{NodeSessions, StreamId};

/// Factor for Raft's timeouts, compared with production. It makes idle time cheaper to simulate.
const TIMEOUT_FACTOR: u64 = 4;
/// Number of log entries between two snapshots: small, so that snapshots are frequent.
const SNAPSHOT_EVERY: u64 = 150;

type WatchOf = <SimRuntime as AsyncRuntime>::Watch;
pub(crate) type Sender<T> = <WatchOf as Watch>::Sender<T>;
pub(crate) type Receiver<T> = <WatchOf as Watch>::Receiver<T>;

/// Creates a watch channel.
pub(crate) fn watched<T: Send + Sync + 'static>(value: T) -> Sender<T> {
    WatchOf::channel(value).0
}

/// The process of a controller.
pub(crate) struct Replica {
    pub(crate) world: Arc<World>,
    pub(crate) host: usize,
    pub(crate) id: u64,
    pub(crate) process: ProcessId,
    core: replica::Replica<SimTypeConfig>,
    pub(crate) sessions: NodeSessions,
    /// Number of reports that nodes sent to this controller.
    pub(crate) report_count: Sender<u64>,
}

fn settings(world: &World, host: usize) -> Settings {
    let ms = |ms: u64| Duration::from_millis(ms * TIMEOUT_FACTOR);
    Settings {
        name: host_name(host),
        peers: (0..world.hosts.len()).map(address_of).collect(),
        timing: Timing { heartbeat: ms(50), election_min: ms(150), election_max: ms(300) },
        snapshot_every: SNAPSHOT_EVERY,
    }
}

/// Starts the controller of a host in the current process.
pub(crate) async fn start(world: Arc<World>, host: usize) -> Result<Arc<Replica>, StartError> {
    world.kubernetes.start_watches(host);
    let platform_host = Arc::new(SimHost { world: world.clone(), host });
    let core = replica::Replica::start_on(platform_host, settings(&world, host), Arc::new(SimClock)).await?;
    let replica = Arc::new(Replica {
        id: world.id_of(host),
        world,
        host,
        process: current_process(),
        core,
        sessions: NodeSessions::new(),
        report_count: watched(0),
    });
    spawn(exit_on_failure(replica.clone()));
    spawn(leader::run(replica.clone()));
    Ok(replica)
}

async fn exit_on_failure(replica: Arc<Replica>) {
    let failure = replica.core.failed().await;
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
        let mut server = PeerServer::new(self.core.unchecked_peer_service());
        let response = server.call(request).await.unwrap_or_else(|never: Infallible| match never {});
        let (head, body) = response.into_parts();
        Ok(http::Response::from_parts(head, body.collect().await?))
    }

    /// Proposes `command` through the leader.
    pub(crate) async fn propose(&self, command: Command, until: SimInstant) -> Result<Decided, String> {
        self.core.decide(command, until).await.map_err(|error| error.to_string())
    }

    /// Proposes `command` if this replica leads in `term`. Has no time limit.
    pub(crate) async fn propose_as_leader(&self, term: u64, command: Command) -> Option<Response> {
        self.core.propose_as_leader(term, command).await.ok()
    }

    pub(crate) async fn read<T>(
        &self,
        until: SimInstant,
        read: impl FnOnce(&State) -> T + Send,
    ) -> Result<T, String> {
        self.core.read(until, read).await.map_err(|error| error.to_string())
    }

    /// Reads the state that this replica has applied.
    pub(crate) fn read_local<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.core.read_local(read)
    }

    pub(crate) fn applied_index(&self) -> u64 {
        *self.core.watch_applied().borrow()
    }

    /// The term in which this replica leads.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        self.core.watch_leadership().borrow().map(|leader| leader.term)
    }

    /// The replica's role in Raft. Can be called from any process.
    pub(crate) fn role(&self) -> ReplicaRole {
        with_clock_of(self.process, || self.core.status().role)
    }

    /// Whether the replica votes and acknowledges without restrictions.
    pub(crate) fn participates_fully(&self) -> bool {
        self.core.participates_fully()
    }

    /// The leader's host, if it is known.
    fn leader_host(&self) -> Option<usize> {
        match self.core.leader_location() {
            LeaderLocation::Unknown => None,
            LeaderLocation::ThisReplica => Some(self.host),
            LeaderLocation::Other(channel) => Some(channel.to),
        }
    }

    /// Why this leader does not have three running voters, if so. Can be called from any process.
    pub(crate) fn why_incomplete(&self) -> Option<String> {
        let status = with_clock_of(self.process, || self.core.status());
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
