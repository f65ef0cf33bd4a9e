//! An election without waiting for the lease of a leader whose process has ended.
//!
//! A follower keeps a call to the leader open. If that fails and a new connection is refused, it asks the other voters to
//! try. If a majority is refused, the one with the longest log campaigns as if leadership had been transferred to it.
//!
//! Only the wait is skipped. Votes, the comparison of logs and the quorum stay, and no read relies on the lease, so a false
//! alarm costs an election and nothing else. A leader that hangs or is cut off refuses nothing: Raft's timers replace it.

use std::cmp::Reverse;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;
use std::{future, io, iter};

use openraft::raft::TransferLeaderRequest;
use openraft::type_config::TypeConfigExt;
use proto::peer::v1::{CheckLeaderReply, CheckLeaderRequest, WaitRequest};
use storage::{ReplicaNode, Vote};
use tonic::{Code, Status};

use crate::forward::Leader;
use crate::platform::{Log, Platform};
use crate::replica::Inner;

/// The duration of each call that watches the leader.
pub(crate) const WATCH_MS: u32 = 10_000;
/// The least time between two such calls.
const WATCH_INTERVAL: Duration = Duration::from_millis(1_000);
/// A process that is ending resets connections for a moment before it refuses them.
const CONNECT_PAUSES_MS: [u64; 6] = [0, 0, 0, 1, 5, 25];
/// How long each candidate waits for the one before it.
const BACKUP_DELAY: Duration = Duration::from_millis(40);

/// Watches each leader in turn, until the replica stops.
pub(crate) async fn watch_leaders<P: Platform>(inner: Arc<Inner<P>>) {
    loop {
        let leader = inner.leader.get();
        tokio::select! {
            biased;
            () = inner.stopping.cancelled() => return,
            () = inner.wait_for_other_leader(&leader) => {}
            () = inner.watch(&leader) => {}
        }
    }
}

impl<P: Platform> Inner<P> {
    /// Never returns.
    async fn watch(&self, leader: &Leader) {
        let Leader::Other { term, id, node } = leader else { return future::pending().await };
        loop {
            let next = P::now() + WATCH_INTERVAL;
            match self.wait_on(node, WATCH_MS).await {
                Ok(()) => {}
                // The leader runs an older program.
                Err(status) if status.code() == Code::Unimplemented => return future::pending().await,
                Err(_) => {
                    if self.check_leader(*term).await.is_gone {
                        self.replace_leader(*id, *term).await;
                    }
                }
            }
            P::sleep_until(next).await;
        }
    }

    async fn wait_on(&self, node: &ReplicaNode, duration_ms: u32) -> Result<(), Status> {
        let mut client = self.client(&node.name, &node.address).map_err(Status::unavailable)?;
        let limit = Duration::from_millis(duration_ms.into()) + self.settings.timing.election_min;
        let answer = P::timeout(limit, client.wait(WaitRequest { duration_ms })).await;
        answer.map_err(|_| Status::deadline_exceeded("no answer"))?.map(drop)
    }

    /// Tries to connect to the leader of `term`.
    pub(crate) async fn check_leader(&self, term: u64) -> CheckLeaderReply {
        let is_gone = match self.leader.get() {
            Leader::Other { term: known, node, .. } if known == term => {
                self.participates_fully() && self.is_refused_by(&node).await
            }
            Leader::Other { .. } | Leader::ThisReplica { .. } | Leader::Unknown => false,
        };
        let (last_term, last_index) = self.last_entry();
        CheckLeaderReply { is_gone, last_term, last_index }
    }

    async fn is_refused_by(&self, node: &ReplicaNode) -> bool {
        for pause_ms in CONNECT_PAUSES_MS {
            if pause_ms > 0 {
                P::sleep(Duration::from_millis(pause_ms)).await;
            }
            match self.wait_on(node, 0).await {
                Ok(()) => return false,
                Err(status) if is_refusal(&status) => return true,
                Err(_) => {}
            }
        }
        false
    }

    fn last_entry(&self) -> (u64, u64) {
        self.log.position().1.map_or((0, 0), |last| (last.leader_id.term, last.index))
    }

    async fn replace_leader(&self, leader: u64, term: u64) {
        let membership = self.metrics().membership_config;
        let voters: Vec<u64> = membership.voter_ids().collect();
        let Some(cluster_id) = self.cluster_id.get().filter(|_| voters.contains(&self.id)) else { return };
        let mut questions = Vec::new();
        for (&to, node) in membership.nodes() {
            if voters.contains(&to)
                && ![self.id, leader].contains(&to)
                && let Ok(mut client) = self.client(&node.name, &node.address)
            {
                let request = CheckLeaderRequest { cluster_id: cluster_id.as_bytes().to_vec(), to, term };
                let limit = self.settings.timing.election_min;
                questions.push(P::spawn(async move {
                    let reply =
                        P::timeout(limit, client.check_leader(request)).await.ok()?.ok()?.into_inner();
                    reply.is_gone.then_some(((reply.last_term, reply.last_index), Reverse(to)))
                }));
            }
        }
        let mut others = Vec::new();
        for question in questions {
            others.extend(question.await.ok().flatten());
        }
        let Some(delay) = delay_of((self.last_entry(), Reverse(self.id)), &others, voters.len()) else {
            return;
        };
        if !delay.is_zero() {
            P::sleep(delay).await;
        }
        if self.participates_fully() {
            tracing::info!(
                replica = self.id,
                leader,
                term,
                "the leader refuses connections; starting an election"
            );
            // openraft ignores this if the replica's vote has changed meanwhile.
            let request = TransferLeaderRequest::new(Vote::new_committed(term, leader), self.id, None);
            // If this fails, the timers elect a leader.
            let _ =
                self.consensus.call(|raft| async move { raft.handle_transfer_leader(request).await }).await;
        }
    }
}

/// A voter's last entry and its ID. The greatest one campaigns first.
type Rank = ((u64, u64), Reverse<u64>);

/// When to campaign, given the other voters that the leader refuses; `None` without a majority.
fn delay_of(own: Rank, others: &[Rank], voters: usize) -> Option<Duration> {
    (others.len() + 1 > voters / 2)
        .then(|| others.iter().filter(|other| **other > own).map(|_| BACKUP_DELAY).sum())
}

fn is_refusal(status: &Status) -> bool {
    iter::successors(status.source(), |cause| (*cause).source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_log_of_a_majority_campaigns_first() {
        let own = ((2, 10), Reverse(5));
        let rows: [(&[Rank], usize, Option<u32>); 7] = [
            (&[], 3, None),
            (&[], 2, None),
            (&[((2, 9), Reverse(1))], 5, None),
            (&[((1, 99), Reverse(1))], 3, Some(0)),
            (&[((2, 10), Reverse(6))], 3, Some(0)),
            (&[((2, 10), Reverse(4))], 3, Some(1)),
            (&[((2, 11), Reverse(6)), ((3, 1), Reverse(7))], 5, Some(2)),
        ];
        for (others, voters, ahead) in rows {
            assert_eq!(delay_of(own, others, voters), ahead.map(|ahead| BACKUP_DELAY * ahead), "{others:?}");
        }
    }
}
