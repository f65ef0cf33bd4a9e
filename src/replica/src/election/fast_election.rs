//! An election without waiting for the lease of a leader whose process has ended or hangs.
//!
//! A follower keeps a call to the leader open. If that fails and a new connection is refused, it asks the other voters to
//! try. If a majority is refused, the one with the longest log campaigns as if leadership had been transferred to it.
//!
//! A leader that hangs or is cut off refuses nothing. The same election follows if its heartbeats to a majority suddenly
//! stop ([`crate::election::heartbeats`]), and it does not answer a call that needs no disk.
//!
//! A last message of the leader can make a log longer after it was compared. Then two voters campaign in one term, and each
//! refuses the other. The one with the longer log campaigns again at once.
//!
//! Only the wait is skipped. Votes, the comparison of logs and the quorum stay, and no read relies on the lease, so a false
//! alarm costs an election and nothing else.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;
use std::{future, io};

use backoff::Backoff;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::{Mutex, MutexGuard};
use proto::peer::v1::{CheckLeaderReply, CheckLeaderRequest, WaitRequest};
use storage::{ReplicaNode, Vote};
use tasks::Watched;
use tokio::sync::mpsc;
use tonic::{Code, Status};

use crate::election::heartbeats::Heartbeats;
use crate::host::{Log, ReplicaTypes};
use crate::leader::{Leader, Leadership};
use crate::local::LocalReplica;
use crate::rollback::disk_guard::DiskGuard;
use crate::transport::tcp::is_caused_by;

/// The duration of each call that watches the leader.
pub(crate) const WATCH_MS: u32 = 10_000;
/// The time from the start of a call that ends early to the next one doubles from the first value to the second. The leader is
/// not watched meanwhile, and a channel to a restarted replica can fail once with an old error.
const FIRST_WATCH_RETRY: Duration = Duration::from_millis(10);
const WATCH_INTERVAL: Duration = Duration::from_millis(1_000);
/// A process that is ending resets connections for a moment before it refuses them.
const CONNECT_PAUSES_MS: [u64; 6] = [0, 0, 0, 1, 5, 25];
/// How long to wait for each further voter once a majority agrees: one with a longer log should campaign first.
const MINORITY_WAIT: Duration = Duration::from_millis(5);
/// How long each candidate waits for the one before it.
const BACKUP_DELAY: Duration = Duration::from_millis(40);

enum Finding {
    Refuses,
    Silent,
}

/// Whether `voter` refused a fast election because it campaigns itself, although the sender ranks higher. The repeated
/// election is an ordinary one, so it is not repeated again.
pub(crate) fn is_split_vote<C: ReplicaTypes>(
    request: &VoteRequest<C>,
    voter: u64,
    answer: &VoteResponse<C>,
) -> bool {
    let candidate = request.vote.leader_id;
    request.leadership_transfer_from.is_some()
        && answer.vote == Vote::new(candidate.term, voter)
        && (request.last_log_id, Reverse(candidate.voted_for)) > (answer.last_log_id, Reverse(voter))
}

pub(crate) struct FastElection<C: ReplicaTypes> {
    local: Arc<LocalReplica<C>>,
    leadership: Arc<Leadership<C>>,
    disk: Arc<DiskGuard<C>>,
    heartbeats: Mutex<Heartbeats>,
    /// The last term in which this replica should campaign again.
    split_term: Arc<Watched<u64>>,
}

impl<C: ReplicaTypes> FastElection<C> {
    pub(crate) fn new(
        leadership: Arc<Leadership<C>>,
        disk: Arc<DiskGuard<C>>,
        split_term: Arc<Watched<u64>>,
    ) -> Self {
        let local = leadership.local.clone();
        let heartbeats = Mutex::new(Heartbeats::new(local.settings.timing, tasks::now()));
        Self { local, leadership, disk, heartbeats, split_term }
    }

    /// Watches each leader in turn, until the replica stops.
    pub(crate) async fn watch_leaders(self: Arc<Self>) {
        loop {
            let leader = self.leadership.leader();
            tokio::select! {
                biased;
                () = self.local.stopping.cancelled() => return,
                () = self.leadership.wait_for_other_leader(&leader) => {}
                () = self.watch_connection(&leader) => {}
                () = self.watch_heartbeats(&leader) => {}
            }
        }
    }

    /// Campaigns again after each split vote that this replica should win, until the replica stops.
    pub(crate) async fn resolve_split_votes(self: Arc<Self>) {
        let mut split_term = self.split_term.subscribe();
        loop {
            tokio::select! {
                biased;
                () = self.local.stopping.cancelled() => return,
                _ = split_term.changed() => {}
            }
            let term = *split_term.borrow_and_update();
            // The refusal can arrive before openraft shows the term of its own campaign.
            self.local.wait_for_metrics(|seen| seen.current_term >= term).await;
            let metrics = self.local.metrics();
            if metrics.current_term == term
                && metrics.current_leader.is_none()
                && self.disk.participates_fully()
            {
                tracing::info!(replica = self.local.id, term, "the vote is split; starting another election");
                // If this fails, the timers elect a leader.
                let _ =
                    self.local.consensus.call(|raft| async move { raft.trigger().elect(false).await }).await;
            }
        }
    }

    pub(crate) fn heartbeats(&self) -> MutexGuard<'_, Heartbeats> {
        self.heartbeats.lock()
    }

    fn is_suspected(&self, term: u64) -> bool {
        self.heartbeats().suspected_at(term).is_some_and(|at| at <= tasks::now())
    }

    /// Never returns.
    async fn watch_heartbeats(&self, leader: &Leader) {
        let Leader::Other { term, id, node } = leader else { return future::pending().await };
        loop {
            let suspected_at = self.heartbeats().suspected_at(*term);
            tasks::sleep_until(suspected_at.unwrap_or_else(|| tasks::now() + WATCH_INTERVAL)).await;
            if !self.is_suspected(*term) {
                continue;
            }
            let answer =
                tasks::timeout(self.local.settings.timing.probe_timeout(), self.wait_on(node, 0)).await;
            if answer.is_err() && self.is_suspected(*term) {
                self.replace_leader(*id, *term, Finding::Silent).await;
            }
            tasks::sleep(WATCH_INTERVAL).await;
        }
    }

    /// Never returns.
    async fn watch_connection(&self, leader: &Leader) {
        let Leader::Other { term, id, node } = leader else { return future::pending().await };
        let mut retry = Backoff::new(FIRST_WATCH_RETRY, WATCH_INTERVAL);
        loop {
            let begun = tasks::now();
            match self.wait_on(node, WATCH_MS).await {
                Ok(()) => {}
                // The leader runs an older program.
                Err(status) if status.code() == Code::Unimplemented => return future::pending().await,
                Err(_) => {
                    if self.is_refused_by(node).await {
                        self.replace_leader(*id, *term, Finding::Refuses).await;
                    }
                }
            }
            if tasks::now() >= begun + WATCH_INTERVAL {
                retry.reset();
            } else {
                tasks::sleep_until(begun + retry.pause()).await;
            }
        }
    }

    async fn wait_on(&self, node: &ReplicaNode, duration_ms: u32) -> Result<(), Status> {
        let mut client = self.local.client(&node.name, &node.address).map_err(Status::unavailable)?;
        let limit = Duration::from_millis(duration_ms.into()) + self.local.settings.timing.election_min;
        let answer = tasks::timeout(limit, client.wait(WaitRequest { duration_ms })).await;
        answer.map_err(|_| Status::deadline_exceeded("no answer"))?.map(drop)
    }

    /// Whether the leader of `term` is silent, refuses connections, or is being replaced.
    pub(crate) async fn check_leader(&self, term: u64) -> CheckLeaderReply {
        let is_gone = match self.leadership.leader() {
            Leader::Other { term: known, node, .. } if known == term => {
                self.disk.participates_fully() && (self.is_suspected(term) || self.is_refused_by(&node).await)
            }
            // This replica campaigns already, perhaps with a shorter log than the caller's.
            Leader::Unknown => self.disk.participates_fully() && self.local.metrics().current_term > term,
            Leader::Other { .. } | Leader::ThisReplica { .. } => false,
        };
        let (last_term, last_index) = self.last_entry();
        CheckLeaderReply { is_gone, last_term, last_index }
    }

    async fn is_refused_by(&self, node: &ReplicaNode) -> bool {
        for pause_ms in CONNECT_PAUSES_MS {
            if pause_ms > 0 {
                tasks::sleep(Duration::from_millis(pause_ms)).await;
            }
            match self.wait_on(node, 0).await {
                Ok(()) => return false,
                Err(status) if is_caused_by(&status, io::ErrorKind::ConnectionRefused) => return true,
                Err(_) => {}
            }
        }
        false
    }

    fn last_entry(&self) -> (u64, u64) {
        self.local.log.position().1.map_or((0, 0), |last| (last.leader_id.term, last.index))
    }

    async fn replace_leader(&self, leader: u64, term: u64, finding: Finding) {
        let membership = self.local.metrics().membership_config;
        let voters: Vec<u64> = membership.voter_ids().collect();
        let Some(cluster_id) = self.local.cluster_id.get().filter(|_| voters.contains(&self.local.id)) else {
            return;
        };
        let (sender, mut agreements) = mpsc::channel(voters.len());
        for (&to, node) in membership.nodes() {
            if voters.contains(&to)
                && ![self.local.id, leader].contains(&to)
                && let Ok(mut client) = self.local.client(&node.name, &node.address)
            {
                let request = CheckLeaderRequest { cluster_id: cluster_id.as_bytes().to_vec(), to, term };
                let limit = self.local.settings.timing.election_min;
                let sender = sender.clone();
                tasks::spawn(async move {
                    let reply =
                        tasks::timeout(limit, client.check_leader(request)).await.ok()?.ok()?.into_inner();
                    let rank = reply.is_gone.then_some(((reply.last_term, reply.last_index), Reverse(to)))?;
                    sender.try_send(rank).ok()
                });
            }
        }
        drop(sender);
        let mut others = Vec::new();
        while others.len() < voters.len() / 2
            && let Some(rank) = agreements.recv().await
        {
            others.push(rank);
        }
        while let Ok(Some(rank)) = tasks::timeout(MINORITY_WAIT, agreements.recv()).await {
            others.push(rank);
        }
        let Some(delay) = delay_of((self.last_entry(), Reverse(self.local.id)), &others, voters.len()) else {
            return;
        };
        if !delay.is_zero() {
            tasks::sleep(delay).await;
        }
        let (finding, still_holds) = match finding {
            Finding::Refuses => ("refuses connections", true),
            Finding::Silent => ("is silent", self.is_suspected(term)),
        };
        if still_holds && self.disk.participates_fully() {
            tracing::info!(
                replica = self.local.id,
                leader,
                term,
                "the leader {finding}; starting an election"
            );
            // openraft ignores this if the replica's vote has changed meanwhile.
            let request = TransferLeaderRequest::new(Vote::new_committed(term, leader), self.local.id, None);
            // If this fails, the timers elect a leader.
            let _ = self
                .local
                .consensus
                .call(|raft| async move { raft.handle_transfer_leader(request).await })
                .await;
        }
    }
}

/// A voter's last entry and its ID. The greatest one campaigns first.
type Rank = ((u64, u64), Reverse<u64>);

/// When to campaign, given the other voters that have lost the leader; `None` without a majority.
fn delay_of(own: Rank, others: &[Rank], voters: usize) -> Option<Duration> {
    (others.len() + 1 > voters / 2)
        .then(|| others.iter().filter(|other| **other > own).map(|_| BACKUP_DELAY).sum())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures::FutureExt;

    use super::*;
    use crate::testing::opened;

    #[tokio::test]
    async fn a_split_vote_is_resolved_if_the_refusal_is_known_before_the_term() {
        let dir = tempfile::tempdir().unwrap();
        let parts = opened(dir.path()).await;
        parts.local.consensus.allow_elections(false);
        let mut resolving = Box::pin(parts.election.clone().resolve_split_votes());
        assert!((&mut resolving).now_or_never().is_none());
        parts.election.split_term.set(1);
        assert!((&mut resolving).now_or_never().is_none());
        tokio::spawn(resolving);

        // A new cluster campaigns in term 1, and the other voter never answers.
        let node = |name: &str| ReplicaNode { name: name.to_owned(), address: "127.0.0.1:1".to_owned() };
        let voters = BTreeMap::from([(parts.local.id, node("a")), (parts.local.id + 1, node("b"))]);
        parts.local.consensus.call(|raft| async move { raft.initialize(voters).await }).await.unwrap();
        let again = parts.local.wait_for_metrics(|seen| seen.current_term == 2);
        assert!(tokio::time::timeout(Duration::from_secs(20), again).await.expect("a second election"));
    }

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
