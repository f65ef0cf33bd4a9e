//! The node plugin: connects, mounts and disconnects volumes on one node, and serves CSI's Node service to
//! kubelet.
//!
//! It keeps no state of volumes: connections and mounts are read from the system whenever they matter. It stages a
//! volume only after the controllers have confirmed the attachment, and reports each disconnect to them.
//! Without their answer a call fails with UNAVAILABLE, and kubelet retries.

pub mod command;
mod config;
mod fabric;
#[cfg(feature = "fake")]
mod fake_machine;
mod gateway;
mod host;
mod in_use;
mod kubelet;
mod limits;
mod monitoring;
mod mounts;
mod plugin;
mod reconcile;
mod run;
mod service;
mod session;

pub use config::{Deadlines, FabricConfig, NodeConfig, TlsFiles};
pub use fabric::storage_ports::{Network, StoragePort, StoragePorts};
pub use gateway::channel::{ChannelError, connect_lazily};
pub use host::HostSettings;
#[doc(hidden)]
pub use mounts::count_mounts;
pub use run::{RunError, run};
pub use service::steps::Step;

/// For the simulator, which runs the [`Plugin`](machine::Plugin) on a model of a machine.
pub mod machine {
    pub use linux::DeviceError;
    pub use linux::tool::ToolError;

    pub use crate::fabric::{
        Connect, Connection, Connections, Device, DeviceId, ExportConnection, Fabric, FabricError, Observed,
    };
    pub use crate::gateway::identity::NodeIdentity;
    pub use crate::in_use::IncompleteCheck;
    pub use crate::kubelet::files::KubeletFiles;
    pub use crate::monitoring::volume_io::{IoByVolume, VolumeIo};
    pub use crate::mounts::{
        BindOptions, BlockTarget, Capacity, Content, Hold, MountEntry, MountError, MountOptions, Mounts,
        Usage,
    };
    pub use crate::plugin::{Machine, Plugin};
    pub use crate::reconcile::KubeletPaths;
    pub use crate::service::NodeService;
}
