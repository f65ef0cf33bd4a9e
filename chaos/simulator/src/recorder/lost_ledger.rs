//! A run whose ledger was lost has two clusters, and each is judged by itself. The second one may rightly contradict answers of the
//! first. So only the checks of connections, exports and contents apply to the volumes that it has inherited.

use std::collections::BTreeSet;

use invariants::history::{Answer, History, Micros, Request};

#[derive(Debug, Clone)]
pub(crate) struct LostLedger {
    /// The history until the loss.
    pub(crate) before: History,
    pub(crate) at: Micros,
    /// What the rebuild has refused. A repeated creation may put such a volume on a second appliance.
    pub(crate) left_alone: BTreeSet<String>,
}

impl LostLedger {
    /// The volumes and snapshots that the first cluster has heard of.
    pub(crate) fn inherited(&self) -> BTreeSet<&str> {
        let requested = self.before.operations.iter().map(|operation| operation.request.volume());
        let changed = self.before.appliance.iter().map(|mutation| mutation.volume.as_str());
        // A server can complete a copy after the loss.
        requested.chain(changed).chain(self.left_alone.iter().map(String::as_str)).collect()
    }

    /// The second cluster's part of the whole history.
    pub(crate) fn after(&self, whole: &History) -> History {
        let (mut after, inherited) = (whole.clone(), self.inherited());
        let is_own = |volume: &str| !inherited.contains(volume);
        after.operations.retain_mut(|operation| {
            if is_own(operation.request.volume()) {
                return true;
            }
            // A creation still tells whether the volume is shared.
            operation.answer = Answer::Unknown("the ledger was lost".to_owned());
            matches!(operation.request, Request::Create { .. })
        });
        after.ledger.retain(|transition| transition.at > self.at && is_own(&transition.volume));
        after.appliance.retain(|mutation| !self.left_alone.contains(&mutation.volume));
        after.deletions.retain(|deletion| is_own(&deletion.volume));
        after.decided.drain(..self.before.decided.len());
        after.hashes.drain(..self.before.hashes.len());
        after.votes.drain(..self.before.votes.len());
        if let Some(end) = &mut after.end {
            end.ledger.retain(|volume, _| is_own(volume));
            end.appliance.retain(|volume, _| is_own(volume));
            end.connected.retain(|(_, volume)| is_own(volume));
        }
        after
    }
}
