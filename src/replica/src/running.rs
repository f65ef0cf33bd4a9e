//! The replica behind the handle: its start, its operations and its stop.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use state_machine::{Command, LedgerTime, Response, State};
use storage::TypeConfig;
use tasks::{Instant, Watcher};
use tls::Tls;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::config::{PeerAddress, ReplicaConfig, Settings};
use crate::election::hand_over::hand_over;
use crate::error::{Failure, MembershipError, ProposeError, ReadError, StartError};
use crate::follow::follow_raft;
use crate::host::production::Server;
use crate::host::{Machine, ReplicaTypes};
use crate::leader::clock::{Elapsed, process_clock};
use crate::leader::forward::{
    Answered, LeaderLocation, Propose, RETRY_PAUSE, ReadIndex, Unanswered, ask_leader, leader_location,
};
use crate::leader::{Amendment, Applied, Attempt, LeaderTerm};
use crate::local::LocalReplica;
use crate::membership::{Change, ChangeRequest};
use crate::parts::Parts;
use crate::replica::{Decided, Operations, Replica};
use crate::serial_work::SerialWork;
use crate::status::{self, ReplicaStatus};
use crate::transport::service::PeerService;

/// How long a leader waits at its shutdown for its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long it then still redirects pending requests to the successor.
const REDIRECT_AFTER_HANDOVER: Duration = Duration::from_millis(20);
/// How long openraft and the other tasks may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(2_000);

/// The driver's replica, with what the caller needs to run its server.
pub struct Started {
    pub replica: Replica,
    /// The service for the other replicas, for the gRPC server at this replica's address.
    pub routes: Routes,
    /// The certificates of this replica, for its server and its clients.
    pub tls: Tls,
}

impl Replica {
    /// Opens the directory and starts consensus.
    pub fn start(config: ReplicaConfig) -> BoxFuture<'static, Result<Started, StartError>> {
        Self::start_with_clock(config, Box::new(process_clock()))
    }

    /// The same, with another monotonic clock for the ledger's time.
    pub fn start_with_clock(
        config: ReplicaConfig,
        clock: Box<Elapsed>,
    ) -> BoxFuture<'static, Result<Started, StartError>> {
        // Without the box, each package that awaits it would compile openraft again.
        Box::pin(async move {
            let settings = Settings::from(config.clone());
            settings.check().map_err(StartError::Config)?;
            let host = Server::new(&config)?;
            let tls = host.tls.clone();
            let (replica, peers) = Running::<TypeConfig>::start(host, settings, clock).await?;
            Ok(Started { replica, routes: peers.into_routes(), tls })
        })
    }

    /// Starts a replica on any host. The caller serves the other replicas.
    pub async fn start_on<C: ReplicaTypes>(
        host: C::Host,
        settings: Settings,
    ) -> Result<(Self, PeerService<C>), StartError> {
        Running::start(host, settings, Box::new(process_clock())).await
    }
}

struct Running<C: ReplicaTypes> {
    parts: Arc<Parts<C>>,
    hashing: SerialWork,
    tasks: TaskTracker,
}

impl<C: ReplicaTypes> Running<C> {
    async fn start(
        host: C::Host,
        settings: Settings,
        clock: Box<Elapsed>,
    ) -> Result<(Replica, PeerService<C>), StartError> {
        let running = Self::of(Parts::open(Arc::new(host), settings, clock).await?);
        let Parts { disk, leadership, members, election, bootstrap, .. } = &*running.parts;
        running
            .run("leadership", follow_raft(leadership.clone(), members.clone(), disk.known_promises.clone()));
        running.run("fast election", election.clone().watch_leaders());
        running.run("split votes", election.clone().resolve_split_votes());
        running.run("ticks", leadership.clone().tick());
        running.run("bootstrap", bootstrap.clone().maintain());
        running.run("membership", members.clone().maintain());
        let peers = PeerService::new(running.parts.clone());
        Ok((Replica(Arc::new(running)), peers))
    }

    fn of(parts: Parts<C>) -> Self {
        Self { parts: Arc::new(parts), hashing: SerialWork::default(), tasks: TaskTracker::new() }
    }

    /// Runs a task that lasts as long as the replica.
    fn run(&self, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let guard = FailOnPanic { local: self.parts.local.clone(), what };
        tasks::spawn(self.tasks.track_future(async move {
            let _guard = guard;
            task.await;
        }));
    }

    async fn change_membership(&self, change: Change, deadline: Instant) -> Result<u64, MembershipError> {
        let request = ChangeRequest { members: &self.parts.members, change };
        match ask_leader(&self.parts.leadership, &request, deadline).await {
            Ok(Answered { answer: Ok(id), .. }) => Ok(id),
            Ok(Answered { answer: Err(refused), .. }) => Err(MembershipError::Refused(refused)),
            Err(Unanswered::Deadline(why)) => Err(MembershipError::Deadline(why)),
            Err(Unanswered::Stopped) => Err(MembershipError::Fatal),
        }
    }
}

/// Fails the replica if one of its tasks panics: without the task it would only seem to work. The panic goes on, so that the
/// simulator reports it.
struct FailOnPanic<C: ReplicaTypes> {
    local: Arc<LocalReplica<C>>,
    what: &'static str,
}

impl<C: ReplicaTypes> Drop for FailOnPanic<C> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.local.fail(Failure::Panicked(self.what));
        }
    }
}

#[tonic::async_trait]
impl<C: ReplicaTypes> Operations for Running<C> {
    async fn decide(&self, command: Command, deadline: Instant) -> Result<Decided, ProposeError> {
        let request = Propose::new(command)?;
        match ask_leader(&self.parts.leadership, &request, deadline).await {
            Ok(Answered { answer: Applied { response, index }, retried }) => {
                Ok(Decided { response, index, retried })
            }
            Err(Unanswered::Deadline(why)) => Err(ProposeError::Deadline(why)),
            Err(Unanswered::Stopped) => Err(ProposeError::Fatal),
        }
    }

    async fn propose_as_leader(&self, term: u64, command: Command) -> Result<Response, ProposeError> {
        let request = Propose::new(command)?;
        loop {
            let Some(leader) = self.parts.leadership.leader_term().filter(|leader| leader.term == term)
            else {
                return Err(ProposeError::NotLeader { term });
            };
            match self.parts.leadership.write(&leader, request.command().clone(), None).await {
                Attempt::Answered(applied) => return Ok(applied.response),
                Attempt::Retry(_) => tasks::sleep(RETRY_PAUSE).await,
                Attempt::Stopped => return Err(ProposeError::Fatal),
            }
        }
    }

    fn amend_commands(&self, amendment: Box<Amendment>) {
        self.parts.leadership.amend_commands(amendment);
    }

    async fn read_index(&self, deadline: Instant) -> Result<u64, ReadError> {
        match ask_leader(&self.parts.leadership, &ReadIndex, deadline).await {
            Ok(answered) => Ok(answered.answer),
            Err(Unanswered::Deadline(why)) => Err(ReadError::Deadline(why)),
            Err(Unanswered::Stopped) => Err(ReadError::Fatal),
        }
    }

    fn visit_state(&self, visit: &mut dyn FnMut(&State)) {
        self.parts.local.machine.read(visit);
    }

    async fn state_hash(&self) -> Result<(u64, [u8; 32]), ReadError> {
        let machine = self.parts.local.machine.clone();
        self.hashing.run(move || machine.state_hash()).await.map_err(|_| ReadError::Fatal)
    }

    fn watch_applied(&self) -> Watcher<u64> {
        self.parts.local.machine.watch_applied()
    }

    fn watch_leadership(&self) -> Watcher<Option<LeaderTerm>> {
        self.parts.leadership.watch_term()
    }

    fn ledger_time(&self) -> Option<LedgerTime> {
        self.parts.leadership.ledger_time()
    }

    fn leader_location(&self) -> LeaderLocation {
        leader_location(&self.parts.local)
    }

    async fn failed(&self) -> Failure {
        let mut failure = self.parts.local.watch_failure();
        let failed = failure.wait_for(Option::is_some).await.ok().flatten();
        // The sender lives as long as `self`, so the wait ends with a failure.
        failed.unwrap_or_else(|| Failure::Raft("the replica was dropped".to_owned()))
    }

    fn status(&self) -> ReplicaStatus {
        status::status(&self.parts.local)
    }

    fn term(&self) -> u64 {
        self.parts.local.consensus.metrics().borrow_watched().current_term
    }

    async fn hand_over(&self, limit: Duration) -> Result<(), String> {
        hand_over(&self.parts.local, limit).await
    }

    fn participates_fully(&self) -> bool {
        self.parts.disk.participates_fully()
    }

    async fn add_replica(&self, replica: PeerAddress, deadline: Instant) -> Result<u64, MembershipError> {
        self.change_membership(Change::Add(replica), deadline).await
    }

    async fn remove_replica(&self, id: u64, deadline: Instant) -> Result<(), MembershipError> {
        self.change_membership(Change::Remove(id), deadline).await.map(drop)
    }

    async fn replace_replica(&self, dead: u64, deadline: Instant) -> Result<u64, MembershipError> {
        self.change_membership(Change::Replace(dead), deadline).await
    }

    async fn shutdown(&self) {
        let local = &self.parts.local;
        if local.metrics().current_leader == Some(local.id) {
            match hand_over(local, HANDOVER_TIMEOUT).await {
                Ok(()) => tasks::sleep(REDIRECT_AFTER_HANDOVER).await,
                Err(why) => tracing::warn!(replica = local.id, why, "stopping without a successor"),
            }
        }
        local.stopping.cancel();
        self.tasks.close();
        let stop = async {
            let stopped = local.consensus.shut_down().await;
            self.tasks.wait().await;
            stopped
        };
        match tasks::timeout(STOP_TIMEOUT, stop).await {
            Ok(Ok(())) => tracing::info!(replica = local.id, "replica stopped"),
            Ok(Err(error)) => tracing::warn!(replica = local.id, %error, "Raft did not shut down cleanly"),
            Err(_) => tracing::warn!(replica = local.id, "Raft did not shut down in time"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::opened;

    #[tokio::test]
    async fn a_panic_in_a_task_fails_the_replica() {
        let dir = tempfile::tempdir().unwrap();
        let replica = Running::of(opened(dir.path()).await);
        replica.run("a test that ends", async {});
        replica.run("a test that panics", async { panic!("as asked") });
        let failure = tokio::time::timeout(Duration::from_secs(10), replica.failed()).await;
        assert_eq!(failure, Ok(Failure::Panicked("a test that panics")));
    }
}
