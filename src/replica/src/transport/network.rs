//! Raft's messages to the other replicas, over gRPC.
//!
//! Each message has the cluster and the replica that it is for, and the promises that its sender knows. A failed call is
//! `Unreachable`, so that openraft pauses before the next one.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, alias::SnapshotOf};
use proto::peer::v1::{RaftMessage, RaftReply, SnapshotPart, snapshot_part::Part};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use storage::{LogId, ReplicaNode, SnapshotMeta, Vote};
use tasks::Watched;
use tonic::{Code, Response, Status};
use uuid::Uuid;

use crate::election::fast_election::is_split_vote;
use crate::host::{Log, ReplicaTypes};
use crate::rollback::promises::{KnownPromises, Promise, promise_in};
use crate::transport::client::{Client, client};
use crate::transport::codec::{self, SNAPSHOT_CHUNK_BYTES};
use crate::transport::wire::{Appended, Candidacy};

/// How long a replica may take to store a batch of entries. Heartbeats have a shorter limit of their own.
const APPEND_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The message before a snapshot's chunks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    pub(crate) body_bytes: u64,
}

/// Creates openraft's clients.
pub(crate) struct Network<C: ReplicaTypes> {
    /// The sender's name.
    pub(crate) name: String,
    pub(crate) host: Arc<C::Host>,
    pub(crate) log: C::Log,
    pub(crate) cluster_id: Arc<OnceLock<Uuid>>,
    pub(crate) known_promises: Arc<KnownPromises>,
    pub(crate) split_term: Arc<Watched<u64>>,
}

impl<C: ReplicaTypes> Clone for Network<C> {
    fn clone(&self) -> Self {
        Self {
            name: self.name.clone(),
            host: self.host.clone(),
            log: self.log.clone(),
            cluster_id: self.cluster_id.clone(),
            known_promises: self.known_promises.clone(),
            split_term: self.split_term.clone(),
        }
    }
}

/// A client of one replica.
pub(crate) struct Link<C: ReplicaTypes> {
    to: u64,
    node: ReplicaNode,
    client: Result<Client<C>, String>,
    network: Network<C>,
    /// The last entry that it has acknowledged on this link.
    stored: Option<LogId>,
    /// The end of the last append, if that got no answer.
    unanswered: Option<LogId>,
}

impl<C: ReplicaTypes> RaftNetworkFactory<C> for Network<C> {
    type Network = Link<C>;

    async fn new_client(&mut self, target: u64, node: &ReplicaNode) -> Link<C> {
        let client = client::<C>(&self.host, &node.name, &node.address);
        Link { to: target, node: node.clone(), client, network: self.clone(), stored: None, unanswered: None }
    }
}

fn unreachable<C: ReplicaTypes>(problem: impl ToString) -> RPCError<C> {
    RPCError::Unreachable(Unreachable::from_string(problem))
}

fn decoded<C: ReplicaTypes, T: DeserializeOwned>(reply: &RaftReply) -> Result<T, RPCError<C>> {
    codec::decode(&reply.payload).map_err(|error| RPCError::Network(NetworkError::from_string(error)))
}

/// Makes the request begin one entry earlier, if the log still has that one. The follower compares the content of the entries that
/// it has, and so detects that a leader with a rolled back disk has used an ID twice. openraft compares only the IDs.
async fn repeat_previous_entry<C: ReplicaTypes>(log: &C::Log, request: &mut AppendEntriesRequest<C>) {
    if let Some(previous) = request.prev_log_id
        && let Some(first) = previous.index.checked_sub(1)
        && let Ok([before, entry]) = <[_; 2]>::try_from(log.entries(first, previous.index).await)
        && entry.log_id == previous
    {
        request.prev_log_id = Some(before.log_id);
        request.entries.insert(0, entry);
    }
}

/// Makes a retry end where the `unanswered` append did. Further entries would need another flush, so a disk that is slower than
/// [`APPEND_TIMEOUT`] would never answer in time while new entries arrive.
fn cut_retry<C: ReplicaTypes>(request: &mut AppendEntriesRequest<C>, unanswered: Option<LogId>) {
    if unanswered > request.prev_log_id {
        request.entries.retain(|entry| Some(entry.log_id) <= unanswered);
    }
}

impl<C: ReplicaTypes> Link<C> {
    fn client(&self) -> Result<Client<C>, RPCError<C>> {
        self.client.clone().map_err(unreachable)
    }

    fn message<T: Serialize>(&self, content: &T) -> Result<RaftMessage, RPCError<C>> {
        let cluster_id = self.network.cluster_id.get();
        let cluster_id = cluster_id.ok_or_else(|| unreachable("this replica has no cluster yet"))?;
        Ok(RaftMessage {
            cluster_id: cluster_id.as_bytes().to_vec(),
            to: self.to,
            payload: codec::encode(content).map_err(unreachable)?,
            from_name: self.network.name.clone(),
            promises: self.network.known_promises.lock().clone().into_message(),
        })
    }

    /// The last promise of the other replica that is known.
    fn promised(&self) -> Option<Promise> {
        self.network.known_promises.lock().of(self.to)
    }

    fn record(&self, term: u64, log: Option<LogId>) {
        self.network.known_promises.lock().record(self.to, Promise { term, log });
    }

    /// The other replica's disk was rolled back. openraft must not see that it withdraws an acknowledgement.
    fn rolled_back(&self, finding: &str) -> RPCError<C> {
        self.network.known_promises.report_rollback(self.to, &self.node.name, finding);
        unreachable(finding)
    }

    /// Sends `request`, which ends like openraft's. That one follows the entry `previous`.
    async fn append(
        &self,
        request: AppendEntriesRequest<C>,
        previous: Option<LogId>,
        timeout: Duration,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let (mut client, message) = (self.client()?, self.message(&request)?);
        let before = self.promised();
        let reply = self.reply(client.append_entries(message), timeout).await?;
        let answer: Appended = decoded(&reply)?;
        match promise_in(before, &request, &answer) {
            Ok(Some(promise)) => self.network.known_promises.lock().record(self.to, promise),
            Ok(None) => {}
            Err(finding) => return Err(self.rolled_back(&finding)),
        }
        answer
            .into_result(previous, request.last_log_id(), reply.log)
            .ok_or_else(|| unreachable(format!("the answer {answer:?} does not fit the request")))
    }

    async fn answer<T: DeserializeOwned>(
        &self,
        call: impl Future<Output = Result<Response<RaftReply>, Status>> + Send,
        timeout: Duration,
    ) -> Result<T, RPCError<C>> {
        decoded(&self.reply(call, timeout).await?)
    }

    async fn reply(
        &self,
        call: impl Future<Output = Result<Response<RaftReply>, Status>> + Send,
        timeout: Duration,
    ) -> Result<RaftReply, RPCError<C>> {
        match tasks::timeout(timeout, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if status.code() == Code::DataLoss => Err(self.rolled_back(status.message())),
            Ok(Err(status)) => Err(unreachable(status)),
            Err(_) => Err(unreachable(format!("no answer from replica {} within {timeout:?}", self.to))),
        }
    }
}

impl<C: ReplicaTypes> RaftNetworkV2<C> for Link<C> {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let previous = request.prev_log_id;
        if request.entries.is_empty() {
            return self.append(request, previous, option.hard_ttl()).await;
        }
        cut_retry(&mut request, self.unanswered);
        self.unanswered = request.last_log_id();
        if previous != self.stored {
            repeat_previous_entry(&self.network.log, &mut request).await;
        }
        let result = self.append(request, previous, APPEND_TIMEOUT).await?;
        self.unanswered = None;
        if let Ok(stored) = result {
            self.stored = stored;
        }
        Ok(result)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let (mut client, message) = (self.client()?, self.message(&Candidacy::of(&request))?);
        let answer: VoteResponse<C> = self.answer(client.vote(message), option.hard_ttl()).await?;
        if answer.vote_granted {
            self.record(request.vote.leader_id.term, None);
        } else if is_split_vote(&request, self.to, &answer) {
            self.network.split_term.set(request.vote.leader_id.term);
        }
        Ok(answer)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let (mut client, message) = (self.client()?, self.message(&Candidacy::of(&request))?);
        self.answer(client.pre_vote(message), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<C, Vec<u8>>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let body = snapshot.snapshot;
        let last = snapshot.meta.last_log_id;
        let header = SnapshotHeader { vote, meta: snapshot.meta, body_bytes: body.len() as u64 };
        let mut client = self.client()?;
        let begin = SnapshotPart { part: Some(Part::Begin(self.message(&header)?)) };
        let mut sent_bytes = 0;
        let chunks = std::iter::from_fn(move || {
            let rest = body.get(sent_bytes..).filter(|rest| !rest.is_empty())?;
            let chunk = rest[..rest.len().min(SNAPSHOT_CHUNK_BYTES)].to_vec();
            sent_bytes += chunk.len();
            Some(SnapshotPart { part: Some(Part::Chunk(chunk)) })
        });
        let parts = tokio_stream::iter(std::iter::once(begin).chain(chunks));
        let answer: SnapshotResponse<C> = tokio::select! {
            answer = self.answer(client.install_snapshot(parts), option.hard_ttl()) => answer?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        if answer.vote == vote {
            self.record(vote.leader_id.term, last);
        }
        Ok(answer)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        let (mut client, message) = (self.client()?, self.message(&request)?);
        self.answer(client.transfer_leader(message), option.hard_ttl()).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use openraft::EntryPayload;
    use storage::{LogEntry, TypeConfig};

    use super::*;
    use crate::testing::opened;

    #[test]
    fn a_retry_has_no_further_entries() {
        let id = |index: u64| LogId::new(2.into(), index);
        for (unanswered, last) in [(None, 7), (Some(4), 7), (Some(5), 5), (Some(6), 6), (Some(9), 7)] {
            let mut request = AppendEntriesRequest::<TypeConfig> {
                vote: Vote::new_committed(2, 1),
                prev_log_id: Some(id(4)),
                entries: (5..=7)
                    .map(|index| LogEntry { log_id: id(index), payload: EntryPayload::Blank })
                    .collect(),
                leader_commit: None,
            };
            cut_retry(&mut request, unanswered.map(id));
            assert_eq!(request.last_log_id(), Some(id(last)), "{unanswered:?}");
        }
    }

    #[tokio::test]
    async fn only_an_entry_of_the_own_log_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let local = opened(dir.path()).await.local;
        let voters = BTreeMap::from([(local.id, ReplicaNode::default())]);
        local.consensus.call(|raft| async move { raft.initialize(voters).await }).await.unwrap();
        local.wait_for_metrics(|seen| seen.last_applied.is_some_and(|id| id.index == 1)).await;
        let [first, second] =
            <[_; 2]>::try_from(local.log.entries(0, 1).await).unwrap().map(|entry| entry.log_id);
        let foreign = LogId::new(9.into(), 1);
        for (previous, sent_after, sent) in
            [(second, first, vec![second]), (first, first, vec![]), (foreign, foreign, vec![])]
        {
            let mut request = AppendEntriesRequest::<TypeConfig> {
                vote: Vote::new_committed(9, local.id),
                prev_log_id: Some(previous),
                entries: Vec::new(),
                leader_commit: None,
            };
            repeat_previous_entry(&local.log, &mut request).await;
            assert_eq!(request.prev_log_id, Some(sent_after));
            assert_eq!(Vec::from_iter(request.entries.iter().map(|entry| entry.log_id)), sent);
        }
    }
}
