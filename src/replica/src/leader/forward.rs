//! Requests that only the leader answers: handled here if this replica leads, forwarded otherwise.
//!
//! A request is repeated after each failure until its deadline, so it must be idempotent. Each attempt is bound to the term
//! of the leader that it is sent to: a later leader rejects it. The same leader rejects a delayed command
//! ([`crate::leader::recent`]).

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::ReadPolicy;
use proto::peer::v1::{
    ProposeRequest, ReadIndexRequest, TurnsRequest, propose_reply, read_index_reply, turns_reply,
};
use state_machine::{Command, Entry, InLayout, LedgerTime, State};
use storage::check_entry_size;
use tasks::Instant;
use tonic::Status;

use crate::error::ProposeError;
use crate::host::{Host, Machine, ReplicaTypes};
use crate::leader::recent::Since;
use crate::leader::{Applied, Attempt, Leader, Leadership, leader};
use crate::local::LocalReplica;
use crate::transport::client::{Channel, Client, boxed};
use crate::transport::codec;

/// Pause between two attempts, unless the leader changes.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// From this cluster version on every leader reads [`Since::Index`].
const INDEX_SINCE_VERSION: u32 = 6;

/// The answer to a request, after one or more attempts.
#[derive(Debug)]
pub(crate) struct Answered<T> {
    pub(crate) answer: T,
    /// An earlier attempt may have been decided, too.
    pub(crate) retried: bool,
}

/// Why a request was not answered.
#[derive(Debug)]
pub(crate) enum Unanswered {
    Deadline(String),
    Stopped,
}

/// The leader, for requests of other services than the ledger's.
#[derive(Debug, Clone)]
pub enum LeaderLocation {
    /// There is none, or this replica does not know it.
    Unknown,
    ThisReplica,
    /// The connection to its server, on which this replica presents its certificate. The leader may have changed when a
    /// request arrives.
    Other(Channel),
}

/// The fields of each forwarded request.
#[derive(Debug, Clone)]
pub(crate) struct Envelope {
    pub(crate) cluster_id: Vec<u8>,
    pub(crate) term: u64,
    pub(crate) timeout_ms: u64,
}

/// A request that only the leader answers. It must be idempotent.
pub(crate) trait LeaderRequest<C: ReplicaTypes>: Sync {
    type Answer: Send;

    /// Answers it on this replica, which leads in `term`.
    fn handle(
        &self,
        leadership: &Leadership<C>,
        term: u64,
    ) -> impl Future<Output = Attempt<Self::Answer>> + Send;

    /// Sends it to the leader.
    fn forward(
        &self,
        leadership: &Leadership<C>,
        leader: Client<C>,
        envelope: Envelope,
    ) -> impl Future<Output = Attempt<Self::Answer>> + Send;
}

/// Repeats the request until the leader answers or the deadline passes.
pub(crate) async fn ask_leader<C: ReplicaTypes, R: LeaderRequest<C>>(
    leadership: &Leadership<C>,
    request: &R,
    deadline: Instant,
) -> Result<Answered<R::Answer>, Unanswered> {
    let local = &leadership.local;
    let mut retried = false;
    loop {
        let leader = leadership.leader();
        let why = match tasks::timeout_at(deadline, attempt(leadership, request, &leader, deadline)).await {
            Ok(Attempt::Answered(answer)) => return Ok(Answered { answer, retried }),
            Ok(Attempt::Stopped) => return Err(Unanswered::Stopped),
            Ok(Attempt::Retry(why)) => why,
            Err(_) => return Err(Unanswered::Deadline(no_answer(local, &leader))),
        };
        if local.is_stopped() {
            return Err(Unanswered::Stopped);
        }
        retried |= leader != Leader::Unknown;
        let pause_end = deadline.min(tasks::now() + RETRY_PAUSE);
        // Either way the next attempt is due.
        let _ = tasks::timeout_at(pause_end, leadership.wait_for_other_leader(&leader)).await;
        if tasks::now() >= deadline {
            return Err(Unanswered::Deadline(why));
        }
    }
}

pub(crate) fn leader_location<C: ReplicaTypes>(local: &LocalReplica<C>) -> LeaderLocation {
    match leader(&local.consensus.metrics().borrow_watched(), local.id) {
        Leader::Unknown => LeaderLocation::Unknown,
        Leader::ThisReplica { .. } => LeaderLocation::ThisReplica,
        Leader::Other { node, .. } => match local.host.channel(&node.name, &node.address) {
            Ok(channel) => LeaderLocation::Other(boxed(channel)),
            Err(why) => {
                tracing::warn!(leader = %node, why, "cannot connect to the leader");
                LeaderLocation::Unknown
            }
        },
    }
}

async fn attempt<C: ReplicaTypes, R: LeaderRequest<C>>(
    leadership: &Leadership<C>,
    request: &R,
    leader: &Leader,
    deadline: Instant,
) -> Attempt<R::Answer> {
    let local = &leadership.local;
    let (term, id, node) = match leader {
        Leader::Unknown => return Attempt::Retry(no_answer(local, leader)),
        Leader::ThisReplica { term } => {
            return tokio::select! {
                // A decision is reported, even if the leadership ended at the same moment.
                biased;
                attempt = request.handle(leadership, *term) => attempt,
                () = leadership.wait_for_other_leader(leader) => {
                    Attempt::Retry("this replica lost leadership".to_owned())
                }
            };
        }
        Leader::Other { term, id, node } => (*term, *id, node),
    };
    let client = match local.client(&node.name, &node.address) {
        Ok(client) => client,
        Err(why) => return Attempt::Retry(why),
    };
    let Some(cluster_id) = local.cluster_id.get() else {
        return Attempt::Retry(no_answer(local, &Leader::Unknown));
    };
    let remaining = tasks::until(deadline);
    let timeout_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
    let envelope = Envelope { cluster_id: cluster_id.as_bytes().to_vec(), term, timeout_ms };
    tokio::select! {
        biased;
        attempt = request.forward(leadership, client, envelope) => match attempt {
            Attempt::Retry(why) => Attempt::Retry(format!("the request to the leader, replica {id} ({node}), failed: {why}")),
            Attempt::Answered(_) | Attempt::Stopped => attempt,
        },
        () = leadership.wait_for_other_leader(leader) => Attempt::Retry("the leader changed".to_owned()),
    }
}

/// Why there is no answer, as far as this replica can tell.
fn no_answer<C: ReplicaTypes>(local: &LocalReplica<C>, leader: &Leader) -> String {
    match leader {
        Leader::Unknown => match local.cluster_view().problem {
            Some(problem) => format!("there is no leader: {problem}"),
            None => "there is no leader yet".to_owned(),
        },
        Leader::ThisReplica { term } => {
            format!("this replica leads in term {term}, but no quorum answers it")
        }
        Leader::Other { term, id, node } => {
            format!("replica {id} ({node}), the leader of term {term}, did not answer")
        }
    }
}

/// A forwarded request failed with a gRPC status.
pub(crate) fn failed<T>(status: Status) -> Attempt<T> {
    Attempt::Retry(format!("{:?}: {}", status.code(), status.message()))
}

/// The leader's answer cannot be decoded.
pub(crate) fn invalid_answer<T>() -> Attempt<T> {
    Attempt::Retry("its answer cannot be decoded".to_owned())
}

/// A command to propose.
#[derive(Debug)]
pub(crate) struct Propose {
    command: Command,
    /// Set if another replica forwarded it.
    since: Option<Since>,
}

impl Propose {
    pub(crate) fn new(command: Command) -> Result<Self, ProposeError> {
        // The encoded size does not depend on the time.
        let entry = Entry { at: LedgerTime::default(), command };
        check_entry_size(&entry).map_err(|error| ProposeError::TooLarge(error.to_string()))?;
        Ok(Self { command: entry.command, since: None })
    }

    pub(crate) fn forwarded(self, since: Since) -> Self {
        Self { since: Some(since), ..self }
    }

    pub(crate) fn command(&self) -> &Command {
        &self.command
    }

    fn request(command: Vec<u8>, envelope: &Envelope, since: Since) -> ProposeRequest {
        let Envelope { cluster_id, term, timeout_ms } = envelope.clone();
        let (since_turn, since_index) = match since {
            Since::Count(count) => (count, None),
            Since::Index(index) => (0, Some(index)),
        };
        ProposeRequest { cluster_id, term, timeout_ms, command, since_turn, since_index }
    }
}

impl<C: ReplicaTypes> LeaderRequest<C> for Propose {
    type Answer = Applied;

    async fn handle(&self, leadership: &Leadership<C>, term: u64) -> Attempt<Applied> {
        let Some(leader) = leadership.await_writable(term, &self.command).await else {
            return Attempt::Retry(format!("this replica does not lead in term {term}"));
        };
        leadership.write(&leader, self.command.clone(), self.since).await
    }

    async fn forward(
        &self,
        leadership: &Leadership<C>,
        mut leader: Client<C>,
        envelope: Envelope,
    ) -> Attempt<Applied> {
        let layout = leadership.local.machine.read(State::layout);
        let command = match codec::encode(&InLayout(&self.command, layout)) {
            Ok(command) => command,
            Err(error) => return Attempt::Retry(error.to_string()),
        };
        let mut since = if leadership.local.machine.read(State::cluster_version) >= INDEX_SINCE_VERSION {
            Since::Index(leadership.local.machine.applied().map_or(0, |id| id.index))
        } else {
            match ProposalCount.forward(leadership, leader.clone(), envelope.clone()).await {
                Attempt::Answered(count) => Since::Count(count),
                Attempt::Retry(why) => return Attempt::Retry(why),
                Attempt::Stopped => return Attempt::Stopped,
            }
        };
        loop {
            let reply = match leader.propose(Self::request(command.clone(), &envelope, since)).await {
                Ok(reply) => reply.into_inner(),
                Err(status) => return failed(status),
            };
            return match reply.outcome {
                // Rejected as delayed. The caller still waits, so retry with the leader's count of proposals.
                Some(propose_reply::Outcome::NotLeader(_))
                    if reply.turns_taken > 0 && matches!(since, Since::Index(_)) =>
                {
                    since = Since::Count(reply.turns_taken);
                    continue;
                }
                Some(propose_reply::Outcome::NotLeader(not_leader)) => Attempt::Retry(not_leader.reason),
                Some(propose_reply::Outcome::Response(bytes)) => match codec::decode(&bytes) {
                    Ok(response) => Attempt::Answered(Applied { response, index: reply.log_index }),
                    Err(_) => invalid_answer(),
                },
                None => invalid_answer(),
            };
        }
    }
}

/// The number of commands that the leader has proposed.
#[derive(Debug)]
pub(crate) struct ProposalCount;

impl<C: ReplicaTypes> LeaderRequest<C> for ProposalCount {
    type Answer = u64;

    async fn handle(&self, leadership: &Leadership<C>, _term: u64) -> Attempt<u64> {
        Attempt::Answered(leadership.recent().count())
    }

    async fn forward(
        &self,
        _leadership: &Leadership<C>,
        mut leader: Client<C>,
        envelope: Envelope,
    ) -> Attempt<u64> {
        let Envelope { cluster_id, term, timeout_ms } = envelope;
        let request = TurnsRequest { cluster_id, term, timeout_ms };
        match leader.turns(request).await.map(|reply| reply.into_inner().outcome) {
            Ok(Some(turns_reply::Outcome::Taken(count))) => Attempt::Answered(count),
            Ok(Some(turns_reply::Outcome::NotLeader(not_leader))) => Attempt::Retry(not_leader.reason),
            Ok(None) => invalid_answer(),
            Err(status) => failed(status),
        }
    }
}

/// The log index that a linearizable read has to wait for.
#[derive(Debug)]
pub(crate) struct ReadIndex;

impl<C: ReplicaTypes> LeaderRequest<C> for ReadIndex {
    type Answer = u64;

    async fn handle(&self, leadership: &Leadership<C>, term: u64) -> Attempt<u64> {
        if planted::is(planted::Bug::NoLeaseCheck) {
            return Attempt::Answered(leadership.local.machine.applied().map_or(0, |id| id.index));
        }
        let not_leader = || format!("this replica does not lead in term {term}");
        // Only once the term has begun does the leader know every earlier decision.
        if !leadership.has_begun(term) && leadership.await_term(term).await.is_none() {
            return Attempt::Retry(not_leader());
        }
        let round = async {
            // Never LeaseRead: it would trust clocks.
            let confirmed = leadership
                .local
                .consensus
                .call(|raft| async move { raft.get_read_log_id(ReadPolicy::ReadIndex).await });
            let (read_at, _) = confirmed.await.map_err(|error| error.to_string())?;
            if read_at.log_id().leader_id.term == term { Ok(read_at.index()) } else { Err(not_leader()) }
        };
        leadership.read_rounds.index(round).await.map_or_else(Attempt::Retry, Attempt::Answered)
    }

    async fn forward(
        &self,
        _leadership: &Leadership<C>,
        mut leader: Client<C>,
        envelope: Envelope,
    ) -> Attempt<u64> {
        let Envelope { cluster_id, term, timeout_ms } = envelope;
        let request = ReadIndexRequest { cluster_id, term, timeout_ms };
        match leader.read_index(request).await.map(|reply| reply.into_inner().outcome) {
            Ok(Some(read_index_reply::Outcome::Index(index))) => Attempt::Answered(index),
            Ok(Some(read_index_reply::Outcome::NotLeader(not_leader))) => Attempt::Retry(not_leader.reason),
            Ok(None) => invalid_answer(),
            Err(status) => failed(status),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::opened;

    /// The time limit; the answer comes at once.
    const LIMIT: Duration = Duration::from_secs(1);

    /// Otherwise callers spin until the failure is noted, and a few of them occupy all threads.
    #[tokio::test]
    async fn callers_learn_that_openraft_has_ended_before_the_failure_is_noted() {
        let dir = tempfile::tempdir().unwrap();
        let parts = opened(dir.path()).await;
        parts.local.consensus.shut_down().await.unwrap();
        for _ in 0..2 {
            let answer = ask_leader(&parts.leadership, &ReadIndex, tasks::now() + LIMIT).await;
            assert!(matches!(answer, Err(Unanswered::Stopped)), "{answer:?}");
        }
    }
}
