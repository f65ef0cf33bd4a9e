//! Parses requests into validated types: CSI 1.12, "Size Limits" and the required fields of each RPC.
//!
//! Every string of a request is checked here, including those that the driver does not use. An error names
//! its field as in `csi.proto`, with indices and keys in brackets. Only secrets are neither read nor checked
//! nor logged: the driver needs none.

mod address;
mod block_list;
mod capability;
mod capacity;
mod controller;
mod field;
mod io_limits;
mod mount_flag;
mod node;
mod node_path;
mod parameters;
mod pools;
mod snapshots;
mod volume_name;

use thiserror::Error;

pub use address::host_address;
pub use block_list::BlockList;
pub use capability::{Access, Capability};
pub use capacity::{DEFAULT_VOLUME_BYTES, SizeRange};
pub use controller::{
    ControllerExpand, ControllerGet, ControllerModify, ControllerPublish, ControllerUnpublish, CreateVolume,
    DeleteVolume, GetCapacity, ListVolumes, Page, ValidateCapabilities, list_token,
};
pub(crate) use field::{check_ignored_value, check_key, flag, id, number};
pub use mount_flag::{MAX_MOUNT_FLAGS, MountFlag};
pub use node::{NodeExpand, NodePublish, NodeStage, NodeStats, NodeUnpublish, NodeUnstage};
pub use node_path::NodePath;
pub(crate) use parameters::keys as parameter_keys;
pub use parameters::{ClassDefaults, ClassParameters};
pub use pools::{Pools, is_label_text};
pub use snapshots::{CreateSnapshot, GroupReference, ListSnapshots, snapshot_id};

/// Why a request is refused. `crate::status` has the gRPC codes.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RequestError {
    /// A field is missing, malformed, or requests something that the driver does not support.
    #[error("{field}: {problem}")]
    Invalid { field: String, problem: String },
    /// No volume can have this size or offset.
    #[error("{field}: {problem}")]
    OutOfRange { field: String, problem: String },
    /// No volume can be at this path.
    #[error("{field}: {problem}")]
    NotFound { field: String, problem: String },
    /// The appliance is not reachable from the required topologies.
    #[error("{field}: {problem}")]
    WrongTopology { field: String, problem: String },
    #[error("{field}: is not a page token of this driver; start again with the first page")]
    InvalidToken { field: String },
}

impl RequestError {
    pub(crate) fn invalid(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Invalid { field: field.into(), problem: problem.into() }
    }

    pub(crate) fn required(field: impl Into<String>) -> Self {
        Self::invalid(field, "is required")
    }
}
