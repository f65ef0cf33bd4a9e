//! Publishing: makes a staged volume available at a pod's target path. CSI 1.12, "NodePublishVolume" and
//! "NodeUnpublishVolume".
//!
//! A file system is bind-mounted, and so is the device node of a block volume. The driver creates the target,
//! kubelet its parent directory. A stale mount or block target at the path is replaced; anything else there
//! is left alone.

use std::io;
use std::path::Path;

use csi::parse::{Access, MountFlag, NodePublish, NodeStage, NodeUnpublish};
use tokio::fs;
use tokio::time::Instant;
use types::{AccessMode, AccessType};

use crate::fabric::{Device, Observed};
use crate::mounts::{BindOptions, MountEntry, MountError};
use crate::service::outcome::NodeError;
use crate::service::stage::is_read_only_copy;
use crate::service::volumes::NodeVolumes;

/// The system's own device nodes, which are never removed.
const SYSTEM_DEVICES: &str = "/dev";
/// Flags that apply to a single mount, besides `ro`. The others apply to the whole file system.
const MOUNT_OWN_FLAGS: &[&str] = &["nosuid", "nodev", "noexec", "noatime", "nodiratime"];

impl NodeVolumes {
    /// Makes the volume available at its target path. Idempotent.
    pub(crate) async fn publish(&self, request: NodePublish, until: Instant) -> Result<(), NodeError> {
        let staging = self.resolve(&request.staging_path).await?;
        let target = self.resolve(&request.target_path).await?;
        let restage = self.stage(stage_of(&request), until);
        let is_file_system = matches!(request.access_type(), AccessType::Mount { .. });
        let device = self.device_of_staged(&request.volume, &staging, is_file_system, restage).await?;
        let staged = self.mount_at(&staging).await?.filter(|entry| entry.is_of(&device));
        match request.access_type() {
            AccessType::Block => {
                if let Some(staged) = staged {
                    let existing = format!("as {}", staged.fs_type);
                    return Err(NodeError::incompatible(
                        &device.volume,
                        &staging,
                        &existing,
                        "a block device",
                    ));
                }
                self.publish_block(&request, &device, &staging, &target).await
            }
            AccessType::Mount { fs_type } => {
                let Some(staged) = staged else {
                    let reason = format!("it was unmounted from {} just now; try again", staging.display());
                    return Err(NodeError::blocked(&device.volume, reason));
                };
                if staged.fs_type != fs_type.as_str() && !is_read_only_copy(&stage_of(&request)) {
                    let existing = format!("as {}", staged.fs_type);
                    return Err(NodeError::incompatible(
                        &device.volume,
                        &staging,
                        &existing,
                        fs_type.as_str(),
                    ));
                }
                self.publish_file_system(&request, &device, &staged, &target).await
            }
        }
    }

    async fn publish_file_system(
        &self,
        request: &NodePublish,
        device: &Device,
        staged: &MountEntry,
        target: &Path,
    ) -> Result<(), NodeError> {
        let options = bind_options(request, staged);
        match self.mount_without_stale(target, device).await? {
            Some(entry) if !entry.is_of(device) => {
                return Err(NodeError::other_device(&device.volume, target, &entry.device));
            }
            Some(entry) if entry.read_only && !options.read_only => {
                return Err(NodeError::incompatible(&device.volume, target, "read-only", "writable"));
            }
            Some(entry) if entry.read_only == options.read_only && entry.has_flags(&options.flags) => {
                return Ok(());
            }
            // A bind mount gets its options in a second step, which an earlier publish did not reach.
            Some(_) => {
                let rebound = self.counted("bind", self.mounts.rebind(target, &options)).await;
                return self.or_clean_up(device, target, rebound).await;
            }
            None => {}
        }
        let table = self.mounts.table().await?;
        // Targets show the whole file system. kubelet makes bind mounts of parts of it for subPath.
        let other = table
            .iter()
            .find(|entry| entry.is_of(device) && entry.root == "/" && entry.path != staged.path)
            .map(|entry| entry.path.as_path());
        refuse_second_target(request, other)?;
        make_target_directory(target).await?;
        let bound = self.counted("bind", self.mounts.bind(&staged.path, target, &options)).await;
        self.or_clean_up(device, target, bound).await
    }

    /// After a failed bind mount, removes what it may have left: for most error codes kubelet considers the
    /// volume not published, and never unpublishes it. If the cleanup fails too, the error code makes kubelet
    /// retry.
    async fn or_clean_up(
        &self,
        device: &Device,
        target: &Path,
        bound: Result<(), MountError>,
    ) -> Result<(), NodeError> {
        let Err(failure) = bound else { return Ok(()) };
        let cleanup = async {
            self.unmount(&device.volume, target, Some(device)).await?;
            fs::remove_dir(target).await.map_err(MountError::io("remove", target))?;
            Ok::<_, NodeError>(())
        };
        match cleanup.await {
            Ok(()) => Err(failure.into()),
            Err(cleanup) => Err(NodeError::cleanup_failed(failure, cleanup)),
        }
    }

    async fn publish_block(
        &self,
        request: &NodePublish,
        device: &Device,
        staging: &Path,
        target: &Path,
    ) -> Result<(), NodeError> {
        let read_only = is_read_only(request);
        // Otherwise a lost connection could give the device's number to another volume before it is published.
        let _until_it_is_published = self.mounts.hold(device).await?;
        match self.mounts.block_target(target).await? {
            Some(existing) if existing.device == device.id && existing.read_only == read_only => {
                return Ok(());
            }
            Some(existing) if existing.device == device.id && existing.read_only => {
                return Err(NodeError::incompatible(&device.volume, target, "read-only", "writable"));
            }
            // A bind mount becomes read-only in a second step, which an earlier publish did not reach.
            Some(existing) if existing.device == device.id => self.remove_block_target(target).await?,
            Some(existing) if self.is_stale_target(&existing.device, device).await? => {
                let (volume, number) = (&device.volume, &existing.device);
                tracing::warn!(
                    %volume, target = %target.display(), %number,
                    "replacing a stale block target"
                );
                self.remove_block_target(target).await?;
            }
            Some(existing) => {
                let reason = format!(
                    "{} is another device, {}; remove it by hand if nothing needs it",
                    target.display(),
                    existing.device
                );
                return Err(NodeError::blocked(&device.volume, reason));
            }
            None => {}
        }
        let targets = self.block_targets(staging, device).await?;
        refuse_second_target(request, targets.live.iter().find(|other| *other != target).map(AsRef::as_ref))?;
        self.record_block_target(staging, target, &targets).await?;
        let made = self.counted("bind", self.mounts.make_block_target(device, target, read_only)).await;
        let Err(failure) = made else { return Ok(()) };
        // As in `or_clean_up`.
        match self.remove_block_target(target).await {
            Ok(()) => Err(failure.into()),
            Err(cleanup) => Err(NodeError::cleanup_failed(failure, cleanup)),
        }
    }

    /// Removes the volume from its target path. Idempotent.
    pub(crate) async fn unpublish(&self, request: NodeUnpublish) -> Result<(), NodeError> {
        let volume = &request.volume;
        let target = self.resolve(&request.target_path).await?;
        let device = match self.fabric.find(volume).await? {
            Observed::Known(device) => Some(device),
            Observed::Absent | Observed::WithoutDevice(_) => None,
        };
        if self.has_bound_device_node(&target).await? {
            return Ok(self.remove_block_target(&target).await?);
        }
        self.unmount(volume, &target, device.as_ref()).await?;
        let metadata = match fs::symlink_metadata(&target).await {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(MountError::io("inspect", &target)(error).into()),
        };
        if metadata.is_dir() {
            // Fails if it is not empty: files in it were written while the volume was not mounted.
            return fs::remove_dir(&target).await.map_err(|error| {
                NodeError::blocked(volume, format!("{} cannot be removed: {error}", target.display()))
            });
        }
        if target.starts_with(SYSTEM_DEVICES) {
            return Err(MountError::Foreign { path: target, what: "a device node of the system" }.into());
        }
        // Fails unless it is a device node, or the empty file that one was mounted over before a reboot. The
        // node's number does not matter: it may be that of an earlier connection.
        self.mounts.block_target(&target).await?;
        Ok(self.remove_block_target(&target).await?)
    }

    async fn remove_block_target(&self, target: &Path) -> Result<(), MountError> {
        self.counted("unmount", self.mounts.remove_block_target(target)).await
    }

    /// Whether a device node is bind-mounted at `target`.
    async fn has_bound_device_node(&self, target: &Path) -> Result<bool, MountError> {
        // A mounted file system is not inspected: if its device is gone, that may hang.
        let is_part = self.mount_at(target).await?.is_some_and(|entry| entry.is_part());
        if !is_part || target.starts_with(SYSTEM_DEVICES) {
            return Ok(false);
        }
        match self.mounts.block_target(target).await {
            Ok(found) => Ok(found.is_some()),
            Err(MountError::Foreign { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// The request that staged the volume: a publish has all of its fields.
fn stage_of(request: &NodePublish) -> NodeStage {
    NodeStage {
        volume: request.volume.clone(),
        staging_path: request.staging_path.clone(),
        capability: request.capability.clone(),
        publish: request.publish.clone(),
        context: request.context.clone(),
    }
}

/// The requested flags together with those of the staged mount: the kernel drops flags that are not repeated
/// when it makes a bind mount read-only.
fn bind_options(request: &NodePublish, staged: &MountEntry) -> BindOptions {
    let requested: &[MountFlag] = match &request.capability.access {
        Access::Block => &[],
        Access::Mount { flags, .. } => flags,
    };
    let is_requested = |flag: &str| requested.iter().any(|requested| requested.as_str() == flag);
    let is_staged = |flag: &str| staged.options.iter().any(|option| option == flag);
    let flags = MOUNT_OWN_FLAGS.iter().filter(|flag| is_requested(flag) || is_staged(flag));
    BindOptions {
        read_only: is_read_only(request) || is_requested("ro") || staged.read_only,
        flags: flags.map(|flag| (*flag).to_owned()).collect(),
    }
}

async fn make_target_directory(target: &Path) -> Result<(), MountError> {
    match fs::create_dir(target).await {
        Ok(()) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        Err(error) => return Err(MountError::io("make directory", target)(error)),
    }
    let metadata = fs::symlink_metadata(target).await.map_err(MountError::io("inspect", target))?;
    if metadata.is_dir() {
        return Ok(());
    }
    Err(MountError::Foreign { path: target.to_path_buf(), what: "not a directory" })
}

fn is_read_only(request: &NodePublish) -> bool {
    request.read_only || request.capability.access_mode.is_reader_only()
}

/// Fails if the volume already has another target and its access mode allows only one.
fn refuse_second_target(request: &NodePublish, other: Option<&Path>) -> Result<(), NodeError> {
    let mode = request.capability.access_mode;
    let Some(other) = other else { return Ok(()) };
    match mode {
        AccessMode::SingleNodeMultiWriter
        | AccessMode::MultiNodeMultiWriter
        | AccessMode::MultiNodeReaderOnly => Ok(()),
        AccessMode::SingleNodeWriter
        | AccessMode::SingleNodeSingleWriter
        | AccessMode::SingleNodeReaderOnly => {
            let (mode, other) = (mode.csi_name(), other.display());
            let reason = format!(
                "{mode} allows one target path, and it is published at {other}; delete the pod that uses it \
                 there"
            );
            Err(NodeError::blocked(&request.volume, reason))
        }
    }
}
