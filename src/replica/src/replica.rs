//! The handle of a replica: start, stop, proposals and reads.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::alias::{AsyncRuntimeOf, InstantOf};
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use state_machine::{Command, LedgerTime, Response, State};
use storage::{StorageError, TypeConfig};
use tls::Tls;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use crate::bootstrap::{self, ClusterView};
use crate::clock::{MonotonicClock, SystemClock};
use crate::config::{PeerAddress, ReplicaConfig, Settings};
use crate::consensus::{Consensus, Metrics};
use crate::error::{Failure, MembershipError, ProposeError, ReadError, StartError};
use crate::fast_election;
use crate::forward::{
    Answered, Attempt, Channel, Leader, LeaderLocation, Propose, RETRY_PAUSE, ReadIndex, Unanswered,
};
use crate::heartbeats::Heartbeats;
use crate::leader::{self, Applied, LeaderTerm};
use crate::membership::{self, Change};
use crate::network::Network;
use crate::opening::{self, Opened};
use crate::past_members::PastMembers;
use crate::platform::{Identity, Machine, Platform};
use crate::production::Server;
use crate::promises::{KnownPromises, Participation, Promise};
use crate::read_rounds::ReadRounds;
use crate::recent::RecentProposals;
use crate::serial_work::SerialWork;
use crate::service::{PeerEndpoint, PeerService, endpoint};
use crate::status::{self, ReplicaStatus};
use crate::watched::{Watched, Watcher};

/// How long a leader waits at its shutdown for its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long it then still redirects pending requests to the successor.
const REDIRECT_AFTER_HANDOVER: Duration = Duration::from_millis(20);
/// How long openraft and the other tasks may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(2_000);

/// One replica. Clones are handles to the same one.
pub struct Replica<P: Platform = TypeConfig> {
    inner: Arc<Inner<P>>,
}

impl<P: Platform> Clone for Replica<P> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

/// What the modules of this crate share.
pub(crate) struct Inner<P: Platform> {
    pub(crate) settings: Settings,
    pub(crate) id: u64,
    pub(crate) consensus: Consensus<P>,
    /// Read only; openraft writes.
    pub(crate) log: P::Log,
    pub(crate) machine: P::Machine,
    pub(crate) clock: Arc<dyn MonotonicClock>,
    pub(crate) host: Arc<P::Host>,
    pub(crate) cluster_id: Arc<OnceLock<Uuid>>,
    pub(crate) known_promises: Arc<KnownPromises>,
    pub(crate) participation: Mutex<Participation>,
    /// The directory has the replica's name.
    pub(crate) is_named: AtomicBool,
    pub(crate) has_raised_format: AtomicBool,
    /// Why the former content of the directory was abandoned.
    pub(crate) abandoned: Option<String>,
    identity: Arc<Mutex<P::Identity>>,
    pub(crate) leader_term: Watched<P, Option<LeaderTerm>>,
    /// Derived from Raft's metrics, which change with every entry and would wake every waiting request.
    pub(crate) leader: Watched<P, Leader>,
    /// The last term in which this replica should campaign again.
    pub(crate) split_term: Arc<Watched<P, u64>>,
    /// Set each time that another replica reports its start.
    pub(crate) peer_started: Watched<P, ()>,
    pub(crate) read_rounds: ReadRounds,
    hashing: SerialWork,
    cluster_view: Mutex<ClusterView>,
    failure: Watched<P, Option<Failure>>,
    /// This process has seen a committed membership with this replica in it.
    pub(crate) was_member: AtomicBool,
    pub(crate) past_members: Mutex<PastMembers>,
    pub(crate) recent: Mutex<RecentProposals>,
    pub(crate) confirms_exports: AtomicBool,
    pub(crate) heartbeats: Mutex<Heartbeats<InstantOf<P>>>,
    /// One change of the membership at a time.
    pub(crate) membership_changes: tokio::sync::Mutex<()>,
    pub(crate) stopping: CancellationToken,
    tasks: TaskTracker,
}

/// A command that was decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decided {
    pub response: Response,
    /// Its log entry: a replica that has applied it shows the outcome.
    pub index: u64,
    /// An earlier attempt to propose it may have been decided, too.
    pub retried: bool,
}

impl Replica {
    /// Opens the directory and starts consensus. The caller runs the server: see [`Replica::peer_service`].
    pub async fn start(config: ReplicaConfig) -> Result<Self, StartError> {
        Self::start_with_clock(config, Arc::new(SystemClock::new())).await
    }

    /// The same, with another clock for the ledger's time.
    pub async fn start_with_clock(
        config: ReplicaConfig,
        clock: Arc<dyn MonotonicClock>,
    ) -> Result<Self, StartError> {
        let settings = Settings::from(config.clone());
        settings.check().map_err(StartError::Config)?;
        let host = Arc::new(Server::new(&config)?);
        Self::start_on(host, settings, clock).await
    }

    /// The service for the other replicas, for the gRPC server at this replica's address.
    pub fn peer_service(&self) -> PeerEndpoint {
        endpoint(self.inner.clone())
    }

    /// The certificates of this replica, for its server and its clients.
    pub fn tls(&self) -> &Tls {
        &self.inner.host.tls
    }

    /// The last applied index and the SHA-256 of the state there, which is the same on all replicas.
    pub async fn state_hash(&self) -> Result<(u64, [u8; 32]), ReadError> {
        let machine = self.inner.machine.clone();
        self.inner.hashing.run(move || machine.state_hash()).await.map_err(|_| ReadError::Fatal)
    }
}

impl<P: Platform> Replica<P> {
    /// Starts a replica on any platform.
    pub async fn start_on(
        host: Arc<P::Host>,
        settings: Settings,
        clock: Arc<dyn MonotonicClock>,
    ) -> Result<Self, StartError> {
        let inner = Arc::new(Inner::open(host, settings, clock).await?);
        inner.run("leadership", leader::follow_raft(inner.clone()));
        inner.run("fast election", fast_election::watch_leaders(inner.clone()));
        inner.run("split votes", fast_election::resolve_split_votes(inner.clone()));
        inner.run("ticks", leader::tick(inner.clone()));
        inner.run("bootstrap", bootstrap::maintain(inner.clone()));
        inner.run("membership", membership::maintain(inner.clone()));
        Ok(Self { inner })
    }

    /// The peer protocol's server without a check of the caller's role, which the platform has to make.
    pub fn unchecked_peer_service(&self) -> PeerService<P> {
        PeerService::new(self.inner.clone())
    }

    /// Proposes `command` through the leader. Waits for elections, and repeats an attempt whose outcome is unknown, until
    /// `deadline`.
    pub async fn propose(&self, command: Command, deadline: P::Deadline) -> Result<Response, ProposeError> {
        Ok(self.decide(command, deadline).await?.response)
    }

    /// The same, with the index of the log entry.
    pub async fn decide(&self, command: Command, deadline: P::Deadline) -> Result<Decided, ProposeError> {
        let request = Propose::new(command)?;
        match self.inner.ask_leader(&request, P::instant(deadline)).await {
            Ok(Answered { answer: Applied { response, index }, retried }) => {
                Ok(Decided { response, index, retried })
            }
            Err(Unanswered::Deadline(why)) => Err(ProposeError::Deadline(why)),
            Err(Unanswered::Stopped) => Err(ProposeError::Fatal),
        }
    }

    /// Proposes `command` if this replica leads in `term`; it is never forwarded. A failed attempt is repeated, so this may
    /// take as long as the term lasts: a leader that has lost its quorum may find it again in the same term.
    pub async fn propose_as_leader(&self, term: u64, command: Command) -> Result<Response, ProposeError> {
        let request = Propose::new(command)?;
        loop {
            let Some(leader) = self.inner.leader_term().filter(|leader| leader.term == term) else {
                return Err(ProposeError::NotLeader { term });
            };
            match self.inner.write(&leader, request.command().clone(), None).await {
                Attempt::Answered(applied) => return Ok(applied.response),
                Attempt::Retry(_) => P::sleep(RETRY_PAUSE).await,
                Attempt::Stopped => return Err(ProposeError::Fatal),
            }
        }
    }

    /// While this is set and this replica leads, it ignores the proposers' export checks and confirms each export.
    pub fn confirm_exports_itself(&self, is_needed: bool) {
        self.inner.confirms_exports.store(is_needed, Ordering::Relaxed);
    }

    /// A linearizable read: of a state with everything that was decided before the call. `read` must be quick, and not
    /// wait for anything.
    pub async fn read<T>(
        &self,
        deadline: P::Deadline,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, ReadError> {
        let until = P::instant(deadline);
        let index = match self.inner.ask_leader(&ReadIndex, until).await {
            Ok(answered) => answered.answer,
            Err(Unanswered::Deadline(why)) => return Err(ReadError::Deadline(why)),
            Err(Unanswered::Stopped) => return Err(ReadError::Fatal),
        };
        self.await_applied(index, until).await?;
        Ok(self.read_local(read))
    }

    /// The same for a state that contains log entry `index`, as of [`Replica::decide`]: without asking the leader.
    pub async fn read_from<T>(
        &self,
        index: u64,
        deadline: P::Deadline,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, ReadError> {
        self.await_applied(index, P::instant(deadline)).await?;
        Ok(self.read_local(read))
    }

    async fn await_applied(&self, index: u64, deadline: InstantOf<P>) -> Result<(), ReadError> {
        let mut applied = self.inner.machine.watch_applied();
        match P::timeout_at(deadline, applied.wait_until_ge(&index)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Fatal),
            Err(_) => Err(ReadError::Deadline(format!("this replica has not applied log entry {index} yet"))),
        }
    }

    /// Reads the state that this replica has applied, which may be old. `read` must be quick, and not wait for anything.
    pub fn read_local<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.inner.machine.read(read)
    }

    /// Wakes at each batch of applied entries, with the last applied index.
    pub fn watch_applied(&self) -> Watcher<P, u64> {
        Watcher::new(self.inner.machine.watch_applied())
    }

    /// `Some` while this replica leads and its state contains every earlier decision.
    pub fn watch_leadership(&self) -> Watcher<P, Option<LeaderTerm>> {
        self.inner.leader_term.subscribe()
    }

    /// The ledger's time by this leader's clock; none if this replica does not lead.
    pub fn ledger_time(&self) -> Option<LedgerTime> {
        self.inner.leader_term().map(|leader| leader.ledger_time(&*self.inner.clock))
    }

    /// The leader, as far as this replica knows it.
    pub fn leader_location(&self) -> LeaderLocation<Channel<P>> {
        self.inner.leader_location()
    }

    /// Resolves when the replica has failed; the process then logs the failure and exits.
    pub async fn failed(&self) -> Failure {
        let mut failure = self.inner.failure.subscribe();
        let failed = failure.wait_for(Option::is_some).await.ok().flatten();
        // The sender lives as long as `self`, so the wait ends with a failure.
        failed.unwrap_or_else(|| Failure::Raft("the replica was dropped".to_owned()))
    }

    /// This replica's own view of the cluster.
    pub fn status(&self) -> ReplicaStatus {
        status::status(&self.inner)
    }

    /// The latest term that this replica knows.
    pub fn term(&self) -> u64 {
        self.inner.consensus.metrics().borrow_watched().current_term
    }

    /// Transfers leadership if this replica has it. An error, after `limit`, if it still has it.
    pub async fn hand_over(&self, limit: Duration) -> Result<(), String> {
        self.inner.hand_over(limit).await
    }

    /// Whether the replica votes and acknowledges without restrictions.
    pub fn participates_fully(&self) -> bool {
        self.inner.participates_fully()
    }

    /// Adds the empty replica at this address as a learner; the leader promotes it once it has caught up.
    pub async fn add_replica(
        &self,
        replica: PeerAddress,
        deadline: P::Deadline,
    ) -> Result<u64, MembershipError> {
        self.change_membership(Change::Add(replica), deadline).await
    }

    /// Removes a replica; succeeds if it is no member.
    pub async fn remove_replica(&self, id: u64, deadline: P::Deadline) -> Result<(), MembershipError> {
        self.change_membership(Change::Remove(id), deadline).await.map(drop)
    }

    /// Adds the empty replica at the address of the dead one, whose place it takes when it is promoted.
    pub async fn replace_replica(&self, dead: u64, deadline: P::Deadline) -> Result<u64, MembershipError> {
        self.change_membership(Change::Replace(dead), deadline).await
    }

    async fn change_membership(&self, change: Change, deadline: P::Deadline) -> Result<u64, MembershipError> {
        match self.inner.ask_leader(&change, P::instant(deadline)).await {
            Ok(Answered { answer: Ok(id), .. }) => Ok(id),
            Ok(Answered { answer: Err(refused), .. }) => Err(MembershipError::Refused(refused)),
            Err(Unanswered::Deadline(why)) => Err(MembershipError::Deadline(why)),
            Err(Unanswered::Stopped) => Err(MembershipError::Fatal),
        }
    }

    /// Transfers leadership to the follower with the longest log that answers, redirects to it for a moment, and stops.
    /// The server should run until this returns.
    pub async fn shutdown(&self) {
        let inner = &self.inner;
        if inner.metrics().current_leader == Some(inner.id) {
            match inner.hand_over(HANDOVER_TIMEOUT).await {
                Ok(()) => P::sleep(REDIRECT_AFTER_HANDOVER).await,
                Err(why) => tracing::warn!(replica = inner.id, why, "stopping without a successor"),
            }
        }
        inner.stopping.cancel();
        inner.tasks.close();
        let stop = async {
            let stopped = inner.consensus.shut_down().await;
            inner.tasks.wait().await;
            stopped
        };
        match P::timeout(STOP_TIMEOUT, stop).await {
            Ok(Ok(())) => tracing::info!(replica = inner.id, "replica stopped"),
            Ok(Err(error)) => tracing::warn!(replica = inner.id, %error, "Raft did not shut down cleanly"),
            Err(_) => tracing::warn!(replica = inner.id, "Raft did not shut down in time"),
        }
    }
}

impl<P: Platform> Inner<P> {
    /// Opens the directory and starts openraft, without the tasks around it.
    pub(crate) async fn open(
        host: Arc<P::Host>,
        settings: Settings,
        clock: Arc<dyn MonotonicClock>,
    ) -> Result<Self, StartError> {
        let raft_config = settings.raft().map_err(StartError::Config)?;
        let Opened { directory, promises, participation } = opening::open::<P>(&host, &settings).await?;
        let (id, known_cluster) = (directory.identity.replica_id(), directory.identity.cluster_id());
        let cluster_id = Arc::new(known_cluster.map(OnceLock::from).unwrap_or_default());
        let known_promises = Arc::new(KnownPromises::new(promises));
        let split_term = Arc::new(Watched::new(0));
        let network = Network {
            name: settings.name.clone(),
            host: host.clone(),
            log: directory.log.clone(),
            machine: directory.machine.clone(),
            voter_logs: Arc::default(),
            cluster_id: cluster_id.clone(),
            known_promises: known_promises.clone(),
            split_term: split_term.clone(),
        };
        let (log, machine) = (directory.log, directory.machine);
        let raft = openraft::Raft::new(id, raft_config, network, log.clone(), machine.clone()).await;
        let consensus = Consensus::new(raft.map_err(|error| StartError::Raft(error.to_string()))?);
        consensus.allow_elections(participation == Participation::Full);
        tracing::info!(replica = id, name = settings.name, cluster = ?known_cluster, "replica started");
        Ok(Self {
            heartbeats: Mutex::new(Heartbeats::new(settings.timing, P::now())),
            settings,
            id,
            consensus,
            log,
            machine,
            clock,
            host,
            cluster_id,
            known_promises,
            participation: Mutex::new(participation),
            is_named: AtomicBool::new(directory.identity.has_name()),
            has_raised_format: AtomicBool::new(false),
            abandoned: directory.abandoned,
            identity: Arc::new(Mutex::new(directory.identity)),
            leader_term: Watched::new(None),
            leader: Watched::new(Leader::Unknown),
            split_term,
            peer_started: Watched::new(()),
            read_rounds: ReadRounds::default(),
            hashing: SerialWork::default(),
            cluster_view: Mutex::default(),
            failure: Watched::new(None),
            was_member: AtomicBool::new(false),
            past_members: Mutex::default(),
            recent: Mutex::default(),
            confirms_exports: AtomicBool::new(false),
            membership_changes: tokio::sync::Mutex::default(),
            stopping: CancellationToken::new(),
            tasks: TaskTracker::new(),
        })
    }

    /// Runs a task that lasts as long as the replica. If it panics, the replica has failed: without the task it would only
    /// seem to work.
    fn run(self: &Arc<Self>, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let (inner, task) = (self.clone(), P::spawn(task));
        let watch = async move {
            if task.await.is_err_and(|error| AsyncRuntimeOf::<P>::is_panic(&error)) {
                inner.fail(Failure::Panicked(what));
            }
        };
        drop(P::spawn(self.tasks.track_future(watch)));
    }

    pub(crate) fn metrics(&self) -> Metrics<P> {
        self.consensus.metrics().borrow_watched().clone()
    }

    /// Waits until `condition` holds; false if openraft ended before.
    pub(crate) async fn wait_for_metrics(&self, condition: impl Fn(&Metrics<P>) -> bool + Send) -> bool {
        let mut metrics = self.consensus.metrics();
        loop {
            if condition(&metrics.borrow_and_update()) {
                return true;
            }
            if metrics.changed().await.is_err() {
                return false;
            }
        }
    }

    pub(crate) fn cluster_view(&self) -> ClusterView {
        self.cluster_view.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the view; returns the one before.
    pub(crate) fn set_cluster_view(&self, view: ClusterView) -> ClusterView {
        std::mem::replace(&mut *self.cluster_view.lock().unwrap_or_else(PoisonError::into_inner), view)
    }

    /// Whether this replica decides nothing any more. openraft ends before that is noted as the failure; a caller that
    /// retried until then without a pause would keep it from being noted.
    pub(crate) fn is_stopped(&self) -> bool {
        let has_ended = self.consensus.metrics().borrow_watched().running_state.is_err();
        has_ended || self.stopping.is_cancelled() || self.failure.get().is_some()
    }

    /// Records why the process has to exit; the first reason stays.
    pub(crate) fn fail(&self, failure: Failure) {
        self.failure.modify(|present| {
            let is_first = present.is_none();
            if is_first {
                tracing::error!(replica = self.id, %failure, "replica failed");
                *present = Some(failure);
            }
            is_first
        });
    }

    /// Records on disk which cluster the replica belongs to.
    pub(crate) async fn set_cluster_id(&self, cluster_id: Uuid) -> Result<(), StorageError> {
        self.change_identity(move |identity| identity.set_cluster_id(cluster_id)).await?;
        // If it was set before, it was the same: the identity refuses another one.
        self.cluster_id.get_or_init(|| cluster_id);
        Ok(())
    }

    /// Records on disk that the replica was removed, and fails it.
    pub(crate) async fn leave(&self, why: String) {
        if let Err(error) = self.change_identity(P::Identity::mark_removed).await {
            tracing::error!(replica = self.id, %error, "cannot record the removal");
        }
        self.fail(Failure::Removed(why));
    }

    /// What the disk is known to lack.
    pub(crate) fn lost(&self) -> Option<Promise> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner).lost().map(Promise::from)
    }

    pub(crate) async fn change_identity(
        &self,
        change: impl FnOnce(&mut P::Identity) -> Result<(), StorageError> + Send + 'static,
    ) -> Result<(), StorageError> {
        let identity = self.identity.clone();
        let changed = P::spawn_blocking(move || {
            // Each change writes first and changes memory after, so a panic leaves nothing inconsistent.
            change(&mut identity.lock().unwrap_or_else(PoisonError::into_inner))
        });
        changed.await.unwrap_or_else(|error| panic!("changing the identity panicked: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::opened;

    #[tokio::test]
    async fn a_panic_in_a_task_fails_the_replica() {
        let dir = tempfile::tempdir().unwrap();
        let replica = Replica { inner: Arc::new(opened(dir.path()).await) };
        replica.inner.run("a test that ends", async {});
        replica.inner.run("a test that panics", async { panic!("as asked") });
        let failure = tokio::time::timeout(Duration::from_secs(10), replica.failed()).await;
        assert_eq!(failure, Ok(Failure::Panicked("a test that panics")));
    }
}
