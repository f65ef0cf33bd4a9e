//! The program `rds-csi` as a library, so that tests can use its parts.
//!
//! - `controller`, `node`, `hand-over`: the CSI driver ([`services`])
//! - `certificates`: the certificates of a deployment ([`cluster_certificates`])
//! - `storage-server`: a Linux machine as the appliance
//! - `ctl`: the operator's tool ([`ctl`])
//! - `simulator`, `dev`, `bench`: development, with the feature `development`

mod arguments;
#[cfg(feature = "development")]
pub mod bench;
pub mod certificates;
mod choice;
pub mod cluster_certificates;
pub mod ctl;
#[cfg(feature = "development")]
pub mod dev;
mod failure;
#[cfg(feature = "development")]
pub mod http;
pub mod logging;
mod open_files;
mod output;
mod program;
mod server;
pub mod services;
mod settings;
mod table;
pub mod termination;

pub use arguments::{Arguments, Program};
pub use failure::Failure;
