//! What a replica runs on: an async runtime, a disk, and connections to its peers.
//!
//! The driver runs on tokio, sled and gRPC over TLS ([`TypeConfig`], in `production.rs`). The simulator of the chaos
//! suite implements the same traits, so that it runs everything else in this crate as it is shipped.

use std::path::PathBuf;
use std::time::Instant;

use openraft::alias::{CommittedLeaderIdOf, InstantOf, OneshotReceiverOf, WatchReceiverOf, WriteResponderOf};
use openraft::raft::ClientWriteResult;
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, RaftTypeConfig};
use state_machine::{Response, State};
use storage::{LogEntry, LogId, Proposal, ReplicaNode, StorageError, StoredMembership, TypeConfig, Vote};
use tonic::body::Body;
use tonic::client::GrpcService;
use uuid::Uuid;

/// The types of a platform. openraft's are the same everywhere, except for the runtime.
pub trait Platform:
    RaftTypeConfig<
        D = Proposal,
        R = Response,
        NodeId = u64,
        Node = ReplicaNode,
        Term = u64,
        LeaderId = <TypeConfig as RaftTypeConfig>::LeaderId,
        Vote = Vote,
        Payload = EntryPayload<Proposal, u64, ReplicaNode>,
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

    /// The instant of a deadline by the runtime's clock.
    fn instant(deadline: Instant) -> InstantOf<Self>;

    /// A responder for a write, and what receives the result.
    fn responder() -> (WriteResponderOf<Self>, OneshotReceiverOf<Self, ClientWriteResult<Self>>);
}

/// The Raft log, with what a replica reads of it directly. Only consensus writes.
pub trait Log<P: Platform>: RaftLogStorage<P> + Clone + Send + Sync + 'static {
    /// The term of the last vote on disk, and the last entry.
    fn position(&self) -> (u64, Option<LogId>);

    /// The entries from `first` to `last`, as far as they are there.
    fn entries(&self, first: u64, last: u64) -> impl Future<Output = Vec<LogEntry>> + Send;
}

/// The applied state.
pub trait Machine<P: Platform>:
    RaftStateMachine<P, SnapshotData = Vec<u8>> + Clone + Send + Sync + 'static
{
    /// Reads the state. `read` must be quick, and not wait for anything.
    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T;

    /// The last applied entry.
    fn applied(&self) -> Option<LogId>;

    /// Wakes at each batch of applied entries, with the last index.
    fn watch_applied(&self) -> WatchReceiverOf<P, u64>;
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
pub struct Directory<P: Platform> {
    /// For messages.
    pub path: PathBuf,
    /// The Raft log.
    pub log: P::Log,
    /// The state and its snapshots.
    pub machine: P::Machine,
    /// Who the replica is.
    pub identity: P::Identity,
    /// Why the former content was abandoned, if this start removed it.
    pub abandoned: Option<String>,
    /// The last membership in the directory, committed or not.
    pub membership: StoredMembership,
    /// Why the directory belongs to another replica, if it does.
    pub foreign: Option<StorageError>,
}

/// The machine that a replica runs on.
pub trait Host<P: Platform>: Send + Sync + 'static {
    /// A connection to another replica's gRPC server.
    type Channel: GrpcService<
            Body,
            ResponseBody = Body,
            Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
            Future: Send,
        > + Clone
        + Send
        + Sync
        + 'static;

    /// The newest cluster version that this replica offers.
    fn cluster_version(&self) -> u32 {
        state_machine::CLUSTER_VERSION
    }

    /// Opens the replica's directory.
    fn open(&self) -> impl Future<Output = Result<Directory<P>, StorageError>> + Send;

    /// The connection to the replica `name`, which the membership has at `address`. It is opened when it is first used.
    fn channel(&self, name: &str, address: &str) -> Result<Self::Channel, String>;

    /// Why other replicas refuse this one's certificate, if they do.
    fn certificate_problem(&self) -> Option<String>;
}

/// Compares a term with a committed leader's ID, which is the same in standard Raft.
pub(crate) fn leader_of<P: Platform>(term: u64) -> CommittedLeaderIdOf<P> {
    term.into()
}
