//! A run whose ledger was lost has two clusters, and each is judged by itself. The second one may rightly contradict answers of the
//! first. So only the checks of connections, exports and contents apply to the volumes that it has inherited.

use std::collections::BTreeSet;

use invariants::history::{History, Micros, Request};

#[derive(Debug, Clone)]
pub(crate) struct LostLedger {
    /// The history until the loss.
    pub(crate) before: History,
    pub(crate) at: Micros,
}

fn volume_of(request: &Request) -> &String {
    let (Request::Create { volume, .. }
    | Request::Delete { volume }
    | Request::Publish { volume, .. }
    | Request::Unpublish { volume, .. }
    | Request::Expand { volume, .. }
    | Request::Read { volume }) = request;
    volume
}

impl LostLedger {
    /// The volumes and snapshots that the first cluster has heard of.
    pub(crate) fn inherited(&self) -> BTreeSet<&String> {
        let requested = self.before.operations.iter().map(|operation| volume_of(&operation.request));
        requested.chain(self.before.appliance.iter().map(|mutation| &mutation.volume)).collect()
    }

    /// The second cluster's part of the whole history.
    pub(crate) fn after(&self, whole: &History) -> History {
        let (mut after, inherited) = (whole.clone(), self.inherited());
        let is_own = |volume: &String| !inherited.contains(volume);
        after.operations.retain(|operation| is_own(volume_of(&operation.request)));
        after.ledger.retain(|transition| transition.at > self.at && is_own(&transition.volume));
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
