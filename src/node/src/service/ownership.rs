//! What the ledger must confirm: the attachment before a connect, the volume itself before a disconnect.
//!
//! A host's own disks can have names under the driver's prefix too, so only a volume that is in the ledger
//! may be disconnected. Each disconnect is reported.

use tokio::time::Instant;
use types::{Generation, VolumeId};

use crate::fabric::Observed;
use crate::gateway::{GatewayError, InLedger, Login, Permission};
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// Tries of one request, each after the node has registered again.
const MAX_TRIES: usize = 3;

impl NodeVolumes {
    pub(crate) async fn in_ledger(&self, volume: &VolumeId, until: Instant) -> Result<InLedger, NodeError> {
        let described = self.gateway.describe(std::slice::from_ref(volume), until).await?;
        // Never missing: the answer has each requested volume.
        Ok(described.states.get(volume).copied().unwrap_or(InLedger::Unknown))
    }

    /// Whether the volume is in the ledger, so that it may be disconnected.
    pub(crate) async fn is_ours(&self, volume: &VolumeId, until: Instant) -> Result<bool, NodeError> {
        let ours = self.in_ledger(volume, until).await? != InLedger::Unknown;
        if !ours {
            let node = &self.identity.node;
            tracing::warn!(%volume, %node, "not in the ledger, so its connection is left alone");
        }
        Ok(ours)
    }

    /// Has the controllers confirm the attachment, and record that this node connects the volume. Returns the key for that.
    ///
    /// Called under the volume's operation lock: no other operation connects or disconnects the volume
    /// meanwhile, so no report from this node can contradict the permission.
    pub(crate) async fn ask_permission(
        &self,
        volume: &VolumeId,
        generation: Generation,
        until: Instant,
    ) -> Result<Login, NodeError> {
        if planted::is(planted::Bug::NoPermission) {
            return Ok(Login::default());
        }
        let mut rejected = String::new();
        for _ in 0..MAX_TRIES {
            let moment = self.identity.moment();
            match self
                .gateway
                .permit_connect(volume, generation, &moment, self.fabric.can_authenticate(), until)
                .await
            {
                Ok(Permission::Granted(login)) => return Ok(login),
                Ok(Permission::Refused { reason }) => {
                    let node = &self.identity.node;
                    tracing::warn!(%volume, %node, %generation, reason, "permission to connect refused");
                    return Err(NodeError::InvalidAttachment { volume: volume.clone(), generation, reason });
                }
                Err(GatewayError::RegisterAgain { reason }) => {
                    self.gateway.register(until).await?;
                    rejected = reason;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(GatewayError::RegisterAgain { reason: rejected }.into())
    }

    /// Reports to the controllers that the volume is not connected, after checking that before each try.
    pub(crate) async fn report_disconnected(
        &self,
        volume: &VolumeId,
        until: Instant,
    ) -> Result<(), NodeError> {
        let mut rejected = String::new();
        for _ in 0..MAX_TRIES {
            let moment = self.identity.moment();
            let connected = match self.fabric.find(volume).await? {
                Observed::Absent => None,
                Observed::WithoutDevice(state) => Some(state),
                Observed::Known(device) => Some(device.path.display().to_string()),
            };
            if let Some(connection) = connected {
                return Err(NodeError::blocked(volume, format!("it is connected again ({connection})")));
            }
            match self.gateway.report_disconnected(volume, &moment, until).await {
                Ok(()) => {
                    tracing::info!(%volume, node = %self.identity.node, "reported as not connected");
                    return Ok(());
                }
                Err(GatewayError::RegisterAgain { reason }) => {
                    self.gateway.register(until).await?;
                    rejected = reason;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(GatewayError::RegisterAgain { reason: rejected }.into())
    }
}
