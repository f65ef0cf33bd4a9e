//! The commands of a dead node's recovery.

use types::{Generation, NodeId, VolumeId, Workload};

use crate::dead_nodes::{DeathProof, Recovery};
use crate::history::{DetachCause, Detachment};
use crate::observed::OffProof;
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::ForceDetachCause;

/// A pod that is bound to its node comes back there after each deletion. One that was scheduled just before the taint does so once.
const MAX_WORKLOADS_OF_A_VOLUME: usize = 3;
/// Ends that circle also if each pod has new volumes.
const MAX_WORKLOADS: usize = 1_024;

impl State {
    /// Records the decision and begins all its cuts in one entry, so that no leader finds only a part of them.
    pub(super) fn recover_workload(
        &mut self,
        node: NodeId,
        workload: Workload,
        proof: DeathProof,
    ) -> Result<Response, Refusal> {
        if self.recovery(&node).is_some_and(|recovery| recovery.includes(&workload)) {
            return Ok(Response::Done);
        }
        self.check_recovery(&node, &workload, &proof)?;
        let (by, evidence) = match proof {
            DeathProof::Witnesses { .. } => (
                "recovery".to_owned(),
                "the node's session, Lease and storage connections are silent".to_owned(),
            ),
            DeathProof::Operator { name } => OffProof::Operator { name }.describe(),
        };
        if self.recovery(&node).is_none() {
            self.dead_nodes.last_begun_at = Some(self.clock);
        }
        let mut recovery = self.dead_nodes.recoveries.remove(&node).unwrap_or_default();
        for id in &workload.volumes {
            self.cut_for(&mut recovery, id, &node, &by, &evidence);
        }
        let generation = self.next_generation();
        recovery.workloads.insert(generation, workload);
        recovery.pending.insert(generation);
        self.dead_nodes.recoveries.insert(node, recovery);
        Ok(Response::Pending { generation })
    }

    /// Extends the node's recovery to an attachment that a rebuild has found after the decision.
    pub(super) fn cut_if_recovered(&mut self, id: &VolumeId, node: &NodeId) {
        let Some(mut recovery) = self.dead_nodes.recoveries.remove(node) else { return };
        if recovery.workloads.values().any(|workload| workload.volumes.contains(id)) {
            self.cut_for(&mut recovery, id, node, "recovery", "the node's recovery began before the rebuild");
        }
        self.dead_nodes.recoveries.insert(node.clone(), recovery);
    }

    fn cut_for(&mut self, recovery: &mut Recovery, id: &VolumeId, node: &NodeId, by: &str, evidence: &str) {
        let Some(attachment) = self.volumes.attachment_mut(id, node) else { return };
        recovery.cuts.insert(attachment.generation, id.clone());
        self.force_detach(id, node, ForceDetachCause::Fault, evidence.to_owned());
        self.release(id, node, Detachment::new(DetachCause::Forced, by, evidence));
    }

    /// Why the ledger would refuse to recover the workload.
    pub fn check_recovery(
        &self,
        node: &NodeId,
        workload: &Workload,
        proof: &DeathProof,
    ) -> Result<(), Refusal> {
        let known = self.nodes.get(node).ok_or_else(|| Refusal::NodeNotFound { node: node.clone() })?;
        if matches!(proof, DeathProof::Witnesses { message_count } if known.message_count > *message_count) {
            return Err(Refusal::NodeStillReports { node: node.clone() });
        }
        if let Some(conflict) = self.conflict(node) {
            return Err(Refusal::TwoMachines {
                node: node.clone(),
                boots: conflict.keys().cloned().collect(),
            });
        }
        for id in &workload.volumes {
            // It may be another installation's, whose export nothing here can cut.
            self.volume(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
            if !self.is_freed_by_cuts(id) {
                return Err(Refusal::CannotCut);
            }
        }
        let Some(Recovery { workloads, .. }) = self.recovery(node) else { return Ok(()) };
        let times = |id: &VolumeId| workloads.values().filter(|earlier| earlier.volumes.contains(id)).count();
        if workloads.len() >= MAX_WORKLOADS
            || workload.volumes.iter().any(|id| times(id) >= MAX_WORKLOADS_OF_A_VOLUME)
        {
            return Err(Refusal::PodsKeepReturning { node: node.clone() });
        }
        Ok(())
    }

    pub(super) fn workload_released(&mut self, node: &NodeId, generation: Generation) -> Response {
        if let Some(recovery) = self.dead_nodes.recoveries.get_mut(node) {
            recovery.pending.remove(&generation);
        }
        Response::Done
    }

    pub(super) fn end_recovery(&mut self, node: &NodeId, up_to: Generation) -> Response {
        if self
            .recovery(node)
            .is_some_and(|recovery| recovery.workloads.keys().all(|decided| *decided <= up_to))
        {
            self.dead_nodes.recoveries.remove(node);
        }
        Response::Done
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    const W: &str = "pvc-00000000-0000-4000-8000-000000000002";

    fn with_server() -> Ledger {
        let mut ledger = Ledger::of_new_version();
        ledger.apply(Command::SetApplianceCuts { enabled: true, appliance: Default::default() });
        let generation = ledger.create(W, 1).generation();
        ledger.created(W, generation);
        ledger.and_volume()
    }

    fn recover(ledger: &Ledger, pod: &str, volumes: &[&str]) -> Command {
        let pod = PodRef { namespace: "vms".to_owned(), name: pod.to_owned(), uid: pod.to_owned() };
        let workload =
            Workload { pods: [pod].into(), volumes: volumes.iter().copied().map(volume).collect() };
        let message_count = ledger.state.nodes()[&node("a")].message_count;
        Command::RecoverWorkload { node: node("a"), workload, proof: DeathProof::Witnesses { message_count } }
    }

    fn publish_other(ledger: &mut Ledger) -> Response {
        ledger.apply(Command::publish(volume(W), node("a"), EXT4_RWO, Observed::default(), None))
    }

    fn confirm(ledger: &mut Ledger, id: &str, generation: Generation) {
        let confirmed = Command::CutConfirmed { volume: volume(id), node: node("a"), generation };
        assert_eq!(ledger.apply(confirmed), Response::Done);
    }

    #[test]
    fn pods_may_be_deleted_only_after_the_last_cut_is_confirmed() {
        let mut ledger = with_server();
        let attachments = [(V, ledger.connect("a", EXT4_RWO)), (W, publish_other(&mut ledger).generation())];
        let generation = ledger.apply(recover(&ledger, "db", &[V, W])).generation();
        for (id, attachment) in attachments {
            assert_eq!(ledger.state.cut_off_workloads(&node("a")), []);
            confirm(&mut ledger, id, attachment);
        }
        assert_eq!(ledger.state.cut_off_workloads(&node("a")).len(), 1);
        assert_eq!(ledger.state.recovery(&node("a")).unwrap().awaited_clean_up(), None);
        ledger.apply(Command::WorkloadReleased { node: node("a"), generation });
        assert_eq!(ledger.state.cut_off_workloads(&node("a")), []);
        assert_eq!(ledger.state.recovery(&node("a")).unwrap().awaited_clean_up(), Some(generation));
    }

    #[test]
    fn the_other_side_of_a_migration_and_other_volumes_stay() {
        let mut ledger = with_server();
        ledger.connect("b", BLOCK_RWX);
        let dead = ledger.connect("a", BLOCK_RWX);
        publish_other(&mut ledger).generation();
        ledger.apply(recover(&ledger, "target", &[V])).generation();
        confirm(&mut ledger, V, dead);
        assert_eq!(ledger.holders(), ["b"]);
        assert_eq!(ledger.volume().attachments[&node("b")].phase, AttachmentPhase::Granted);
        assert!(!ledger.state.is_being_cut(&volume(W), &node("a")));
    }

    #[test]
    fn a_volume_without_a_pod_is_cut_once_also_in_a_recovery_that_has_begun() {
        let mut ledger = with_server();
        publish_other(&mut ledger).generation();
        ledger.apply(recover(&ledger, "db", &[V])).generation();
        let workload = Workload { volumes: [volume(W)].into(), ..Workload::default() };
        let proof = DeathProof::Operator { name: "admin".to_owned() };
        let command = Command::RecoverWorkload { node: node("a"), workload, proof };
        ledger.apply(command.clone()).generation();
        assert!(ledger.state.is_being_cut(&volume(W), &node("a")));
        assert_eq!(ledger.apply(command), Response::Done);
    }

    #[test]
    fn a_node_gets_no_volume_until_it_has_cleaned_up_after_the_last_decision() {
        let mut ledger = with_server();
        for up_to in ["one", "two"].map(|pod| ledger.apply(recover(&ledger, pod, &[V])).generation()) {
            assert_eq!(publish_other(&mut ledger).refusal(), Refusal::BeingRecovered { node: node("a") });
            ledger.apply(Command::EndRecovery { node: node("a"), up_to });
        }
        publish_other(&mut ledger).generation();
    }

    #[test]
    fn a_refused_recovery_changes_nothing() {
        let mut ledger = with_server();
        let late = recover(&ledger, "db", &[V]);
        ledger.connect("a", EXT4_RWO);
        let before = ledger.state.clone();
        std::assert_matches!(ledger.apply(late).refusal(), Refusal::NodeStillReports { .. });
        let foreign = recover(&ledger, "db", &[V, "pvc-of-another-installation"]);
        std::assert_matches!(ledger.apply(foreign).refusal(), Refusal::VolumeNotFound { .. });
        assert_eq!(ledger.state, before);

        let mut routeros = Ledger::with_volume();
        routeros.connect("a", EXT4_RWO);
        assert_eq!(routeros.apply(recover(&routeros, "db", &[V])).refusal(), Refusal::CannotCut);
    }

    #[test]
    fn a_pod_that_keeps_returning_is_given_up() {
        let mut ledger = with_server();
        for pod in ["one", "two", "three"] {
            ledger.apply(recover(&ledger, pod, &[V])).generation();
            assert_eq!(ledger.apply(recover(&ledger, pod, &[V])), Response::Done, "a repetition");
        }
        let refusal = ledger.apply(recover(&ledger, "four", &[V])).refusal();
        assert_eq!(refusal, Refusal::PodsKeepReturning { node: node("a") });
    }
}
