//! A restored ledger lacks the attachments that were made after its backup, until a rebuild imports them. A recovery would not cut
//! their exports, so their pods have to stay.

use std::collections::BTreeMap;

use backend::Inventory;
use observer::recovery::Choice;
use state_machine::{ApplianceName, NodeId, State, VolumeId, Workload};

use super::{ANSWER_TIMEOUT, DeadNodes};

/// The workload's volumes about which only their servers know whether the node has an export.
fn in_doubt(ledger: &State, node: &NodeId, workload: &Workload) -> Vec<(VolumeId, ApplianceName)> {
    let volumes = workload.volumes.iter().filter_map(|id| ledger.volume(id));
    let doubted = volumes.filter(|volume| {
        !volume.attachments.contains_key(node) && volume.departures.may_have_earlier_export(Some(node))
    });
    doubted.map(|volume| (volume.id.clone(), volume.appliance.clone())).collect()
}

/// An export without a readable record may be any node's.
fn obstacle(inventory: &Result<Inventory, String>, id: &VolumeId, node: &NodeId) -> Option<String> {
    let mut exports = match inventory {
        Ok(inventory) => inventory.exports.iter().filter(|(export, _)| export.volume == *id),
        Err(why) => return Some(format!("it is unknown whether volume {id} is exported to the node: {why}")),
    };
    exports.any(|(_, export)| export.node.as_ref().is_none_or(|own| own == node)).then(|| {
        format!("volume {id} has an export that the restored ledger lacks; run `rds-csi ctl rebuild`")
    })
}

impl DeadNodes {
    /// Asks each server at most once, and none unless the ledger was restored or rebuilt.
    pub(super) async fn hold_back_unknown_exports(&self, node: &NodeId, choices: &mut [Choice]) {
        let mut inventories = BTreeMap::new();
        for choice in choices.iter_mut().filter(|choice| choice.obstacle.is_none()) {
            for (id, server) in self.replica.read_local(|ledger| in_doubt(ledger, node, &choice.workload)) {
                if !inventories.contains_key(&server) {
                    inventories.insert(server.clone(), self.inventory_of(&server).await);
                }
                choice.obstacle =
                    choice.obstacle.take().or_else(|| obstacle(&inventories[&server], &id, node));
            }
        }
    }

    async fn inventory_of(&self, name: &ApplianceName) -> Result<Inventory, String> {
        let server = self.appliances.require(name).map_err(|status| status.message().to_owned())?;
        let asking = async { server.backend().require_inspection()?.inventory().await };
        let answer = tasks::timeout(ANSWER_TIMEOUT, asking).await;
        answer.map_err(|_| "the server does not answer")?.map_err(|error| error.to_string())
    }
}
