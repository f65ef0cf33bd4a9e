//! Two machines under one node name: found when a boot that was replaced registers again.

use std::collections::{BTreeMap, VecDeque};

use types::{BootId, NodeId, VolumeId};

use crate::conflict::{BESIDE_RENEWED_MS, CONFLICT_BOOTS, CONFLICT_SILENCE_MS, Conflict, ReplacedBoot};
use crate::history::Fact;
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::{Attachment, AttachmentPhase, Connection, Republish, VolumePhase};

impl State {
    /// Whether another boot of the node replaced `boot`. If `boot` registers again, it has not ended.
    pub fn was_replaced(&self, node: &NodeId, boot: &BootId) -> bool {
        let mut replaced = self.machines.replaced.get(node).into_iter().flatten();
        !planted::is(planted::Bug::CloneIsReboot) && replaced.any(|replaced| replaced.boot == *boot)
    }

    /// Whether `boot` of the node ran at the same time as another one.
    pub fn ran_beside(&self, node: &NodeId, boot: &BootId) -> bool {
        let beside = self.machines.beside.get(node);
        !planted::is(planted::Bug::CloneIsReboot) && beside.is_some_and(|known| known.boots.contains(boot))
    }

    /// How long ago two machines with the node's name reported.
    pub fn millis_since_two(&self, node: &NodeId) -> Option<u64> {
        self.machines.beside.get(node).map(|known| self.clock.millis_since(known.seen))
    }

    /// Whether it has to be recorded, or recorded again, that `boot` runs at the same time as another one.
    pub fn must_record_concurrent_boot(&self, node: &NodeId, boot: &BootId) -> bool {
        !self.ran_beside(node, boot) || self.millis_since_two(node).is_none_or(|ago| ago > BESIDE_RENEWED_MS)
    }

    /// Records that `boot` runs at the same time as the node's present one: on another machine.
    pub(super) fn duplicate_node_seen(&mut self, node: &NodeId, boot: BootId) -> Result<Response, Refusal> {
        match self.nodes.get(node) {
            None => Err(Refusal::NodeNotFound { node: node.clone() }),
            Some(known) if known.boot == boot => {
                Err(Refusal::OtherBoot { node: node.clone(), present: boot })
            }
            Some(known) => {
                let present = known.boot.clone();
                self.see_beside(node, [boot, present]);
                Ok(Response::Done)
            }
        }
    }

    /// Records that these boots of the node run now, on two machines.
    fn see_beside(&mut self, node: &NodeId, boots: [BootId; 2]) {
        let seen = self.clock;
        let known = self.machines.beside.entry(node.clone()).or_default();
        known.seen = seen;
        for boot in boots {
            if !known.boots.contains(&boot) {
                push_bounded(&mut known.boots, boot);
            }
        }
    }

    /// Remembers the attachments that a replaced boot may have connected, in case it has not ended.
    pub(super) fn remember_boot(&mut self, node: &NodeId, boot: BootId) {
        if !self.has_version_6_rules() {
            return;
        }
        let held = |volume: &crate::Volume| {
            let attachment = volume.attachments.get(node)?;
            let is_its = attachment.connection == Connection::Permitted && attachment.is_only_of_boot(&boot);
            let held = Attachment { cut: None, republish: Republish::NotNeeded, ..attachment.clone() };
            is_its.then(|| (volume.id.clone(), held))
        };
        let attachments = self.volumes.attached_to(node).filter_map(held).collect();
        let replaced = self.machines.replaced.entry(node.clone()).or_default();
        push_bounded(replaced, ReplacedBoot { boot, attachments });
    }

    /// Records that a replaced boot of the node is still running, and restores the attachments that its end had freed.
    pub(super) fn begin_conflict(&mut self, node: &NodeId, returned: BootId, present: BootId) -> Refusal {
        let replaced = self.machines.replaced.entry(node.clone()).or_default();
        let (back, others): (VecDeque<_>, _) = replaced.drain(..).partition(|known| known.boot == returned);
        *replaced = others;
        for (volume, attachment) in back.into_iter().flat_map(|known| known.attachments) {
            self.reconnect(&volume, node, attachment);
        }
        self.count_message(node);
        let clock = self.clock;
        let seen = self.machines.conflicts.entry(node.clone()).or_default();
        for boot in [&returned, &present] {
            seen.insert(boot.clone(), clock);
        }
        self.see_beside(node, [returned.clone(), present.clone()]);
        Refusal::TwoMachines { node: node.clone(), boots: vec![returned, present] }
    }

    /// Restores the attachment `held`, unless the volume is attached to another node by now.
    fn reconnect(&mut self, id: &VolumeId, node: &NodeId, held: Attachment) {
        let generation = self.next_generation();
        let Some(volume) = self.volumes.get_mut(id) else { return };
        let is_free = volume.attachments.is_empty()
            && matches!(volume.phase, VolumePhase::Ready | VolumePhase::Expanding { .. });
        match volume.attachments.get_mut(node) {
            Some(present) => match present.connection {
                Connection::Disconnected => {
                    (present.connection, present.last_report) = (held.connection, held.last_report)
                }
                Connection::Permitted | Connection::Contested => present.connection = Connection::Contested,
            },
            None if is_free => {
                volume.force_detached.remove(node);
                volume.note_attachment();
                let revoking =
                    Attachment { phase: AttachmentPhase::Revoking, problem: None, generation, ..held };
                volume.attachments.insert(node.clone(), revoking);
            }
            None => {}
        }
        let reassigned = !volume.attachments.contains_key(node);
        self.record(id, Fact::BootReturned { node: node.clone(), reassigned });
    }

    /// Refuses `boot` while other machines with the node's name report. The conflict ends when they have not reported for
    /// long enough.
    pub(super) fn check_conflict(&mut self, node: &NodeId, boot: &BootId) -> Result<(), Refusal> {
        let clock = self.clock;
        let Some(seen) = self.machines.conflicts.get_mut(node) else { return Ok(()) };
        seen.insert(boot.clone(), clock);
        while seen.len() > CONFLICT_BOOTS {
            let oldest = seen.iter().min_by_key(|(_, at)| **at).map(|(boot, _)| boot.clone());
            oldest.and_then(|boot| seen.remove(&boot));
        }
        let reports = |at| clock.millis_since(at) < CONFLICT_SILENCE_MS;
        let others = seen.iter().filter(|(other, at)| *other != boot && reports(**at));
        let others: Vec<BootId> = others.map(|(other, _)| other.clone()).collect();
        if others.is_empty() {
            self.machines.conflicts.remove(node);
            return Ok(());
        }
        self.count_message(node);
        let boots = [vec![boot.clone()], others].concat();
        Err(Refusal::TwoMachines { node: node.clone(), boots })
    }

    /// A machine whose registration is refused is not off.
    fn count_message(&mut self, node: &NodeId) {
        if let Some(node) = self.nodes.get_mut(node) {
            node.message_count += 1;
        }
    }

    /// The boots that use the name of `node`, if there are several.
    pub fn conflict(&self, node: &NodeId) -> Option<&Conflict> {
        self.machines.conflicts.get(node)
    }

    /// All nodes whose name several machines use.
    pub fn conflicts(&self) -> &BTreeMap<NodeId, Conflict> {
        &self.machines.conflicts
    }
}

fn push_bounded<T>(known: &mut VecDeque<T>, new: T) {
    while known.len() >= CONFLICT_BOOTS {
        known.pop_front();
    }
    known.push_back(new);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;
    use crate::{CLUSTER_VERSION, Command};

    /// Node a is connected in boot-1, and another machine with its name registers in boot-2.
    fn cloned() -> Ledger {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        assert_eq!(ledger.reboot("a", "boot-1", "boot-2"), Response::Done);
        ledger
    }

    fn return_of_the_original(ledger: &mut Ledger) {
        let Refusal::TwoMachines { boots, .. } = ledger.reboot("a", "boot-2", "boot-1").refusal() else {
            panic!()
        };
        assert_eq!(boots.iter().map(BootId::as_str).collect::<Vec<_>>(), ["boot-1", "boot-2"]);
    }

    fn reassigned(ledger: &Ledger) -> Option<bool> {
        let fact = &ledger.volume().history.back()?.fact;
        if let Fact::BootReturned { reassigned, .. } = fact { Some(*reassigned) } else { None }
    }

    #[test]
    fn a_replaced_boot_that_registers_again_gets_its_attachment_back() {
        let mut ledger = cloned();
        assert_eq!(ledger.unpublish("a"), Response::Done, "a reboot is a proof until it is disproved");
        assert!(ledger.holders().is_empty());
        return_of_the_original(&mut ledger);
        assert_eq!((ledger.holders(), reassigned(&ledger)), (vec!["a"], Some(false)));
        std::assert_matches!(ledger.publish("b", EXT4_RWO).refusal(), Refusal::AttachedElsewhere { .. });
    }

    #[test]
    fn a_volume_attached_elsewhere_meanwhile_stays_there_and_is_recorded() {
        let mut ledger = cloned();
        ledger.unpublish("a");
        ledger.connect("b", BLOCK_RWX);
        return_of_the_original(&mut ledger);
        assert_eq!((ledger.holders(), reassigned(&ledger)), (vec!["b"], Some(true)));
    }

    #[test]
    fn both_machines_are_refused_until_one_stops_reporting() {
        let mut ledger = cloned();
        return_of_the_original(&mut ledger);
        for boot in ["boot-1", "boot-2"] {
            let moment = ledger.moment(boot);
            assert!(
                matches!(ledger.report_off("a", moment).refusal(), Refusal::TwoMachines { .. }),
                "{boot}"
            );
            ledger.pass_seconds(59);
            let refused = ledger.reboot("a", "boot-2", boot).refusal();
            assert!(matches!(refused, Refusal::TwoMachines { .. }), "{boot}: {refused}");
        }
        // The clone is shut down; the original keeps registering.
        ledger.pass_seconds(59);
        std::assert_matches!(ledger.reboot("a", "boot-2", "boot-1").refusal(), Refusal::TwoMachines { .. });
        ledger.pass_seconds(1);
        assert_eq!(ledger.reboot("a", "boot-2", "boot-1"), Response::Done);
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
        let moment = ledger.moment("boot-1");
        assert_eq!(ledger.report_off("a", moment), Response::Done, "its own connection");
        assert!(ledger.holders().is_empty());
    }

    #[test]
    fn the_remaining_machine_proves_nothing_about_the_other_one() {
        let mut ledger = cloned();
        return_of_the_original(&mut ledger);
        ledger.pass_seconds(60);
        assert_eq!(ledger.register("a", "boot-2", 0), Response::Done, "the clone stays");
        let moment = ledger.moment("boot-2");
        std::assert_matches!(ledger.report_off("a", moment).refusal(), Refusal::OnOtherMachine { .. });
        ledger.unpublish("a");
        assert_eq!(ledger.reboot("a", "boot-2", "boot-3"), Response::Done);
        assert_eq!(ledger.holders(), ["a"], "and neither does its reboot");
    }

    #[test]
    fn neither_machine_frees_what_both_may_have_connected() {
        let mut ledger = cloned();
        let generation = ledger.volume().attachments[&node("a")].generation;
        let moment = ledger.moment("boot-2");
        assert_eq!(ledger.permit("a", generation, moment), Response::Done);
        return_of_the_original(&mut ledger);
        ledger.unpublish("a");
        ledger.pass_seconds(60);
        ledger.register("a", "boot-2", 0);
        let moment = ledger.moment("boot-2");
        std::assert_matches!(ledger.report_off("a", moment).refusal(), Refusal::OnOtherMachine { .. });
        assert_eq!(ledger.holders(), ["a"]);
        // An operator confirms that both are off.
        let (up_to, message_count) = (generation, ledger.state.nodes()[&node("a")].message_count);
        let proof = crate::OffProof::Operator { name: "ann".to_owned() };
        let off = Command::NodeIsOff { node: node("a"), volume: None, up_to, message_count, proof };
        assert_eq!(ledger.apply(off), Response::Done);
        assert!(ledger.holders().is_empty());
    }

    #[test]
    fn a_boot_that_ran_at_the_same_time_never_proves_the_other_ones_end() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        let beside =
            |boot: &str| Command::DuplicateNodeSeen { node: node("a"), boot: BootId::parse(boot).unwrap() };
        assert_eq!(ledger.apply(beside("boot-2")), Response::Done);
        std::assert_matches!(ledger.apply(beside("boot-1")).refusal(), Refusal::OtherBoot { .. });
        // The original does not report for long, and the clone registers under the name.
        assert_eq!(ledger.reboot("a", "boot-1", "boot-2"), Response::Done);
        ledger.unpublish("a");
        let moment = ledger.moment("boot-2");
        std::assert_matches!(ledger.report_off("a", moment).refusal(), Refusal::OnOtherMachine { .. });
        assert_eq!(ledger.holders(), ["a"]);
        // Neither does the clone's own reboot.
        assert_eq!(ledger.reboot("a", "boot-2", "boot-3"), Response::Done);
        assert_eq!(ledger.holders(), ["a"]);
        // The original can report again, once it is registered.
        assert_eq!(ledger.reboot("a", "boot-3", "boot-1"), Response::Done);
        let moment = ledger.moment("boot-1");
        assert_eq!(ledger.report_off("a", moment), Response::Done);
        assert!(ledger.holders().is_empty());
    }

    #[test]
    fn a_returning_original_does_not_prove_that_its_clone_is_off() {
        let mut ledger = Ledger::with_volume();
        let boot = BootId::parse("boot-2").unwrap();
        ledger.apply(Command::DuplicateNodeSeen { node: node("a"), boot });
        assert_eq!(ledger.reboot("a", "boot-1", "boot-2"), Response::Done, "the original does not report");
        let generation = ledger.grant("a", BLOCK_RWX);
        let moment = ledger.moment("boot-2");
        ledger.permit("a", generation, moment);
        ledger.unpublish("a");
        ledger.pass_seconds(7_200);
        assert_eq!(ledger.reboot("a", "boot-2", "boot-1"), Response::Done);
        assert_eq!(ledger.holders(), ["a"], "the clone may be connected");
    }

    #[test]
    fn an_original_is_recognised_after_several_reboots_of_its_clone() {
        let mut ledger = cloned();
        assert_eq!(ledger.unpublish("a"), Response::Done);
        assert_eq!(ledger.reboot("a", "boot-2", "boot-3"), Response::Done);
        std::assert_matches!(ledger.reboot("a", "boot-3", "boot-1").refusal(), Refusal::TwoMachines { .. });
        assert_eq!((ledger.holders(), reassigned(&ledger)), (vec!["a"], Some(false)));
    }

    #[test]
    fn replaced_boots_are_remembered_from_cluster_version_6_on() {
        let mut ledger = Ledger::default();
        for name in ["a", "b"] {
            ledger.register(name, "boot-1", 0);
        }
        ledger.reboot("a", "boot-1", "boot-2");
        assert_eq!(ledger.reboot("a", "boot-2", "boot-1"), Response::Done, "as version 2 decides");
        ledger.apply(Command::SetClusterVersion { version: CLUSTER_VERSION });
        ledger.reboot("a", "boot-1", "boot-2");
        return_of_the_original(&mut ledger);
    }
}
