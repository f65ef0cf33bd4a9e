//! The commands of the driver, with their flags, settings files and output.
//!
//! - `controller`, `node`, `hand-over`: the CSI driver ([`services`])
//! - `certificates`: the certificates of a deployment ([`cluster_certificates`])
//! - `storage-server`: a Linux machine as the appliance ([`server`])
//! - `ctl`: the operator's tool ([`ctl`])
//! - `validate`: only checks settings ([`validate`])

pub mod certificates;
pub mod choice;
pub mod cluster_certificates;
pub mod ctl;
mod failure;
pub mod logging;
pub mod open_files;
pub mod output;
pub mod server;
pub mod services;
pub mod settings;
pub mod table;
pub mod termination;
pub mod validate;

pub use failure::Failure;
