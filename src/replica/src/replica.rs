//! The handle of a replica: start, stop, proposals and reads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::AsyncRuntime;
use openraft::alias::{AsyncRuntimeOf, InstantOf};
use openraft::async_runtime::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use state_machine::{ApplianceName, Command, LedgerTime, Response, State};
use storage::TypeConfig;
use tls::Tls;
use tokio_util::task::TaskTracker;

use crate::client::Channel;
use crate::clock::{MonotonicClock, SystemClock};
use crate::config::{PeerAddress, ReplicaConfig, Settings};
use crate::error::{Failure, MembershipError, ProposeError, ReadError, StartError};
use crate::follow::follow_raft;
use crate::forward::{
    Answered, LeaderLocation, Propose, RETRY_PAUSE, ReadIndex, Unanswered, ask_leader, leader_location,
};
use crate::hand_over::hand_over;
use crate::leader::{Applied, Attempt, LeaderTerm};
use crate::membership::{Change, ChangeRequest};
use crate::parts::Parts;
use crate::platform::{Machine, Platform};
use crate::production::Server;
use crate::serial_work::SerialWork;
use crate::service::{PeerEndpoint, PeerService, endpoint};
use crate::status::{self, ReplicaStatus};
use crate::watched::Watcher;

/// How long a leader waits at its shutdown for its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long it then still redirects pending requests to the successor.
const REDIRECT_AFTER_HANDOVER: Duration = Duration::from_millis(20);
/// How long openraft and the other tasks may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_millis(2_000);

/// One replica. Clones are handles to the same one.
pub struct Replica<P: Platform = TypeConfig> {
    parts: Arc<Parts<P>>,
    hashing: Arc<SerialWork>,
    tasks: TaskTracker,
}

impl<P: Platform> Clone for Replica<P> {
    fn clone(&self) -> Self {
        Self { parts: self.parts.clone(), hashing: self.hashing.clone(), tasks: self.tasks.clone() }
    }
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
        endpoint(self.parts.clone())
    }

    /// The certificates of this replica, for its server and its clients.
    pub fn tls(&self) -> &Tls {
        &self.parts.local.host.tls
    }

    /// The last applied index and the SHA-256 of the state there, which is the same on all replicas.
    pub async fn state_hash(&self) -> Result<(u64, [u8; 32]), ReadError> {
        let machine = self.parts.local.machine.clone();
        self.hashing.run(move || machine.state_hash()).await.map_err(|_| ReadError::Fatal)
    }
}

impl<P: Platform> Replica<P> {
    /// Starts a replica on any platform.
    pub async fn start_on(
        host: Arc<P::Host>,
        settings: Settings,
        clock: Arc<dyn MonotonicClock>,
    ) -> Result<Self, StartError> {
        let replica = Self::of(Parts::open(host, settings, clock).await?);
        let Parts { disk, leadership, members, election, bootstrap, .. } = &*replica.parts;
        replica
            .run("leadership", follow_raft(leadership.clone(), members.clone(), disk.known_promises.clone()));
        replica.run("fast election", election.clone().watch_leaders());
        replica.run("split votes", election.clone().resolve_split_votes());
        replica.run("ticks", leadership.clone().tick());
        replica.run("bootstrap", bootstrap.clone().maintain());
        replica.run("membership", members.clone().maintain());
        Ok(replica)
    }

    fn of(parts: Parts<P>) -> Self {
        Self { parts: Arc::new(parts), hashing: Arc::default(), tasks: TaskTracker::new() }
    }

    /// Runs a task that lasts as long as the replica. If it panics, the replica has failed: without the task it would only
    /// seem to work.
    fn run(&self, what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let (local, task) = (self.parts.local.clone(), P::spawn(task));
        let watch = async move {
            if task.await.is_err_and(|error| AsyncRuntimeOf::<P>::is_panic(&error)) {
                local.fail(Failure::Panicked(what));
            }
        };
        drop(P::spawn(self.tasks.track_future(watch)));
    }

    /// The peer protocol's server without a check of the caller's role, which the platform has to make.
    pub fn unchecked_peer_service(&self) -> PeerService<P> {
        PeerService::new(self.parts.clone())
    }

    /// Proposes `command` through the leader. Waits for elections, and repeats an attempt whose outcome is unknown, until
    /// `deadline`.
    pub async fn propose(&self, command: Command, deadline: Instant) -> Result<Response, ProposeError> {
        Ok(self.decide(command, deadline).await?.response)
    }

    /// The same, with the index of the log entry.
    pub async fn decide(&self, command: Command, deadline: Instant) -> Result<Decided, ProposeError> {
        let request = Propose::new(command)?;
        match ask_leader(&self.parts.leadership, &request, P::instant(deadline)).await {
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
            let Some(leader) = self.parts.leadership.leader_term().filter(|leader| leader.term == term)
            else {
                return Err(ProposeError::NotLeader { term });
            };
            match self.parts.leadership.write(&leader, request.command().clone(), None).await {
                Attempt::Answered(applied) => return Ok(applied.response),
                Attempt::Retry(_) => P::sleep(RETRY_PAUSE).await,
                Attempt::Stopped => return Err(ProposeError::Fatal),
            }
        }
    }

    /// While this replica leads, it ignores the proposers' export checks on these appliances, and confirms each export.
    pub fn confirm_exports_itself(&self, on: BTreeSet<ApplianceName>) {
        self.parts.leadership.confirm_exports_itself(on);
    }

    /// A linearizable read: of a state with everything that was decided before the call. `read` must be quick, and not
    /// wait for anything.
    pub async fn read<T>(&self, deadline: Instant, read: impl FnOnce(&State) -> T) -> Result<T, ReadError> {
        let until = P::instant(deadline);
        let index = match ask_leader(&self.parts.leadership, &ReadIndex, until).await {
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
        deadline: Instant,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, ReadError> {
        self.await_applied(index, P::instant(deadline)).await?;
        Ok(self.read_local(read))
    }

    async fn await_applied(&self, index: u64, deadline: InstantOf<P>) -> Result<(), ReadError> {
        let mut applied = self.parts.local.machine.watch_applied();
        match P::timeout_at(deadline, applied.wait_until_ge(&index)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Fatal),
            Err(_) => Err(ReadError::Deadline(format!("this replica has not applied log entry {index} yet"))),
        }
    }

    /// Reads the state that this replica has applied, which may be old. `read` must be quick, and not wait for anything.
    pub fn read_local<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.parts.local.machine.read(read)
    }

    /// Wakes at each batch of applied entries, with the last applied index.
    pub fn watch_applied(&self) -> Watcher<P, u64> {
        Watcher::new(self.parts.local.machine.watch_applied())
    }

    /// `Some` while this replica leads and its state contains every earlier decision.
    pub fn watch_leadership(&self) -> Watcher<P, Option<LeaderTerm>> {
        self.parts.leadership.watch_term()
    }

    /// The ledger's time by this leader's clock; none if this replica does not lead.
    pub fn ledger_time(&self) -> Option<LedgerTime> {
        self.parts.leadership.ledger_time()
    }

    /// The leader, as far as this replica knows it.
    pub fn leader_location(&self) -> LeaderLocation<Channel<P>> {
        leader_location(&self.parts.local)
    }

    /// Resolves when the replica has failed; the process then logs the failure and exits.
    pub async fn failed(&self) -> Failure {
        let mut failure = self.parts.local.watch_failure();
        let failed = failure.wait_for(Option::is_some).await.ok().flatten();
        // The sender lives as long as `self`, so the wait ends with a failure.
        failed.unwrap_or_else(|| Failure::Raft("the replica was dropped".to_owned()))
    }

    /// This replica's own view of the cluster.
    pub fn status(&self) -> ReplicaStatus {
        status::status(&self.parts.local)
    }

    /// The latest term that this replica knows.
    pub fn term(&self) -> u64 {
        self.parts.local.consensus.metrics().borrow_watched().current_term
    }

    /// Transfers leadership if this replica has it. An error, after `limit`, if it still has it.
    pub async fn hand_over(&self, limit: Duration) -> Result<(), String> {
        hand_over(&self.parts.local, limit).await
    }

    /// Whether the replica votes and acknowledges without restrictions.
    pub fn participates_fully(&self) -> bool {
        self.parts.disk.participates_fully()
    }

    /// Adds the empty replica at this address as a learner; the leader promotes it once it has caught up.
    pub async fn add_replica(&self, replica: PeerAddress, deadline: Instant) -> Result<u64, MembershipError> {
        self.change_membership(Change::Add(replica), deadline).await
    }

    /// Removes a replica; succeeds if it is no member.
    pub async fn remove_replica(&self, id: u64, deadline: Instant) -> Result<(), MembershipError> {
        self.change_membership(Change::Remove(id), deadline).await.map(drop)
    }

    /// Adds the empty replica at the address of the dead one, whose place it takes when it is promoted.
    pub async fn replace_replica(&self, dead: u64, deadline: Instant) -> Result<u64, MembershipError> {
        self.change_membership(Change::Replace(dead), deadline).await
    }

    async fn change_membership(&self, change: Change, deadline: Instant) -> Result<u64, MembershipError> {
        match ask_leader(
            &self.parts.leadership,
            &ChangeRequest { members: &self.parts.members, change },
            P::instant(deadline),
        )
        .await
        {
            Ok(Answered { answer: Ok(id), .. }) => Ok(id),
            Ok(Answered { answer: Err(refused), .. }) => Err(MembershipError::Refused(refused)),
            Err(Unanswered::Deadline(why)) => Err(MembershipError::Deadline(why)),
            Err(Unanswered::Stopped) => Err(MembershipError::Fatal),
        }
    }

    /// Transfers leadership to the follower with the longest log that answers, redirects to it for a moment, and stops.
    /// The server should run until this returns.
    pub async fn shutdown(&self) {
        let local = &self.parts.local;
        if local.metrics().current_leader == Some(local.id) {
            match hand_over(local, HANDOVER_TIMEOUT).await {
                Ok(()) => P::sleep(REDIRECT_AFTER_HANDOVER).await,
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
        match P::timeout(STOP_TIMEOUT, stop).await {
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
        let replica = Replica::of(opened(dir.path()).await);
        replica.run("a test that ends", async {});
        replica.run("a test that panics", async { panic!("as asked") });
        let failure = tokio::time::timeout(Duration::from_secs(10), replica.failed()).await;
        assert_eq!(failure, Ok(Failure::Panicked("a test that panics")));
    }
}
