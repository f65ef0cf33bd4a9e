//! kubelet's calls to a node plugin.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use proto::csi::v1;
use tonic::Status;

use crate::requests::{Context, Volume, at_least};
use crate::sidecars::Csi;

/// kubelet of one node, for one volume and one pod.
#[derive(Debug, Clone)]
pub struct Kubelet {
    pub plugin: Csi,
    pub volume: Volume,
    pub staging: PathBuf,
    /// The pod's directory or block device.
    pub target: PathBuf,
}

impl Kubelet {
    /// That of the real kubelet.
    pub const TIMEOUT: Duration = Duration::from_secs(120);

    /// With its paths below `directory`.
    pub fn new(plugin: Csi, directory: &Path, volume: Volume) -> Self {
        let staging = directory.join("staging").join(&volume.id);
        let target = directory.join("pods").join(&volume.id);
        Self { plugin, volume, staging, target }
    }

    /// With another timeout for each call.
    #[must_use]
    pub fn within(self, timeout: Duration) -> Self {
        Self { plugin: self.plugin.within(timeout), ..self }
    }

    /// Creates the directories that the plugin expects, if it runs on this machine.
    pub fn create_directories(&self) -> io::Result<()> {
        fs::create_dir_all(&self.staging)?;
        self.target.parent().map_or(Ok(()), fs::create_dir_all)
    }

    /// `published` is the publish context of this node.
    pub async fn start_pod(&self, published: &Context) -> Result<(), Status> {
        self.stage(published).await?;
        self.publish(published).await
    }

    pub async fn end_pod(&self) -> Result<(), Status> {
        self.unpublish().await?;
        self.unstage().await
    }

    pub async fn stage(&self, published: &Context) -> Result<(), Status> {
        let request = v1::NodeStageVolumeRequest {
            volume_id: self.volume.id.clone(),
            publish_context: published.clone(),
            staging_target_path: self.staging.display().to_string(),
            volume_capability: Some(self.volume.capability.clone()),
            volume_context: self.volume.context.clone(),
            ..Default::default()
        };
        self.plugin.node().node_stage_volume(request).await.map(drop)
    }

    pub async fn publish(&self, published: &Context) -> Result<(), Status> {
        let request = v1::NodePublishVolumeRequest {
            volume_id: self.volume.id.clone(),
            publish_context: published.clone(),
            staging_target_path: self.staging.display().to_string(),
            target_path: self.target.display().to_string(),
            volume_capability: Some(self.volume.capability.clone()),
            volume_context: self.volume.context.clone(),
            ..Default::default()
        };
        self.plugin.node().node_publish_volume(request).await.map(drop)
    }

    pub async fn expand(&self, size_bytes: i64) -> Result<(), Status> {
        let request = v1::NodeExpandVolumeRequest {
            volume_id: self.volume.id.clone(),
            volume_path: self.target.display().to_string(),
            staging_target_path: self.staging.display().to_string(),
            capacity_range: at_least(size_bytes),
            volume_capability: Some(self.volume.capability.clone()),
            ..Default::default()
        };
        self.plugin.node().node_expand_volume(request).await.map(drop)
    }

    pub async fn unpublish(&self) -> Result<(), Status> {
        let request = v1::NodeUnpublishVolumeRequest {
            volume_id: self.volume.id.clone(),
            target_path: self.target.display().to_string(),
        };
        self.plugin.node().node_unpublish_volume(request).await.map(drop)
    }

    pub async fn unstage(&self) -> Result<(), Status> {
        let request = v1::NodeUnstageVolumeRequest {
            volume_id: self.volume.id.clone(),
            staging_target_path: self.staging.display().to_string(),
        };
        self.plugin.node().node_unstage_volume(request).await.map(drop)
    }
}
