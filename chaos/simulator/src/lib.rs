//! Simulates a cluster in one thread and in simulated time. A seed reproduces its run exactly.
//!
//! It runs the shipped replica (`src/replica` with openraft), the ledger, and the cores of the executor, the
//! sessions and the reaper. The async runtime, clocks, network, disks, appliance, nodes and Kubernetes are
//! simulated. The async loops of `src/controller` and the node plugin are written again here.
//!
//! Not covered: membership changes by an operator, TLS and file systems.

// The nested futures of a simulation exceed the default limit.
#![recursion_limit = "256"]

mod appliance;
mod background;
mod client;
mod clones;
mod command;
mod copies;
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
mod situations;
mod statistics;
mod types;
mod vm_restarts;
mod world;

pub use appliance::ApplianceKind;
pub use command::{SimArguments, check, listed_seeds};
pub use recorder::Violation;
pub use run::{Flaw, Seed, SeedResult, run_seed, run_seed_with};

/// How long one side of an overdue migration has to be stale before it is reaped. It is short, because
/// leaders are killed every few seconds. Runs with real processes use the same value.
pub const REAP_AFTER_SECONDS: u32 = 1;
