//! A volume that is staged on a node.

use anyhow::{Result, ensure};
use csi_client::{Context, Csi, Kubelet, Volume, create};
use proto::csi::v1::CreateVolumeRequest;

use crate::Lab;
use crate::requests::{MIB, retry};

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
        let created = retry("create", || csi.create(request.clone())).await?;
        let id = created.volume_id;
        let published = retry("publish", || csi.publish(&id, node)).await?;
        let volume = Self { id, node: node.to_owned(), published, context: created.volume_context };
        volume.stage(lab).await?;
        ensure!(volume.is_connected(lab), "staged, but not connected");
        Ok(volume)
    }

    /// Stages the volume. This also succeeds if it is staged already.
    pub async fn stage(&self, lab: &Lab) -> Result<()> {
        let kubelet = self.kubelet(lab)?;
        retry("stage", || kubelet.stage(&self.published)).await
    }

    pub fn kubelet(&self, lab: &Lab) -> Result<Kubelet> {
        lab.kubelet(&self.node, &Volume { context: self.context.clone(), ..Volume::rwx_block(&self.id) })
    }

    /// Whether the volume is connected on the node.
    pub fn is_connected(&self, lab: &Lab) -> bool {
        lab.state_directory(&self.node).join("connected").join(&self.id).exists()
    }
}
