//! Simulates a cluster in one thread and in simulated time. A seed reproduces its run exactly.
//!
//! It runs the shipped replica with openraft, the ledger, the controller's core, the Linux server's pool with its client, the members of
//! a pair, and the node plugin. Time, the network, disks, the kernels, DRBD, RouterOS and Kubernetes are models (`chaos/README.md`).

// The nested futures of a simulation exceed the default limit.
#![recursion_limit = "256"]

mod appliance;
mod background;
mod backups;
mod client;
mod clones;
mod command;
mod contents;
mod copies;
mod dead_nodes;
mod directories;
mod disk;
mod faults;
mod features;
mod grpc;
mod hosts;
pub mod kubernetes;
mod lost_ledger;
mod machine;
mod nemesis;
mod network;
mod node;
mod objects;
mod operator;
mod platform;
mod recorder;
mod replica;
mod rng;
mod run;
pub mod runtime;
pub mod scripted;
mod second_cluster;
mod server_faults;
mod sidecars;
mod situations;
mod statistics;
mod story;
mod types;
mod undeletions;
mod vm_restarts;
mod watches;
mod world;

pub use appliance::{ApplianceKind, ApplianceModel, SimRouterOs};
pub use command::{SimArguments, check};
pub use recorder::Violation;
pub use run::{Flaw, Seed, SeedResult, run_seed, run_seed_with};
pub use sidecars::is_final;

/// How long one side of an overdue migration has to be stale before it is reaped. It is short, because
/// leaders are killed every few seconds. Runs with real processes use the same value.
pub const REAP_AFTER_SECONDS: u32 = 1;
