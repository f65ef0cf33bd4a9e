//! The node plugin: connects, mounts and disconnects volumes on one node, and serves CSI's Node service to
//! kubelet.
//!
//! It keeps no state of volumes: connections and mounts are read from the system whenever they matter. It stages a
//! volume only after the controllers have confirmed the attachment, and reports each disconnect to them.
//! Without their answer a call fails with UNAVAILABLE, and kubelet retries.

mod block_targets;
mod channel;
pub mod command;
mod condition;
mod config;
mod credentials;
mod expand;
mod exports;
mod fabric;
#[cfg(feature = "fake")]
mod fake_machine;
mod gateway;
mod http;
mod identity;
mod in_use;
mod io_limits;
mod io_max;
mod kubelet_files;
mod labels;
mod metrics;
mod mounts;
mod operations;
mod outcome;
mod ownership;
mod plugin;
mod pod_processes;
mod progress;
mod publish;
mod reconcile;
mod required_tools;
mod run;
mod service;
mod session;
mod stage;
mod stale;
mod stats;
mod steps;
mod storage_ports;
mod sysfs;
mod trim;
mod undo;
mod volume_io;
mod volume_limit;
mod volumes;

pub use channel::{ChannelError, connect_lazily};
pub use config::{Deadlines, FabricConfig, NodeConfig, TlsFiles};
#[doc(hidden)]
pub use mounts::count_mounts;
pub use run::{RunError, run};
pub use steps::Step;
pub use storage_ports::{Network, StoragePort, StoragePorts};

/// For the simulator, which runs the [`Plugin`](machine::Plugin) on a model of a machine.
pub mod machine {
    pub use linux::DeviceError;
    pub use linux::tool::ToolError;

    pub use crate::fabric::{
        Connect, Connection, Connections, Device, DeviceId, ExportConnection, Fabric, FabricError, Observed,
    };
    pub use crate::identity::NodeIdentity;
    pub use crate::in_use::IncompleteCheck;
    pub use crate::kubelet_files::KubeletFiles;
    pub use crate::mounts::{
        BindOptions, BlockTarget, Capacity, Content, Hold, MountEntry, MountError, MountOptions, Mounts,
        Usage,
    };
    pub use crate::plugin::{Machine, Plugin};
    pub use crate::reconcile::KubeletPaths;
    pub use crate::service::NodeService;
    pub use crate::volume_io::{IoByVolume, VolumeIo};
}
