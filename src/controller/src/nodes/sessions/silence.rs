//! Which nodes do not answer, and the cuts that follow from that.
//!
//! A timeout only starts a cut. The attachment is freed when the appliance confirms the cut.

use std::collections::BTreeMap;
use std::time::Duration;

use state_machine::{Command, CutReason, Generation, NodeId, State, VolumeId};

use super::core::{SESSION_TIMEOUT, Sessions};

/// How long a proposed cut may take to appear in the ledger before it is proposed again.
const PROPOSAL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Silence {
    /// For each node: when it got an order or lost its session, if it has not answered since.
    awaited_since: BTreeMap<NodeId, Duration>,
    proposed_at: BTreeMap<Generation, Duration>,
}

impl Silence {
    pub(super) fn await_answer(&mut self, node: &NodeId, now: Duration) {
        self.awaited_since.entry(node.clone()).or_insert(now);
    }

    /// A report, or the receipt for an order.
    pub(super) fn answer_received(&mut self, node: &NodeId) {
        self.awaited_since.remove(node);
    }
}

impl Sessions {
    /// Whether the node would be cut off from a volume that is revoked there, if its appliance can cut.
    ///
    /// With no disconnect pending, the node must report within one session timeout, which it may need to find a new leader.
    pub(crate) fn is_silent(&mut self, node: &NodeId, state: &State, now: Duration) -> bool {
        let (Some(cut_after), Some(receiving_since)) = (self.cut_after, self.receiving_since(now)) else {
            return false;
        };
        let expires_at = self.last_report_at(node).unwrap_or(receiving_since) + SESSION_TIMEOUT;
        let due_at = self.silence.awaited_since.get(node).map_or(expires_at, |since| expires_at.min(*since));
        // These nodes do answer, but their reports are refused.
        let is_refused = state.conflict(node).is_some() || self.clock_went_back.contains(node);
        !is_refused && now >= due_at.max(receiving_since) + cut_after
    }

    /// The commands that cut the revoked attachments of silent nodes.
    pub(super) fn due_cuts(&mut self, state: &State, now: Duration) -> Vec<Command> {
        self.silence.proposed_at.retain(|_, at| now < *at + PROPOSAL_INTERVAL);
        let mut revoking = self.revoking.clone();
        revoking.retain(|node, _| self.is_silent(node, state, now));
        let mut cuts = Vec::new();
        for (node, volumes) in revoking {
            let is_due =
                |volume: &VolumeId| state.is_freed_by_cuts(volume) && !state.is_being_cut(volume, &node);
            for volume in volumes.into_iter().filter(is_due) {
                let attachment = state.volume(&volume).and_then(|known| known.attachments.get(&node));
                if let Some(generation) = attachment.map(|attachment| attachment.generation)
                    && !self.silence.proposed_at.contains_key(&generation)
                {
                    self.silence.proposed_at.insert(generation, now);
                    cuts.push(Command::Cut {
                        volume,
                        node: node.clone(),
                        generation,
                        reason: CutReason::NoAnswer,
                    });
                }
            }
        }
        cuts
    }
}
