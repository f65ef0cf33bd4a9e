//! CSI requests as sidecars and kubelet send them for a VM's disk, which is an RWX block volume.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use proto::csi::v1::volume_capability::access_mode::Mode;
use proto::csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume};
use proto::csi::v1::{
    CapacityRange, ControllerPublishVolumeRequest, ControllerUnpublishVolumeRequest, CreateVolumeRequest,
    DeleteVolumeRequest, NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnstageVolumeRequest, VolumeCapability,
};
use tonic::Request;

/// A volume context or a publish context.
pub type Context = BTreeMap<String, String>;

/// A request with a timeout for client and server.
pub fn with_timeout<T>(limit: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

pub fn rwx_block() -> VolumeCapability {
    VolumeCapability {
        access_mode: Some(AccessMode { mode: Mode::MultiNodeMultiWriter as i32 }),
        access_type: Some(AccessType::Block(BlockVolume {})),
    }
}

pub fn create(name: &str, size_bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes: size_bytes, limit_bytes: 0 }),
        volume_capabilities: vec![rwx_block()],
        ..CreateVolumeRequest::default()
    }
}

pub fn delete(volume: &str) -> DeleteVolumeRequest {
    DeleteVolumeRequest { volume_id: volume.to_owned(), ..DeleteVolumeRequest::default() }
}

pub fn publish(volume: &str, node: &str, volume_context: &Context) -> ControllerPublishVolumeRequest {
    ControllerPublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        volume_capability: Some(rwx_block()),
        volume_context: volume_context.clone(),
        ..ControllerPublishVolumeRequest::default()
    }
}

pub fn unpublish(volume: &str, node: &str) -> ControllerUnpublishVolumeRequest {
    ControllerUnpublishVolumeRequest {
        volume_id: volume.to_owned(),
        node_id: node.to_owned(),
        ..ControllerUnpublishVolumeRequest::default()
    }
}

pub fn stage(
    volume: &str,
    staging: &Path,
    publish_context: &Context,
    volume_context: &Context,
) -> NodeStageVolumeRequest {
    NodeStageVolumeRequest {
        volume_id: volume.to_owned(),
        publish_context: publish_context.clone(),
        staging_target_path: staging.display().to_string(),
        volume_capability: Some(rwx_block()),
        volume_context: volume_context.clone(),
        ..NodeStageVolumeRequest::default()
    }
}

pub fn node_publish(
    volume: &str,
    staging: &Path,
    target: &Path,
    publish_context: &Context,
    volume_context: &Context,
) -> NodePublishVolumeRequest {
    NodePublishVolumeRequest {
        volume_id: volume.to_owned(),
        publish_context: publish_context.clone(),
        staging_target_path: staging.display().to_string(),
        target_path: target.display().to_string(),
        volume_capability: Some(rwx_block()),
        volume_context: volume_context.clone(),
        ..NodePublishVolumeRequest::default()
    }
}

pub fn node_unpublish(volume: &str, target: &Path) -> NodeUnpublishVolumeRequest {
    NodeUnpublishVolumeRequest { volume_id: volume.to_owned(), target_path: target.display().to_string() }
}

pub fn unstage(volume: &str, staging: &Path) -> NodeUnstageVolumeRequest {
    NodeUnstageVolumeRequest {
        volume_id: volume.to_owned(),
        staging_target_path: staging.display().to_string(),
    }
}
