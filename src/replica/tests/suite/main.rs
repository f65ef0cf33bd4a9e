//! Tests of replicas that communicate over sockets with TLS, in one process. Each has its own runtime, which
//! is shut down to simulate a crash.

// clippy allows unwrap only in test functions, not in their helpers.
#![allow(clippy::unwrap_used)]

mod cluster;
mod deadlines;
mod delayed_commands;
mod fast_election;
mod foreign_disks;
mod hand_over;
mod harness;
mod lost_disks;
mod membership;
mod rotation;
mod security;
mod time;
