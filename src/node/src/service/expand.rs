//! Growing a volume on this node after it has grown on the appliance: CSI 1.12, "NodeExpandVolume".

use csi::parse::{Access, NodeExpand};
use types::FsType;

use crate::fabric::Device;
use crate::mounts::MountEntry;
use crate::service::outcome::NodeError;
use crate::service::stats::{AtPath, not_at_path};
use crate::service::volumes::NodeVolumes;

impl NodeVolumes {
    /// Rescans the volume's size on this node and grows its file system. Returns the size in bytes.
    pub(crate) async fn expand(&self, request: NodeExpand) -> Result<u64, NodeError> {
        let volume = &request.volume;
        let is_block =
            request.capability.as_ref().is_some_and(|capability| capability.access == Access::Block);
        let (device, entry) = match self.at_path(volume, &request.volume_path).await? {
            AtPath::Mounted(device, entry) => (device, Some(entry)),
            AtPath::Block(device) => (device, None),
            // For a block volume, kubelet passes the path of the pod that mapped it last, even if that pod is
            // gone. Other pods may still use the volume, and kubelet does not retry the expansion after
            // NOT_FOUND.
            AtPath::Nothing(Some(device)) if is_block => (device, None),
            AtPath::Nothing(_) => return Err(not_at_path(volume, request.volume_path.as_path())),
            AtPath::LostDevice => {
                let reason = "the device at this path is gone; delete the pods that use it on this node";
                return Err(NodeError::blocked(volume, reason));
            }
        };
        let required_bytes = request.size.map_or(0, |size| size.required.bytes());
        let size_before_bytes = device.size_bytes;
        let device = self.fabric.rescan(&device, required_bytes).await?;
        let size_bytes = device.size_bytes;
        if size_bytes < size_before_bytes {
            let reason = format!(
                "its device has shrunk from {size_before_bytes} to {size_bytes} bytes, and the data beyond \
                 that is lost: make a backup, and check the volume on the server; its file system is not \
                 changed"
            );
            return Err(NodeError::blocked(volume, reason));
        }
        if size_bytes < required_bytes {
            return Err(NodeError::NotGrownYet { volume: volume.clone(), size_bytes, required_bytes });
        }
        if let Some(limit_bytes) = request.size.and_then(|size| size.limit_bytes)
            && size_bytes > limit_bytes
        {
            return Err(NodeError::TooLarge { volume: volume.clone(), size_bytes, limit_bytes });
        }
        if let Some(entry) = entry.filter(|entry| !entry.is_empty_directory()) {
            self.grow_file_system(&device, &entry).await?;
        }
        Ok(size_bytes)
    }

    async fn grow_file_system(&self, device: &Device, entry: &MountEntry) -> Result<(), NodeError> {
        let Some(fs_type) = FsType::parse(&entry.fs_type) else {
            let reason = format!("it has {}, and only ext4 and xfs can be grown", entry.fs_type);
            return Err(NodeError::blocked(&device.volume, reason));
        };
        Ok(self.counted("grow", self.mounts.grow(device, &entry.path, fs_type)).await?)
    }
}
