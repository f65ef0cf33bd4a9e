//! What the plugin needs of kubelet's directory and of its pods.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use tokio::fs;

use crate::kubelet::pod_processes;
use crate::mounts::MountError;
use crate::reconcile::{KubeletPaths, read_kubelet_paths};

#[async_trait]
pub trait KubeletFiles: Send + Sync + 'static {
    /// With symbolic links resolved.
    async fn canonical(&self, directory: &Path) -> io::Result<PathBuf>;

    async fn entries(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;

    async fn remove_empty_directory(&self, directory: &Path) -> io::Result<()>;

    /// Where kubelet, with this directory, has staged and published volumes.
    async fn paths(&self, directory: &Path) -> Result<KubeletPaths, MountError>;

    /// Kills the processes of these pods. Returns the pods that kubelet still has, and the processes that still run. Blocks.
    fn end_pods(&self, uids: &[String]) -> io::Result<(BTreeSet<String>, Vec<i32>)>;
}

/// Those of this machine.
pub(crate) struct LocalKubelet;

#[async_trait]
impl KubeletFiles for LocalKubelet {
    async fn canonical(&self, directory: &Path) -> io::Result<PathBuf> {
        fs::canonicalize(directory).await
    }

    async fn entries(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let (mut listing, mut entries) = (fs::read_dir(directory).await?, Vec::new());
        while let Some(entry) = listing.next_entry().await? {
            entries.push(entry.path());
        }
        Ok(entries)
    }

    async fn remove_empty_directory(&self, directory: &Path) -> io::Result<()> {
        fs::remove_dir(directory).await
    }

    async fn paths(&self, directory: &Path) -> Result<KubeletPaths, MountError> {
        read_kubelet_paths(directory, csi::DRIVER_NAME).await
    }

    fn end_pods(&self, uids: &[String]) -> io::Result<(BTreeSet<String>, Vec<i32>)> {
        // In this order, no process can have started unnoticed.
        let left = pod_processes::with_cgroup(Path::new(pod_processes::CGROUPS), uids)?;
        Ok((left, pod_processes::kill(uids)?))
    }
}
