//! Unpublish: an attachment is revoked first, and freed when its node is proven to be disconnected.

use types::{NodeId, VolumeId};

use crate::command::Command;
use crate::history::{BY_UNPUBLISH, DetachCause, Detachment, Fact};
use crate::migration::Migration;
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::{AttachmentPhase, Connection};

impl State {
    /// The nodes that have a permission to connect: all of them, or only `node` if one is given.
    pub fn permitted_nodes(&self, id: &VolumeId, node: Option<&NodeId>) -> Vec<NodeId> {
        let Some(volume) = self.volume(id) else { return Vec::new() };
        let selected = volume.attachments.iter().filter(|(name, _)| node.is_none_or(|node| node == *name));
        let connected = selected.filter(|(_, attachment)| attachment.connection != Connection::Disconnected);
        connected.map(|(node, _)| node.clone()).collect()
    }

    /// An unpublish for which no node has to be asked, if this state, which may be stale, suggests that it succeeds.
    pub fn unpublish_without_asking(&self, id: &VolumeId, node: Option<&NodeId>) -> Option<Command> {
        (self.has_version_6_rules() && self.permitted_nodes(id, node).is_empty()).then(|| {
            Command::Unpublish {
                volume: id.clone(),
                node: node.cloned(),
                require_proof: true,
                only_if_disconnected: true,
            }
        })
    }

    pub(super) fn unpublish(
        &mut self,
        id: &VolumeId,
        node: Option<&NodeId>,
        require_proof: bool,
        only_if_disconnected: bool,
    ) -> Result<Response, Refusal> {
        if only_if_disconnected && !self.permitted_nodes(id, node).is_empty() {
            return Err(Refusal::MayBeConnected { volume: id.clone() });
        }
        let Some(volume) = self.volumes.get_mut(id) else { return Ok(Response::Done) };
        volume.force_detached.retain(|marked, _| node.is_some_and(|node| node != marked));
        let asked: Vec<NodeId> =
            volume.attachments.keys().filter(|n| node.is_none_or(|node| *n == node)).cloned().collect();
        for node in &asked {
            self.revoke(id, node, BY_UNPUBLISH.to_owned());
        }
        let mut nodes = Vec::new();
        for node in asked {
            let freed = if require_proof {
                self.free_if_proven_off(id, &node)
            } else {
                let evidence = "the orchestrator says so, unproven";
                self.release(id, &node, Detachment::new(DetachCause::Unpublished, BY_UNPUBLISH, evidence))
            };
            if !freed {
                nodes.push(node);
            }
        }
        if nodes.is_empty() { Ok(Response::Done) } else { Ok(Response::Revoking { nodes }) }
    }

    /// Revokes an attachment; false if it is revoked already.
    pub(super) fn revoke(&mut self, id: &VolumeId, node: &NodeId, why: String) -> bool {
        let Some(attachment) = self.volumes.attachment_mut(id, node) else { return false };
        match attachment.phase {
            AttachmentPhase::Granting | AttachmentPhase::Granted => {
                attachment.phase = AttachmentPhase::Revoking;
                attachment.problem = None;
                self.record(id, Fact::Revoked { node: node.clone(), why });
                true
            }
            AttachmentPhase::Revoking => {
                // A repeated request: a failed cut is retried at once.
                attachment.problem = None;
                false
            }
        }
    }

    /// Releases a revoked attachment if its node is proven to be disconnected; returns whether it is free.
    pub(super) fn free_if_proven_off(&mut self, id: &VolumeId, node: &NodeId) -> bool {
        let proven = self.volumes.get(id).and_then(|volume| volume.attachments.get(node)).is_some_and(|a| {
            a.phase == AttachmentPhase::Revoking && a.connection == Connection::Disconnected
        });
        proven && self.release(id, node, Detachment::reported())
    }

    /// Removes the attachment, and ends its migration. If the other side was being reaped, it is the last attachment now, and
    /// is granted again, unless its cut has begun.
    pub(super) fn free(&mut self, id: &VolumeId, node: &NodeId, detachment: Detachment) {
        let Some(volume) = self.volumes.get_mut(id) else { return };
        if volume.attachments.remove(node).is_none() {
            return;
        }
        let is_side = |migration: &mut Box<Migration>| migration.source == *node || migration.target == *node;
        let migration = volume.migration.take_if(is_side);
        let Detachment { cause, by, evidence } = detachment;
        self.record(
            id,
            Fact::Detached { node: node.clone(), cause, by: by.clone(), evidence: evidence.clone() },
        );
        let Some(migration) = migration else { return };
        self.deadlines.remove(&(migration.deadline, id.clone()));
        if let Some(volume) = self.volumes.get_mut(id) {
            let marked = &mut volume.force_detached;
            let spared = volume
                .attachments
                .iter_mut()
                .filter(|(node, held)| held.cut.is_none() && marked.remove(*node).is_some());
            // The export has to be confirmed again.
            spared.for_each(|(_, attachment)| attachment.phase = AttachmentPhase::Granting);
        }
        self.end_migration(id, *migration, node, by, &evidence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::migration::{ENDED_MIGRATIONS_KEPT, MigrationOutcome};
    use crate::testing::*;

    fn last_outcome(ledger: &Ledger) -> Option<MigrationOutcome> {
        ledger.state.ended_migrations().back().map(|ended| ended.outcome)
    }

    fn unpublish_all(require_proof: bool) -> Command {
        Command::unpublish(volume(V), None, require_proof)
    }

    #[test]
    fn a_node_that_never_connected_is_detached_at_once() {
        let mut ledger = Ledger::with_volume();
        ledger.grant("a", BLOCK_RWX);
        assert_eq!(ledger.unpublish("a"), Response::Done);
        assert_eq!(ledger.unpublish("a"), Response::Done, "idempotent");
        assert!(ledger.holders().is_empty());
    }

    #[test]
    fn an_unknown_volume_or_node_is_detached_already() {
        let mut ledger = Ledger::with_volume();
        assert_eq!(ledger.unpublish("z"), Response::Done);
        let unknown = Command::unpublish(volume("elsewhere"), None, true);
        assert_eq!(ledger.apply(unknown), Response::Done);
    }

    #[test]
    fn a_connected_node_is_detached_when_it_reports_that_it_is_disconnected() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", EXT4_RWO);
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
        assert_eq!(ledger.holders(), ["a"]);
        let moment = ledger.moment("boot-1");
        assert_eq!(ledger.report_off("a", moment), Response::Done);
        assert!(ledger.holders().is_empty());
        assert_eq!(ledger.unpublish("a"), Response::Done);
    }

    #[test]
    fn a_report_before_the_revocation_is_a_proof_as_each_connect_needs_a_permission() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.connect("a", EXT4_RWO);
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        assert_eq!(ledger.unpublish("a"), Response::Done);
        let moment = ledger.moment("boot-1");
        std::assert_matches!(
            ledger.permit("a", generation, moment).refusal(),
            Refusal::AttachmentGone { .. }
        );
    }

    #[test]
    fn without_required_proof_kubernetes_is_trusted_and_that_is_recorded() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        ledger.connect("b", BLOCK_RWX);
        assert_eq!(ledger.apply(unpublish_all(false)), Response::Done);
        assert!(ledger.holders().is_empty());
        assert!(ledger.state.ended_migrations()[0].evidence.contains("unproven"));
    }

    #[test]
    fn the_outcome_of_a_migration_depends_on_the_detached_side() {
        for (leaves, outcome) in [("a", MigrationOutcome::Success), ("b", MigrationOutcome::Failed)] {
            let mut ledger = Ledger::with_volume();
            ledger.connect("a", BLOCK_RWX);
            ledger.connect("b", BLOCK_RWX);
            ledger.unpublish(leaves);
            assert!(ledger.volume().migration.is_some(), "a revoked attachment counts");
            let moment = ledger.moment("boot-1");
            ledger.report_off(leaves, moment);
            assert_eq!(ledger.volume().migration, None);
            assert_eq!(last_outcome(&ledger), Some(outcome));
            assert!(!ledger.state.is_timed());
        }
    }

    #[test]
    fn all_nodes_at_once() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        ledger.grant("b", BLOCK_RWX);
        assert_eq!(ledger.apply(unpublish_all(true)), Response::Revoking { nodes: vec![node("a")] });
        assert_eq!(ledger.holders(), ["a"]);
    }

    #[test]
    fn an_unpublish_ends_a_force_detachment() {
        let mut ledger = Ledger::with_volume();
        ledger
            .state
            .volumes
            .get_mut(&volume(V))
            .unwrap()
            .force_detached
            .insert(node("b"), crate::ForceDetachCause::Fault);
        std::assert_matches!(ledger.publish("b", BLOCK_RWX).refusal(), Refusal::ForceDetached { .. });
        assert_eq!(ledger.unpublish("b"), Response::Done);
        ledger.grant("b", BLOCK_RWX);
    }

    #[test]
    fn the_number_of_ended_migrations_is_limited() {
        let mut ledger = Ledger::with_volume();
        ledger.grant("a", BLOCK_RWX);
        for _ in 0..ENDED_MIGRATIONS_KEPT + 5 {
            ledger.grant("b", BLOCK_RWX);
            ledger.unpublish("b");
        }
        assert_eq!(ledger.state.ended_migrations().len(), ENDED_MIGRATIONS_KEPT);
        assert_eq!(ledger.state.ended_migrations()[0].id.0, 6);
    }

    #[test]
    fn an_unpublish_without_asking_revokes_nothing_if_the_node_has_connected_since() {
        let mut ledger = Ledger::with_volume();
        let command = ledger.state.unpublish_without_asking(&volume(V), None).unwrap();
        ledger.connect("a", BLOCK_RWX);
        let connected = ledger.volume().clone();
        assert_eq!(ledger.apply(command.clone()).refusal(), Refusal::MayBeConnected { volume: volume(V) });
        assert_eq!(*ledger.volume(), connected);
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        assert_eq!((ledger.apply(command), ledger.holders().len()), (Response::Done, 0));
        assert_eq!(
            State::default().unpublish_without_asking(&volume(V), None),
            None,
            "an old cluster version"
        );
    }
}
