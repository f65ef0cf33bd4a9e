//! The errors of CSI requests to the node, and their gRPC codes.
//!
//! CSI 1.12, "Error Scheme" and the errors of each Node RPC. Invalid requests are refused earlier, by
//! `csi::parse`.

use std::path::{Path, PathBuf};

use linux::DeviceError;
use linux::tool::ToolError;
use thiserror::Error;
use tonic::{Code, Status};
use types::{Generation, VolumeId};

use crate::fabric::{DeviceId, FabricError};
use crate::gateway::GatewayError;
use crate::mounts::MountError;

#[derive(Debug, Error)]
pub(crate) enum NodeError {
    #[error("another operation on volume {volume} is running; try again when it has ended")]
    Busy { volume: VolumeId },
    #[error("the node plugin is stopping; try again")]
    Stopping,
    /// The operation's task panicked or was cancelled.
    #[error("the operation on volume {volume} was interrupted; try again")]
    Interrupted { volume: VolumeId },
    /// The volume is staged or published at this path with another capability.
    #[error(
        "volume {volume} is already at {} {existing}, not {wanted}; delete the pods that use it on this \
         node, then try again", path.display()
    )]
    Incompatible { volume: VolumeId, path: PathBuf, existing: String, wanted: String },
    #[error("volume {volume} is not at {}", path.display())]
    NotAtPath { volume: VolumeId, path: PathBuf },
    #[error("not permitted to connect volume {volume} with attachment generation {generation}: {reason}")]
    InvalidAttachment { volume: VolumeId, generation: Generation, reason: String },
    /// Something else has to change first; the reason names it.
    #[error("volume {volume}: {reason}")]
    Blocked { volume: VolumeId, reason: String },
    #[error(
        "volume {volume} is in use and stays connected: {}; it is disconnected when nothing uses it any more",
        holders.join(", ")
    )]
    InUse { volume: VolumeId, holders: Vec<String> },
    #[error("volume {volume} has {size_bytes} bytes on this node, more than the limit of {limit_bytes}")]
    TooLarge { volume: VolumeId, size_bytes: u64, limit_bytes: u64 },
    /// The node does not see the appliance's new size yet.
    #[error(
        "volume {volume} has {size_bytes} bytes on this node, and {required_bytes} are required; try again"
    )]
    NotGrownYet { volume: VolumeId, size_bytes: u64, required_bytes: u64 },
    /// Staging or publishing failed, and so did removing what it left, or reporting that to the controllers.
    #[error("{failure}; the cleanup after it failed too: {cleanup}; try again")]
    CleanupFailed { failure: Box<NodeError>, cleanup: Box<NodeError> },
    #[error(transparent)]
    Gateway(#[from] GatewayError),
    #[error(transparent)]
    Fabric(#[from] FabricError),
    #[error(transparent)]
    Mount(#[from] MountError),
}

impl NodeError {
    pub(crate) fn blocked(volume: &VolumeId, reason: impl Into<String>) -> Self {
        Self::Blocked { volume: volume.clone(), reason: reason.into() }
    }

    /// Another device is mounted where the volume should be.
    pub(crate) fn other_device(volume: &VolumeId, path: &Path, device: &DeviceId) -> Self {
        let path = path.display();
        let reason =
            format!("{path} has another device, {device}, mounted; unmount it by hand if nothing needs it");
        Self::blocked(volume, reason)
    }

    pub(crate) fn incompatible(volume: &VolumeId, path: &Path, existing: &str, wanted: &str) -> Self {
        Self::Incompatible {
            volume: volume.clone(),
            path: path.to_path_buf(),
            existing: existing.to_owned(),
            wanted: wanted.to_owned(),
        }
    }

    pub(crate) fn cleanup_failed(failure: impl Into<Self>, cleanup: impl Into<Self>) -> Self {
        Self::CleanupFailed { failure: Box::new(failure.into()), cleanup: Box::new(cleanup.into()) }
    }

    fn code(&self) -> Code {
        match self {
            Self::Busy { .. } => Code::Aborted,
            // How far the operation came is unknown, so kubelet has to retry.
            Self::Interrupted { .. } | Self::CleanupFailed { .. } => Code::Unavailable,
            Self::Stopping | Self::NotGrownYet { .. } => Code::Unavailable,
            Self::Incompatible { .. } => Code::AlreadyExists,
            Self::NotAtPath { .. } => Code::NotFound,
            Self::InvalidAttachment { .. } | Self::Blocked { .. } | Self::InUse { .. } => {
                Code::FailedPrecondition
            }
            Self::TooLarge { .. } => Code::OutOfRange,
            Self::Gateway(
                GatewayError::NoAnswer { .. }
                | GatewayError::RegisterAgain { .. }
                | GatewayError::OtherBoot { .. },
            ) => Code::Unavailable,
            Self::Gateway(GatewayError::Refused { .. } | GatewayError::RolledBack { .. }) => {
                Code::FailedPrecondition
            }
            // Unknown is never NOT_FOUND, so kubelet has to retry.
            Self::Fabric(FabricError::Unreachable { .. } | FabricError::Unknown { .. }) => Code::Unavailable,
            Self::Fabric(
                FabricError::StillConnected { .. }
                | FabricError::HoldersUnknown { .. }
                | FabricError::Refused { .. },
            ) => Code::FailedPrecondition,
            Self::Fabric(FabricError::Tool(ToolError::TimedOut { .. } | ToolError::StillRuns { .. })) => {
                Code::Unavailable
            }
            Self::Fabric(
                FabricError::ListFailed(_)
                | FabricError::Tool(ToolError::Start { .. } | ToolError::Failed { .. }),
            ) => Code::Internal,
            // A retry alone does not help, or not soon.
            Self::Mount(
                MountError::Foreign { .. }
                | MountError::Damaged { .. }
                | MountError::Refused { .. }
                | MountError::Device(DeviceError::Held { .. }),
            ) => Code::FailedPrecondition,
            // How far it came is unknown.
            Self::Mount(
                MountError::Device(DeviceError::TimedOut { .. })
                | MountError::Device(DeviceError::Tool(
                    ToolError::TimedOut { .. } | ToolError::StillRuns { .. },
                )),
            ) => Code::Unavailable,
            Self::Mount(
                MountError::Device(DeviceError::Tool(ToolError::Start { .. } | ToolError::Failed { .. }))
                | MountError::Device(DeviceError::Io { .. }),
            ) => Code::Internal,
        }
    }
}

impl From<NodeError> for Status {
    fn from(error: NodeError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}
