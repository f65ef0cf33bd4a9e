//! The target paths at which a block volume is published.
//!
//! The kernel has no table of device nodes, so the staging directory, which block volumes do not use
//! otherwise, gets a symbolic link to each target before the target is made. Only a target that opens the
//! volume's device counts: a stale link is harmless, and is removed later. Unpublishing leaves one, as its
//! request does not have the staging path.

use std::io;
use std::path::{Path, PathBuf};

use tokio::fs;
use uuid::Uuid;

use crate::fabric::Device;
use crate::mounts::MountError;
use crate::service::volumes::NodeVolumes;

/// The links' directory, inside the staging directory.
const LINKS: &str = "published";

#[derive(Debug, Default)]
pub(crate) struct BlockTargets {
    /// Targets that open the volume's device.
    pub(crate) live: Vec<PathBuf>,
    /// Links to anything else.
    stale: Vec<PathBuf>,
}

impl NodeVolumes {
    /// Where `device` is published as a block device.
    pub(crate) async fn block_targets(
        &self,
        staging: &Path,
        device: &Device,
    ) -> Result<BlockTargets, MountError> {
        let mut targets = BlockTargets::default();
        for link in self.links(staging).await? {
            let target = fs::read_link(&link).await.map_err(MountError::io("read link", &link))?;
            match self.mounts.block_target(&target).await {
                Ok(Some(found)) if found.device == device.id => targets.live.push(target),
                Ok(_) | Err(MountError::Foreign { .. }) => targets.stale.push(link),
                Err(error) => return Err(error),
            }
        }
        Ok(targets)
    }

    /// Makes the link to a target that is about to be made, and removes stale links.
    pub(crate) async fn record_block_target(
        &self,
        staging: &Path,
        target: &Path,
        known: &BlockTargets,
    ) -> Result<(), MountError> {
        for stale in &known.stale {
            remove_if_there(stale).await?;
        }
        let directory = staging.join(LINKS);
        fs::create_dir_all(&directory).await.map_err(MountError::io("make directory", &directory))?;
        let name = Uuid::new_v5(&Uuid::NAMESPACE_URL, target.as_os_str().as_encoded_bytes());
        let link = directory.join(name.to_string());
        match fs::symlink(target, &link).await {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(MountError::io("make link", &link)(error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// The links to block targets. None if a file system is mounted at the staging path: its content is the
    /// user's.
    pub(crate) async fn links(&self, staging: &Path) -> Result<Vec<PathBuf>, MountError> {
        if self.mount_at(staging).await?.is_some() {
            return Ok(Vec::new());
        }
        let directory = staging.join(LINKS);
        match self.kubelet.entries(&directory).await {
            Err(error) if is_not_there(&error) => Ok(Vec::new()),
            links => links.map_err(MountError::io("list", &directory)),
        }
    }

    /// Removes the links when the volume is unstaged.
    pub(crate) async fn forget_block_targets(&self, staging: &Path) -> Result<(), MountError> {
        for link in self.links(staging).await? {
            remove_if_there(&link).await?;
        }
        if self.mount_at(staging).await?.is_some() {
            return Ok(());
        }
        let directory = staging.join(LINKS);
        match self.kubelet.remove_empty_directory(&directory).await {
            Err(error) if !is_not_there(&error) => Err(MountError::io("remove", &directory)(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

async fn remove_if_there(link: &Path) -> Result<(), MountError> {
    match fs::remove_file(link).await {
        Err(error) if !is_not_there(&error) => Err(MountError::io("remove", link)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn is_not_there(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}
