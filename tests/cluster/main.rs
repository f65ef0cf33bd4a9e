//! End-to-end tests with a cluster of real processes: they use its sockets and signals, and the simulated
//! appliance's state.
//!
//! Each test has its own cluster with the fake fabric. Those that mount something need root.

mod bench;
mod installation;
mod monitoring;
mod nodes;
mod pools;
mod program;
mod raft;
mod restore;
mod security;
mod vms;
mod volumes;
