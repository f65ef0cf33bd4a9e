//! Cleanup after a failed stage: disconnects the volume and reports that to the controllers.
//!
//! kubelet considers a volume not staged, and never unstages it, after any error code but CANCELLED,
//! DEADLINE_EXCEEDED, UNAVAILABLE, RESOURCE_EXHAUSTED and ABORTED. So before such a code is returned, a
//! connection that this call or an earlier one may have made has to be removed:
//!
//! | The volume after the failure | Cleanup | Code |
//! |---|---|---|
//! | published, or mounted elsewhere | none: it stays connected for its users | the failure's |
//! | connected, but not in the ledger | none: the connection is not the driver's | the failure's |
//! | not in use | unmounts the staging path, disconnects, reports | the failure's |
//! | held, in an unknown state, or not reported | incomplete | UNAVAILABLE, with both errors |
//!
//! In the first row kubelet has staged the volume before, and unstages it later. The cause of the failure
//! makes no difference, with two exceptions. If the controllers did not answer, there is no cleanup: the code is
//! UNAVAILABLE, and kubelet retries or unstages. A node that was restored from a snapshot with its memory
//! cannot report: the error asks for a reboot, which ends its connections.

use std::time::Duration;

use csi::parse::NodeStage;
use tokio::time::Instant;

use crate::fabric::Observed;
use crate::gateway::GatewayError;
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// Time for the report to the controllers even if staging has used up the caller's time, in ms.
const LEAST_REPORT_MS: u64 = 2_000;

enum Cleanup {
    /// The volume is disconnected, and the controllers have the report.
    Disconnected,
    /// The volume stays connected for these users.
    InUse { users: Vec<String> },
    /// The volume is connected, but not in the ledger.
    NotOurs,
}

impl NodeVolumes {
    /// Cleans up after a stage that ended in `failure`, and returns the error for kubelet.
    pub(crate) async fn undo_stage(
        &self,
        request: &NodeStage,
        failure: NodeError,
        until: Instant,
    ) -> NodeError {
        if matches!(
            failure,
            NodeError::Gateway(
                GatewayError::NoAnswer { .. }
                    | GatewayError::RegisterAgain { .. }
                    | GatewayError::OtherBoot { .. }
                    | GatewayError::RolledBack { .. }
            )
        ) {
            return failure;
        }
        let (volume, node) = (&request.volume, &self.identity.node);
        match self.clean_up(request, until).await {
            Ok(Cleanup::Disconnected | Cleanup::NotOurs) => failure,
            Ok(Cleanup::InUse { users }) => {
                tracing::warn!(
                    %volume, %node, %failure, ?users,
                    "stage failed; the volume stays connected for its users"
                );
                failure
            }
            Err(cleanup) => NodeError::cleanup_failed(failure, cleanup),
        }
    }

    async fn clean_up(&self, request: &NodeStage, until: Instant) -> Result<Cleanup, NodeError> {
        let volume = &request.volume;
        let staging = self.resolve(&request.staging_path).await?;
        let until = until.max(tasks::now() + Duration::from_millis(LEAST_REPORT_MS));
        let observed = self.fabric.find(volume).await?;
        if let Observed::Known(device) = &observed {
            let users = self.published(&staging, device).await?;
            if !users.is_empty() {
                return Ok(Cleanup::InUse { users });
            }
        }
        if observed != Observed::Absent && !self.is_ours(volume, until).await? {
            return Ok(Cleanup::NotOurs);
        }
        if let Observed::Known(device) = &observed {
            // A foreign mount at the staging path does not use this volume, and is left alone.
            if self.mount_at(&staging).await?.is_some_and(|entry| entry.is_of(device)) {
                self.unmount(volume, &staging, Some(device)).await?;
            }
        }
        self.disconnect_if_unused(volume, &observed).await?;
        self.forget_block_targets(&staging).await?;
        self.report_disconnected(volume, until).await?;
        Ok(Cleanup::Disconnected)
    }
}
