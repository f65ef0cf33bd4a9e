//! The controller: a replica of the ledger and the CSI Controller service. The leader also runs the executor,
//! which changes the appliance, and the sessions of the node plugins.
//!
//! At shutdown, [`run`] transfers leadership before it stops serving. A fatal storage error ends the process.

mod appliance;
mod comparison;
mod config;
mod deadline;
mod event_poster;
mod evidence;
mod executor;
mod export_check;
mod hand_over;
mod hotplug;
mod http;
mod kubernetes;
mod metrics;
mod node_callers;
mod node_gateway;
mod node_keys;
mod operator;
mod operator_messages;
mod orphans;
mod ownership;
mod port;
mod problems;
mod reaper;
mod recovery;
mod run;
mod service;
mod sessions;
mod status_page;

/// The parts of the leader that decide without IO or a clock, for the simulator of the chaos suite.
#[doc(hidden)]
pub mod cores {
    pub mod comparison {
        pub use crate::comparison::{Differences, Repair, after_failure, compare, compare_and_repair};
        pub use crate::ownership::{Member, Standing};
    }
    pub mod executor {
        pub use crate::executor::{Action, Effect, Event, Executor, Key, Outcome, StepRunner, key_of};
    }
    pub mod reaper {
        pub use crate::reaper::{
            About, Answer, Effect, Event, Evidence, KubeVirt, NodeStatus, Reaper, Report, Side, View,
        };
    }
    pub mod sessions {
        pub use crate::sessions::core::{Effect, Event, NOT_ATTACHED, Note, Refused, SessionId, Sessions};
        pub use crate::sessions::{ConnectionState, NotReplaced, Observation, Report, Usage};
    }
}

pub use config::{
    ControllerConfig, HotplugConfig, KubernetesConfig, LimitsConfig, OrphansConfig, Peer, Tls, VolumeDefaults,
};
pub use hand_over::hand_over;
pub use run::{RunError, run};
pub use service::MAX_VOLUMES;
