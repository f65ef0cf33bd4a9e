//! The CSI server that the controller and the node plugin share.
//!
//! It serves a unix socket ([`Socket`], [`CsiServer`]) and parses requests into validated types ([`parse`]).
//! The Controller and Node services are in their own crates; the
//! Identity service is the same for both programs ([`PluginIdentity`]).

pub mod context;
mod deadline;
mod identity;
mod mkfs;
pub mod parse;
mod requests;
mod server;
mod socket;
mod status;
mod topology;

pub use deadline::caller_timeout;
pub use identity::{DRIVER_NAME, PluginIdentity};
pub use server::{CsiServer, MAX_MESSAGE_BYTES, ServeError};
pub use socket::{Socket, SocketError, SocketPath};
pub use status::MAX_STATUS_BYTES;
pub use topology::Topology;
