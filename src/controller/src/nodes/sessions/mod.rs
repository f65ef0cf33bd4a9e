//! Node sessions: the leader's view of what is connected on the nodes, and its orders to disconnect.
//!
//! Each node plugin keeps a stream to the leader. It reports which volumes are connected, in use or about to
//! be connected, on every change and at a regular interval. A node without a session, or without a report for
//! [`SESSION_TIMEOUT`], is unknown.
//!
//! | Ledger | Report | Leader |
//! |---|---|---|
//! | attachment is being revoked | absent, newer than the node's last message there | proposes it as proof |
//! | | connected, idle | orders a disconnect, repeated every few seconds |
//! | | connected, in use | logs it once |
//! | | none for `cut_after_ms` | proposes a cut, if the appliance can cut |
//! | volume exists, no attachment | connected, in two reports | logs it, orders a disconnect once idle |
//! | attachment is not being revoked, or unknown volume | any | nothing |
//!
//! Late reports and orders are harmless: the ledger accepts a proof only if it is newer than the last
//! permission to connect, and a node checks each order with the ledger before it disconnects, and never
//! disconnects a volume in use.
//!
//! | file | subject |
//! |---|---|
//! | `core` | state and decisions, without IO or a clock |
//! | `report`, `connection` | its input and output |
//! | `reboot` | whether a new boot ID of a node means a reboot |
//! | `silence` | nodes that do not answer |
//! | `answers` | the answers to the probes for dead nodes |
//! | `shell` | lock, clock and tasks around the core |
//! | `stream` | a node's session on the wire |
//! | `recheck` | regular validation of a session's token |
//! | `leader` | requests from the other replicas |
//!
//! All state is in memory and is dropped when the replica loses leadership.

mod answers;
mod connection;
mod core;
mod leader;
mod paths;
mod reboot;
mod recheck;
mod report;
mod shell;
mod silence;
mod stream;
#[cfg(test)]
mod tests;

pub(crate) use answers::Answers;
pub(crate) use connection::{ConnectionState, Observation, Usage};
pub(crate) use core::SESSION_TIMEOUT;
pub(crate) use leader::LeaderQueries;
pub use leader::LeaderService;
pub(crate) use paths::Paths;
pub(crate) use shell::NodeSessions;
pub use stream::{Reports, SessionStream};
