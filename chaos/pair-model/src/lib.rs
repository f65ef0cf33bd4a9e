//! The simulator's mirrored pair of servers (`chaos/README.md`, A mirrored pair). The servers run the shipped code above the
//! traits of [`storage_server::pair::Server`]. DRBD, the disks, their networks and a writing node are models. The controllers are
//! outside, behind [`Cluster`].

mod bare_arbiter;
mod blocks;
mod cluster;
mod drbd;
mod drbdsetup;
mod faults;
mod files;
mod generations;
mod link;
mod machine;
mod network;
mod node;
mod operator;
mod programs;
mod rng;
mod run;
mod server;
#[cfg(test)]
mod tests;
mod threads;
mod verification;
mod world;
mod writes;

pub use cluster::{Cluster, Input, Output, ServerState, TICK, name_of, run_in, situations};
pub use faults::Pace;
pub use world::Violation;
