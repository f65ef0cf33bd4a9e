//! The requests of the Node service: CSI 1.12, "Node Service RPC".

use proto::csi::v1;
use types::{AccessType, VolumeId};

use super::controller::volume_id;
use super::{Capability, NodePath, RequestError, SizeRange};
use crate::context::{PublishContext, VolumeContext};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStage {
    pub volume: VolumeId,
    pub staging_path: NodePath,
    pub capability: Capability,
    pub publish: PublishContext,
    pub context: VolumeContext,
}

impl NodeStage {
    pub fn parse(request: &v1::NodeStageVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        let staging_path = NodePath::parse("staging_target_path", &request.staging_target_path)?;
        let capability = Capability::parse_required("volume_capability", request.volume_capability.as_ref())?;
        let publish = PublishContext::parse("publish_context", &request.publish_context, &volume)?;
        let context = VolumeContext::parse("volume_context", &request.volume_context, &volume)?;
        let stage = Self { volume, staging_path, capability, publish, context };
        if let AccessType::Mount { fs_type } = stage.access_type() {
            // Creation checks them, too, but an administrator can write a PersistentVolume by hand.
            stage.context.parameters.check_mkfs_options("volume_context", fs_type)?;
        }
        Ok(stage)
    }

    pub fn access_type(&self) -> AccessType {
        self.capability.access_type(self.publish.fs_type)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeUnstage {
    pub volume: VolumeId,
    pub staging_path: NodePath,
}

impl NodeUnstage {
    pub fn parse(request: &v1::NodeUnstageVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        Ok(Self {
            volume,
            staging_path: NodePath::parse("staging_target_path", &request.staging_target_path)?,
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePublish {
    pub volume: VolumeId,
    pub staging_path: NodePath,
    pub target_path: NodePath,
    pub capability: Capability,
    pub read_only: bool,
    pub publish: PublishContext,
    pub context: VolumeContext,
}

impl NodePublish {
    pub fn parse(request: &v1::NodePublishVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        let target_path = NodePath::parse("target_path", &request.target_path)?;
        let capability = Capability::parse_required("volume_capability", request.volume_capability.as_ref())?;
        let staging_path = NodePath::parse("staging_target_path", &request.staging_target_path)?;
        let publish = PublishContext::parse("publish_context", &request.publish_context, &volume)?;
        let context = VolumeContext::parse("volume_context", &request.volume_context, &volume)?;
        let read_only = request.readonly;
        let publish = Self { volume, staging_path, target_path, capability, read_only, publish, context };
        if let AccessType::Mount { fs_type } = publish.access_type() {
            // This request stages the volume again if it has lost its device.
            publish.context.parameters.check_mkfs_options("volume_context", fs_type)?;
        }
        Ok(publish)
    }

    pub fn access_type(&self) -> AccessType {
        self.capability.access_type(self.publish.fs_type)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeUnpublish {
    pub volume: VolumeId,
    pub target_path: NodePath,
}

impl NodeUnpublish {
    pub fn parse(request: &v1::NodeUnpublishVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        Ok(Self { volume, target_path: NodePath::parse("target_path", &request.target_path)? })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStats {
    pub volume: VolumeId,
    /// A target path or the staging path.
    pub volume_path: NodePath,
    pub staging_path: Option<NodePath>,
}

impl NodeStats {
    pub fn parse(request: &v1::NodeGetVolumeStatsRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        let staging_path = NodePath::parse_optional("staging_target_path", &request.staging_target_path)?;
        let volume_path = NodePath::parse_existing("volume_path", &request.volume_path)?;
        Ok(Self { volume, volume_path, staging_path })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeExpand {
    pub volume: VolumeId,
    /// A target path or the staging path.
    pub volume_path: NodePath,
    pub staging_path: Option<NodePath>,
    /// `None` means the size of the device.
    pub size: Option<SizeRange>,
    pub capability: Option<Capability>,
}

impl NodeExpand {
    pub fn parse(request: &v1::NodeExpandVolumeRequest) -> Result<Self, RequestError> {
        let volume = volume_id(&request.volume_id)?;
        let size = match &request.capacity_range {
            None => None,
            Some(range) if range.required_bytes == 0 && range.limit_bytes == 0 => None,
            Some(range) => Some(SizeRange::to_expand("capacity_range", Some(range))?),
        };
        let capability = Capability::parse_optional("volume_capability", request.volume_capability.as_ref())?;
        let staging_path = NodePath::parse_optional("staging_target_path", &request.staging_target_path)?;
        let volume_path = NodePath::parse_existing("volume_path", &request.volume_path)?;
        Ok(Self { volume, volume_path, staging_path, size, capability })
    }
}
