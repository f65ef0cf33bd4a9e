//! Requests for group snapshots, and for volumes with a source.

use anyhow::Result;
use lab::dev::Cluster;
use proto::csi::v1::group_controller_client::GroupControllerClient;
use proto::csi::v1::volume_content_source::{SnapshotSource, Type, VolumeSource};
use proto::csi::v1::{
    CreateVolumeGroupSnapshotRequest, DeleteVolumeGroupSnapshotRequest, VolumeContentSource,
    VolumeGroupSnapshot,
};
use tonic::Status;
use tonic::transport::Channel;

pub fn of_snapshot(id: &str) -> VolumeContentSource {
    VolumeContentSource { r#type: Some(Type::Snapshot(SnapshotSource { snapshot_id: id.to_owned() })) }
}

pub fn of_volume(id: &str) -> VolumeContentSource {
    VolumeContentSource { r#type: Some(Type::Volume(VolumeSource { volume_id: id.to_owned() })) }
}

#[derive(Debug)]
pub struct Groups(pub GroupControllerClient<Channel>);

impl Groups {
    pub fn new(cluster: &Cluster, controller: &str) -> Result<Self> {
        Ok(Self(GroupControllerClient::new(cluster.csi_channel(controller)?)))
    }

    pub async fn create(&self, name: &str, volumes: &[&str]) -> Result<VolumeGroupSnapshot, Status> {
        let source_volume_ids = volumes.iter().map(ToString::to_string).collect();
        let request = CreateVolumeGroupSnapshotRequest {
            name: name.to_owned(),
            source_volume_ids,
            ..Default::default()
        };
        Ok(self
            .0
            .clone()
            .create_volume_group_snapshot(request)
            .await?
            .into_inner()
            .group_snapshot
            .unwrap_or_default())
    }

    pub async fn delete(&self, group: &VolumeGroupSnapshot) -> Result<(), Status> {
        let request = DeleteVolumeGroupSnapshotRequest {
            group_snapshot_id: group.group_snapshot_id.clone(),
            snapshot_ids: group.snapshots.iter().map(|member| member.snapshot_id.clone()).collect(),
            ..Default::default()
        };
        self.0.clone().delete_volume_group_snapshot(request).await.map(drop)
    }
}
