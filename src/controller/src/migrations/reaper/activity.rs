//! Which nodes are active: by their sessions with this leader, by their messages in the
//! ledger, which can arrive through any replica, and from Kubernetes.

use std::collections::BTreeMap;
use std::time::Duration;

use state_machine::{AttachmentPhase, Migration, NodeId, State, VolumeId};

use super::View;
use super::decide::{Facts, SideFacts, Verdict};
use super::evidence::{Evidence, Listed, NodeStatus};
use super::off::NodeFacts;
use crate::nodes::sessions::{ConnectionState, SESSION_TIMEOUT};

/// The ledger's count of messages from each node, and when this leader last saw it change.
#[derive(Debug, Default)]
pub(super) struct MessageCounts {
    by_node: BTreeMap<NodeId, MessageCount>,
}

#[derive(Debug, Clone, Copy)]
struct MessageCount {
    count: u64,
    unchanged_since: Duration,
    /// It has changed since this leader first read it.
    has_changed: bool,
}

impl MessageCounts {
    /// Reads the counts of all nodes from the ledger.
    pub(super) fn update(&mut self, now: Duration, state: &State) {
        for (node, known) in state.nodes() {
            match self.by_node.get_mut(node) {
                Some(message) if message.count == known.message_count => {}
                Some(message) => {
                    *message =
                        MessageCount { count: known.message_count, unchanged_since: now, has_changed: true };
                }
                None => {
                    let message =
                        MessageCount { count: known.message_count, unchanged_since: now, has_changed: false };
                    self.by_node.insert(node.clone(), message);
                }
            }
        }
    }
}

/// The activity of all nodes at one moment.
pub(super) struct NodeActivity<'a> {
    pub(super) state: &'a State,
    evidence: &'a dyn Evidence,
    messages: &'a MessageCounts,
    now: Duration,
    /// For how long this leader has accepted sessions without a break or a pause of the process.
    receiving_for: Duration,
    /// Nodes that Kubernetes has out of service, or does not have.
    pub(super) suspects: Vec<&'a NodeId>,
    /// Kubernetes has at least one of the ledger's nodes, and at least as many as there are active nodes that
    /// it lacks.
    is_known_cluster: bool,
}

impl<'a> NodeActivity<'a> {
    pub(super) fn new(
        view: View<'a>,
        messages: &'a MessageCounts,
        receiving_since: Duration,
        now: Duration,
    ) -> Self {
        let View { state, evidence } = view;
        let receiving_for = evidence.listening().unwrap_or_default().min(now.saturating_sub(receiving_since));
        let (mut present, mut missing, mut suspects) = (0, Vec::new(), Vec::new());
        for node in state.nodes().keys() {
            let standing = evidence.standing(node);
            if planted::is(planted::Bug::LostSessionIsProof)
                && matches!(standing, NodeStatus::Unknown | NodeStatus::Present)
            {
                suspects.push(node);
            }
            match standing {
                NodeStatus::Unknown => {}
                NodeStatus::Present => present += 1,
                NodeStatus::OutOfService => {
                    present += 1;
                    suspects.push(node);
                }
                NodeStatus::Missing => {
                    missing.push(node);
                    suspects.push(node);
                }
            }
        }
        let mut activity =
            Self { state, evidence, messages, now, receiving_for, suspects, is_known_cluster: false };
        let active_but_missing = missing.into_iter().filter(|node| activity.is_active(node)).count();
        activity.is_known_cluster = present > 0 && present >= active_but_missing;
        activity
    }

    /// How long neither this leader's session nor the ledger has received anything from the node.
    fn silence(&self, node: &NodeId) -> Duration {
        let session = self.evidence.silent_for(node).unwrap_or(self.receiving_for);
        let message = self.messages.by_node.get(node);
        let ledger = message.map(|message| self.now.saturating_sub(message.unchanged_since));
        session.min(ledger.unwrap_or_default()).min(self.receiving_for)
    }

    pub(super) fn message_count(&self, node: &NodeId) -> u64 {
        self.messages.by_node.get(node).map_or(0, |message| message.count)
    }

    fn is_active(&self, node: &NodeId) -> bool {
        self.has_reported(node) && self.silence(node) < SESSION_TIMEOUT
    }

    fn has_reported(&self, node: &NodeId) -> bool {
        self.evidence.silent_for(node).is_some()
            || self.messages.by_node.get(node).is_some_and(|message| message.has_changed)
    }

    pub(super) fn node(&self, node: &NodeId) -> NodeFacts {
        NodeFacts {
            standing: self.evidence.standing(node),
            is_known_cluster: self.is_known_cluster,
            silence: self.silence(node),
            has_reported: self.has_reported(node),
        }
    }

    /// The facts about a migration. `order` is the first request for reports after its deadline.
    pub(super) fn facts(&self, volume: &VolumeId, migration: &Migration, order: Option<u64>) -> Facts {
        let side = |node: &NodeId| SideFacts {
            connection: self.connection(volume, node, order),
            proof: self.node(node).proof(),
            is_revoking: self
                .state
                .volume(volume)
                .and_then(|volume| volume.attachments.get(node))
                .is_some_and(|attachment| attachment.phase == AttachmentPhase::Revoking),
        };
        Facts {
            migration: migration.clone(),
            kubevirt: self.evidence.kubevirt(volume, migration, Listed::AfterDeadline),
            source: side(&migration.source),
            target: side(&migration.target),
        }
    }

    /// Whether a recent listing of KubeVirt's objects agrees with the facts.
    pub(super) fn is_confirmed(&self, volume: &VolumeId, facts: &Facts) -> bool {
        self.evidence.kubevirt(volume, &facts.migration, Listed::Recently) == facts.kubevirt
    }

    /// Unknown, unless the node's last report answers `order`.
    fn connection(&self, volume: &VolumeId, node: &NodeId, order: Option<u64>) -> ConnectionState {
        let observation = self.evidence.connection(self.state, volume, node);
        if observation.answers(order.unwrap_or(u64::MAX)) {
            observation.connection
        } else {
            ConnectionState::Unknown { why: "no report since the deadline".to_owned() }
        }
    }

    /// Delays a reap if the connection on the stale side is unknown and the node may still report it.
    pub(super) fn wait_for_report(&self, facts: &Facts, verdict: Verdict) -> Verdict {
        let Verdict::Reap { decision, ground } = verdict else { return verdict };
        let side = if decision.stale == facts.migration.source { &facts.source } else { &facts.target };
        if !side.is_known() && self.silence(&decision.stale) < SESSION_TIMEOUT {
            let why = format!(
                "waiting for a report from node {}; without it, {}",
                decision.stale, decision.evidence
            );
            return Verdict::Wait { why };
        }
        Verdict::Reap { decision, ground }
    }
}
