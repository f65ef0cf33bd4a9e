//! Nodes that are proven to be off by another source than their own report.

use types::{Generation, NodeId, VolumeId};

use crate::history::{DetachCause, Detachment};
use crate::observed::OffProof;
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::{ForceDetachCause, Volume};

impl State {
    /// Frees the node's attachments up to a generation, also the last one of a volume. Later attachments are newer than the
    /// proof and stay. If the node has sent messages since the proof, nothing is freed.
    pub(super) fn node_is_off(
        &mut self,
        node: &NodeId,
        volume: Option<&VolumeId>,
        up_to: Generation,
        message_count: u64,
        proof: OffProof,
    ) -> Result<Response, Refusal> {
        if self.nodes.get(node).is_some_and(|known| known.message_count > message_count) {
            return Err(Refusal::NodeStillReports { node: node.clone() });
        }
        let is_affected = |held: &Volume| {
            let attachment = held.attachments.get(node);
            volume.is_none_or(|id| *id == held.id) && attachment.is_some_and(|a| a.generation <= up_to)
        };
        let volumes = self.volumes.attached_to(node).filter(|volume| is_affected(volume));
        let affected: Vec<VolumeId> = volumes.map(|volume| volume.id.clone()).collect();
        let (by, evidence) = proof.describe();
        for id in affected {
            self.force_detach(&id, node, ForceDetachCause::Fault, evidence.clone());
            self.release(&id, node, Detachment::new(DetachCause::Forced, &by, &evidence));
        }
        Ok(Response::Done)
    }

    /// Revokes an attachment without a request of Kubernetes, and records that: Kubernetes would attach the volume there again
    /// otherwise. If an unpublish has revoked it before, there is nothing to record.
    pub(super) fn force_detach(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        cause: ForceDetachCause,
        why: String,
    ) {
        if self.revoke(id, node, why)
            && let Some(volume) = self.volumes.get_mut(id)
        {
            volume.force_detached.insert(node.clone(), cause);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::history::Fact;
    use crate::migration::{MigrationId, MigrationOutcome, ReapDecision};
    use crate::testing::*;

    const OTHER: &str = "pvc-00000000-0000-4000-8000-000000000002";

    fn off(ledger: &mut Ledger, name: &str, only: Option<&str>, up_to: Generation) -> Response {
        let message_count = message_count(ledger, name);
        let proof = OffProof::OutOfService;
        ledger.apply(Command::NodeIsOff {
            node: node(name),
            volume: only.map(volume),
            up_to,
            message_count,
            proof,
        })
    }

    fn message_count(ledger: &Ledger, name: &str) -> u64 {
        ledger.state.nodes().get(&node(name)).map_or(0, |node| node.message_count)
    }

    fn newest(ledger: &Ledger) -> Generation {
        ledger.state.last_generation
    }

    /// Node a has both volumes and is connected to the first.
    fn two_volumes() -> Ledger {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.create(OTHER, 1).generation();
        ledger.created(OTHER, generation);
        ledger.connect("a", BLOCK_RWX);
        let observed = crate::Observed::default();
        let publish = Command::publish(volume(OTHER), node("a"), BLOCK_RWX, observed, None);
        ledger.apply(publish);
        ledger
    }

    fn holders(ledger: &Ledger, id: &str) -> usize {
        ledger.state.volume(&volume(id)).unwrap().attachments.len()
    }

    #[test]
    fn a_node_that_spoke_after_the_proof_was_seen_keeps_what_it_has() {
        let mut ledger = two_volumes();
        let (up_to, message_count) = (newest(&ledger), message_count(&ledger, "a"));
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        let proof = OffProof::OutOfService;
        let late = Command::NodeIsOff { node: node("a"), volume: None, up_to, message_count, proof };
        assert_eq!(ledger.apply(late).refusal(), Refusal::NodeStillReports { node: node("a") });
        assert_eq!((holders(&ledger, V), holders(&ledger, OTHER)), (1, 1));
    }

    #[test]
    fn all_volumes_of_a_node_that_is_off_are_freed_with_the_evidence() {
        let mut ledger = two_volumes();
        let up_to = newest(&ledger);
        assert_eq!(off(&mut ledger, "a", None, up_to), Response::Done);
        assert_eq!((holders(&ledger, V), holders(&ledger, OTHER)), (0, 0));
        let facts: Vec<_> = ledger.volume().history.iter().rev().take(2).map(|r| &r.fact).collect();
        let [Fact::Detached { evidence, .. }, Fact::Revoked { why, .. }] = facts[..] else {
            panic!("{facts:?}")
        };
        assert!(evidence.contains("out-of-service") && why == evidence, "{evidence}, {why}");
        ledger.connect("b", BLOCK_RWX);
    }

    #[test]
    fn a_single_volume_can_be_freed() {
        let mut ledger = two_volumes();
        let up_to = newest(&ledger);
        off(&mut ledger, "a", Some(V), up_to);
        assert_eq!((holders(&ledger, V), holders(&ledger, OTHER)), (0, 1));
    }

    #[test]
    fn a_delayed_duplicate_does_not_free_later_attachments() {
        let mut ledger = Ledger::with_volume();
        let up_to = ledger.connect("a", BLOCK_RWX);
        off(&mut ledger, "a", None, up_to);
        ledger.unpublish("a");
        ledger.connect("a", BLOCK_RWX);
        let before = ledger.state.clone();
        assert_eq!(off(&mut ledger, "a", None, up_to), Response::Done);
        assert_eq!(ledger.state, before);
    }

    #[test]
    fn a_node_without_attachments_changes_nothing() {
        let mut ledger = two_volumes();
        let (before, up_to) = (ledger.state.clone(), newest(&ledger));
        assert_eq!(off(&mut ledger, "z", None, up_to), Response::Done);
        assert_eq!(off(&mut ledger, "b", None, up_to), Response::Done);
        assert_eq!(off(&mut ledger, "a", Some("pvc-unknown"), up_to), Response::Done);
        assert_eq!(ledger.state, before);
    }

    #[test]
    fn a_force_detached_volume_is_attached_there_again_only_after_an_unpublish() {
        let mut ledger = Ledger::with_volume();
        let up_to = ledger.connect("a", BLOCK_RWX);
        off(&mut ledger, "a", None, up_to);
        std::assert_matches!(ledger.publish("a", BLOCK_RWX).refusal(), Refusal::ForceDetached { .. });
        assert_eq!(ledger.unpublish("a"), Response::Done);
        ledger.grant("a", BLOCK_RWX);
    }

    #[test]
    fn a_pending_unpublish_leaves_no_force_detachment() {
        let mut ledger = Ledger::with_volume();
        let up_to = ledger.connect("a", BLOCK_RWX);
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
        off(&mut ledger, "a", None, up_to);
        assert!(ledger.holders().is_empty());
        ledger.grant("a", BLOCK_RWX);
    }

    #[test]
    fn the_old_generation_allows_no_connection() {
        let mut ledger = Ledger::with_volume();
        let up_to = ledger.connect("a", BLOCK_RWX);
        off(&mut ledger, "a", None, up_to);
        let moment = ledger.moment("boot-1");
        std::assert_matches!(ledger.permit("a", up_to, moment).refusal(), Refusal::AttachmentGone { .. });
    }

    #[test]
    fn a_migration_ends_with_the_side_that_is_off_and_the_source_of_the_proof() {
        let ends = [("a", MigrationOutcome::Success), ("b", MigrationOutcome::Failed)];
        for (side, outcome) in ends {
            let mut ledger = Ledger::with_volume();
            ledger.connect("a", BLOCK_RWX);
            let up_to = ledger.connect("b", BLOCK_RWX);
            let proof = OffProof::Operator { name: "ann".to_owned() };
            let message_count = message_count(&ledger, side);
            ledger.apply(Command::NodeIsOff { node: node(side), volume: None, up_to, message_count, proof });
            let ended = &ledger.state.ended_migrations()[0];
            assert_eq!((ended.outcome, ended.decided_by.as_str()), (outcome, "operator ann"));
            assert!(ended.evidence.contains(side) && ended.evidence.contains("ann says"), "{ended:?}");
            assert_eq!(ledger.holders().len(), 1);
        }
    }

    #[test]
    fn a_side_that_was_being_reaped_ends_the_migration_as_a_timeout() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        let up_to = ledger.connect("b", BLOCK_RWX);
        ledger.pass_seconds(300);
        let decision = ReapDecision { stale: node("b"), decided_by: "x".into(), evidence: "y".into() };
        ledger.apply(Command::Reap { volume: volume(V), migration: MigrationId(1), decision });
        off(&mut ledger, "b", None, up_to);
        let ended = &ledger.state.ended_migrations()[0];
        assert_eq!((ended.outcome, ended.decided_by.as_str()), (MigrationOutcome::Timeout, "x"));
        std::assert_matches!(ledger.publish("b", BLOCK_RWX).refusal(), Refusal::ForceDetached { .. });
    }
}
