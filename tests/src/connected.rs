//! A volume that is staged on a node.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::dev::requests::{Context, stage, with_timeout};

use proto::csi::v1::CreateVolumeRequest;

use crate::requests::{MIB, create, publish, retry};
use crate::{Csi, Lab};

const NODE_MS: u64 = 10_000;

/// An RWX block volume on the fake fabric, published to a node and staged there.
#[derive(Debug)]
pub struct ConnectedVolume {
    pub id: String,
    /// The ID of the node.
    pub node: String,
    /// The publish context.
    pub published: Context,
    /// The volume context.
    pub context: Context,
}

impl ConnectedVolume {
    /// Creates the volume `name`, publishes it to `node` and stages it there.
    pub async fn create(lab: &Lab, csi: &Csi, name: &str, node: &str) -> Result<Self> {
        Self::requested(lab, csi, create(name, MIB), node).await
    }

    pub async fn requested(lab: &Lab, csi: &Csi, request: CreateVolumeRequest, node: &str) -> Result<Self> {
        let created = retry("create", || csi.create(request.clone())).await?.volume.context("no volume")?;
        let (id, context) = (created.volume_id, created.volume_context);
        let published = retry("publish", || csi.publish(publish(&id, node))).await?.publish_context;
        let volume = Self { id, node: node.to_owned(), published, context };
        volume.stage(lab).await?;
        ensure!(volume.is_connected(lab), "staged, but not connected");
        Ok(volume)
    }

    /// Stages the volume. This also succeeds if it is staged already.
    pub async fn stage(&self, lab: &Lab) -> Result<()> {
        let staging = lab.state_directory(&self.node).join("kubelet").join(&self.id);
        fs::create_dir_all(&staging)?;
        let node = lab.csi_node(&self.node)?;
        retry("stage", || {
            let request = stage(&self.id, &staging, &self.published, &self.context);
            let mut node = node.clone();
            async move { node.node_stage_volume(with_timeout(Duration::from_millis(NODE_MS), request)).await }
        })
        .await
        .map(drop)
    }

    /// Whether the volume is connected on the node.
    pub fn is_connected(&self, lab: &Lab) -> bool {
        lab.state_directory(&self.node).join("connected").join(&self.id).exists()
    }
}
