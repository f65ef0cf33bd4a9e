//! The CSI Node service: CSI 1.12, "Node Service RPC".

pub(crate) mod block_targets;
pub(crate) mod condition;
pub(crate) mod expand;
pub(crate) mod exports;
pub(crate) mod operations;
pub(crate) mod outcome;
pub(crate) mod ownership;
pub(crate) mod publish;
pub(crate) mod stage;
pub(crate) mod stale;
pub(crate) mod stats;
pub(crate) mod steps;
pub(crate) mod undo;
pub(crate) mod volumes;

use std::sync::Arc;
use std::time::Duration;

use csi::Topology;
use csi::parse::{NodeExpand, NodePublish, NodeStage, NodeStats, NodeUnpublish, NodeUnstage};
use proto::csi::v1;
use proto::csi::v1::node_server::Node;
use proto::csi::v1::node_service_capability::{Rpc, Type, rpc};
use proto::csi::v1::volume_usage::Unit;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::gateway::labels::NodeLabels;
use crate::mounts::Capacity;
use crate::service::condition::Condition;
use crate::service::operations::Operations;
use crate::service::stats::VolumeUsage;
use crate::service::volumes::NodeVolumes;

const CAPABILITIES: [rpc::Type; 5] = [
    rpc::Type::StageUnstageVolume,
    rpc::Type::GetVolumeStats,
    rpc::Type::ExpandVolume,
    rpc::Type::VolumeCondition,
    rpc::Type::SingleNodeMultiWriter,
];
/// How long before the caller's deadline the call returns an error with the reason, in ms.
const ANSWER_MARGIN_MS: u64 = 200;

pub struct NodeService {
    pub(crate) volumes: NodeVolumes,
    pub(crate) operations: Arc<Operations>,
    /// Time limit for the controllers' answers if the caller has no earlier deadline.
    pub(crate) controllers_limit: Duration,
    pub(crate) topology: Topology,
    /// The labels that take the place of `topology`.
    pub(crate) labels: Option<NodeLabels>,
}

impl NodeService {
    async fn topology(&self, until: Instant) -> Result<Option<v1::Topology>, Status> {
        let Some(labels) = &self.labels else { return Ok(self.topology.to_proto()) };
        let segments = labels.read(&self.volumes.gateway, until).await?;
        Ok(Some(v1::Topology { segments }))
    }

    /// The deadline for the controllers' answers.
    fn until(&self, metadata: &MetadataMap) -> Instant {
        let margin = Duration::from_millis(ANSWER_MARGIN_MS);
        let caller = csi::caller_timeout(metadata).map(|limit| limit.saturating_sub(margin));
        tasks::now() + caller.map_or(self.controllers_limit, |limit| limit.min(self.controllers_limit))
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_stage_volume(
        &self,
        request: Request<v1::NodeStageVolumeRequest>,
    ) -> Result<Response<v1::NodeStageVolumeResponse>, Status> {
        let until = self.until(request.metadata());
        let stage = NodeStage::parse(request.get_ref())?;
        stage.capability.check_mount_flags("volume_capability", stage.publish.fs_type)?;
        let (volumes, volume) = (self.volumes.clone(), stage.volume.clone());
        self.operations.run("stage", &volume, async move { volumes.stage(stage, until).await }).await?;
        Ok(Response::new(v1::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<v1::NodeUnstageVolumeRequest>,
    ) -> Result<Response<v1::NodeUnstageVolumeResponse>, Status> {
        let until = self.until(request.metadata());
        let unstage = NodeUnstage::parse(request.get_ref())?;
        let (volumes, volume) = (self.volumes.clone(), unstage.volume.clone());
        self.operations.run("unstage", &volume, async move { volumes.unstage(unstage, until).await }).await?;
        Ok(Response::new(v1::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<v1::NodePublishVolumeRequest>,
    ) -> Result<Response<v1::NodePublishVolumeResponse>, Status> {
        let until = self.until(request.metadata());
        let publish = NodePublish::parse(request.get_ref())?;
        publish.capability.check_mount_flags("volume_capability", publish.publish.fs_type)?;
        let (volumes, volume) = (self.volumes.clone(), publish.volume.clone());
        self.operations.run("publish", &volume, async move { volumes.publish(publish, until).await }).await?;
        Ok(Response::new(v1::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<v1::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<v1::NodeUnpublishVolumeResponse>, Status> {
        let unpublish = NodeUnpublish::parse(request.get_ref())?;
        let (volumes, volume) = (self.volumes.clone(), unpublish.volume.clone());
        self.operations.run("unpublish", &volume, async move { volumes.unpublish(unpublish).await }).await?;
        Ok(Response::new(v1::NodeUnpublishVolumeResponse {}))
    }

    /// Read-only, so it does not take the volume's operation lock: kubelet calls it while other operations
    /// run.
    async fn node_get_volume_stats(
        &self,
        request: Request<v1::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<v1::NodeGetVolumeStatsResponse>, Status> {
        let stats = self.volumes.stats(NodeStats::parse(request.get_ref())?).await?;
        let usage = match stats.usage {
            // kubelet ignores the condition if there is no usage at all.
            None => vec![v1::VolumeUsage { unit: Unit::Bytes.into(), ..Default::default() }],
            Some(VolumeUsage::FileSystem(usage)) => {
                vec![usage_in(usage.bytes, Unit::Bytes), usage_in(usage.inodes, Unit::Inodes)]
            }
            Some(VolumeUsage::Block { size_bytes }) => {
                let total = clamp(size_bytes);
                vec![v1::VolumeUsage { total, unit: Unit::Bytes.into(), ..Default::default() }]
            }
        };
        let Condition { abnormal, message } = stats.condition;
        let volume_condition = Some(v1::VolumeCondition { abnormal, message });
        Ok(Response::new(v1::NodeGetVolumeStatsResponse { usage, volume_condition }))
    }

    async fn node_expand_volume(
        &self,
        request: Request<v1::NodeExpandVolumeRequest>,
    ) -> Result<Response<v1::NodeExpandVolumeResponse>, Status> {
        let expand = NodeExpand::parse(request.get_ref())?;
        let (volumes, volume) = (self.volumes.clone(), expand.volume.clone());
        let size_bytes =
            self.operations.run("expand", &volume, async move { volumes.expand(expand).await }).await?;
        Ok(Response::new(v1::NodeExpandVolumeResponse { capacity_bytes: clamp(size_bytes) }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<v1::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<v1::NodeGetCapabilitiesResponse>, Status> {
        let capability = |kind: rpc::Type| v1::NodeServiceCapability {
            r#type: Some(Type::Rpc(Rpc { r#type: kind.into() })),
        };
        let capabilities = CAPABILITIES.map(capability).into();
        Ok(Response::new(v1::NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(
        &self,
        request: Request<v1::NodeGetInfoRequest>,
    ) -> Result<Response<v1::NodeGetInfoResponse>, Status> {
        let identity = &self.volumes.identity;
        Ok(Response::new(v1::NodeGetInfoResponse {
            node_id: identity.node.to_string(),
            max_volumes_per_node: i64::from(identity.max_volumes),
            accessible_topology: self.topology(self.until(request.metadata())).await?,
        }))
    }
}

fn usage_in(usage: Capacity, unit: Unit) -> v1::VolumeUsage {
    v1::VolumeUsage {
        total: clamp(usage.total),
        used: clamp(usage.used),
        available: clamp(usage.available),
        unit: unit.into(),
    }
}

/// CSI uses `int64` for sizes.
fn clamp(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
