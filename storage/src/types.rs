//! The type parameters of openraft.

use std::fmt;

use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf};
use serde::{Deserialize, Serialize};
use state_machine::{Entry, InLayout, Response};

openraft::declare_raft_types!(
    /// The type configuration of openraft. Standard leader IDs: at most one leader per term.
    pub TypeConfig:
        D = Proposal,
        R = Response,
        NodeId = u64,
        Node = ReplicaNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

/// A log entry of openraft: a log ID with a [`Proposal`], a membership or nothing.
pub type LogEntry = EntryOf<TypeConfig>;
/// Term and index. A term has only one leader.
pub type LogId = LogIdOf<TypeConfig>;
/// The candidate that a replica voted for, and whether it became leader.
pub type Vote = VoteOf<TypeConfig>;
/// The members with their addresses, and the voters: one set, or two during a change.
pub type Membership = openraft::Membership<u64, ReplicaNode>;
/// A membership and the log ID of its entry.
pub type StoredMembership = StoredMembershipOf<TypeConfig>;
/// The metadata of a snapshot.
pub type SnapshotMeta = SnapshotMetaOf<TypeConfig>;

/// Whether `vote` must be synced before the replica goes on. That the candidate of the `saved` vote has won is no promise:
/// it becomes durable with the first entry of its term.
#[must_use]
pub fn vote_needs_sync(saved: Option<Vote>, vote: &Vote) -> bool {
    !vote.committed || saved.is_none_or(|saved| saved.leader_id != vote.leader_id)
}

/// A ledger entry in the layout that the leader chose for it.
pub type Proposal = InLayout<Entry>;

/// The address of a replica. It is part of the replicated membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaNode {
    /// The name of its pod.
    pub name: String,
    /// `host:port` of its peer service.
    pub address: String,
}

impl fmt::Display for ReplicaNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.address)
    }
}
