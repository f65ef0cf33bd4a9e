//! The peer protocol's server. Only other replicas may call it.

use std::convert::Infallible;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use openraft::alias::SnapshotOf;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use parking_lot::Mutex;
use planted::Bug;
use proto::peer::v1::peer_server::{Peer, PeerServer};
use proto::peer::v1::{
    AdoptReply, AdoptRequest, ChangeMembershipReply, ChangeMembershipRequest, CheckLeaderReply,
    CheckLeaderRequest, HandOverReply, HandOverRequest, IdentifyReply, IdentifyRequest, JoinReply,
    JoinRequest, NotLeader, ProposeReply, ProposeRequest, RaftMessage, RaftReply, ReadIndexReply,
    ReadIndexRequest, SnapshotPart, TurnsReply, TurnsRequest, WaitReply, WaitRequest,
    change_membership_reply, join_reply, propose_reply, read_index_reply, snapshot_part::Part, turns_reply,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use state_machine::{InLayout, State};
use storage::Vote;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Response, Status, Streaming};

use crate::config::PeerAddress;
use crate::election::fast_election::WATCH_MS;
use crate::election::hand_over::hand_over;
use crate::host::{Machine, ReplicaTypes};
use crate::leader::forward::{LeaderRequest, ProposalCount, Propose, ReadIndex};
use crate::leader::recent::Since;
use crate::leader::{Attempt, STALE_COMMAND};
use crate::membership::report::parse_cluster_id;
use crate::membership::{Change, ChangeRequest};
use crate::parts::Parts;
use crate::rollback::disk_state::Participation;
use crate::rollback::promises::{Promise, Promises};
use crate::transport::codec::{self, MAX_MESSAGE_BYTES};
use crate::transport::identity::{RequireRole, Role, RoleKind, caller};
use crate::transport::network::SnapshotHeader;
use crate::transport::storing::Storing;
use crate::transport::wire::{Appended, Candidacy, hint_of};

/// Upper limit of the time that a forwarded request may ask for.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_millis(60_000);
/// Upper limit of the time that a transfer of leadership may ask for.
const MAX_HAND_OVER_TIMEOUT: Duration = Duration::from_millis(10_000);
/// How long admitting a replica may take; it retries.
const JOIN_TIMEOUT: Duration = Duration::from_millis(5_000);

/// Answers the other replicas. It takes the caller's [`Role`] from the request, where the server has to put it.
#[derive(Clone)]
pub struct PeerService<C: ReplicaTypes> {
    parts: Arc<Parts<C>>,
    storing: Arc<Mutex<Storing>>,
}

type Answer<T> = Result<Response<T>, Status>;

/// A Raft message.
trait Message {
    /// The vote of its sender, which is a candidate or a leader.
    fn vote(&self) -> &Vote;

    /// True if the lost promise forbids following this sender. The replica then answers with the term of the promise.
    fn is_outvoted(&self, _lost: Promise) -> bool {
        false
    }

    /// Whether a replica that lost this promise may accept the message.
    fn is_allowed_without(&self, lost: Promise) -> bool {
        lost.lets_follow(self.vote().leader_id.term)
    }
}

impl<C: ReplicaTypes> Message for AppendEntriesRequest<C> {
    fn vote(&self) -> &Vote {
        &self.vote
    }
}

impl Message for Candidacy {
    fn vote(&self) -> &Vote {
        &self.vote
    }

    fn is_outvoted(&self, lost: Promise) -> bool {
        !lost.lets_follow(self.vote.leader_id.term)
    }

    fn is_allowed_without(&self, lost: Promise) -> bool {
        self.is_outvoted(lost) || lost.lets_vote(self.vote.leader_id.term, self.last_log_id)
    }
}

impl<C: ReplicaTypes> Message for TransferLeaderRequest<C> {
    fn vote(&self) -> &Vote {
        self.from_leader()
    }

    fn is_allowed_without(&self, _lost: Promise) -> bool {
        false
    }
}

impl Message for SnapshotHeader {
    fn vote(&self) -> &Vote {
        &self.vote
    }
}

fn invalid(problem: impl ToString) -> Status {
    Status::invalid_argument(problem.to_string())
}

fn stopped() -> Status {
    Status::unavailable("this replica has stopped")
}

fn reply<T: Serialize, E>(answer: Result<T, E>) -> Answer<RaftReply> {
    // The only errors are fatal ones of this replica; the caller treats it as unreachable.
    let answer = answer.map_err(|_| stopped())?;
    let payload = codec::encode(&answer).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::new(RaftReply { payload, log: None }))
}

impl<C: ReplicaTypes> PeerService<C> {
    pub(crate) fn new(parts: Arc<Parts<C>>) -> Self {
        Self { parts, storing: Arc::default() }
    }

    /// For a server with TLS. Only callers with a replica's certificate get through.
    pub(crate) fn into_routes(self) -> Routes {
        let server = PeerServer::new(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        Routes::new(InterceptedService::new(server, RequireRole(RoleKind::Replica)))
    }

    /// Refuses calls for another cluster, and all calls while this replica belongs to none.
    fn check_cluster(&self, claimed: &[u8]) -> Result<(), Status> {
        let claimed = parse_cluster_id(claimed).map_err(invalid)?;
        match self.parts.local.cluster_id.get() {
            Some(own) if claimed == Some(*own) => Ok(()),
            Some(own) => {
                tracing::warn!(own = %own, ?claimed, "refused a message from another cluster");
                Err(Status::failed_precondition(format!("this replica belongs to cluster {own}")))
            }
            None => Err(Status::failed_precondition("this replica belongs to no cluster yet")),
        }
    }

    /// Decodes a Raft message, if this replica may accept it. It must not answer for another ID that had the same address
    /// before: its votes and acknowledgements would count as the other's.
    fn accept<T: DeserializeOwned + Message>(
        &self,
        caller: &Role,
        message: RaftMessage,
    ) -> Result<T, Status> {
        self.check_cluster(&message.cluster_id)?;
        self.check_recipient(message.to)?;
        let promises = Promises::from_message(message.promises);
        self.parts.disk.check_promises(promises).map_err(Status::data_loss)?;
        let content: T = codec::decode(&message.payload).map_err(invalid)?;
        self.check_sender(caller, &message.from_name, content.vote())?;
        match self.parts.disk.participation() {
            Participation::Full => Ok(content),
            Participation::None if self.parts.local.lost().is_some_and(|lost| content.is_outvoted(lost)) => {
                Ok(content)
            }
            Participation::None => Err(Status::unavailable("this replica is still checking its disk")),
            Participation::Without(lost) if content.is_allowed_without(lost) => Ok(content),
            Participation::Without(lost) => {
                Err(Status::data_loss(format!("its disk lacks {lost}, which it had acknowledged")))
            }
        }
    }

    /// Refuses a sender that uses the ID of another member, from a copy of its directory. Pods that share a certificate
    /// are distinguished by the name that they send, which the first programs do not.
    fn check_sender(&self, caller: &Role, name: &str, vote: &Vote) -> Result<(), Status> {
        let id = vote.leader_id.voted_for;
        let Some(member) = self.parts.local.member_name(id) else { return Ok(()) };
        let is_member = caller.is_replica(&member) && (name.is_empty() || name == member);
        if is_member || planted::is(Bug::ForeignDirectory) {
            return Ok(());
        }
        tracing::warn!(%caller, name, id, member, "refused a message with the ID of another replica");
        Err(Status::permission_denied(format!(
            "replica {id} is {member}, but {caller} sent this: it runs on a copy of that replica's directory; empty it"
        )))
    }

    fn check_recipient(&self, to: u64) -> Result<(), Status> {
        let own = self.parts.local.id;
        if to == own {
            return Ok(());
        }
        tracing::debug!(own, to, "refused a message for another replica");
        Err(Status::failed_precondition(format!("this is replica {own}, not {to}")))
    }

    /// Handles a forwarded request, if this replica leads in the term that the caller knows.
    async fn handle<R: LeaderRequest<C>>(
        &self,
        request: &R,
        cluster_id: &[u8],
        term: u64,
        timeout_ms: u64,
    ) -> Result<Result<R::Answer, NotLeader>, Status> {
        self.check_cluster(cluster_id)?;
        if !self.parts.leadership.leads_in(term) {
            return Ok(Err(NotLeader { reason: format!("it is not the leader of term {term}") }));
        }
        let timeout = Duration::from_millis(timeout_ms).min(MAX_REQUEST_TIMEOUT);
        match tasks::timeout(timeout, request.handle(&self.parts.leadership, term)).await {
            Ok(Attempt::Answered(answer)) => Ok(Ok(answer)),
            Ok(Attempt::Retry(reason)) => Ok(Err(NotLeader { reason })),
            Ok(Attempt::Stopped) => Err(stopped()),
            Err(_) => Err(Status::deadline_exceeded("no quorum answered in time")),
        }
    }

    /// Receives a snapshot in chunks.
    async fn receive(
        &self,
        caller: &Role,
        mut parts: Streaming<SnapshotPart>,
    ) -> Result<(SnapshotHeader, Vec<u8>), Status> {
        let Some(SnapshotPart { part: Some(Part::Begin(begin)) }) = parts.message().await? else {
            return Err(invalid("a snapshot starts with its header"));
        };
        let header: SnapshotHeader = self.accept(caller, begin)?;
        if header.body_bytes > storage::MAX_STATE_BYTES {
            return Err(invalid("the snapshot is too large"));
        }
        let mut body = Vec::new();
        while let Some(part) = parts.message().await? {
            let Some(Part::Chunk(chunk)) = part.part else {
                return Err(invalid("expected a chunk of the snapshot"));
            };
            if (body.len() + chunk.len()) as u64 > header.body_bytes {
                return Err(invalid("the snapshot is longer than its header says"));
            }
            body.extend(chunk);
        }
        if body.len() as u64 != header.body_bytes {
            return Err(invalid("the snapshot is shorter than its header says"));
        }
        Ok((header, body))
    }

    /// Admits the caller, which must be the replica in its certificate.
    async fn admit(&self, request: Request<JoinRequest>) -> Result<join_reply::Outcome, Status> {
        let role = caller(&request)?;
        let JoinRequest { replica_id, name, address, gave_up } = request.into_inner();
        if !role.is_replica(&name) {
            tracing::warn!(caller = %role, name, "refused to admit a replica under another name");
            return Err(Status::permission_denied(format!("{role} cannot join as {name}")));
        }
        if replica_id == 0 {
            return Err(invalid("the replica ID is missing"));
        }
        let not_leader =
            |reason: &str| join_reply::Outcome::NotLeader(NotLeader { reason: reason.to_owned() });
        let (leader, cluster_id) = (self.parts.leadership.leader_term(), self.parts.local.cluster_id.get());
        let (Some(leader), Some(cluster_id)) = (leader, cluster_id) else {
            return Ok(not_leader("it is not the leader"));
        };
        if !gave_up.is_empty() && self.parts.disk.known_promises.log_once(replica_id) {
            tracing::warn!(
                replica = replica_id,
                name,
                "a replica abandoned its data and joins as a new one: {gave_up}"
            );
        }
        let admitted = self.parts.members.admit(leader.term, replica_id, PeerAddress { name, address });
        match tasks::timeout(JOIN_TIMEOUT, admitted).await {
            Ok(Attempt::Answered(Ok(()))) => {
                Ok(join_reply::Outcome::ClusterId(cluster_id.as_bytes().to_vec()))
            }
            Ok(Attempt::Answered(Err(why))) => Ok(join_reply::Outcome::Refused(why)),
            Ok(Attempt::Retry(why)) => Ok(not_leader(&why)),
            Ok(Attempt::Stopped) => Err(stopped()),
            Err(_) => Ok(not_leader("no quorum answers it")),
        }
    }
}

#[tonic::async_trait]
impl<C: ReplicaTypes> Peer for PeerService<C> {
    async fn append_entries(&self, request: Request<RaftMessage>) -> Answer<RaftReply> {
        let request: AppendEntriesRequest<C> = self.accept(&caller(&request)?, request.into_inner())?;
        self.parts.election.heartbeats().record(request.vote.leader_id.term, tasks::now());
        if let Some(entry) = self.parts.disk.conflicting_entry(&request.entries).await {
            let problem =
                format!("entry {entry} differs from the one sent before: the leader's disk was rolled back");
            tracing::error!(replica = self.parts.local.id, "{problem}");
            return Err(Status::failed_precondition(problem));
        }
        self.parts.disk.record_sender(&request.vote);
        let (last, is_heartbeat) = (request.last_log_id(), request.entries.is_empty());
        let storing = (!is_heartbeat).then(|| self.storing.clone());
        let appended = self.parts.local.consensus.call(|raft| async move {
            let _end = storing.map(|storing| {
                storing.lock().begin(tasks::now());
                DropGuard::new(storing, |storing| storing.lock().end(tasks::now()))
            });
            raft.append_entries(request).await
        });
        let result = appended.await.map_err(|_| stopped())?;
        // openraft has seen the heartbeat, so this replica starts no election.
        let stalled = self.storing.lock().stalled_for(tasks::now());
        if is_heartbeat && result.is_ok() && stalled > self.parts.local.settings.timing.election_min {
            return Err(Status::unavailable("its disk does not complete a write"));
        }
        let log = hint_of(&result);
        let answer = reply(Ok::<_, Infallible>(Appended::of(result, last)))?;
        Ok(answer.map(|answer| RaftReply { log, ..answer }))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Answer<RaftReply> {
        let request: Candidacy = self.accept(&caller(&request)?, request.into_inner())?;
        if let Some(refusal) = self.parts.disk.refuse_vote(&request) {
            return reply(Ok::<_, Infallible>(refusal));
        }
        self.parts.disk.record_sender(&request.vote);
        let answer = self.parts.local.consensus.call(|raft| async move {
            let leased = if request.overrides_lease {
                Some(raft.with_raft_state(|state| *state.vote_ref()).await?)
            } else {
                None
            };
            raft.vote(request.into_request(leased)).await
        });
        reply(answer.await)
    }

    async fn pre_vote(&self, request: Request<RaftMessage>) -> Answer<RaftReply> {
        let request: Candidacy = self.accept(&caller(&request)?, request.into_inner())?;
        if let Some(refusal) = self.parts.disk.refuse_vote(&request) {
            return reply(Ok::<_, Infallible>(refusal));
        }
        reply(
            self.parts
                .local
                .consensus
                .call(|raft| async move { raft.pre_vote(request.into_request(None)).await })
                .await,
        )
    }

    async fn transfer_leader(&self, request: Request<RaftMessage>) -> Answer<RaftReply> {
        let request: TransferLeaderRequest<C> = self.accept(&caller(&request)?, request.into_inner())?;
        reply(
            self.parts
                .local
                .consensus
                .call(|raft| async move { raft.handle_transfer_leader(request).await })
                .await,
        )
    }

    async fn install_snapshot(&self, request: Request<Streaming<SnapshotPart>>) -> Answer<RaftReply> {
        let (header, body) = self.receive(&caller(&request)?, request.into_inner()).await?;
        let snapshot = SnapshotOf::<C, Vec<u8>> { meta: header.meta, snapshot: body };
        let installed = self
            .parts
            .local
            .consensus
            .call(move |raft| async move { raft.install_full_snapshot(header.vote, snapshot).await });
        let installed = installed.await;
        reply(installed.map_err(RaftError::<C>::from))
    }

    async fn turns(&self, request: Request<TurnsRequest>) -> Answer<TurnsReply> {
        let TurnsRequest { cluster_id, term, timeout_ms } = request.into_inner();
        let outcome = match self.handle(&ProposalCount, &cluster_id, term, timeout_ms).await? {
            Ok(taken) => turns_reply::Outcome::Taken(taken),
            Err(not_leader) => turns_reply::Outcome::NotLeader(not_leader),
        };
        Ok(Response::new(TurnsReply { outcome: Some(outcome) }))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Answer<ProposeReply> {
        let ProposeRequest { cluster_id, term, timeout_ms, command, since_turn, since_index } =
            request.into_inner();
        let since = since_index.map_or(Since::Count(since_turn), Since::Index);
        let command = codec::decode(&command).map_err(invalid)?;
        let proposed = Propose::new(command).map_err(invalid)?.forwarded(since);
        Ok(Response::new(match self.handle(&proposed, &cluster_id, term, timeout_ms).await? {
            Ok(applied) => {
                let layout = self.parts.local.machine.read(State::layout);
                let bytes = codec::encode(&InLayout(&applied.response, layout));
                let bytes = bytes.map_err(|error| Status::internal(error.to_string()))?;
                let outcome = Some(propose_reply::Outcome::Response(bytes));
                ProposeReply { outcome, log_index: applied.index, turns_taken: 0 }
            }
            Err(not_leader) => {
                // The count makes the caller retry at once, which is useless during a transfer of leadership.
                let may_retry = not_leader.reason == STALE_COMMAND && self.parts.leadership.leads_in(term);
                let turns_taken = if may_retry { self.parts.leadership.recent().count() } else { 0 };
                let outcome = Some(propose_reply::Outcome::NotLeader(not_leader));
                ProposeReply { outcome, log_index: 0, turns_taken }
            }
        }))
    }

    async fn read_index(&self, request: Request<ReadIndexRequest>) -> Answer<ReadIndexReply> {
        let ReadIndexRequest { cluster_id, term, timeout_ms } = request.into_inner();
        let outcome = match self.handle(&ReadIndex, &cluster_id, term, timeout_ms).await? {
            Ok(index) => read_index_reply::Outcome::Index(index),
            Err(not_leader) => read_index_reply::Outcome::NotLeader(not_leader),
        };
        Ok(Response::new(ReadIndexReply { outcome: Some(outcome) }))
    }

    async fn change_membership(
        &self,
        request: Request<ChangeMembershipRequest>,
    ) -> Answer<ChangeMembershipReply> {
        let ChangeMembershipRequest { cluster_id, term, timeout_ms, change } = request.into_inner();
        let change = Change::from_message(change).ok_or_else(|| invalid("the change is missing"))?;
        let change = ChangeRequest { members: &self.parts.members, change };
        let outcome = match self.handle(&change, &cluster_id, term, timeout_ms).await? {
            Ok(Ok(id)) => change_membership_reply::Outcome::ReplicaId(id),
            Ok(Err(why)) => change_membership_reply::Outcome::Refused(why),
            Err(not_leader) => change_membership_reply::Outcome::NotLeader(not_leader),
        };
        Ok(Response::new(ChangeMembershipReply { outcome: Some(outcome) }))
    }

    async fn identify(&self, request: Request<IdentifyRequest>) -> Answer<IdentifyReply> {
        if request.into_inner().has_started {
            self.parts.bootstrap.peer_started.set(());
        }
        let report = self.parts.disk.report().await.ok_or_else(stopped)?;
        Ok(Response::new(report.into_message()))
    }

    async fn adopt(&self, request: Request<AdoptRequest>) -> Answer<AdoptReply> {
        let role = caller(&request)?;
        let AdoptRequest { cluster_id, to } = request.into_inner();
        self.check_recipient(to)?;
        let cluster_id = parse_cluster_id(&cluster_id).map_err(invalid)?;
        let cluster_id = cluster_id.ok_or_else(|| invalid("the cluster ID is missing"))?;
        let adopted = self.parts.local.set_cluster_id(cluster_id).await;
        adopted.map_err(|error| Status::failed_precondition(error.to_string()))?;
        tracing::info!(replica = to, cluster = %cluster_id, by = %role, "joined a cluster");
        Ok(Response::new(AdoptReply {}))
    }

    async fn hand_over(&self, request: Request<HandOverRequest>) -> Answer<HandOverReply> {
        let role = caller(&request)?;
        let limit = Duration::from_millis(request.into_inner().timeout_ms).min(MAX_HAND_OVER_TIMEOUT);
        if limit.is_zero() {
            return Err(invalid("timeout_ms: must be greater than 0"));
        }
        tracing::info!(by = %role, "asked to transfer leadership");
        let refused = hand_over(&self.parts.local, limit).await.err().unwrap_or_default();
        Ok(Response::new(HandOverReply { refused }))
    }

    async fn wait(&self, request: Request<WaitRequest>) -> Answer<WaitReply> {
        let duration = Duration::from_millis(request.into_inner().duration_ms.min(WATCH_MS).into());
        // The server waits for open calls when it stops.
        let _ = tasks::timeout(duration, self.parts.local.stopping.cancelled()).await;
        Ok(Response::new(WaitReply {}))
    }

    async fn check_leader(&self, request: Request<CheckLeaderRequest>) -> Answer<CheckLeaderReply> {
        let CheckLeaderRequest { cluster_id, to, term } = request.into_inner();
        self.check_cluster(&cluster_id)?;
        self.check_recipient(to)?;
        Ok(Response::new(self.parts.election.check_leader(term).await))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Answer<JoinReply> {
        let outcome = self.admit(request).await?;
        Ok(Response::new(JoinReply { outcome: Some(outcome) }))
    }
}
