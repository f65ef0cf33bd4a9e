//! The calls of the provisioner, the attacher, the resizer and the snapshotter.

use std::time::Duration;

use proto::Channel;
use proto::csi::v1::controller_client::ControllerClient;
use proto::csi::v1::group_controller_client::GroupControllerClient;
use proto::csi::v1::identity_client::IdentityClient;
use proto::csi::v1::node_client::NodeClient;
use proto::csi::v1::{self, Snapshot, VolumeCapability, VolumeGroupSnapshot};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status};

use crate::requests::{Context, Volume, at_least, context};

/// The sidecars use 15 s.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

pub type Connection = InterceptedService<Channel, Timeout>;

/// Gives each request a timeout for client and server.
#[derive(Debug, Clone, Copy)]
pub struct Timeout(Duration);

impl Interceptor for Timeout {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.set_timeout(self.0);
        Ok(request)
    }
}

/// The CSI services of one controller or node plugin. A call without a method here goes through the client of its service.
#[derive(Debug, Clone)]
pub struct Csi {
    channel: Channel,
    timeout: Timeout,
}

impl Csi {
    pub fn new(channel: impl Into<Channel>) -> Self {
        Self { channel: channel.into(), timeout: Timeout(DEFAULT_TIMEOUT) }
    }

    /// The same connection, with another timeout for each call.
    #[must_use]
    pub fn within(&self, timeout: Duration) -> Self {
        Self { channel: self.channel.clone(), timeout: Timeout(timeout) }
    }

    pub fn identity(&self) -> IdentityClient<Connection> {
        IdentityClient::with_interceptor(self.channel.clone(), self.timeout)
    }

    pub fn controller(&self) -> ControllerClient<Connection> {
        ControllerClient::with_interceptor(self.channel.clone(), self.timeout)
    }

    pub fn group_controller(&self) -> GroupControllerClient<Connection> {
        GroupControllerClient::with_interceptor(self.channel.clone(), self.timeout)
    }

    pub fn node(&self) -> NodeClient<Connection> {
        NodeClient::with_interceptor(self.channel.clone(), self.timeout)
    }

    pub async fn probe(&self) -> Result<(), Status> {
        self.identity().probe(v1::ProbeRequest {}).await.map(drop)
    }

    pub async fn create(&self, request: v1::CreateVolumeRequest) -> Result<v1::Volume, Status> {
        required(self.controller().create_volume(request).await?.into_inner().volume, "volume")
    }

    pub async fn delete(&self, id: &str) -> Result<(), Status> {
        let request = v1::DeleteVolumeRequest { volume_id: id.to_owned(), ..Default::default() };
        self.controller().delete_volume(request).await.map(drop)
    }

    /// Publishes an RWX block volume without its volume context.
    pub async fn publish(&self, id: &str, node: &str) -> Result<Context, Status> {
        self.publish_with(&Volume::rwx_block(id), node).await
    }

    /// Returns the publish context.
    pub async fn publish_with(&self, volume: &Volume, node: &str) -> Result<Context, Status> {
        let request = v1::ControllerPublishVolumeRequest {
            volume_id: volume.id.clone(),
            node_id: node.to_owned(),
            volume_capability: Some(volume.capability.clone()),
            volume_context: volume.context.clone(),
            ..Default::default()
        };
        Ok(self.controller().controller_publish_volume(request).await?.into_inner().publish_context)
    }

    /// The empty node stands for all nodes.
    pub async fn unpublish(&self, id: &str, node: &str) -> Result<(), Status> {
        let request = v1::ControllerUnpublishVolumeRequest {
            volume_id: id.to_owned(),
            node_id: node.to_owned(),
            ..Default::default()
        };
        self.controller().controller_unpublish_volume(request).await.map(drop)
    }

    /// Expands a volume without naming its capability.
    pub async fn expand(
        &self,
        id: &str,
        size_bytes: i64,
    ) -> Result<v1::ControllerExpandVolumeResponse, Status> {
        self.expand_with(id, size_bytes, None).await
    }

    pub async fn expand_with(
        &self,
        id: &str,
        size_bytes: i64,
        volume_capability: Option<VolumeCapability>,
    ) -> Result<v1::ControllerExpandVolumeResponse, Status> {
        let request = v1::ControllerExpandVolumeRequest {
            volume_id: id.to_owned(),
            capacity_range: at_least(size_bytes),
            volume_capability,
            ..Default::default()
        };
        Ok(self.controller().controller_expand_volume(request).await?.into_inner())
    }

    /// With these parameters of a VolumeAttributesClass.
    pub async fn modify(&self, id: &str, class: &[(&str, &str)]) -> Result<(), Status> {
        let request = v1::ControllerModifyVolumeRequest {
            volume_id: id.to_owned(),
            mutable_parameters: context(class),
            ..Default::default()
        };
        self.controller().controller_modify_volume(request).await.map(drop)
    }

    pub async fn get(&self, id: &str) -> Result<v1::ControllerGetVolumeResponse, Status> {
        let request = v1::ControllerGetVolumeRequest { volume_id: id.to_owned() };
        Ok(self.controller().controller_get_volume(request).await?.into_inner())
    }

    /// The first page of the volumes.
    pub async fn list(&self) -> Result<v1::ListVolumesResponse, Status> {
        Ok(self.controller().list_volumes(v1::ListVolumesRequest::default()).await?.into_inner())
    }

    pub async fn capacity(&self, request: v1::GetCapacityRequest) -> Result<v1::GetCapacityResponse, Status> {
        Ok(self.controller().get_capacity(request).await?.into_inner())
    }

    pub async fn snapshot(&self, name: &str, volume: &str) -> Result<Snapshot, Status> {
        self.snapshot_with(name, volume, &[]).await
    }

    /// With these parameters of a VolumeSnapshotClass.
    pub async fn snapshot_with(
        &self,
        name: &str,
        volume: &str,
        class: &[(&str, &str)],
    ) -> Result<Snapshot, Status> {
        let request = v1::CreateSnapshotRequest {
            name: name.to_owned(),
            source_volume_id: volume.to_owned(),
            parameters: context(class),
            ..Default::default()
        };
        required(self.controller().create_snapshot(request).await?.into_inner().snapshot, "snapshot")
    }

    pub async fn delete_snapshot(&self, id: &str) -> Result<(), Status> {
        let request = v1::DeleteSnapshotRequest { snapshot_id: id.to_owned(), ..Default::default() };
        self.controller().delete_snapshot(request).await.map(drop)
    }

    pub async fn snapshot_group(&self, name: &str, volumes: &[&str]) -> Result<VolumeGroupSnapshot, Status> {
        let request = v1::CreateVolumeGroupSnapshotRequest {
            name: name.to_owned(),
            source_volume_ids: volumes.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        let reply = self.group_controller().create_volume_group_snapshot(request).await?;
        required(reply.into_inner().group_snapshot, "group")
    }

    pub async fn delete_group(&self, group: &VolumeGroupSnapshot) -> Result<(), Status> {
        let request = v1::DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: group.group_snapshot_id.clone(),
            snapshot_ids: group.snapshots.iter().map(|member| member.snapshot_id.clone()).collect(),
            ..Default::default()
        };
        self.group_controller().delete_volume_group_snapshot(request).await.map(drop)
    }
}

fn required<T>(field: Option<T>, name: &str) -> Result<T, Status> {
    field.ok_or_else(|| Status::internal(format!("the reply has no {name}")))
}
