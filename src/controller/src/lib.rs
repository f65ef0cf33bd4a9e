//! The controller: a replica of the ledger and the CSI Controller service. The leader also runs the executor,
//! which changes the appliance, and the sessions of the node plugins.
//!
//! Both are in [`Core`], which the simulator runs too. [`run`] adds the servers, the operators' services and the
//! ledger's backups. At shutdown, [`run`] transfers leadership before it stops serving. A fatal storage error ends the process.

mod admission;
mod appliance;
mod appliances;
mod comparison;
mod config;
mod core;
mod dead_nodes;
mod deadline;
mod event_poster;
mod evidence;
mod executor;
mod export_check;
mod hand_over;
mod health;
mod hotplug;
mod http;
mod kubernetes;
mod leading;
mod metrics;
mod migration_results;
mod node_callers;
mod node_gateway;
mod node_keys;
mod observe;
mod operator;
mod operator_messages;
mod orphans;
mod ownership;
mod pair;
mod port;
mod problems;
mod reaper;
mod recovery;
mod run;
mod service;
mod sessions;
mod status_page;
mod view;

pub use crate::core::Core;
pub use config::{
    ControllerConfig, HotplugConfig, KubernetesConfig, LedgerBackupsConfig, LimitsConfig, NamedAppliance,
    OrphansConfig, Peer, RecoveryConfig, RecoveryMode, Tls, VolumeDefaults,
};
pub use csi::parse::host_address;
pub use hand_over::hand_over;
pub use leading::Panicked;
pub use node_callers::AdmittedNode;
pub use node_gateway::Gateway;
pub use observe::Observe;
pub use ownership::{Member, Standing};
#[doc(hidden)]
pub use recovery::rehearse_backup;
pub use run::{RunError, run};
pub use service::{ControllerService, MAX_VOLUMES};
pub use sessions::{LeaderService, Reports, SessionStream};
