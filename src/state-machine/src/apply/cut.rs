//! Cuts are recorded before the appliance is asked, and cannot be taken back: the export may be gone already.

use types::{ApplianceName, Generation, NodeId, VolumeId, truncate};

use crate::cut::CutReason;
use crate::history::{DetachCause, Detachment};
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::{AttachmentPhase, ForceDetachCause, Problem, VolumePhase};

use super::publish::gone;

const NOT_BEING_CUT: &str = "it is not being cut";

impl State {
    /// The kind of exports cannot change once the appliance has a volume: a cut would prove nothing about a shared export.
    pub(super) fn set_appliance_cuts(
        &mut self,
        name: &ApplianceName,
        enabled: bool,
    ) -> Result<Response, Refusal> {
        let untouched = VolumePhase::Creating { slot_was_free: false };
        if self.appliance(name).has_cuts != enabled
            && let Some(volume) = self.volumes.on(name).find(|volume| volume.phase != untouched)
        {
            return Err(Refusal::OtherAppliance { volume: volume.id.clone() });
        }
        self.appliances.update(name, |appliance| appliance.has_cuts = enabled);
        Ok(Response::Done)
    }

    pub(super) fn cut(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
        reason: &CutReason,
    ) -> Result<Response, Refusal> {
        if !self.is_freed_by_cuts(id) {
            return Err(Refusal::CannotCut);
        }
        let phase = self.attachment(id, node, generation)?.phase;
        if *reason == CutReason::NoAnswer && phase != AttachmentPhase::Revoking {
            return Err(gone(id, node, generation, "it is not being revoked"));
        }
        let detachment = reason.detachment();
        self.force_detach(id, node, ForceDetachCause::Fault, detachment.evidence.clone());
        self.release(id, node, detachment);
        Ok(Response::Revoking { nodes: vec![node.clone()] })
    }

    /// Frees a revoked attachment, or begins its cut if it has its own export. Returns whether it is free.
    pub(super) fn release(&mut self, id: &VolumeId, node: &NodeId, detachment: Detachment) -> bool {
        if !self.is_freed_by_cuts(id) {
            self.free(id, node, detachment);
            return true;
        }
        if let Some(attachment) = self.volumes.attachment_mut(id, node) {
            attachment.cut.get_or_insert(Box::new(detachment));
        }
        false
    }

    pub(super) fn cut_confirmed(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let cut = self.attachment(id, node, generation)?.cut.take();
        let Detachment { cause, by, evidence } =
            *cut.ok_or_else(|| gone(id, node, generation, NOT_BEING_CUT))?;
        let cause = match cause {
            DetachCause::Reported | DetachCause::Unpublished => DetachCause::Unpublished,
            DetachCause::Forced => DetachCause::Forced,
        };
        let evidence = truncate(format!("the appliance cut this attachment: {evidence}"));
        self.free(id, node, Detachment { cause, by, evidence });
        Ok(Response::Done)
    }

    pub(super) fn cut_failed(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
        problem: Problem,
    ) -> Result<Response, Refusal> {
        if planted::is(planted::Bug::UnansweredCutIsProof) {
            return self.cut_confirmed(id, node, generation);
        }
        if !self.is_being_cut(id, node) {
            return Err(gone(id, node, generation, NOT_BEING_CUT));
        }
        self.attachment(id, node, generation)?.problem = Some(problem);
        Ok(Response::Done)
    }

    /// The node has another host NQN, to which its own exports have to be opened.
    pub(super) fn export_again(&mut self, node: &NodeId) {
        for id in self.volumes.ids_attached_to(node) {
            if self.is_freed_by_cuts(&id)
                && let Some(attachment) = self.volumes.attachment_mut(&id, node)
                && attachment.phase == AttachmentPhase::Granted
            {
                attachment.phase = AttachmentPhase::Granting;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    fn ledger() -> Ledger {
        let mut ledger = Ledger::of_new_version();
        assert_eq!(
            ledger.apply(Command::SetApplianceCuts { enabled: true, appliance: Default::default() }),
            Response::Done
        );
        ledger.and_volume()
    }

    fn cut(name: &str, generation: Generation, reason: CutReason) -> Command {
        Command::Cut { volume: volume(V), node: node(name), generation, reason }
    }

    fn confirmed(name: &str, generation: Generation) -> Command {
        Command::CutConfirmed { volume: volume(V), node: node(name), generation }
    }

    fn operator() -> CutReason {
        CutReason::Operator { name: "ann".to_owned() }
    }

    fn revoking(name: &str) -> Response {
        Response::Revoking { nodes: vec![node(name)] }
    }

    fn steps(ledger: &Ledger) -> Vec<StepKind> {
        ledger.steps().into_iter().map(|step| step.kind).collect()
    }

    #[test]
    fn only_a_confirmed_cut_frees_the_attachment_of_a_silent_node() {
        let mut ledger = ledger();
        let generation = ledger.connect("a", EXT4_RWO);
        assert_eq!(ledger.unpublish("a"), revoking("a"));
        assert_eq!(steps(&ledger), [], "the node may still answer");
        ledger.apply(confirmed("a", generation)).refusal();

        ledger.apply(cut("a", generation, CutReason::NoAnswer));
        assert_eq!(steps(&ledger), [StepKind::Cut { node: node("a") }]);
        let problem = problem(ProblemKind::Unavailable);
        ledger.apply(Command::CutFailed { volume: volume(V), node: node("a"), generation, problem });
        std::assert_matches!(ledger.publish("b", EXT4_RWO).refusal(), Refusal::AttachedElsewhere { .. });
        ledger.apply(confirmed("a", Generation(generation.0 - 1))).refusal();

        assert_eq!(ledger.apply(confirmed("a", generation)), Response::Done);
        ledger.grant("b", EXT4_RWO);
        assert_eq!(ledger.holders(), ["b"]);
    }

    #[test]
    fn only_an_operator_cuts_an_attachment_that_is_not_revoked() {
        let mut ledger = ledger();
        let generation = ledger.connect("a", EXT4_RWO);
        ledger.apply(cut("a", generation, CutReason::NoAnswer)).refusal();
        assert_eq!(ledger.apply(cut("a", generation, operator())), revoking("a"));
        ledger.apply(confirmed("a", generation));
        std::assert_matches!(ledger.publish("a", EXT4_RWO).refusal(), Refusal::ForceDetached { .. });
    }

    #[test]
    fn every_other_proof_leads_to_a_cut() {
        let proofs: [fn(&mut Ledger) -> Response; 4] = [
            |ledger| {
                let moment = ledger.moment("boot-1");
                ledger.report_off("a", moment);
                ledger.unpublish("a")
            },
            |ledger| {
                let moment = ledger.moment("boot-1");
                ledger.report_off("a", moment);
                ledger.publish("b", EXT4_RWO)
            },
            |ledger| ledger.apply(Command::unpublish(volume(V), None, false)),
            |ledger| {
                let (up_to, message_count, proof) = (Generation(u64::MAX), u64::MAX, OffProof::OutOfService);
                ledger.apply(Command::NodeIsOff {
                    node: node("a"),
                    volume: None,
                    up_to,
                    message_count,
                    proof,
                })
            },
        ];
        for prove in proofs {
            let mut ledger = ledger();
            ledger.connect("a", EXT4_RWO);
            prove(&mut ledger);
            assert_eq!(ledger.holders(), ["a"]);
            assert_eq!(steps(&ledger), [StepKind::Cut { node: node("a") }]);
        }
    }

    #[test]
    fn a_side_that_is_being_cut_is_not_granted_again_when_the_other_one_leaves() {
        let mut ledger = ledger();
        let (source, target) = (ledger.connect("a", BLOCK_RWX), ledger.connect("b", BLOCK_RWX));
        ledger.apply(cut("a", source, operator()));
        ledger.apply(cut("b", target, operator()));
        ledger.apply(confirmed("b", target));
        assert_eq!(steps(&ledger), [StepKind::Cut { node: node("a") }]);
    }

    #[test]
    fn a_reaped_side_keeps_the_volume_if_an_operator_cuts_the_other_one() {
        let mut ledger = ledger();
        ledger.connect("a", BLOCK_RWX);
        let target = ledger.connect("b", BLOCK_RWX);
        ledger.pass_seconds(300);
        let decision = ReapDecision { stale: node("a"), decided_by: String::new(), evidence: String::new() };
        let reap = Command::Reap { volume: volume(V), migration: MigrationId(1), decision };
        assert_eq!(ledger.apply(reap), revoking("a"));
        ledger.apply(cut("b", target, operator()));
        ledger.apply(confirmed("b", target));
        assert_eq!(ledger.volume().attachments[&node("a")].phase, AttachmentPhase::Granting);
        assert!(ledger.volume().force_detached.keys().eq([&node("b")]));
    }

    #[test]
    fn an_export_has_the_queues_that_its_node_will_connect() {
        let mut ledger = ledger();
        ledger.apply(Command::SetClusterVersion { version: 9 });
        ledger.grant("a", EXT4_RWO);
        let boot = ledger.state.nodes()[&node("a")].boot.clone();
        ledger.state.export_again(&node("a"));
        for (count, expected) in [(2, Some(2)), (64, Some(8)), (0, None)] {
            let command = ledger.state.processors_to_record(&node("a"), &boot, count).unwrap();
            assert_eq!(ledger.apply(command), Response::Done);
            assert_eq!(ledger.state.processors_to_record(&node("a"), &boot, count), None);
            std::assert_matches!(steps(&ledger)[..], [StepKind::Attach { io_queues, .. }] if io_queues == expected);
        }
        let late =
            Command::RecordProcessors { node: node("a"), boot: BootId::parse("earlier").unwrap(), count: 1 };
        assert_eq!(ledger.apply(late), Response::Refused(Refusal::StaleReport { node: node("a") }));
    }

    #[test]
    fn a_new_host_nqn_gets_the_exports_of_its_node() {
        let mut ledger = ledger();
        ledger.grant("a", EXT4_RWO);
        let (boot, host) = (BootId::parse("boot-1").unwrap(), Nqn::parse("nqn.2014-08.new").unwrap());
        let host_nqn = host.clone();
        ledger.apply(Command::RegisterNode {
            node: node("a"),
            boot,
            replaces: None,
            host_nqn,
            max_volumes: 0,
        });
        assert_eq!(
            steps(&ledger),
            [StepKind::Attach { node: node("a"), host, attached: [node("a")].into(), io_queues: None }]
        );
    }

    #[test]
    fn a_backup_in_mid_cut_is_consistent() {
        let mut ledger = ledger();
        let generation = ledger.connect("a", EXT4_RWO);
        ledger.apply(cut("a", generation, operator()));
        let mut restored = Ledger::of_new_version();
        for piece in ledger.state.pieces(|_| true) {
            restored.apply(Command::Restore {
                backup: "b".to_owned(),
                piece: Box::new(piece),
                volumes: None,
            });
        }
        assert_eq!(restored.volume().attachments[&node("a")].phase, AttachmentPhase::Revoking);
    }

    #[test]
    fn shared_exports_are_never_cut() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.connect("a", EXT4_RWO);
        let refusal = ledger
            .apply(Command::SetApplianceCuts { enabled: true, appliance: Default::default() })
            .refusal();
        assert_eq!(refusal, Refusal::OtherAppliance { volume: volume(V) });
        assert_eq!(ledger.apply(cut("a", generation, operator())).refusal(), Refusal::CannotCut);
    }
}
