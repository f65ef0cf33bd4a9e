//! Shared code of the end-to-end tests, which are in the directories beside this one.
//!
//! - [`Lab`]: a cluster of real processes for one test
//! - [`requests`]: retries of the calls of `csi_client`, and checks of their answers
//! - [`callers`]: load that checks its acknowledgements
//! - [`ConnectedVolume`](connected::ConnectedVolume): a volume that is staged on a node
//! - [`ctl`]: runs `rds-csi ctl`
//! - [`appliance`]: the state of the simulated appliance, compared with the ledger
//! - [`kubernetes`]: a simulated API server and its objects
//! - [`sanity`]: runs csi-sanity and checks its report
//! - [`tools`]: paths of the programs under test
//! - [`vm`]: virtual machines that run the driver

pub mod appliance;
pub mod callers;
pub mod connected;
pub mod ctl;
pub mod kubernetes;
mod lab;
mod lost_ledger;
pub mod requests;
pub mod sanity;
pub mod server;
pub mod tools;
pub mod vm;

pub use lab::{Lab, SERVER_NAME, tls_channel};
pub use lost_ledger::lose_everything;
