//! Simulates a cluster in one thread and in simulated time. A seed reproduces its run exactly.
//!
//! It runs the shipped replica (`src/replica` with openraft), the ledger, and the shipped controller's core. The async
//! runtime, clocks, network, disks, appliances, sidecars, nodes with their plugins, and Kubernetes are simulated.
//!
//! Not covered: operators' requests, the search for orphans, TLS and file systems.

// The nested futures of a simulation exceed the default limit.
#![recursion_limit = "256"]

mod appliance;
mod background;
mod client;
mod clones;
mod command;
mod copies;
mod dead_nodes;
mod directories;
mod disk;
mod faults;
mod hosts;
pub mod kubernetes;
mod machine;
mod nemesis;
mod network;
mod node;
mod platform;
mod plugin;
mod recorder;
mod replica;
mod rng;
mod run;
pub mod runtime;
mod second_cluster;
mod server_faults;
mod sidecars;
mod situations;
mod statistics;
mod story;
mod streams;
mod types;
mod vm_restarts;
mod watches;
mod world;

pub use appliance::ApplianceKind;
pub use command::{SimArguments, check, listed_seeds};
pub use recorder::Violation;
pub use run::{Flaw, Seed, SeedResult, run_seed, run_seed_with};
pub use sidecars::is_final;

/// How long one side of an overdue migration has to be stale before it is reaped. It is short, because
/// leaders are killed every few seconds. Runs with real processes use the same value.
pub const REAP_AFTER_SECONDS: u32 = 1;
