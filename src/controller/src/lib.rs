//! The controller: a replica of the ledger and the CSI Controller service. The leader also runs the executor,
//! which changes the appliance, and the sessions of the node plugins.
//!
//! Both are in [`Core`], which the simulator runs too. [`run`] adds the servers, the operators' services and the
//! ledger's backups. At shutdown, [`run`] transfers leadership before it stops serving. A fatal storage error ends the process.

pub mod command;
mod config;
mod core;
mod csi_service;
mod deadline;
mod health;
mod kubernetes;
mod leading;
mod metrics;
mod migrations;
mod nodes;
mod operator;
mod pair;
mod pools;
mod ports;
mod restore;
mod run;
mod status_page;
pub mod uninstall;

pub use crate::core::Core;
pub use config::{
    ControllerConfig, HotplugConfig, KubernetesConfig, LedgerBackupsConfig, LimitsConfig, NamedAppliance,
    OrphansConfig, Peer, RecoveryConfig, RecoveryMode, Tls, VolumeDefaults,
};
pub use csi_service::{ControllerService, MAX_VOLUMES};
pub use kubernetes::observe::Observe;
pub use leading::Panicked;
pub use leading::hand_over::hand_over;
pub use nodes::callers::AdmittedNode;
pub use nodes::gateway::Gateway;
pub use nodes::sessions::{LeaderService, Reports, SessionStream};
pub use pools::ownership::{Member, Standing};
#[doc(hidden)]
pub use restore::rehearse_backup;
pub use run::{RunError, run};
