//! Repairs findings. Each repair is the only operation on its volume and first checks that the finding still
//! applies.
//!
//! kubelet may have staged the volume, or the controllers may have attached it, before the operation lock was
//! acquired. So each repair reads the state again, and those that disconnect also ask the controllers again.
//! Nothing is unmounted lazily: a mount that is in use stays.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use types::VolumeId;

use super::Reconciler;
use super::facts::VolumeUses;
use super::plan::Finding;
use crate::fabric::{DeviceId, Observed};
use crate::gateway::InLedger;
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// Timeout for the controllers while a volume is locked, in ms: kubelet's requests wait for the lock.
const ASK_LIMIT_MS: u64 = 5_000;

#[derive(Debug)]
pub(super) enum Outcome {
    Repaired,
    /// Not repaired, for this reason.
    NotRepaired(String),
}

/// Result of [`NodeVolumes::disconnect_and_report`].
#[derive(Debug)]
pub(crate) enum DisconnectOutcome {
    /// Disconnected, and reported to the controllers.
    Disconnected,
    /// Still connected, because these use it; for messages.
    InUse(Vec<String>),
}

fn not_repaired(reason: impl Into<String>) -> Result<Outcome, NodeError> {
    Ok(Outcome::NotRepaired(reason.into()))
}

impl Reconciler {
    /// Repairs what can be repaired safely; `None` for findings that are only reported.
    pub(super) async fn repair(&self, finding: &Finding) -> Option<Result<Outcome, NodeError>> {
        let (volumes, kubelet) = (self.volumes.clone(), self.kubelet_directory.clone());
        match finding {
            Finding::IdleConnection { volume } => {
                let owned = volume.clone();
                Some(
                    self.locked(volume, async move { volumes.disconnect_idle(&owned, &kubelet).await }).await,
                )
            }
            Finding::StaleStagingMount { volume, path, elsewhere } if elsewhere.is_empty() => {
                let (owned, path) = (volume.clone(), path.clone());
                let work = async move { volumes.unmount_stale_staging(&owned, &path, &kubelet).await };
                Some(self.locked(volume, work).await)
            }
            Finding::WrongDeviceNode { volume, path, .. } => {
                let (owned, path) = (volume.clone(), path.clone());
                Some(
                    self.locked(volume, async move { volumes.remove_wrong_device_node(&owned, path).await })
                        .await,
                )
            }
            Finding::LeftoverLinks { volume, staging } => {
                let (owned, staging) = (volume.clone(), staging.clone());
                let work = async move { volumes.remove_leftover_links(&owned, &staging).await };
                Some(self.locked(volume, work).await)
            }
            Finding::ForeignConnection { .. }
            | Finding::NotInLedger { .. }
            | Finding::UnattachedInUse { .. }
            | Finding::WithoutDevice { .. }
            | Finding::StaleStagingMount { .. }
            | Finding::StaleTargetMount { .. }
            | Finding::WrongDeviceMounted { .. }
            | Finding::StaleDeviceNode { .. } => None,
        }
    }

    async fn locked(
        &self,
        volume: &VolumeId,
        work: impl Future<Output = Result<Outcome, NodeError>> + Send + 'static,
    ) -> Result<Outcome, NodeError> {
        self.operations.run("reconcile", volume, work).await
    }
}

/// Deadline for an answer of the controllers.
fn deadline() -> Instant {
    tasks::now() + Duration::from_millis(ASK_LIMIT_MS)
}

impl NodeVolumes {
    /// Disconnects the volume if it is not attached here and not in use, and reports that.
    async fn disconnect_idle(&self, volume: &VolumeId, kubelet: &Path) -> Result<Outcome, NodeError> {
        match self.in_ledger(volume, deadline()).await? {
            InLedger::NotAttached | InLedger::Revoking(_) => {}
            InLedger::Unknown => return not_repaired("the controllers no longer know the volume"),
            InLedger::Attached(_) => return not_repaired("the volume is attached again"),
        }
        match self.disconnect_and_report(volume, kubelet).await? {
            DisconnectOutcome::Disconnected => Ok(Outcome::Repaired),
            DisconnectOutcome::InUse(uses) => {
                not_repaired(format!("the volume is in use: {}", uses.join(", ")))
            }
        }
    }

    /// Disconnects the volume if it is not in use, and reports that to the controllers. The caller holds the
    /// volume's operation lock and has checked that the volume may be disconnected.
    pub(crate) async fn disconnect_and_report(
        &self,
        volume: &VolumeId,
        kubelet: &Path,
    ) -> Result<DisconnectOutcome, NodeError> {
        let observed = self.fabric.find(volume).await?;
        let device = match &observed {
            Observed::Known(device) => Some(&device.id),
            Observed::Absent | Observed::WithoutDevice(_) => None,
        };
        let uses = VolumeUses::read(self, kubelet).await?.of(volume, device);
        if observed != Observed::Absent && !uses.is_empty() {
            return Ok(DisconnectOutcome::InUse(uses));
        }
        match &observed {
            Observed::Absent => {}
            Observed::WithoutDevice(_) => self.fabric.disconnect(volume).await?,
            Observed::Known(_) => match self.disconnect_if_unused(volume, &observed).await {
                Ok(()) => {}
                Err(NodeError::InUse { holders, .. }) => return Ok(DisconnectOutcome::InUse(holders)),
                Err(error) => return Err(error),
            },
        }
        self.report_disconnected(volume, deadline()).await?;
        Ok(DisconnectOutcome::Disconnected)
    }

    /// Unmounts a staging path whose device is gone, if this is its only mount and it is not busy.
    async fn unmount_stale_staging(
        &self,
        volume: &VolumeId,
        path: &Path,
        kubelet: &Path,
    ) -> Result<Outcome, NodeError> {
        let own = self.own_device(volume).await?;
        let usage = VolumeUses::read(self, kubelet).await?;
        let Some(entry) = usage.mounted_at(path) else { return Ok(Outcome::Repaired) };
        if own.as_ref() == Some(&entry.device) || self.has_device(entry).await? {
            return not_repaired("its device exists again");
        }
        if !usage.elsewhere(entry).is_empty() {
            return not_repaired("its device is also mounted at other paths");
        }
        let unmounted = self.counted("unmount", self.mounts.unmount(path)).await;
        self.metrics.stale_recovery(unmounted.is_ok());
        match unmounted {
            Ok(()) => Ok(Outcome::Repaired),
            Err(error) => not_repaired(format!("cannot unmount it: {error}")),
        }
    }

    /// Removes a pod's device node that opens another device. A process that has it open keeps its device.
    async fn remove_wrong_device_node(&self, volume: &VolumeId, path: PathBuf) -> Result<Outcome, NodeError> {
        let own = self.own_device(volume).await?;
        let Some(target) = self.mounts.block_target(&path).await? else { return Ok(Outcome::Repaired) };
        if own.as_ref() == Some(&target.device) || !self.fabric.exists(&target.device).await? {
            return not_repaired("the device node no longer opens another device");
        }
        self.mounts.remove_block_target(&path).await?;
        Ok(Outcome::Repaired)
    }

    async fn remove_leftover_links(&self, volume: &VolumeId, staging: &Path) -> Result<Outcome, NodeError> {
        if self.fabric.find(volume).await? != Observed::Absent {
            return not_repaired("the volume is connected again");
        }
        self.forget_block_targets(staging).await?;
        Ok(Outcome::Repaired)
    }

    async fn own_device(&self, volume: &VolumeId) -> Result<Option<DeviceId>, NodeError> {
        Ok(match self.fabric.find(volume).await? {
            Observed::Known(device) => Some(device.id),
            Observed::Absent | Observed::WithoutDevice(_) => None,
        })
    }
}
