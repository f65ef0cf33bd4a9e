//! Finds and removes stale mounts and block targets: those whose device no longer exists.
//!
//! A device that is lost and connected again gets another number. Its old mounts stay, and the mount table
//! has only their number:
//!
//! | The device with that number | Is it claimed exclusively, as by a mount? | The mount is |
//! |---|---|---|
//! | does not exist | | stale |
//! | is the volume's | yes | the volume's |
//! | is the volume's | no | stale: of an earlier device with this number |
//! | is another volume's | no | stale |
//! | is any other | | foreign: left alone |
//!
//! Linux 5.15 and newer reuse the number of a lost NVMe device only after its last mount is gone, so rows 3
//! and 4 should not occur. If they do, another mount of the present device hides them. A device node does not
//! reserve its number: that of a stale block target may belong to another volume by now.
//!
//! Stale mounts are unmounted without force. No data is lost: writes through them cannot reach the appliance
//! any more.
//!
//! The kernel stops writes to a file system after I/O errors, until all of its mounts are gone. A mount of
//! such a file system counts as stale if it is the only one.
//!
//! The empty directory of a read-only copy claims no device, and outlasts a connection. Another node may have written to a
//! clone between two connections, so the directory counts as stopped unless the device is proven to be empty again.

use std::path::Path;

use types::VolumeId;

use crate::fabric::{Device, DeviceId, Observed};
use crate::mounts::{Content, MountEntry};
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// The most stacked mounts that are removed from one path.
const MAX_STACKED_MOUNTS: usize = 8;

/// What a mount belongs to.
enum MountOwner {
    Volume,
    Stale { reason: String },
    Foreign,
}

impl NodeVolumes {
    /// What the mount belongs to, by the rules above. `device` is the volume's, if it is connected.
    async fn owner_of(&self, entry: &MountEntry, device: Option<&Device>) -> Result<MountOwner, NodeError> {
        let reused =
            || MountOwner::Stale { reason: format!("another device now has its number, {}", entry.device) };
        if let Some(device) = device.filter(|device| entry.is_of(device)) {
            let claimed = entry.is_empty_directory() || self.mounts.is_claimed(device).await?;
            return Ok(if claimed { MountOwner::Volume } else { reused() });
        }
        if !self.has_device(entry).await? {
            return Ok(MountOwner::Stale { reason: format!("its device, {}, is gone", entry.device) });
        }
        match self.connected_device(&entry.device).await? {
            Some(other) if !self.mounts.is_claimed(&other).await? => Ok(reused()),
            Some(_) | None => Ok(MountOwner::Foreign),
        }
    }

    /// The topmost mount at `path` that is not stale. Stale mounts over it are removed first.
    pub(crate) async fn mount_without_stale(
        &self,
        path: &Path,
        device: &Device,
    ) -> Result<Option<MountEntry>, NodeError> {
        for _ in 0..MAX_STACKED_MOUNTS {
            let Some(entry) = self.mount_at(path).await? else { return Ok(None) };
            match self.stale_reason(&entry, device).await? {
                None => return Ok(Some(entry)),
                Some(reason) => self.unmount_stale(&device.volume, &entry, &reason).await?,
            }
        }
        Err(too_many_mounts(&device.volume, path))
    }

    /// Removes the mounts at `path` if they are of `device` or stale.
    pub(crate) async fn unmount(
        &self,
        volume: &VolumeId,
        path: &Path,
        device: Option<&Device>,
    ) -> Result<(), NodeError> {
        for _ in 0..MAX_STACKED_MOUNTS {
            let Some(entry) = self.mount_at(path).await? else { return Ok(()) };
            let is_ours = device.is_some_and(|device| entry.is_of(device));
            let owner = if is_ours { MountOwner::Volume } else { self.owner_of(&entry, device).await? };
            match owner {
                MountOwner::Volume => {
                    let unmounted = self.counted("unmount", self.mounts.unmount(path)).await;
                    unmounted.map_err(|error| {
                        let path = path.display();
                        NodeError::blocked(
                            volume,
                            format!("{path} stays mounted: {error}; stop what uses it"),
                        )
                    })?;
                }
                MountOwner::Stale { reason } => self.unmount_stale(volume, &entry, &reason).await?,
                MountOwner::Foreign => return Err(NodeError::other_device(volume, path, &entry.device)),
            }
        }
        Err(too_many_mounts(volume, path))
    }

    /// Why the mount is stale, or has to be replaced because its file system has stopped.
    async fn stale_reason(&self, entry: &MountEntry, device: &Device) -> Result<Option<String>, NodeError> {
        match self.owner_of(entry, Some(device)).await? {
            MountOwner::Foreign => return Ok(None),
            MountOwner::Stale { reason } => return Ok(Some(reason)),
            MountOwner::Volume => {}
        }
        let stopped = if entry.is_empty_directory() {
            (self.mounts.content(device).await? != Content::Empty)
                .then(|| "the volume is no longer empty".to_owned())
        } else {
            self.mounts.stopped(entry).await?
        };
        let Some(why) = stopped else { return Ok(None) };
        let table = self.mounts.table().await?;
        let others = table.iter().filter(|other| other.device == entry.device && other.path != entry.path);
        let others: Vec<_> = others.map(|other| other.path.display().to_string()).collect();
        if others.is_empty() {
            return Ok(Some(format!("its file system has stopped: {why}")));
        }
        let reason = format!(
            "its file system has stopped ({why}), and it is still mounted at {}; delete the pods that use \
             it on this node; it is then checked and mounted again",
            others.join(", ")
        );
        Err(NodeError::blocked(&device.volume, reason))
    }

    /// Unmounts a stale mount. Fails if files are open in it.
    async fn unmount_stale(&self, volume: &VolumeId, entry: &MountEntry, why: &str) -> Result<(), NodeError> {
        let (node, path) = (&self.identity.node, entry.path.display());
        tracing::warn!(%volume, %node, %path, why, "unmounting a stale mount");
        self.metrics.stale_mount();
        let unmounted = self.counted("unmount", self.mounts.unmount(&entry.path)).await;
        self.metrics.stale_recovery(unmounted.is_ok());
        unmounted.map_err(|error| {
            let reason = format!(
                "cannot unmount the stale mount at {path} ({why}): {error}; stop what has files open in it"
            );
            NodeError::blocked(volume, reason)
        })
    }

    /// The device of a volume that kubelet considers staged. If it is not staged any more, `restage` stages
    /// it again: kubelet would only repeat the publish. This also completes an earlier restage that was
    /// interrupted.
    pub(crate) async fn device_of_staged(
        &self,
        volume: &VolumeId,
        staging: &Path,
        is_file_system: bool,
        restage: impl Future<Output = Result<(), NodeError>>,
    ) -> Result<Device, NodeError> {
        let why = match self.fabric.find(volume).await? {
            Observed::Absent => Some("it is not connected".to_owned()),
            Observed::WithoutDevice(state) => Some(format!("its connection is {state} and has no device")),
            Observed::Known(device) => match self.mount_at(staging).await? {
                Some(entry) => self.stale_reason(&entry, &device).await?,
                None => is_file_system.then(|| "it is not mounted".to_owned()),
            },
        };
        if let Some(why) = why {
            tracing::warn!(
                %volume, node = %self.identity.node, why,
                "not staged any more; staging it again before publishing"
            );
            restage.await?;
        }
        self.device(volume, "its connection was lost just now; try again").await
    }

    /// Whether a block target of `device`'s volume with this other device number is stale: that device is
    /// gone, or its number belongs to another volume's device now.
    pub(crate) async fn is_stale_target(
        &self,
        target: &DeviceId,
        device: &Device,
    ) -> Result<bool, NodeError> {
        if !self.fabric.exists(target).await? {
            return Ok(true);
        }
        Ok(self.connected_device(target).await?.is_some_and(|other| other.volume != device.volume))
    }

    /// The connected device with this number, of any volume.
    async fn connected_device(&self, id: &DeviceId) -> Result<Option<Device>, NodeError> {
        let connections = self.fabric.connections().await?;
        let mut devices = connections.volumes.into_iter().filter_map(|connection| connection.device);
        Ok(devices.find(|device| device.id == *id))
    }
}

fn too_many_mounts(volume: &VolumeId, path: &Path) -> NodeError {
    let path = path.display();
    NodeError::blocked(
        volume,
        format!("{path} has more than {MAX_STACKED_MOUNTS} mounts; unmount them by hand"),
    )
}
