//! The volumes of this node: what all operations on them share.
//!
//! There is no record of them. Each operation reads the connections and mounts from the system.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use csi::parse::NodePath;
use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock};
use types::{ApplianceName, Generation, Nqn, VolumeId};

use crate::fabric::{Connect, Device, DeviceId, Fabric, Observed};
use crate::gateway::Gateway;
use crate::gateway::identity::NodeIdentity;
use crate::kubelet::files::KubeletFiles;
use crate::monitoring::metrics::Metrics;
use crate::monitoring::progress::Progress;
use crate::mounts::{MountEntry, MountError, Mounts};
use crate::service::outcome::NodeError;
use crate::service::steps::{Step, Steps};

#[derive(Clone)]
pub(crate) struct NodeVolumes {
    pub(crate) identity: NodeIdentity,
    pub(crate) fabric: Arc<dyn Fabric>,
    pub(crate) mounts: Arc<dyn Mounts>,
    pub(crate) kubelet: Arc<dyn KubeletFiles>,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) metrics: Metrics,
    pub(crate) steps: Steps,
    pub(crate) progress: Arc<Progress>,
    /// Starts the next comparison with the ledger at once.
    pub(crate) limits_outdated: Arc<Notify>,
    /// See [`Self::key_lock`].
    pub(crate) key_locks: Arc<Mutex<BTreeMap<ApplianceName, Arc<RwLock<()>>>>>,
}

impl NodeVolumes {
    /// Read-locked from the permission until the connect; write-locked while the appliance's key is renewed. A connect with a wrong
    /// key can block all connects of the machine for a minute.
    pub(crate) fn key_lock(&self, of: &ApplianceName) -> Arc<RwLock<()>> {
        self.key_locks.lock().entry(of.clone()).or_default().clone()
    }

    /// Connects the volume. The caller has the controllers' permission.
    pub(crate) async fn connect(
        &self,
        connect: &Connect,
        generation: Generation,
    ) -> Result<Device, NodeError> {
        let begun = tasks::now();
        let result = self.fabric.connect(connect).await;
        self.metrics.connect(result.is_ok(), tasks::now() - begun);
        let device = result?;
        tracing::info!(
            volume = %device.volume, node = %self.identity.node, %generation, fabric = self.fabric.name(),
            device = %device.path.display(), nqn = %connect.nqn, "connected"
        );
        if connect.key.is_none() && Nqn::attachment_of(connect.nqn.as_str()).is_some() {
            tracing::warn!(
                volume = %device.volume, kernel_can_authenticate = self.fabric.can_authenticate(),
                "connected without authentication: the volume is open to any machine that reaches the storage port"
            );
        }
        Ok(device)
    }

    /// Disconnects the volume as it was observed, unless its device is in use.
    pub(crate) async fn disconnect_if_unused(
        &self,
        volume: &VolumeId,
        observed: &Observed,
    ) -> Result<(), NodeError> {
        let device = match observed {
            Observed::Absent => return Ok(()),
            Observed::WithoutDevice(_) => {
                let disconnect = self.fabric.disconnect(volume);
                return Ok(self.steps.take(Step::Disconnected, volume, disconnect).await?);
            }
            Observed::Known(device) => device,
        };
        let disconnect = async {
            let holders = self.fabric.disconnect_if_unused(device).await?;
            if holders.is_empty() {
                Ok(())
            } else {
                Err(NodeError::InUse { volume: volume.clone(), holders })
            }
        };
        self.steps.take(Step::Disconnected, volume, disconnect).await?;
        let (device, node) = (device.path.display(), &self.identity.node);
        tracing::info!(%volume, %node, fabric = self.fabric.name(), %device, "disconnected");
        Ok(())
    }

    /// The volume's device. Fails with `reason` if the volume is not connected.
    pub(crate) async fn device(&self, volume: &VolumeId, reason: &str) -> Result<Device, NodeError> {
        match self.fabric.find(volume).await? {
            Observed::Known(device) => Ok(device),
            Observed::Absent => Err(NodeError::blocked(volume, reason)),
            Observed::WithoutDevice(state) => {
                let reason = format!("its connection is {state} and has no device; stage it again");
                Err(NodeError::blocked(volume, reason))
            }
        }
    }

    /// The topmost mount at `path`.
    pub(crate) async fn mount_at(&self, path: &Path) -> Result<Option<MountEntry>, MountError> {
        Ok(self.mounts.table().await?.into_iter().rfind(|entry| entry.path == path))
    }

    /// Whether the mount's device still exists. For an empty directory, that is the device of its volume.
    pub(crate) async fn has_device(&self, entry: &MountEntry) -> Result<bool, NodeError> {
        if let DeviceId::EmptyDirectory(volume) = &entry.device {
            return Ok(matches!(self.fabric.find(volume).await?, Observed::Known(_)));
        }
        Ok(self.fabric.exists(&entry.device).await?)
    }

    /// Runs a mount operation and counts its outcome in the metrics.
    pub(crate) async fn counted<T>(
        &self,
        operation: &str,
        work: impl Future<Output = Result<T, MountError>>,
    ) -> Result<T, MountError> {
        let result = work.await;
        self.metrics.mount_operation(operation, result.is_ok());
        result
    }

    /// `path` as the kernel prints it, with symbolic links resolved. The last component is not followed: what is
    /// mounted there may have lost its device.
    pub(crate) async fn resolve(&self, path: &NodePath) -> Result<PathBuf, MountError> {
        let path = path.as_path();
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(path.to_path_buf());
        };
        match self.kubelet.canonical(parent).await {
            Ok(parent) => Ok(parent.join(name)),
            // Nothing can be mounted below a directory that does not exist.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(path.to_path_buf()),
            Err(error) => Err(MountError::io("resolve", parent)(error)),
        }
    }
}
