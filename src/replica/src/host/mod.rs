//! What a replica runs on: a runtime for openraft, a disk, and connections to its peers.
//!
//! The driver runs on tokio, sled and gRPC over TLS ([`TypeConfig`], in `production.rs`). The simulator of the chaos
//! suite implements the same traits, so that it runs everything else in this crate as it is shipped.

pub(crate) mod production;

use std::path::PathBuf;

use openraft::alias::{CommittedLeaderIdOf, OneshotReceiverOf, WriteResponderOf};
use openraft::raft::ClientWriteResult;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{ChangeMembers, EntryPayload, RaftTypeConfig};
use state_machine::{Response, State};
use storage::{
    LogEntry, LogId, Membership, Proposal, ReplicaNode, StorageError, StoredMembership, TypeConfig, Vote,
};
use tasks::Watcher;
use tonic::body::Body;
use tonic::codegen::http;
use tower::{BoxError, Service};
use uuid::Uuid;

/// openraft's types, and those of the disk and the network under a replica. Of openraft's, only the runtime may differ.
pub trait ReplicaTypes:
    RaftTypeConfig<
        D = Proposal,
        R = Response,
        NodeId = u64,
        Node = ReplicaNode,
        Term = u64,
        LeaderId = <TypeConfig as RaftTypeConfig>::LeaderId,
        Vote = Vote,
        Membership = Membership,
        MembershipEdit = ChangeMembers<u64, ReplicaNode>,
        Payload = EntryPayload<Proposal, Membership>,
        Entry = LogEntry,
    >
{
    /// The Raft log.
    type Log: Log<Self>;
    /// The ledger's state and its snapshots.
    type Machine: Machine<Self>;
    /// Who the replica is, as its directory records it.
    type Identity: Identity;
    /// The machine with its disk and its network.
    type Host: Host<Self>;

    /// A responder for a write, and what receives the result.
    fn responder() -> (WriteResponderOf<Self>, OneshotReceiverOf<Self, ClientWriteResult<Self>>);
}

/// The Raft log, with what a replica reads of it directly. Only consensus writes.
pub trait Log<C: ReplicaTypes>: RaftLogStorage<C> + Clone + Send + Sync + 'static {
    /// The term of the last vote on disk, and the last entry.
    fn position(&self) -> (u64, Option<LogId>);

    /// The entries from `first` to `last`, as far as they are there.
    fn entries(&self, first: u64, last: u64) -> impl Future<Output = Vec<LogEntry>> + Send;
}

/// The applied state.
pub trait Machine<C: ReplicaTypes>:
    RaftStateMachine<C, SnapshotData = Vec<u8>> + Clone + Send + Sync + 'static
{
    /// Reads the state. `read` must be quick, and not wait for anything.
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T;

    /// The last applied entry.
    fn applied(&self) -> Option<LogId>;

    /// Wakes at each batch of applied entries, with the last index.
    fn watch_applied(&self) -> Watcher<u64>;

    /// The last applied index, and [`storage::hash_of`] the state there. It takes long, and blocks.
    fn state_hash(&self) -> (u64, [u8; 32]);
}

/// Who a replica is. Each change is on disk before its method returns.
pub trait Identity: Send + 'static {
    /// The replica's Raft ID.
    fn replica_id(&self) -> u64;
    /// The cluster that it belongs to, once it does.
    fn cluster_id(&self) -> Option<Uuid>;
    /// Whether the replica was removed from its cluster.
    fn is_removed(&self) -> bool;
    /// Whether the replica's name is recorded.
    fn has_name(&self) -> bool;
    /// The term and the last entry that the replica had acknowledged and that this disk lacks.
    fn lost(&self) -> Option<(u64, Option<LogId>)>;

    /// Records the cluster; another one than before is refused.
    fn set_cluster_id(&mut self, cluster_id: Uuid) -> Result<(), StorageError>;
    /// Records the replica's name.
    fn set_name(&mut self, name: &str) -> Result<(), StorageError>;
    /// Closes the directory to programs that do not know cluster version 7.
    fn raise_format(&mut self) -> Result<(), StorageError>;
    /// Records that the replica was removed.
    fn mark_removed(&mut self) -> Result<(), StorageError>;
    /// Records what the disk lacks.
    fn set_lost(&mut self, lost: Option<(u64, Option<LogId>)>) -> Result<(), StorageError>;
    /// Abandons the directory's content: the next start empties it, and the replica gets a new ID.
    fn abandon(&self, why: &str) -> Result<(), StorageError>;
}

/// A replica's opened directory.
pub struct Directory<C: ReplicaTypes> {
    /// For messages.
    pub path: PathBuf,
    /// The Raft log.
    pub log: C::Log,
    /// The state and its snapshots.
    pub machine: C::Machine,
    /// Who the replica is.
    pub identity: C::Identity,
    /// Why the former content was abandoned, if this start removed it.
    pub abandoned: Option<String>,
    /// The last membership in the directory, committed or not.
    pub membership: StoredMembership,
    /// Why the directory belongs to another replica, if it does.
    pub foreign: Option<StorageError>,
}

/// The machine that a replica runs on.
pub trait Host<C: ReplicaTypes>: Send + Sync + 'static {
    /// A connection to another replica's gRPC server.
    type Channel: Service<
            http::Request<Body>,
            Response = http::Response<Body>,
            Error: Into<BoxError> + Send,
            Future: Send + 'static,
        > + Clone
        + Send
        + Sync
        + 'static;

    /// The newest cluster version that this replica offers.
    fn cluster_version(&self) -> u32 {
        state_machine::CLUSTER_VERSION
    }

    /// Opens the replica's directory.
    fn open(&self) -> impl Future<Output = Result<Directory<C>, StorageError>> + Send;

    /// The connection to the replica `name`, which the membership has at `address`. It is opened when it is first used.
    fn channel(&self, name: &str, address: &str) -> Result<Self::Channel, String>;

    /// Why other replicas refuse this one's certificate, if they do.
    fn certificate_problem(&self) -> Option<String>;
}

/// Compares a term with a committed leader's ID, which is the same in standard Raft.
pub(crate) fn leader_of<C: ReplicaTypes>(term: u64) -> CommittedLeaderIdOf<C> {
    term.into()
}
