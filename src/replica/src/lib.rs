//! A replica of the ledger: Raft between the controllers, and the handle for proposals and reads.
//!
//! [`Replica::start`] opens the directory and starts openraft; the caller runs the server with [`Started::routes`]. An
//! empty replica forms a cluster with the others, or joins theirs. Then every replica decides ([`Replica::propose`]) and
//! reads ([`Replica::read`]) through the leader. [`Operations::shutdown`] transfers leadership first. When
//! [`Operations::failed`] resolves, the process has to exit.
//!
//! | file or folder | subject |
//! |---|---|
//! | `replica` | the handle, which has no type parameter |
//! | `running` | what is behind the handle; start and stop |
//! | `parts`, `local`, `follow` | the parts below put together, what they all build on, and the task that informs them |
//! | `consensus` | calls to openraft |
//! | `host/` | the disk and the connections that a replica runs on |
//! | `leader/` | terms, the ledger's clock, writes; requests to the leader, and the rejection of delayed ones |
//! | `election/` | an election as soon as the leader's process has ended; transfer of leadership |
//! | `membership/` | forming a cluster, joining one, changing its members; what replicas report to each other |
//! | `rollback/` | checks of the directory: foreign, rolled back |
//! | `transport/` | the peer protocol: server, Raft's clients, encoding, callers and certificates |
//! | `status` | what a replica reports to operators |
//! | `serial_work` | blocking work for requests, one piece at a time |

mod config;
mod consensus;
mod election;
mod error;
mod follow;
pub mod host;
mod leader;
mod local;
mod membership;
mod parts;
mod replica;
mod rollback;
mod running;
mod serial_work;
mod status;
#[cfg(test)]
mod testing;
mod transport;

pub use ::tls::TlsError;
pub use config::{DEFAULT_SNAPSHOT_EVERY, PeerAddress, ReplicaConfig, Settings, Timing};
pub use election::hand_over::ask_to_hand_over;
pub use election::heartbeats::PUNCTUAL_FOR;
pub use error::{Failure, MembershipError, ProposeError, ReadError, StartError};
pub use leader::forward::LeaderLocation;
pub use leader::{Amendment, LeaderTerm};
pub use membership::finalization::Finalization;
pub use replica::{Decided, Operations, Replica};
pub use running::Started;
pub use status::{MemberStatus, ReplicaRole, ReplicaStatus};
pub use storage::set_aside;
pub use transport::client::Channel;
pub use transport::identity::{RequireRole, Role, RoleKind, caller};
pub use transport::service::PeerService;
pub use transport::tls::{SERVER_NAME, TlsFiles};
