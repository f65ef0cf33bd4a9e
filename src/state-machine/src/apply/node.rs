//! Messages of the nodes: registrations, requests to connect, reports that a volume is disconnected.

use types::{BootId, Generation, NodeId, NodeMoment, Nqn, VolumeId};

use crate::command::Command;
use crate::response::{Refusal, Response};
use crate::state::{Node, State};
use crate::version::PROCESSORS_VERSION;
use crate::volume::{Attachment, AttachmentPhase, Connection};

use super::publish::gone;

impl State {
    pub(super) fn register_node(
        &mut self,
        id: NodeId,
        boot: BootId,
        replaces: Option<BootId>,
        host_nqn: Nqn,
        max_volumes: u32,
    ) -> Result<Response, Refusal> {
        let Some(known) = self.nodes.get(&id).cloned() else {
            self.nodes.insert(id, Node { boot, host_nqn, max_volumes, message_count: 1 });
            return Ok(Response::Done);
        };
        let rebooted = known.boot != boot;
        // The recorded boot may come from a backup and be outdated: then a new boot ID proves nothing.
        let has_reported = known.message_count > 0;
        if rebooted && has_reported && replaces.as_ref() != Some(&known.boot) {
            return Err(Refusal::OtherBoot { node: id, present: known.boot });
        }
        let was_in_conflict = self.conflict(&id).is_some();
        if !was_in_conflict && known.host_nqn != host_nqn && self.may_be_connected(&id) {
            // A boot of another machine proves nothing about this one's connections.
            return Err(Refusal::OtherMachine { node: id, host_nqn: known.host_nqn });
        }
        if rebooted && self.was_replaced(&id, &boot) {
            // A replaced boot registers again, so two machines share this name.
            return Err(self.begin_conflict(&id, boot, known.boot));
        }
        self.check_conflict(&id, &boot)?;
        if known.host_nqn != host_nqn {
            self.export_again(&id);
        }
        let has_ended = rebooted && !was_in_conflict && !self.ran_beside(&id, &boot);
        self.nodes
            .insert(id.clone(), Node { boot, host_nqn, max_volumes, message_count: known.message_count + 1 });
        if has_ended {
            if has_reported {
                self.remember_boot(&id, known.boot.clone());
            }
            self.end_boot(&id, &known.boot, has_reported);
        }
        Ok(Response::Done)
    }

    /// The command that gives the ledger what a node has reported, unless the ledger has it or cannot take it.
    pub fn processors_to_record(&self, node: &NodeId, boot: &BootId, count: u32) -> Option<Command> {
        let is_new = self.processors.get(node).copied().unwrap_or(0) != count;
        (is_new && self.cluster_version >= PROCESSORS_VERSION).then(|| Command::RecordProcessors {
            node: node.clone(),
            boot: boot.clone(),
            count,
        })
    }

    pub(super) fn record_processors(
        &mut self,
        node: NodeId,
        boot: &BootId,
        count: u32,
    ) -> Result<Response, Refusal> {
        if self.nodes.get(&node).is_none_or(|known| known.boot != *boot) {
            return Err(Refusal::StaleReport { node });
        }
        match count {
            0 => self.processors.remove(&node),
            _ => self.processors.insert(node, count),
        };
        Ok(Response::Done)
    }

    fn may_be_connected(&self, node: &NodeId) -> bool {
        let mut attachments =
            self.volumes.attached_to(node).filter_map(|volume| volume.attachments.get(node));
        attachments.any(|attachment| attachment.connection != Connection::Disconnected)
    }

    /// The node has rebooted. If it had reported in `boot`, all its connections of that boot are gone. Connections that another
    /// machine with the node's name may have stay.
    fn end_boot(&mut self, node: &NodeId, boot: &BootId, has_reported: bool) {
        let mut affected = Vec::new();
        for id in self.volumes.ids_attached_to(node) {
            if let Some(attachment) = self.volumes.attachment_mut(&id, node)
                && attachment.is_only_of_boot(boot)
            {
                attachment.last_report = None;
                if has_reported {
                    attachment.connection = Connection::Disconnected;
                }
                affected.push(id);
            }
        }
        for id in affected {
            self.free_if_proven_off(&id, node);
        }
    }

    pub(super) fn permit_connect(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
        moment: NodeMoment,
    ) -> Result<Response, Refusal> {
        self.accept_message(node, &moment)?;
        let attachment = self.attachment(id, node, generation)?;
        attachment.check_machine(id, node, &moment.boot)?;
        match attachment.phase {
            AttachmentPhase::Granted => {}
            AttachmentPhase::Granting => return Err(gone(id, node, generation, "it is not granted yet")),
            AttachmentPhase::Revoking => return Err(gone(id, node, generation, "it is being revoked")),
        }
        if attachment.reported_in(&moment.boot).is_some_and(|reported_ns| reported_ns > moment.since_boot_ns)
        {
            return Err(Refusal::StaleReport { node: node.clone() });
        }
        attachment.connection = Connection::Permitted;
        attachment.last_report = Some(moment);
        Ok(Response::Done)
    }

    pub(super) fn report_disconnected(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        moment: NodeMoment,
    ) -> Result<Response, Refusal> {
        self.accept_message(node, &moment)?;
        let Some(attachment) = self.volumes.attachment_mut(id, node) else { return Ok(Response::Done) };
        attachment.check_machine(id, node, &moment.boot)?;
        if attachment.last_report.as_ref() == Some(&moment)
            && attachment.connection == Connection::Disconnected
        {
            return Ok(Response::Done);
        }
        if attachment.reported_in(&moment.boot).is_some_and(|reported_ns| reported_ns >= moment.since_boot_ns)
        {
            return Err(Refusal::StaleReport { node: node.clone() });
        }
        attachment.connection = Connection::Disconnected;
        attachment.last_report = Some(moment);
        self.free_if_proven_off(id, node);
        Ok(Response::Done)
    }

    /// Counts a message of the node's present boot, and refuses others. The content may be stale, but it proves that the node
    /// is running.
    fn accept_message(&mut self, id: &NodeId, moment: &NodeMoment) -> Result<(), Refusal> {
        if let Some(conflict) = self.conflict(id) {
            return Err(Refusal::TwoMachines { node: id.clone(), boots: conflict.keys().cloned().collect() });
        }
        match self.nodes.get_mut(id) {
            None => Err(Refusal::NodeNotFound { node: id.clone() }),
            Some(node) if node.boot != moment.boot => Err(Refusal::StaleReport { node: id.clone() }),
            Some(node) => {
                node.message_count += 1;
                Ok(())
            }
        }
    }
}

impl Attachment {
    /// The time of the last report in this boot. Times of two boots are not comparable.
    pub fn reported_in(&self, boot: &BootId) -> Option<u64> {
        self.last_report
            .as_ref()
            .filter(|last_report| last_report.boot == *boot)
            .map(|last_report| last_report.since_boot_ns)
    }

    /// Whether no other boot of the node can have it connected.
    pub fn is_only_of_boot(&self, boot: &BootId) -> bool {
        match self.connection {
            Connection::Disconnected => true,
            Connection::Permitted => {
                self.last_report.as_ref().is_none_or(|last_report| last_report.boot == *boot)
            }
            Connection::Contested => false,
        }
    }

    /// Refuses a report about a volume that another machine with the node's name may have connected.
    fn check_machine(&self, id: &VolumeId, node: &NodeId, boot: &BootId) -> Result<(), Refusal> {
        if self.is_only_of_boot(boot) {
            return Ok(());
        }
        Err(Refusal::OnOtherMachine { volume: id.clone(), node: node.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::*;

    fn connection(ledger: &Ledger, name: &str) -> Connection {
        ledger.volume().attachments[&node(name)].connection
    }

    #[test]
    fn a_node_may_connect_only_while_its_attachment_is_granted() {
        let mut ledger = Ledger::with_volume();
        let moment = ledger.moment("boot-1");
        let generation = ledger.publish("a", EXT4_RWO).generation();
        let granting = ledger.permit("a", generation, moment.clone()).refusal();
        assert!(granting.to_string().contains("not granted yet"), "{granting}");
        let generation = ledger.grant("a", EXT4_RWO);
        let other = Generation(generation.0 + 1);
        std::assert_matches!(
            ledger.permit("a", other, moment.clone()).refusal(),
            Refusal::AttachmentGone { .. }
        );
        assert_eq!(ledger.permit("a", generation, moment), Response::Done);
        assert_eq!(connection(&ledger, "a"), Connection::Permitted);
        ledger.unpublish("a");
        let moment = ledger.moment("boot-1");
        let revoking = ledger.permit("a", generation, moment).refusal();
        assert!(revoking.to_string().contains("being revoked"), "{revoking}");
    }

    #[test]
    fn a_report_older_than_the_last_permission_is_no_proof() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.connect("a", EXT4_RWO);
        let late = ledger.moment("boot-1");
        let again = ledger.moment("boot-1");
        ledger.permit("a", generation, again);
        std::assert_matches!(ledger.report_off("a", late).refusal(), Refusal::StaleReport { .. });
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
    }

    #[test]
    fn a_repeated_report_is_accepted() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", EXT4_RWO);
        let off = ledger.moment("boot-1");
        assert_eq!(ledger.report_off("a", off.clone()), Response::Done);
        assert_eq!(ledger.report_off("a", off), Response::Done);
    }

    #[test]
    fn a_request_to_connect_older_than_the_last_report_is_refused() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.connect("a", EXT4_RWO);
        let late = ledger.moment("boot-1");
        let off = ledger.moment("boot-1");
        ledger.report_off("a", off);
        std::assert_matches!(ledger.permit("a", generation, late).refusal(), Refusal::StaleReport { .. });
        assert_eq!(connection(&ledger, "a"), Connection::Disconnected);
    }

    #[test]
    fn a_reboot_proves_that_the_old_connections_are_gone() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", EXT4_RWO);
        ledger.unpublish("a");
        ledger.register("a", "boot-1", 0);
        assert_eq!(ledger.holders(), ["a"], "a restart of the plugin alone proves nothing");
        assert_eq!(ledger.reboot("a", "boot-1", "boot-2"), Response::Done);
        assert!(ledger.holders().is_empty());
    }

    #[test]
    fn a_stale_registration_changes_nothing() {
        let mut ledger = Ledger::with_volume();
        std::assert_matches!(ledger.register("a", "boot-2", 0).refusal(), Refusal::OtherBoot { .. });
        ledger.reboot("a", "boot-1", "boot-2");
        let generation = ledger.grant("a", EXT4_RWO);
        let moment = ledger.moment("boot-2");
        ledger.permit("a", generation, moment);
        // A delayed registration of boot 1.5, which the node had in between, and repeated ones of boot 1.
        for (replaces, boot) in [("boot-1", "boot-1.5"), ("boot-1", "boot-1"), ("boot-0", "boot-1")] {
            let late = ledger.reboot("a", replaces, boot).refusal();
            assert_eq!(
                late,
                Refusal::OtherBoot { node: node("a"), present: BootId::parse("boot-2").unwrap() }
            );
        }
        assert_eq!(connection(&ledger, "a"), Connection::Permitted);
        let past = ledger.moment("boot-1");
        std::assert_matches!(ledger.report_off("a", past).refusal(), Refusal::StaleReport { .. });
        assert_eq!(
            connection(&ledger, "a"),
            Connection::Permitted,
            "reports of an earlier boot do not count"
        );
    }

    #[test]
    fn another_machine_with_the_same_name_proves_nothing() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", EXT4_RWO);
        let other = |replaces| crate::command::Command::RegisterNode {
            node: node("a"),
            boot: BootId::parse("boot-2").unwrap(),
            replaces,
            host_nqn: Nqn::parse("nqn.2014-08.org.nvmexpress:another").unwrap(),
            max_volumes: 0,
        };
        let replaces = BootId::parse("boot-1").ok();
        std::assert_matches!(ledger.apply(other(replaces.clone())).refusal(), Refusal::OtherMachine { .. });
        assert_eq!(connection(&ledger, "a"), Connection::Permitted);
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        assert_eq!(ledger.apply(other(replaces)), Response::Done, "once the first one is disconnected");
    }

    #[test]
    fn each_message_of_the_present_boot_is_counted() {
        let mut ledger = Ledger::with_volume();
        let message_count = |ledger: &Ledger| ledger.state.nodes()[&node("a")].message_count;
        let before = message_count(&ledger);
        let generation = ledger.grant("a", EXT4_RWO);
        assert_eq!(message_count(&ledger), before, "not a message of the node");
        let moment = ledger.moment("boot-1");
        ledger.permit("a", generation, moment);
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        ledger.reboot("a", "boot-1", "boot-2");
        assert_eq!(message_count(&ledger), before + 3);
        let past = ledger.moment("boot-1");
        ledger.report_off("a", past);
        assert_eq!(message_count(&ledger), before + 3, "a message of an earlier boot");
    }

    #[test]
    fn an_unregistered_node_is_unknown() {
        let mut ledger = Ledger::with_volume();
        let moment = ledger.moment("boot-1");
        std::assert_matches!(ledger.report_off("z", moment).refusal(), Refusal::NodeNotFound { .. });
    }
}
