//! A volume's usage and condition: CSI 1.12, "NodeGetVolumeStats".
//!
//! The answer comes within some seconds even if the device hangs or is gone: the usage is then missing, and
//! the condition gives the reason.

use std::path::Path;

use csi::parse::{NodePath, NodeStats};
use linux::DeviceError;
use types::{FsType, VolumeId};

use crate::fabric::{Device, Observed};
use crate::mounts::{MountEntry, MountError, Usage};
use crate::service::condition::{Condition, VolumeHealth};
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeUsage {
    FileSystem(Usage),
    /// The size only: the driver does not know what is used of a block device.
    Block {
        size_bytes: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VolumeStats {
    /// `None` if it cannot be measured now.
    pub(crate) usage: Option<VolumeUsage>,
    pub(crate) condition: Condition,
}

/// What a path has of a volume.
pub(crate) enum AtPath {
    /// A mount of the volume's device.
    Mounted(Device, MountEntry),
    /// A device node that opens the volume's device.
    Block(Device),
    /// A mount or device node of a device that no longer exists.
    LostDevice,
    /// Nothing. The volume's device, if it is connected to this node.
    Nothing(Option<Device>),
}

impl NodeVolumes {
    pub(crate) async fn stats(&self, request: NodeStats) -> Result<VolumeStats, NodeError> {
        let mut health =
            VolumeHealth { is_stalled: self.progress.is_stalled(&request.volume), ..VolumeHealth::default() };
        let usage = match self.at_path(&request.volume, &request.volume_path).await? {
            AtPath::LostDevice => {
                health.device_gone = true;
                None
            }
            AtPath::Nothing(_) => return Err(not_at_path(&request.volume, request.volume_path.as_path())),
            AtPath::Block(device) => {
                health.connection_lost = self.lost_connection(&device).await?;
                Some(VolumeUsage::Block { size_bytes: device.size_bytes })
            }
            AtPath::Mounted(device, entry) => {
                health.connection_lost = self.lost_connection(&device).await?;
                self.usage_and_health(&device, &entry, &mut health).await?
            }
        };
        let condition = health.condition();
        if condition.abnormal {
            tracing::warn!(
                volume = %request.volume, node = %self.identity.node, condition.message,
                "volume condition is abnormal"
            );
        }
        Ok(VolumeStats { usage, condition })
    }

    async fn usage_and_health(
        &self,
        device: &Device,
        entry: &MountEntry,
        health: &mut VolumeHealth,
    ) -> Result<Option<VolumeUsage>, NodeError> {
        if let Some(fs_type) = FsType::parse(&entry.fs_type) {
            health.logged_errors = self.mounts.logged_errors(device, fs_type).await?;
        }
        let measured = async {
            health.stopped = self.mounts.stopped(entry).await?;
            self.mounts.usage(&entry.path).await
        };
        match measured.await {
            Ok(usage) => Ok(Some(VolumeUsage::FileSystem(usage))),
            Err(error @ MountError::Device(DeviceError::TimedOut { .. })) => {
                health.usage_timeout = Some(error.to_string());
                Ok(None)
            }
            // A file system that has stopped may fail to report its usage.
            Err(_) if health.stopped.is_some() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The state of the volume's connection, if I/O does not go through.
    async fn lost_connection(&self, device: &Device) -> Result<Option<String>, NodeError> {
        let connections = self.fabric.connections().await?.volumes;
        let connection = connections.into_iter().find(|connection| connection.volume == device.volume);
        Ok(match connection {
            Some(connection) if connection.live => None,
            Some(connection) => Some(connection.state),
            None => Some("gone".to_owned()),
        })
    }

    /// What `path` has of the volume. Fails if it has something else.
    pub(crate) async fn at_path(&self, volume: &VolumeId, path: &NodePath) -> Result<AtPath, NodeError> {
        let path = self.resolve(path).await?;
        let device = match self.fabric.find(volume).await? {
            Observed::Known(device) => Some(device),
            Observed::Absent | Observed::WithoutDevice(_) => None,
        };
        // The mount table comes first: inspecting a file system whose device is gone can fail or hang.
        if let Some(entry) = self.mount_at(&path).await? {
            match &device {
                Some(device) if entry.is_of(device) => {
                    return Ok(AtPath::Mounted(device.clone(), entry));
                }
                _ if !self.has_device(&entry).await? => return Ok(AtPath::LostDevice),
                _ => {}
            }
        }
        // The mount can also be a device node: kubelet requests statistics of a block volume at its own bind
        // mount of the node, and the table has that as a mount of the file system that the node is on.
        let target = match self.mounts.block_target(&path).await {
            Ok(Some(target)) => target,
            Ok(None) => return Ok(AtPath::Nothing(device)),
            Err(MountError::Foreign { .. }) => return Err(not_at_path(volume, &path)),
            Err(error) => return Err(error.into()),
        };
        match device {
            Some(device) if device.id == target.device => Ok(AtPath::Block(device)),
            _ if !self.fabric.exists(&target.device).await? => Ok(AtPath::LostDevice),
            _ => Err(not_at_path(volume, &path)),
        }
    }
}

pub(crate) fn not_at_path(volume: &VolumeId, path: &Path) -> NodeError {
    NodeError::NotAtPath { volume: volume.clone(), path: path.to_path_buf() }
}
