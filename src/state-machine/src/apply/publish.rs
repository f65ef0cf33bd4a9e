//! Publish, by the table in docs/design.md, and the executor's results about the export.

use types::{
    AccessType, AttachmentMode, Generation, MAX_MIGRATION_TIMEOUT_SECONDS, MigratingVm, NodeId,
    VmiObservation, VolumeId,
};

use crate::history::{Detachment, Fact, MOVED_TO};
use crate::migration::{Migration, MigrationId, MigrationPhase};
use crate::observed::Observed;
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::version::{IMPORT_VERSION, POOL_VERSION, TRASH_VERSION};
use crate::volume::{
    Attachment, AttachmentPhase, Connection, ForceDetachCause, LedgerTime, Problem, Republish, Volume,
    VolumePhase,
};

use super::planted_bugs::seen_by_publish;

/// How long a node may take to connect for the first time. Until then it may be disconnected because its pod has not started
/// yet.
const FIRST_CONNECT_MS: u64 = 60_000;
/// How long an imported attachment is still reported as unpublished after its first publish. The response may get lost, and
/// the external-attacher, which compares once a minute, publishes again only if the node is missing.
const REPEATED_PUBLISH_MS: u64 = 180_000;

/// How a node gets a volume, with regard to the other nodes that have it.
enum Admission {
    Alone,
    /// Its VM migrates from this node.
    MigrationFrom(NodeId),
    /// This node is proven to be disconnected, and has finished with the volume.
    InPlaceOf(NodeId),
}

impl State {
    /// The volume, if seeing its export is enough to grant an attachment: it is not changing, and all nodes share that export.
    pub fn grantable_at_once(&self, id: &VolumeId) -> Option<&Volume> {
        let is_possible = self.has_version_6_rules() && !self.is_freed_by_cuts(id);
        self.volume(id).filter(|volume| is_possible && volume.phase == VolumePhase::Ready)
    }

    /// Whether `is_returning` of a [publish](crate::Command::Publish) makes a difference: the volume is
    /// force-detached from the node only because it has moved. That node was proven to be disconnected.
    pub fn may_return_to(&self, id: &VolumeId, node: &NodeId) -> bool {
        let cause = self.volume(id).and_then(|volume| volume.force_detached.get(node));
        self.cluster_version >= POOL_VERSION && cause == Some(&ForceDetachCause::Moved)
    }

    pub(super) fn publish(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        mode: AttachmentMode,
        observed: Observed,
        exported: Option<Generation>,
        is_returning: bool,
    ) -> Result<Response, Refusal> {
        let returns = is_returning && self.may_return_to(id, node);
        let response = self.decide_publish(id, node, mode, observed, returns)?;
        if let (Response::Attached { generation }, Some(exported)) = (&response, exported)
            && self.grantable_at_once(id).is_some_and(|volume| volume.generation == exported)
        {
            self.export_confirmed(id, node, *generation)?;
        }
        Ok(response)
    }

    fn decide_publish(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        mode: AttachmentMode,
        observed: Observed,
        returns: bool,
    ) -> Result<Response, Refusal> {
        let observed = observed.bounded();
        let volume = self.volumes.get(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
        let volume = seen_by_publish(volume, node, mode);
        let known = self.nodes.get(node).ok_or_else(|| Refusal::NodeNotFound { node: node.clone() })?;
        let max_volumes = known.max_volumes;
        if !self.can_attach_in(volume.phase) {
            return Err(volume.busy());
        }
        if !mode.access_mode.is_single_node() && mode.access_type != AccessType::Block {
            return Err(Refusal::FilesystemOnManyNodes { volume: id.clone() });
        }
        if volume.parameters.is_read_only && !mode.access_mode.is_reader_only() {
            return Err(Refusal::ReadOnly { volume: id.clone() });
        }
        if let Some(generation) = volume.published_already(node, mode)? {
            // A retry: the last failure is cleared, so that the caller waits for the next attempt.
            let attachment = self.attachment(id, node, generation)?;
            attachment.problem = None;
            if attachment.republish == Republish::Needed && self.has_version_6_rules() {
                self.record_grant(id, node, generation);
            }
            return Ok(Response::Attached { generation });
        }
        if self.recovery(node).is_some() {
            return Err(Refusal::BeingRecovered { node: node.clone() });
        }
        if volume.force_detached.contains_key(node) && !returns {
            return Err(Refusal::ForceDetached { volume: id.clone(), node: node.clone() });
        }
        if max_volumes > 0 && self.attachments_of(node) >= max_volumes as usize {
            return Err(Refusal::NodeFull { node: node.clone(), max_volumes });
        }
        let admission = volume.admit(mode, &observed, self.clock, self.has_version_6_rules())?;
        self.check_vm_is_not_busy(id, &observed)?;
        let source = match admission {
            Admission::Alone => None,
            Admission::MigrationFrom(source) => Some(source),
            Admission::InPlaceOf(left) => {
                // Kubernetes would attach it there again, until it has detached it.
                self.force_detach(id, &left, ForceDetachCause::Moved, format!("{MOVED_TO} {node}"));
                if !self.release(id, &left, Detachment::reported()) {
                    return Ok(Response::Revoking { nodes: vec![left] });
                }
                None
            }
        };
        Ok(self.attach(id, node, mode, source, observed))
    }

    /// An expansion is harmless: it is allowed for an attached volume, too, and the node is told to resize afterwards.
    fn can_attach_in(&self, phase: VolumePhase) -> bool {
        match phase {
            VolumePhase::Ready => true,
            VolumePhase::Expanding { .. } => self.cluster_version >= POOL_VERSION,
            VolumePhase::Creating { .. } | VolumePhase::Deleting => false,
            VolumePhase::Replacing { .. } => planted::is(planted::Bug::PublishDuringRollback),
        }
    }

    /// Records the attachment and, if the volume is on `source` already, the migration.
    fn attach(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        mode: AttachmentMode,
        source: Option<NodeId>,
        observed: Observed,
    ) -> Response {
        let generation = self.next_generation();
        let clock = self.clock;
        if let Some(volume) = self.volumes.get_mut(id) {
            if self.cluster_version >= TRASH_VERSION && observed.vm.is_some() {
                volume.last_vm.clone_from(&observed.vm);
            }
            let mut attachment = Attachment { vm: observed.vm, ..Attachment::new(mode, generation, clock) };
            // Kubernetes publishes again what a restored ledger lacks. That node is connected, and asks for no permission.
            if self.cluster_version >= IMPORT_VERSION && volume.departures.may_have_earlier_export(Some(node))
            {
                attachment.connection = Connection::Permitted;
            }
            volume.attachments.insert(node.clone(), attachment);
            volume.note_attachment();
            volume.force_detached.remove(node);
            if let Some(source) = source {
                let class_seconds = volume.parameters.migration_timeout_seconds;
                let least_seconds = observed.least_timeout_seconds.unwrap_or(0);
                let timeout_seconds = class_seconds.max(least_seconds).min(MAX_MIGRATION_TIMEOUT_SECONDS);
                self.start_migration(id, source, node.clone(), timeout_seconds, observed.migrating);
            }
        }
        Response::Attached { generation }
    }

    pub(super) fn start_migration(
        &mut self,
        on: &VolumeId,
        source: NodeId,
        target: NodeId,
        seconds: u32,
        vm: Option<Box<MigratingVm>>,
    ) {
        if let Some(vm) = &vm {
            self.judge_by_next(on, &source, vm);
        }
        let Some(volume) = self.volumes.get_mut(on) else { return };
        self.last_migration = MigrationId(self.last_migration.0 + 1);
        let (id, started_at) = (self.last_migration, self.clock);
        let deadline = started_at.plus_seconds(seconds);
        let timeout_seconds = seconds;
        let started =
            Fact::MigrationStarted { id, source: source.clone(), target: target.clone(), timeout_seconds };
        let phase = MigrationPhase::Active;
        volume.migration =
            Some(Box::new(Migration { id, source, target, started_at, deadline, phase, vm, result: None }));
        self.deadlines.insert((deadline, on.clone()));
        self.record(on, started);
    }

    /// With `one_publish_per_vm`, the volumes of a VM are attached one at a time. A failing one does not block the others.
    fn check_vm_is_not_busy(&self, id: &VolumeId, observed: &Observed) -> Result<(), Refusal> {
        let Some(vm) = observed.vm.as_ref().filter(|_| observed.one_publish_per_vm) else { return Ok(()) };
        let mut others = self.volumes.unsettled().filter(|other| other.id != *id);
        let Some(other) = others.find(|other| other.is_being_attached_for(vm)) else { return Ok(()) };
        Err(Refusal::VmBusy { volume: id.clone(), vm: vm.clone(), other: other.id.clone() })
    }

    fn attachments_of(&self, node: &NodeId) -> usize {
        self.volumes.attached_to(node).count()
    }

    pub(super) fn export_confirmed(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let attachment = self.attachment(id, node, generation)?;
        match attachment.phase {
            AttachmentPhase::Granting => {
                attachment.phase = AttachmentPhase::Granted;
                attachment.problem = None;
                self.record_grant(id, node, generation);
                Ok(Response::Done)
            }
            AttachmentPhase::Granted => Ok(Response::Done),
            AttachmentPhase::Revoking => Err(gone(id, node, generation, "it is being revoked")),
        }
    }

    /// Records that the node's publish has succeeded.
    fn record_grant(&mut self, id: &VolumeId, node: &NodeId, generation: Generation) {
        let Some(volume) = self.volumes.get_mut(id) else { return };
        volume.is_pristine = false;
        if let Some(attachment) = volume.attachments.get_mut(node)
            && attachment.republish == Republish::Needed
        {
            attachment.republish = Republish::Answered { at: self.clock };
        }
        self.record(id, Fact::Attached { node: node.clone(), generation });
    }

    pub(super) fn grant_failed(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
        problem: Problem,
    ) -> Result<Response, Refusal> {
        let attachment = self.attachment(id, node, generation)?;
        match attachment.phase {
            AttachmentPhase::Granting => {
                attachment.problem = Some(problem);
                Ok(Response::Done)
            }
            AttachmentPhase::Granted => Err(gone(id, node, generation, "it is granted already")),
            AttachmentPhase::Revoking => Err(gone(id, node, generation, "it is being revoked")),
        }
    }

    /// The attachment, if it still has `generation`.
    pub(super) fn attachment(
        &mut self,
        id: &VolumeId,
        node: &NodeId,
        generation: Generation,
    ) -> Result<&mut Attachment, Refusal> {
        let volume =
            self.volumes.get_mut(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
        match volume.attachments.get_mut(node) {
            None => Err(gone(id, node, generation, "the volume is not attached to the node")),
            Some(attachment) if attachment.generation != generation => {
                Err(gone(id, node, generation, "the volume was attached again since"))
            }
            Some(attachment) => Ok(attachment),
        }
    }
}

impl Volume {
    /// Whether Kubernetes has to publish the volume to `node` again: the attachment was imported, so the VolumeAttachment has
    /// no publish context of this ledger. Or a backup has caught its publish, which Kubernetes may take for complete.
    pub fn needs_publish(&self, node: &NodeId, now: LedgerTime) -> bool {
        let held = self.attachments.get(node).filter(|held| held.phase != AttachmentPhase::Revoking);
        held.is_some_and(|attachment| match attachment.republish {
            Republish::NotNeeded => false,
            Republish::Needed => true,
            Republish::Answered { at } => now.millis_since(at) < REPEATED_PUBLISH_MS,
        })
    }

    /// Whether the decision depends on the volume's VM: another node has the volume, and both modes are shared.
    pub fn depends_on_vm(&self, node: &NodeId, mode: AttachmentMode) -> bool {
        let modes = self.attachments.values().map(|held| held.mode).chain([mode]);
        let are_shared = modes.into_iter().all(|mode| !mode.access_mode.is_single_node());
        are_shared && !self.attachments.is_empty() && !self.attachments.contains_key(node)
    }

    /// The other node that may be connected, if `node` was admitted as a second one and is not connected yet.
    pub fn connected_peer(&self, node: &NodeId) -> Option<&NodeId> {
        let is_target = self.migration.as_ref().is_some_and(|migration| migration.target == *node);
        // After an import, a target counts as connected before it has asked.
        let own = self.attachments.get(node).filter(|own| {
            own.connection == Connection::Disconnected || is_target && own.last_report.is_none()
        })?;
        let is_shared = !own.mode.access_mode.is_single_node();
        let mut others = self.attachments.iter().filter(|(other, held)| {
            is_shared && *other != node && held.connection != Connection::Disconnected
        });
        others.next().map(|(other, _)| other)
    }

    /// The rows of the table about the same node. Returns the generation if the volume is attached in the same mode.
    fn published_already(&self, node: &NodeId, mode: AttachmentMode) -> Result<Option<Generation>, Refusal> {
        let Some(attachment) = self.attachments.get(node) else { return Ok(None) };
        match attachment.phase {
            AttachmentPhase::Revoking => {
                Err(Refusal::BeingRevoked { volume: self.id.clone(), node: node.clone() })
            }
            AttachmentPhase::Granting | AttachmentPhase::Granted if attachment.mode == mode => {
                Ok(Some(attachment.generation))
            }
            AttachmentPhase::Granting | AttachmentPhase::Granted => Err(Refusal::OtherMode {
                volume: self.id.clone(),
                node: node.clone(),
                existing: attachment.mode.to_string(),
                requested: mode.to_string(),
            }),
        }
    }

    /// The rule of two nodes: the rows of the table about a node that does not have the volume. Every attachment counts, also
    /// one that is being revoked.
    fn admit(
        &self,
        mode: AttachmentMode,
        observed: &Observed,
        now: LedgerTime,
        has_version_6_rules: bool,
    ) -> Result<Admission, Refusal> {
        let Some((other, attachment)) = self.attachments.first_key_value() else {
            return Ok(Admission::Alone);
        };
        let (volume, other) = (self.id.clone(), other.clone());
        let has_two_nodes = self.attachments.len() > 1;
        let is_vacated = has_version_6_rules && !has_two_nodes && attachment.is_vacated(now);
        let single = [attachment.mode, mode].into_iter().find(|mode| mode.access_mode.is_single_node());
        if let Some(single) = single {
            if is_vacated {
                return Ok(Admission::InPlaceOf(other));
            }
            return Err(Refusal::AttachedElsewhere { volume, node: other, mode: single.to_string() });
        }
        if has_two_nodes || self.migration.is_some() {
            let holders =
                self.attachments.iter().map(|(node, held)| format!("{node} ({})", held.phase.name()));
            let holders = holders.collect::<Vec<_>>().join(", ");
            let migration_age_ms = self.migration.as_deref().map_or(0, |m| now.millis_since(m.started_at));
            return Err(Refusal::TwoNodesAlready { volume, holders, migration_age_ms });
        }
        // Checked before the next row, which may change with time: this one needs a correction by a person.
        if let Some(users) = observed.other_users.as_ref().filter(|_| self.parameters.same_vm_check) {
            return Err(Refusal::SeveralVms { volume, node: other, users: users.clone() });
        }
        match observed.vmi {
            // No VM migrates from a node that is losing the volume, whatever Kubernetes shows.
            _ if has_version_6_rules && attachment.phase == AttachmentPhase::Revoking => {
                Err(Refusal::BeingRevoked { volume, node: other })
            }
            VmiObservation::NotMigrating if is_vacated => Ok(Admission::InPlaceOf(other)),
            VmiObservation::NotMigrating => Err(Refusal::NotMigrating { volume, node: other }),
            VmiObservation::NotJudged | VmiObservation::Migrating => Ok(Admission::MigrationFrom(other)),
        }
    }
}

impl Volume {
    /// Whether an attachment of the volume for the VM is still being granted, without an error so far.
    pub fn is_being_attached_for(&self, vm: &str) -> bool {
        self.attachments.values().any(|attachment| {
            attachment.phase == AttachmentPhase::Granting
                && attachment.problem.is_none()
                && attachment.vm.as_deref() == Some(vm)
        })
    }
}

impl Attachment {
    /// Whether the node is proven to be disconnected, and has finished with the volume: it was connected before, or it had
    /// the time to connect. After a reboot only the time distinguishes it from a node whose pod is about to start.
    fn is_vacated(&self, now: LedgerTime) -> bool {
        let had_time = self.last_report.is_some() || now.millis_since(self.since) >= FIRST_CONNECT_MS;
        self.connection == Connection::Disconnected && had_time
    }
}

pub(super) fn gone(volume: &VolumeId, node: &NodeId, generation: Generation, reason: &str) -> Refusal {
    Refusal::AttachmentGone {
        volume: volume.clone(),
        node: node.clone(),
        generation,
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::testing::*;
    use types::{AccessMode, FsType};

    const BLOCK_RWO: AttachmentMode =
        AttachmentMode { access_mode: AccessMode::SingleNodeWriter, ..BLOCK_RWX };
    const EXT4_RWX: AttachmentMode =
        AttachmentMode { access_mode: AccessMode::MultiNodeMultiWriter, ..EXT4_RWO };
    const XFS_RWO: AttachmentMode =
        AttachmentMode { access_type: AccessType::Mount { fs_type: FsType::Xfs }, ..EXT4_RWO };

    struct Row {
        name: &'static str,
        before: fn(&mut Ledger),
        node: &'static str,
        mode: AttachmentMode,
        observed: Observed,
        expect: fn(&Response) -> bool,
    }

    impl Row {
        /// A publish of RWX block to node b.
        fn new(name: &'static str, before: fn(&mut Ledger), expect: fn(&Response) -> bool) -> Self {
            Self { name, before, node: "b", mode: BLOCK_RWX, observed: Observed::default(), expect }
        }
    }

    macro_rules! refused {
        ($pattern:pat) => {
            |response| matches!(response, Response::Refused($pattern))
        };
    }

    #[test]
    fn a_seen_export_grants_at_once_unless_the_volume_has_changed_or_has_an_export_for_each_node() {
        let phase_after = |mut ledger: Ledger, change: fn(&mut Ledger)| {
            let exported = Some(ledger.volume().generation);
            change(&mut ledger);
            ledger.apply(Command::publish(volume(V), node("a"), EXT4_RWO, Observed::default(), exported));
            ledger.volume().attachments.get(&node("a")).map(|attachment| attachment.phase.name())
        };
        let create_again = |ledger: &mut Ledger| {
            let generation =
                ledger.apply(Command::DeleteVolume { volume: volume(V), claim: None }).generation();
            ledger.apply(Command::VolumeDeleted { volume: volume(V), generation });
            let generation = ledger.create(V, 1).generation();
            ledger.created(V, generation);
        };
        let mut with_cuts = Ledger::of_new_version();
        with_cuts.apply(Command::SetApplianceCuts { enabled: true, appliance: Default::default() });
        assert_eq!(phase_after(Ledger::with_volume(), |_| ()), Some("Granted"));
        assert_eq!(phase_after(Ledger::with_volume(), create_again), Some("Granting"));
        assert_eq!(phase_after(with_cuts.and_volume(), |_| ()), Some("Granting"));
        assert_eq!(phase_after(Ledger::with_volume(), |ledger| _ = ledger.connect("b", EXT4_RWO)), None);
        assert_eq!(Ledger::default().and_volume().state.grantable_at_once(&volume(V)), None);
    }

    fn attached(response: &Response) -> bool {
        matches!(response, Response::Attached { .. })
    }

    fn expand(ledger: &mut Ledger) -> Generation {
        ledger
            .apply(Command::ExpandVolume { volume: volume(V), required: size(2), limit_bytes: None })
            .generation()
    }

    fn on_a(ledger: &mut Ledger) {
        ledger.grant("a", BLOCK_RWX);
    }

    fn on_a_and_c(ledger: &mut Ledger) {
        on_a(ledger);
        ledger.grant("c", BLOCK_RWX);
    }

    fn revoking_on_a(ledger: &mut Ledger) {
        ledger.connect("a", BLOCK_RWX);
        ledger.unpublish("a");
    }

    fn being_revoked_from_a(response: &Response) -> bool {
        matches!(response, Response::Refused(Refusal::BeingRevoked { node, .. }) if node.as_str() == "a")
    }

    fn seen(vmi: VmiObservation) -> Observed {
        Observed { vmi, ..Observed::default() }
    }

    fn shared(vmi: VmiObservation) -> Observed {
        Observed { other_users: Some("pods p and q".to_owned()), ..seen(vmi) }
    }

    /// The table in docs/design.md, row by row, and the precedence of neighbouring rows.
    fn table() -> Vec<Row> {
        let force_detached = |ledger: &mut Ledger| {
            let volume = ledger.state.volumes.get_mut(&volume(V)).unwrap();
            volume.force_detached.insert(node("b"), ForceDetachCause::Fault);
        };
        vec![
            Row::new(
                "unknown volume",
                |l| l.state.volumes = crate::Volumes::default(),
                refused!(Refusal::VolumeNotFound { .. }),
            ),
            Row { node: "z", ..Row::new("unknown node", |_| {}, refused!(Refusal::NodeNotFound { .. })) },
            Row::new(
                "volume not ready",
                |l| {
                    l.apply(Command::DeleteVolume { volume: volume(V), claim: None });
                },
                refused!(Refusal::VolumeBusy { .. }),
            ),
            Row::new("being expanded", |l| _ = expand(l), attached),
            Row::new(
                "being expanded, below cluster version 7",
                |l| {
                    l.state.cluster_version = 6;
                    expand(l);
                },
                refused!(Refusal::VolumeBusy { .. }),
            ),
            Row {
                mode: EXT4_RWX,
                ..Row::new("RWX with a filesystem", |_| {}, refused!(Refusal::FilesystemOnManyNodes { .. }))
            },
            Row::new(
                "same node, revoking",
                |l| {
                    l.connect("b", BLOCK_RWX);
                    l.unpublish("b");
                },
                refused!(Refusal::BeingRevoked { .. }),
            ),
            Row::new(
                "same node, same mode",
                |l| {
                    l.grant("b", BLOCK_RWX);
                },
                attached,
            ),
            Row::new(
                "same node, other mode",
                |l| {
                    l.grant("b", BLOCK_RWO);
                },
                refused!(Refusal::OtherMode { .. }),
            ),
            Row {
                mode: XFS_RWO,
                ..Row::new(
                    "same node, other fs",
                    |l| {
                        l.grant("b", EXT4_RWO);
                    },
                    refused!(Refusal::OtherMode { .. }),
                )
            },
            Row::new(
                "cut off and not unpublished since",
                force_detached,
                refused!(Refusal::ForceDetached { .. }),
            ),
            Row::new(
                "node at its limit",
                |l| {
                    l.register("b", "boot-1", 1);
                    let other = "pvc-00000000-0000-4000-8000-000000000002";
                    let generation = l.create(other, 1).generation();
                    l.created(other, generation);
                    let (volume, node) = (volume(other), node("b"));
                    let observed = Observed::default();
                    l.apply(Command::publish(volume, node, EXT4_RWO, observed, None));
                },
                refused!(Refusal::NodeFull { max_volumes: 1, .. }),
            ),
            Row::new("no other node", |_| {}, attached),
            Row { mode: EXT4_RWO, ..Row::new("no other node, filesystem", |_| {}, attached) },
            Row {
                mode: EXT4_RWO,
                ..Row::new(
                    "single-node, another node",
                    |l| {
                        l.grant("a", EXT4_RWO);
                    },
                    |r| matches!(r, Response::Refused(Refusal::AttachedElsewhere { node, .. }) if node.as_str() == "a"),
                )
            },
            Row {
                mode: BLOCK_RWO,
                ..Row::new("single-node beside RWX", on_a, refused!(Refusal::AttachedElsewhere { .. }))
            },
            Row::new(
                "RWX beside single-node",
                |l| {
                    l.grant("a", BLOCK_RWO);
                },
                refused!(Refusal::AttachedElsewhere { .. }),
            ),
            Row::new(
                "single-node, another node revoking",
                |l| {
                    l.connect("a", BLOCK_RWO);
                    l.unpublish("a");
                },
                refused!(Refusal::AttachedElsewhere { .. }),
            ),
            Row {
                observed: seen(VmiObservation::NotMigrating),
                ..Row::new("VM restarted elsewhere", on_a, refused!(Refusal::NotMigrating { .. }))
            },
            Row { observed: seen(VmiObservation::Migrating), ..Row::new("VM migrates", on_a, attached) },
            Row {
                observed: seen(VmiObservation::Migrating),
                ..Row::new("VM migrates, other node revoking", revoking_on_a, being_revoked_from_a)
            },
            Row::new("no KubeVirt, other node revoking", revoking_on_a, being_revoked_from_a),
            Row {
                observed: seen(VmiObservation::NotMigrating),
                ..Row::new("VM restarted elsewhere, other node revoking", revoking_on_a, being_revoked_from_a)
            },
            Row {
                observed: shared(VmiObservation::Migrating),
                ..Row::new("pods of more than one VM", on_a, |r| {
                    matches!(r, Response::Refused(Refusal::SeveralVms { node, users, .. })
                                 if node.as_str() == "a" && users == "pods p and q")
                })
            },
            Row {
                observed: shared(VmiObservation::NotMigrating),
                ..Row::new("more than one VM, none migrates", on_a, refused!(Refusal::SeveralVms { .. }))
            },
            Row {
                observed: shared(VmiObservation::Migrating),
                ..Row::new(
                    "more than one VM, unchecked",
                    |l| {
                        on_a(l);
                        let volume = l.state.volumes.get_mut(&volume(V)).unwrap();
                        volume.parameters.same_vm_check = false;
                    },
                    attached,
                )
            },
            Row {
                observed: shared(VmiObservation::NotJudged),
                ..Row::new("more than one VM, no other node", |_| {}, attached)
            },
            Row {
                observed: shared(VmiObservation::Migrating),
                ..Row::new(
                    "more than one VM, two others",
                    on_a_and_c,
                    refused!(Refusal::TwoNodesAlready { .. }),
                )
            },
            Row::new("RWX block, one other node", on_a, attached),
            Row::new("RWX block, two others", on_a_and_c, |r| {
                matches!(r, Response::Refused(Refusal::TwoNodesAlready { holders, .. })
                             if holders == "a (Granted), c (Granted)")
            }),
            Row::new(
                "RWX block, two others, one revoking",
                |l| {
                    l.connect("a", BLOCK_RWX);
                    l.grant("c", BLOCK_RWX);
                    l.unpublish("a");
                },
                |r| {
                    matches!(r, Response::Refused(Refusal::TwoNodesAlready { holders, .. })
                             if holders == "a (Revoking), c (Granted)")
                },
            ),
        ]
    }

    #[test]
    fn every_row_of_the_publish_table() {
        for row in table() {
            let mut ledger = Ledger::with_volume();
            (row.before)(&mut ledger);
            let before = ledger.state.clone();
            let response =
                ledger.apply(Command::publish(volume(V), node(row.node), row.mode, row.observed, None));
            assert!((row.expect)(&response), "{}: {response:?}", row.name);
            if matches!(response, Response::Refused(_)) {
                assert_eq!(ledger.state, before, "{}: a refusal changed something", row.name);
            }
        }
    }

    /// A name, what node a did with the volume, and whether the volume moves when node b requests it.
    type Leaving = (&'static str, fn(&mut Ledger, AttachmentMode), bool);

    fn leavings() -> [Leaving; 7] {
        let reported_off = |ledger: &mut Ledger, mode| {
            ledger.connect("a", mode);
            let moment = ledger.moment("boot-1");
            ledger.report_off("a", moment);
        };
        let rebooted = |ledger: &mut Ledger, mode| {
            ledger.connect("a", mode);
            ledger.pass_seconds(60);
            ledger.reboot("a", "boot-1", "boot-2");
        };
        [
            (
                "connected",
                |ledger, mode| {
                    ledger.connect("a", mode);
                },
                false,
            ),
            (
                "connected for long",
                |ledger, mode| {
                    ledger.connect("a", mode);
                    ledger.pass_seconds(3_600);
                },
                false,
            ),
            (
                "about to connect",
                |ledger, mode| {
                    ledger.grant("a", mode);
                },
                false,
            ),
            (
                "rebooted just after the grant",
                |ledger, mode| {
                    ledger.grant("a", mode);
                    ledger.pass_seconds(59);
                    ledger.reboot("a", "boot-1", "boot-2");
                },
                false,
            ),
            (
                "never connected",
                |ledger, mode| {
                    ledger.grant("a", mode);
                    ledger.pass_seconds(60);
                },
                true,
            ),
            ("reported off", reported_off, true),
            ("rebooted", rebooted, true),
        ]
    }

    #[test]
    fn a_volume_moves_from_a_node_that_is_disconnected_and_has_finished() {
        for (name, before, moves) in leavings() {
            for mode in [BLOCK_RWX, BLOCK_RWO, EXT4_RWO] {
                let mut ledger = Ledger::with_volume();
                before(&mut ledger, mode);
                let old = ledger.volume().attachments[&node("a")].generation;
                let response = ledger.publish_as("b", mode, seen(VmiObservation::NotMigrating));
                assert_eq!(attached(&response), moves, "{name}, {mode}: {response:?}");
                if !moves {
                    assert_eq!(ledger.holders(), ["a"], "{name}, {mode}");
                    continue;
                }
                assert_eq!(ledger.holders(), ["b"], "{name}, {mode}");
                assert_eq!(ledger.volume().migration, None);
                let boot = ledger.state.nodes()[&node("a")].boot.clone();
                let moment = ledger.moment(boot.as_str());
                let late = ledger.permit("a", old, moment).refusal();
                assert!(matches!(late, Refusal::AttachmentGone { .. }), "{name}, {mode}: {late}");
                // Until Kubernetes has detached it there, it is not attached there again.
                std::assert_matches!(ledger.publish("a", mode).refusal(), Refusal::ForceDetached { .. });
                assert_eq!(ledger.unpublish("a"), Response::Done);
                assert_eq!(ledger.holders(), ["b"], "{name}, {mode}");
            }
        }
    }

    #[test]
    fn a_failing_expansion_keeps_no_node_from_the_volume_and_goes_on() {
        let mut ledger = Ledger::with_volume();
        let generation = expand(&mut ledger);
        let problem = problem(crate::volume::ProblemKind::Unavailable);
        ledger.apply(Command::OperationFailed { volume: volume(V), generation, problem });
        ledger.publish("a", EXT4_RWO);
        let sizes: Vec<_> = ledger.steps().iter().map(|step| step.size).collect();
        assert_eq!(sizes, [size(1), size(1)], "the expansion, and an export that needs only the old size");
        ledger.connect("a", EXT4_RWO);
        assert_eq!(ledger.apply(Command::VolumeExpanded { volume: volume(V), generation }), Response::Done);
        assert_eq!((ledger.volume().size, ledger.holders()), (size(2), vec!["a"]));
    }

    fn returning(ledger: &mut Ledger, name: &str) -> Response {
        let observed = seen(VmiObservation::NotMigrating);
        ledger.apply(Command::Publish {
            volume: volume(V),
            node: node(name),
            mode: BLOCK_RWX,
            observed,
            exported: None,
            is_returning: true,
        })
    }

    fn use_and_leave(ledger: &mut Ledger, name: &str) {
        ledger.connect(name, BLOCK_RWX);
        let moment = ledger.moment("boot-1");
        ledger.report_off(name, moment);
    }

    /// Repeats `publish` after the cut that it waits for, if there is one.
    fn through_cut(ledger: &mut Ledger, publish: impl Fn(&mut Ledger) -> Response) -> Response {
        let response = publish(ledger);
        assert_eq!(
            matches!(response, Response::Revoking { .. }),
            ledger.state.appliance(&Default::default()).has_cuts,
            "{response:?}"
        );
        let Response::Revoking { nodes } = response else { return response };
        let (node, generation) = (nodes[0].clone(), ledger.volume().attachments[&nodes[0]].generation);
        std::assert_matches!(returning(ledger, node.as_str()).refusal(), Refusal::BeingRevoked { .. });
        ledger.apply(Command::CutConfirmed { volume: volume(V), node, generation });
        publish(ledger)
    }

    /// The volume has moved from a to b, and Kubernetes has not detached it from a.
    fn moved_to_b(cuts: bool) -> Ledger {
        let mut ledger = Ledger::of_new_version();
        ledger.apply(Command::SetApplianceCuts { enabled: cuts, appliance: Default::default() });
        let mut ledger = ledger.and_volume();
        use_and_leave(&mut ledger, "a");
        through_cut(&mut ledger, |ledger| {
            ledger.publish_as("b", BLOCK_RWX, seen(VmiObservation::NotMigrating))
        });
        assert_eq!(ledger.holders(), ["b"]);
        ledger
    }

    #[test]
    fn a_pod_that_returns_gets_the_volume_once_the_other_node_has_finished() {
        for cuts in [false, true] {
            let mut ledger = moved_to_b(cuts);
            ledger.connect("b", BLOCK_RWX);
            let before = ledger.state.clone();
            std::assert_matches!(returning(&mut ledger, "a").refusal(), Refusal::NotMigrating { .. });
            assert_eq!(ledger.state, before, "the mark stays");

            use_and_leave(&mut ledger, "b");
            let without_pod = ledger.publish_as("a", BLOCK_RWX, seen(VmiObservation::NotMigrating));
            std::assert_matches!(without_pod.refusal(), Refusal::ForceDetached { .. });
            assert!(attached(&through_cut(&mut ledger, |ledger| returning(ledger, "a"))));
            assert_eq!(ledger.holders(), ["a"]);
            assert!(ledger.volume().force_detached.keys().eq([&node("b")]));
        }
    }

    #[test]
    fn a_pod_returns_to_a_free_volume_however_many_others_have_used_it() {
        let mut ledger = moved_to_b(false);
        for _ in 0..crate::HISTORY_KEPT {
            ledger.grant("b", BLOCK_RWX);
            ledger.unpublish("b");
        }
        assert!(ledger.state.may_return_to(&volume(V), &node("a")));
        assert!(attached(&returning(&mut ledger, "a")));
    }

    #[test]
    fn no_pod_returns_to_a_node_that_was_off_or_stale() {
        let off = |ledger: &mut Ledger| {
            let (up_to, proof) = (ledger.grant("a", BLOCK_RWX), crate::OffProof::OutOfService);
            ledger.apply(Command::NodeIsOff {
                node: node("a"),
                volume: None,
                up_to,
                message_count: u64::MAX,
                proof,
            });
        };
        let reaped = |ledger: &mut Ledger| {
            on_a_and_c(ledger);
            ledger.pass_seconds(300);
            let migration = ledger.volume().migration.as_deref().unwrap().id;
            let decision = crate::ReapDecision {
                stale: node("a"),
                decided_by: "x".to_owned(),
                evidence: "y".to_owned(),
            };
            ledger.apply(Command::Reap { volume: volume(V), migration, decision });
            ledger.unpublish("c");
        };
        for detach in [off as fn(&mut Ledger), reaped] {
            // An earlier move is in the history, too.
            let mut ledger = moved_to_b(false);
            ledger.unpublish("a");
            ledger.unpublish("b");
            detach(&mut ledger);
            assert!(ledger.holders().is_empty() && !ledger.state.may_return_to(&volume(V), &node("a")));
            std::assert_matches!(returning(&mut ledger, "a").refusal(), Refusal::ForceDetached { .. });
        }
    }

    #[test]
    fn a_volume_does_not_move_while_another_volume_of_the_vm_is_being_attached() {
        let mut ledger = Ledger::with_volume();
        let other = "pvc-00000000-0000-4000-8000-000000000002";
        let generation = ledger.create(other, 1).generation();
        ledger.created(other, generation);
        ledger.connect("a", BLOCK_RWX);
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        let (volume, target) = (volume(other), node("b"));
        ledger.apply(Command::publish(volume, target, BLOCK_RWX, for_vm("vm-1"), None));
        let observed = Observed { vmi: VmiObservation::NotMigrating, ..for_vm("vm-1") };
        let refusal = ledger.publish_as("b", BLOCK_RWX, observed).refusal();
        assert!(matches!(refusal, Refusal::VmBusy { .. }), "{refusal}");
        assert_eq!(ledger.holders(), ["a"]);
    }

    #[test]
    fn entries_below_cluster_version_6_keep_their_meaning() {
        let lenient = || {
            let mut ledger = Ledger::with_volume();
            ledger.state.cluster_version = 2;
            ledger
        };
        for vmi in [VmiObservation::NotJudged, VmiObservation::Migrating] {
            let mut ledger = lenient();
            revoking_on_a(&mut ledger);
            assert!(attached(&ledger.publish_as("b", BLOCK_RWX, seen(vmi))));
            assert_eq!(ledger.volume().migration.as_deref().map(|m| &m.source), Some(&node("a")));
        }
        for (name, before, _) in leavings() {
            for mode in [BLOCK_RWX, EXT4_RWO] {
                let mut ledger = lenient();
                before(&mut ledger, mode);
                let response = ledger.publish_as("b", mode, seen(VmiObservation::NotMigrating));
                assert!(!attached(&response), "{name}, {mode}");
                assert_eq!(ledger.holders(), ["a"], "{name}, {mode}");
            }
        }
    }

    #[test]
    fn the_same_publish_keeps_its_generation() {
        let mut ledger = Ledger::with_volume();
        let first = ledger.grant("a", BLOCK_RWX);
        assert_eq!(ledger.publish("a", BLOCK_RWX), Response::Attached { generation: first });
        assert_eq!(ledger.volume().attachments[&node("a")].phase, AttachmentPhase::Granted);
    }

    #[test]
    fn the_second_node_starts_a_migration_and_the_third_is_refused_with_its_age() {
        let mut ledger = Ledger::with_volume();
        ledger.grant("a", BLOCK_RWX);
        ledger.grant("b", BLOCK_RWX);
        let migration = ledger.volume().migration.clone().unwrap();
        assert_eq!((migration.source, migration.target), (node("a"), node("b")));
        ledger.pass_seconds(7);
        let refusal = ledger.publish("c", BLOCK_RWX).refusal();
        let is_reported = matches!(refusal, Refusal::TwoNodesAlready { migration_age_ms: 7000, .. });
        assert!(is_reported, "{refusal:?}");
    }

    #[test]
    fn a_detached_volume_does_not_count_towards_the_limit() {
        let mut ledger = Ledger::with_volume();
        ledger.register("a", "boot-1", 1);
        ledger.grant("a", BLOCK_RWX);
        assert_eq!(ledger.unpublish("a"), Response::Done);
        ledger.grant("a", BLOCK_RWX);
    }

    #[test]
    fn the_failure_of_a_grant_is_shown_until_it_is_confirmed() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.publish("a", BLOCK_RWX).generation();
        let trouble = problem(crate::volume::ProblemKind::Unavailable);
        let failed =
            Command::GrantFailed { volume: volume(V), node: node("a"), generation, problem: trouble.clone() };
        assert_eq!(ledger.apply(failed.clone()), Response::Done);
        assert_eq!(ledger.volume().attachments[&node("a")].problem, Some(trouble));
        assert_eq!(ledger.publish("a", BLOCK_RWX), Response::Attached { generation });
        assert_eq!(ledger.volume().attachments[&node("a")].problem, None, "a retry");
        let confirmed = Command::ExportConfirmed { volume: volume(V), node: node("a"), generation };
        assert_eq!(ledger.apply(confirmed), Response::Done);
        assert_eq!(ledger.volume().attachments[&node("a")].problem, None);
        std::assert_matches!(ledger.apply(failed).refusal(), Refusal::AttachmentGone { .. });
    }

    #[test]
    fn a_result_for_an_earlier_attachment_changes_nothing() {
        let mut ledger = Ledger::with_volume();
        let old = ledger.publish("a", BLOCK_RWX).generation();
        ledger.unpublish("a");
        ledger.publish("a", BLOCK_RWX);
        let late = Command::ExportConfirmed { volume: volume(V), node: node("a"), generation: old };
        std::assert_matches!(ledger.apply(late).refusal(), Refusal::AttachmentGone { .. });
        assert_eq!(ledger.volume().attachments[&node("a")].phase, AttachmentPhase::Granting);
    }

    #[test]
    fn a_migration_has_at_least_kubevirts_timeout() {
        let rows = [(None, 300), (Some(30), 300), (Some(2_700), 2_700), (Some(u32::MAX), 86_400)];
        for (least_timeout_seconds, expected) in rows {
            let mut ledger = Ledger::with_volume();
            ledger.grant("a", BLOCK_RWX);
            ledger.pass_seconds(5);
            let observed = Observed { least_timeout_seconds, ..seen(VmiObservation::Migrating) };
            ledger.publish_as("b", BLOCK_RWX, observed);
            let migration = ledger.volume().migration.clone().unwrap();
            assert_eq!(migration.deadline.millis_since(migration.started_at), expected * 1000);
        }
    }

    fn for_vm(vm: &str) -> Observed {
        Observed { vm: Some(vm.to_owned()), one_publish_per_vm: true, ..Observed::default() }
    }

    /// Publishes the first volume to node `name`, while the other one is being attached to node a for VM `vm-1`.
    fn beside_another(name: &str, observed: Observed, change: impl FnOnce(&mut Attachment)) -> Response {
        let mut ledger = Ledger::with_volume();
        let other = "pvc-00000000-0000-4000-8000-000000000002";
        let generation = ledger.create(other, 1).generation();
        ledger.created(other, generation);
        let publish =
            |id, name: &str, observed| Command::publish(volume(id), node(name), BLOCK_RWX, observed, None);
        ledger.apply(publish(other, "a", for_vm("vm-1")));
        change(
            ledger.state.volumes.get_mut(&volume(other)).unwrap().attachments.get_mut(&node("a")).unwrap(),
        );
        ledger.apply(publish(V, name, observed))
    }

    #[test]
    fn volumes_of_one_vm_are_attached_one_at_a_time() {
        for name in ["a", "b"] {
            let refusal = beside_another(name, for_vm("vm-1"), |_| {}).refusal();
            assert!(matches!(&refusal, Refusal::VmBusy { vm, .. } if vm == "vm-1"), "{refusal}");
        }
        let unserialised = Observed { one_publish_per_vm: false, ..for_vm("vm-1") };
        for observed in [for_vm("vm-2"), unserialised, Observed::default()] {
            assert!(attached(&beside_another("a", observed, |_| {})));
        }
        let granted = |a: &mut Attachment| a.phase = AttachmentPhase::Granted;
        assert!(attached(&beside_another("a", for_vm("vm-1"), granted)));
        let trouble = Some(problem(crate::volume::ProblemKind::Unavailable));
        assert!(attached(&beside_another("a", for_vm("vm-1"), |a| a.problem = trouble)));
    }

    #[test]
    fn a_volume_does_not_wait_for_its_own_attachment() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.publish_as("a", BLOCK_RWX, for_vm("vm-1")).generation();
        let again = ledger.publish_as("a", BLOCK_RWX, for_vm("vm-1"));
        assert_eq!(again, Response::Attached { generation });
        assert!(attached(&ledger.publish_as("b", BLOCK_RWX, for_vm("vm-1"))));
    }
}
