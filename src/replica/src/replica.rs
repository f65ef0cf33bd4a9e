//! The handle of a replica. It has no type parameter, so its users do not compile openraft.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use state_machine::{Command, LedgerTime, Response, State};
use tasks::{Closed, Instant, TimedOut, Watcher};

use crate::config::PeerAddress;
use crate::error::{Failure, MembershipError, ProposeError, ReadError};
use crate::leader::forward::LeaderLocation;
use crate::leader::{Amendment, LeaderTerm};
use crate::status::ReplicaStatus;

/// One replica, with its [`Operations`]. Clones are handles to the same one.
#[derive(Clone)]
pub struct Replica(pub(crate) Arc<dyn Operations>);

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
    /// [`Operations::decide`], with the response alone.
    pub async fn propose(&self, command: Command, deadline: Instant) -> Result<Response, ProposeError> {
        Ok(self.decide(command, deadline).await?.response)
    }

    /// A linearizable read: of a state with everything that was decided before the call. `read` must be quick, and not
    /// wait for anything.
    pub async fn read<T>(&self, deadline: Instant, read: impl FnOnce(&State) -> T) -> Result<T, ReadError> {
        let index = self.read_index(deadline).await?;
        self.read_from(index, deadline, read).await
    }

    /// The same for a state that contains log entry `index`, as of [`Operations::decide`]: without asking the leader.
    pub async fn read_from<T>(
        &self,
        index: u64,
        deadline: Instant,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, ReadError> {
        self.await_applied(index, deadline).await?;
        Ok(self.read_local(read))
    }

    async fn await_applied(&self, index: u64, deadline: Instant) -> Result<(), ReadError> {
        let mut applied = self.watch_applied();
        match tasks::timeout_at(deadline, applied.wait_for(|applied| *applied >= index)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(Closed)) => Err(ReadError::Fatal),
            Err(TimedOut) => {
                Err(ReadError::Deadline(format!("this replica has not applied log entry {index} yet")))
            }
        }
    }

    /// Reads the state that this replica has applied, which may be old. `read` must be quick, and not wait for anything.
    pub fn read_local<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        let mut read = Some(read);
        let mut result = None;
        self.visit_state(&mut |state| result = read.take().map(|read| read(state)));
        result.expect("the state is visited once")
    }
}

impl Deref for Replica {
    type Target = dyn Operations;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

/// What a replica does on any host.
#[tonic::async_trait]
pub trait Operations: Send + Sync {
    /// Proposes `command` through the leader. Waits for elections, and repeats an attempt whose outcome is unknown, until
    /// `deadline`.
    async fn decide(&self, command: Command, deadline: Instant) -> Result<Decided, ProposeError>;

    /// Proposes `command` if this replica leads in `term`; it is never forwarded. A failed attempt is repeated, so this may
    /// take as long as the term lasts: a leader that has lost its quorum may find it again in the same term.
    async fn propose_as_leader(&self, term: u64, command: Command) -> Result<Response, ProposeError>;

    /// While this replica leads, each command passes `amendment` before it is appended, whoever has proposed it. Panics at a
    /// second call.
    fn amend_commands(&self, amendment: Box<Amendment>);

    /// The log entry that [`Replica::read`] has to wait for, as the leader confirms it.
    async fn read_index(&self, deadline: Instant) -> Result<u64, ReadError>;

    /// Calls `visit` once, for [`Replica::read_local`].
    fn visit_state(&self, visit: &mut dyn FnMut(&State));

    /// The last applied index and the SHA-256 of the state there, which is the same on all replicas.
    async fn state_hash(&self) -> Result<(u64, [u8; 32]), ReadError>;

    /// Wakes at each batch of applied entries, with the last applied index.
    fn watch_applied(&self) -> Watcher<u64>;

    /// `Some` while this replica leads and its state contains every earlier decision.
    fn watch_leadership(&self) -> Watcher<Option<LeaderTerm>>;

    /// The ledger's time by this leader's clock; none if this replica does not lead.
    fn ledger_time(&self) -> Option<LedgerTime>;

    /// The leader, as far as this replica knows it.
    fn leader_location(&self) -> LeaderLocation;

    /// Resolves when the replica has failed; the process then logs the failure and exits.
    async fn failed(&self) -> Failure;

    /// This replica's own view of the cluster.
    fn status(&self) -> ReplicaStatus;

    /// The latest term that this replica knows.
    fn term(&self) -> u64;

    /// Transfers leadership if this replica has it. An error, after `limit`, if it still has it.
    async fn hand_over(&self, limit: Duration) -> Result<(), String>;

    /// Whether the replica votes and acknowledges without restrictions.
    fn participates_fully(&self) -> bool;

    /// Adds the empty replica at this address as a learner; the leader promotes it once it has caught up.
    async fn add_replica(&self, replica: PeerAddress, deadline: Instant) -> Result<u64, MembershipError>;

    /// Removes a replica; succeeds if it is no member.
    async fn remove_replica(&self, id: u64, deadline: Instant) -> Result<(), MembershipError>;

    /// Adds the empty replica at the address of the dead one, whose place it takes when it is promoted.
    async fn replace_replica(&self, dead: u64, deadline: Instant) -> Result<u64, MembershipError>;

    /// Transfers leadership to the follower with the longest log that answers, redirects to it for a moment, and stops.
    /// The server should run until this returns.
    async fn shutdown(&self);
}
