//! A mirrored pair of servers in simulated time (`chaos/README.md`, A mirrored pair). The members, the arbiter and the ledger
//! are the shipped code. DRBD, the disks, the network, Raft and the node are models.

mod blocks;
mod controllers;
mod drbd;
mod embedded;
mod faults;
mod generations;
mod ledger;
mod link;
mod machine;
mod network;
mod node;
mod operator;
mod rng;
mod search;
mod server;
mod statistics;
#[cfg(test)]
mod tests;
mod world;
mod writes;

pub use embedded::{Cluster, Input, Output, ServerState, TICK, run_in};
pub use search::search;
pub use statistics::Statistics;
pub use world::{Outcome, Violation, run};
