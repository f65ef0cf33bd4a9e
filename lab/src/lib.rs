//! Clusters on one machine, for trying, measuring and testing the driver. The container image has none of this.
//!
//! - [`dev`]: a cluster of real processes, and its scenarios
//! - [`mod@bench`]: measurements of such a cluster
//! - [`simulator`]: the simulated RouterOS as a process

pub mod bench;
pub mod dev;
pub mod freshness;
pub mod http;
pub mod simulator;
