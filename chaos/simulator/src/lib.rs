//! Simulates a cluster in one thread and in simulated time. A seed reproduces its run exactly.
//!
//! It runs the shipped replica with openraft, the ledger, the controller's core, the Linux server's pool with its client, the members of
//! a pair, and the node plugin. Time, the network, disks, the kernels, DRBD, RouterOS and Kubernetes are models (`chaos/README.md`).

// The nested futures of a simulation exceed the default limit.
#![recursion_limit = "256"]

mod appliance;
mod clients;
mod command;
pub mod exposures;
mod focus;
pub mod kubernetes;
mod nemesis;
mod network;
mod node;
mod recorder;
mod replica;
mod rng;
mod run;
pub mod runtime;
pub mod scripted;
mod world;

pub use appliance::{ApplianceKind, ApplianceModel, SimRouterOs};
pub use clients::sidecars::is_final;
pub use command::{SimArguments, check};
pub use recorder::Violation;
pub use run::{Flaw, Seed, SeedResult, run_seed, run_seed_with};

/// How long one side of an overdue migration has to be stale before it is reaped. It is short, because
/// leaders are killed every few seconds. Runs with real processes use the same value.
pub const REAP_AFTER_SECONDS: u32 = 1;
