//! Carries out the leader's orders to disconnect a volume.
//!
//! An order can be delayed, or come from a replica that has lost leadership. So under the volume's operation
//! lock the ledger is asked again whether the order is still valid. A volume in use stays connected.

use std::path::Path;
use std::time::Duration;

use types::{Generation, VolumeId};

use crate::gateway::InLedger;
use crate::reconcile::DisconnectOutcome;
use crate::service::outcome::NodeError;
use crate::service::volumes::NodeVolumes;

/// Time limit for the controllers' answer, in ms. It is short because kubelet's requests wait for the
/// volume's lock.
const ASK_LIMIT_MS: u64 = 5_000;
/// The generation in an order for a volume that is not attached to this node.
const NOT_ATTACHED: Generation = Generation(0);

#[derive(Debug)]
pub(super) enum OrderOutcome {
    /// The volume is disconnected, and the ledger has the report.
    Disconnected,
    /// The volume stays connected for these holders.
    InUse { holders: Vec<String> },
    /// The order is not valid any more.
    Outdated { state: InLedger },
}

impl NodeVolumes {
    /// Disconnects the volume if it is not in use, and if the ledger is still revoking its attachment of this
    /// generation; for [`NOT_ATTACHED`], if it has no attachment.
    pub(super) async fn disconnect_as_ordered(
        &self,
        volume: &VolumeId,
        generation: Generation,
        kubelet: &Path,
    ) -> Result<OrderOutcome, NodeError> {
        let until = tasks::now() + Duration::from_millis(ASK_LIMIT_MS);
        let state = self.in_ledger(volume, until).await?;
        let is_valid = match state {
            InLedger::Revoking(revoked) => revoked == generation,
            InLedger::NotAttached => generation == NOT_ATTACHED,
            InLedger::Attached(_) | InLedger::Unknown => false,
        };
        if !is_valid {
            return Ok(OrderOutcome::Outdated { state });
        }
        Ok(match self.disconnect_and_report(volume, kubelet).await? {
            DisconnectOutcome::Disconnected => OrderOutcome::Disconnected,
            DisconnectOutcome::InUse(holders) => OrderOutcome::InUse { holders },
        })
    }
}
