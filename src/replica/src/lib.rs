//! A replica of the ledger: Raft between the controllers, and the handle for proposals and reads.
//!
//! [`Replica::start`] opens the directory and starts openraft; the caller runs the server with [`Started::routes`]. An
//! empty replica forms a cluster with the others, or joins theirs. Then every replica decides ([`Replica::propose`]) and
//! reads ([`Replica::read`]) through the leader. [`Operations::shutdown`] transfers leadership first. When
//! [`Operations::failed`] resolves, the process has to exit.
//!
//! | file | subject |
//! |---|---|
//! | `replica` | the handle, which has no type parameter |
//! | `running` | what is behind the handle; start and stop |
//! | `parts`, `local`, `follow` | the parts below put together, what they all build on, and the task that informs them |
//! | `host`, `production`, `tcp` | the runtime, disk and connections that a replica runs on |
//! | `leader` | leader terms, the ledger's clock, writes |
//! | `forward`, `read_rounds` | requests to the leader, with retries |
//! | `recent` | rejection of delayed commands |
//! | `bootstrap` | forming a cluster, joining one, detecting this replica's removal |
//! | `hand_over` | transfer of leadership |
//! | `fast_election` | an election as soon as the leader's process has ended |
//! | `membership`, `past_members` | changes of the membership, on the leader |
//! | `opening`, `disk_guard`, `disk_state`, `promises` | checks of the directory: foreign, rolled back |
//! | `report`, `status` | what replicas report to each other, and to operators |
//! | `service`, `network`, `client`, `codec` | the peer protocol: server, Raft's clients, encoding |
//! | `identity`, `tls` | callers and certificates |
//! | `serial_work` | blocking work for requests, one piece at a time |

mod bootstrap;
mod client;
mod clock;
mod codec;
mod config;
mod consensus;
mod disk_guard;
mod disk_state;
mod error;
mod fast_election;
mod follow;
mod forward;
mod hand_over;
mod heartbeats;
pub mod host;
mod identity;
mod leader;
mod local;
mod log_search;
mod membership;
mod network;
mod opening;
mod parts;
mod past_members;
mod production;
mod promises;
mod read_rounds;
mod recent;
mod replica;
mod report;
mod running;
mod serial_work;
mod service;
mod status;
mod tcp;
#[cfg(test)]
mod testing;
mod tls;

pub use crate::tls::{SERVER_NAME, TlsFiles};
pub use ::tls::TlsError;
pub use client::Channel;
pub use config::{DEFAULT_SNAPSHOT_EVERY, PeerAddress, ReplicaConfig, Settings, Timing};
pub use error::{Failure, MembershipError, ProposeError, ReadError, StartError};
pub use forward::LeaderLocation;
pub use hand_over::ask_to_hand_over;
pub use heartbeats::PUNCTUAL_FOR;
pub use identity::{RequireRole, Role, RoleKind, caller};
pub use leader::{Amendment, LeaderTerm};
pub use replica::{Decided, Operations, Replica};
pub use running::Started;
pub use service::PeerService;
pub use status::{MemberStatus, ReplicaRole, ReplicaStatus};
