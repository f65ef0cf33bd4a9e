//! The node plugin: connects, mounts and disconnects volumes on one node, and serves CSI's Node service to
//! kubelet.
//!
//! It keeps no state: connections and mounts are read from the system whenever they matter. It stages a
//! volume only after the controllers have confirmed the attachment, and reports each disconnect to them.
//! Without their answer a call fails with UNAVAILABLE, and kubelet retries.

mod block_targets;
mod channel;
mod condition;
mod config;
mod credentials;
mod expand;
mod exports;
#[cfg_attr(
    not(feature = "fake"),
    allow(irrefutable_let_patterns, reason = "only the fake has devices without a number")
)]
mod fabric;
#[cfg(feature = "fake")]
mod fake_machine;
mod gateway;
mod http;
mod identity;
mod in_use;
mod metrics;
mod mounts;
mod operations;
mod outcome;
mod own_thread;
mod ownership;
mod pod_processes;
mod publish;
mod reconcile;
mod required_tools;
mod run;
mod service;
mod session;
mod stage;
mod stale;
mod stats;
mod steps;
mod sysfs;
mod tool;
mod trim;
mod under_way;
mod undo;
mod volume_io;
mod volume_limit;
mod volumes;

pub use channel::connect_lazily;
pub use config::{Deadlines, FabricConfig, NodeConfig, TlsFiles};
pub use gateway::ChannelError;
#[doc(hidden)]
pub use mounts::count_mounts;
pub use mounts::{Content, Probe, probe_disk};
pub use run::{RunError, run};
pub use steps::Step;
