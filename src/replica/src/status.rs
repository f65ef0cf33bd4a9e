//! A replica's own view of the cluster, for operators and for the choice of a successor.

use std::time::Duration;

use openraft::{Instant as _, ServerState};
use uuid::Uuid;

use crate::config::Timing;
use crate::consensus::Metrics;
use crate::host::ReplicaTypes;
use crate::local::LocalReplica;

/// A member counts as answering if it acknowledged something within this many longest election timeouts.
const ANSWERING_TIMEOUTS: u32 = 3;

/// A replica's role in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaRole {
    Leader,
    Follower,
    Candidate,
    /// It follows without a vote, or belongs to no cluster yet.
    Learner,
    Stopped,
}

/// A replica's own view of the cluster.
#[derive(Debug, Clone)]
pub struct ReplicaStatus {
    pub id: u64,
    pub name: String,
    pub cluster_id: Option<Uuid>,
    pub role: ReplicaRole,
    pub term: u64,
    /// The leader that this replica knows.
    pub leader: Option<u64>,
    pub last_log_index: Option<u64>,
    pub committed_index: Option<u64>,
    pub applied_index: Option<u64>,
    /// The last log entry in the newest snapshot.
    pub snapshot_index: Option<u64>,
    /// Whether there is a leader with a quorum, as of the last round of questions, at most a few seconds ago. Readiness
    /// depends on it.
    pub quorum_ok: bool,
    /// Why the replica belongs to no working cluster, and what to do.
    pub trouble: Option<String>,
    pub members: Vec<MemberStatus>,
    /// Whether `members` is committed. Until then, a quorum of the previous members may be needed.
    pub members_committed: bool,
}

impl ReplicaStatus {
    /// The leader, if it has a quorum. Raft keeps reporting the last leader after it has lost its quorum.
    #[must_use]
    pub fn present_leader(&self) -> Option<u64> {
        self.leader.filter(|_| self.quorum_ok)
    }

    /// Whether this replica is [that leader](Self::present_leader).
    #[must_use]
    pub fn leads(&self) -> bool {
        self.present_leader() == Some(self.id)
    }
}

/// A member, as this replica knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: u64,
    pub name: String,
    pub address: String,
    /// Whether it votes; otherwise it is a learner.
    pub voter: bool,
    /// The last log entry that it has in common with the leader; known to the leader only.
    pub matched_index: Option<u64>,
    /// Whether it answered the leader recently; known to the leader only.
    pub answering: Option<bool>,
}

pub(crate) fn status<C: ReplicaTypes>(local: &LocalReplica<C>) -> ReplicaStatus {
    let metrics = local.metrics();
    let view = local.cluster_view();
    let role = match metrics.state {
        ServerState::Leader => ReplicaRole::Leader,
        ServerState::Follower => ReplicaRole::Follower,
        ServerState::Candidate => ReplicaRole::Candidate,
        ServerState::Learner => ReplicaRole::Learner,
        ServerState::Shutdown => ReplicaRole::Stopped,
    };
    let quorum_ok = match role {
        ReplicaRole::Leader => has_quorum(&metrics, &local.settings.timing),
        ReplicaRole::Follower | ReplicaRole::Candidate | ReplicaRole::Learner => view.leader_answers,
        ReplicaRole::Stopped => false,
    };
    ReplicaStatus {
        id: local.id,
        name: local.settings.name.clone(),
        cluster_id: local.cluster_id.get().copied(),
        role,
        term: metrics.current_term,
        leader: metrics.current_leader,
        last_log_index: metrics.last_log_index,
        committed_index: metrics.local_committed.map(|id| id.index),
        applied_index: metrics.last_applied.map(|id| id.index),
        snapshot_index: metrics.snapshot.map(|id| id.index),
        quorum_ok,
        trouble: view.problem,
        members: members(&metrics, &local.settings.timing),
        members_committed: is_membership_committed(&metrics),
    }
}

pub(crate) fn is_membership_committed<C: ReplicaTypes>(metrics: &Metrics<C>) -> bool {
    metrics.membership_config.log_id() == metrics.committed_membership_config.log_id()
}

/// Whether the replica leads and a quorum answered it recently. A single voter is a quorum without any answer.
pub(crate) fn has_quorum<C: ReplicaTypes>(metrics: &Metrics<C>, timing: &Timing) -> bool {
    let alone = metrics.membership_config.voter_ids().eq([metrics.id]);
    let acked = metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed());
    metrics.state == ServerState::Leader && (alone || acked.is_some_and(|ago| ago <= recently(timing)))
}

pub(crate) fn members<C: ReplicaTypes>(metrics: &Metrics<C>, timing: &Timing) -> Vec<MemberStatus> {
    let stored = &metrics.membership_config;
    let leads = metrics.state == ServerState::Leader;
    let voters: Vec<u64> = stored.voter_ids().collect();
    let member = |(id, node): (&u64, &storage::ReplicaNode)| {
        let matched = metrics.replication.as_ref().and_then(|all| *all.get(id)?).map(|log_id| log_id.index);
        let acked = metrics.heartbeat.as_ref().and_then(|all| all.get(id)?.as_ref());
        let answering = *id == metrics.id || acked.is_some_and(|acked| acked.elapsed() <= recently(timing));
        MemberStatus {
            id: *id,
            name: node.name.clone(),
            address: node.address.clone(),
            voter: voters.contains(id),
            matched_index: matched.filter(|_| leads),
            answering: leads.then_some(answering),
        }
    };
    stored.nodes().map(member).collect()
}

fn recently(timing: &Timing) -> Duration {
    timing.election_max * ANSWERING_TIMEOUTS
}

/// The voter with the longest log among those that answer the leader. One that is down may have a longer log, but would
/// never take over.
pub(crate) fn successor(leader: u64, members: &[MemberStatus]) -> Option<u64> {
    let others = members.iter().filter(|member| member.voter && member.id != leader);
    let answering = others.filter(|member| member.answering == Some(true));
    answering.max_by_key(|member| member.matched_index).map(|member| member.id)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_leader_needs_answers_unless_it_is_the_only_voter() {
        let leads = |voters: &[u64]| {
            let voters: BTreeSet<u64> = voters.iter().copied().collect();
            let nodes = [1, 2, 3].map(|id| (id, storage::ReplicaNode::default()));
            let membership = storage::Membership::new(vec![voters], BTreeMap::from(nodes)).unwrap();
            let mut metrics = Metrics::<storage::TypeConfig>::new_initial(1);
            metrics.state = ServerState::Leader;
            metrics.membership_config = Arc::new(storage::StoredMembership::new(None, membership));
            has_quorum(&metrics, &Timing::default())
        };
        assert!(leads(&[1]));
        assert!(!leads(&[1, 2, 3]));
        assert!(!leads(&[2]));
    }

    fn member(id: u64, voter: bool, matched_index: Option<u64>, answers: bool) -> MemberStatus {
        let (name, address) = (format!("r{id}"), format!("r{id}:1"));
        MemberStatus { id, name, address, voter, matched_index, answering: Some(answers) }
    }

    #[test]
    fn the_voter_with_the_longest_log_that_answers_is_the_successor() {
        let leader = member(1, true, Some(9), true);
        let all = [
            leader.clone(),
            member(2, true, Some(9), false),
            member(3, true, Some(5), true),
            member(4, true, None, true),
            member(5, false, Some(9), true),
        ];
        assert_eq!(successor(1, &all), Some(3));
        assert_eq!(successor(1, &all[..2]), None);
        assert_eq!(successor(1, &[leader]), None);
    }
}
