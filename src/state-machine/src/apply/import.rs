//! The beginning and the end of an import, and the corrections that bring a restored ledger up to date.

use std::collections::{BTreeMap, BTreeSet};

use types::{ApplianceName, AttachmentMode, Generation, NodeId, SnapshotId, Source, VolumeId};

use crate::command::Command;
use crate::history::{DetachCause, Detachment, Fact};
use crate::import::Import;
use crate::response::{Refusal, Response};
use crate::state::State;
use crate::volume::{Attachment, AttachmentPhase, Connection, Republish, VolumePhase};

use super::publish::gone;
use super::recover::not_empty;

impl State {
    /// Whether the command is accepted before the import has ended. A pair has to be served, or its pool could not be read.
    pub(super) fn is_part_of_import(&self, command: &Command) -> bool {
        let is_rebuild = matches!(self.import, Some(Import::Rebuild(_)));
        let of_any = matches!(
            command,
            Command::Tick
                | Command::RegisterNode { .. }
                | Command::RecordProcessors { .. }
                | Command::ListAppliances { .. }
                | Command::ChangePair { .. }
                | Command::BeginRestore
                | Command::BeginRebuild { .. }
        );
        let of_takeover = matches!(
            command,
            Command::RaiseEpoch { .. }
                | Command::RecordPool { .. }
                | Command::SetApplianceCuts { .. }
                | Command::SetFinding { .. }
        );
        let of_rebuild = matches!(
            command,
            Command::AdoptVolume { .. }
                | Command::AdoptSnapshot { .. }
                | Command::UpdateVolume { .. }
                | Command::CorrectAttachments { .. }
                | Command::ForgetVolume { .. }
                | Command::ForgetSnapshot { .. }
                | Command::EndRebuild { .. }
        );
        let of_this_kind = if is_rebuild { of_rebuild } else { matches!(command, Command::Restore { .. }) };
        of_any || of_this_kind || of_takeover && self.import.is_some()
    }

    pub(super) fn begin_restore(&mut self) -> Result<Response, Refusal> {
        if let Some(first) = self.volumes.first().filter(|_| !self.is_restoring()) {
            return Err(not_empty(first));
        }
        self.import = Some(Import::Restore);
        Ok(Response::Done)
    }

    /// Takes the place of a restore that has no volume yet.
    pub(super) fn begin_rebuild(
        &mut self,
        mut appliances: BTreeSet<ApplianceName>,
    ) -> Result<Response, Refusal> {
        if self.is_restoring() {
            return Err(Refusal::Restoring);
        }
        if let Some(Import::Rebuild(unfinished)) = self.import.take() {
            appliances.extend(unfinished);
        }
        self.import = Some(Import::Rebuild(appliances));
        Ok(Response::Done)
    }

    pub(super) fn end_rebuild(&mut self, appliances: &BTreeSet<ApplianceName>) -> Response {
        if let Some(Import::Rebuild(unfinished)) = &mut self.import {
            unfinished.retain(|name| !appliances.contains(name));
            if unfinished.is_empty() {
                self.import = None;
            }
        }
        Response::Done
    }

    /// As a whole or not at all.
    pub(super) fn correct_attachments(
        &mut self,
        id: &VolumeId,
        ended: &BTreeMap<NodeId, Generation>,
        later: &BTreeMap<NodeId, Generation>,
        mode: AttachmentMode,
    ) -> Result<Response, Refusal> {
        let mut next = self.clone();
        for (node, generation) in ended {
            next.attachment(id, node, *generation)?;
            if !self.is_inherited(*generation) {
                return Err(gone(id, node, *generation, "this ledger has made it"));
            }
            let evidence = "it ended after the ledger's backup, and its export is gone";
            next.free(id, node, Detachment::new(DetachCause::Unpublished, "a rebuild", evidence));
        }
        for (node, generation) in later {
            next.add_later_attachment(id, node, Attachment::new(mode, *generation, self.clock))?;
        }
        let volume = next.volume(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
        let mut sides =
            Vec::from_iter(volume.attachments.iter().map(|(node, it)| (it.generation, node.clone())));
        sides.sort();
        let seconds = volume.parameters.migration_timeout_seconds;
        if let ([(_, source), (_, target)], None) = (&sides[..], &volume.migration) {
            next.start_migration(id, source.clone(), target.clone(), seconds, None);
        }
        later.keys().for_each(|node| next.cut_if_recovered(id, node));
        if let Some(reason) = next.volume(id).and_then(|volume| next.violations_of(volume).into_iter().next())
        {
            return Err(Refusal::Unsound { reason });
        }
        *self = next;
        Ok(Response::Done)
    }

    /// Its node counts as connected until it reports otherwise.
    fn add_later_attachment(&mut self, id: &VolumeId, node: &NodeId, new: Attachment) -> Result<(), Refusal> {
        let generation = new.generation;
        self.last_generation = self.last_generation.max(generation);
        let volume =
            self.volumes.get_mut(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
        if matches!(
            volume.phase,
            VolumePhase::Creating { .. } | VolumePhase::Deleting | VolumePhase::Replacing { .. }
        ) {
            return Err(volume.busy());
        }
        let (phase, connection, republish) =
            (AttachmentPhase::Granted, Connection::Permitted, Republish::Needed);
        if volume
            .attachments
            .insert(node.clone(), Attachment { phase, connection, republish, ..new })
            .is_some()
        {
            return Err(Refusal::Unsound { reason: format!("node {node} has another attachment of {id}") });
        }
        volume.force_detached.remove(node);
        volume.note_attachment();
        self.record(id, Fact::Attached { node: node.clone(), generation });
        Ok(())
    }

    pub(super) fn forget_volume(
        &mut self,
        id: &VolumeId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        if !self.volumes.contains_key(id) {
            return Ok(Response::Done);
        }
        self.check_not_copied(Source::Volume(id.clone()))?;
        let volume = self.running_operation(id, generation)?;
        if volume.phase != VolumePhase::Ready {
            return Err(volume.busy());
        }
        if let Some(migration) = self.remove_volume(id).and_then(|volume| volume.migration) {
            self.deadlines.remove(&(migration.deadline, id.clone()));
        }
        Ok(Response::Done)
    }

    pub(super) fn forget_snapshot(
        &mut self,
        id: &SnapshotId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let Some(snapshot) = self.snapshots().get(id) else { return Ok(Response::Done) };
        if snapshot.generation != generation || !snapshot.has_ready_members() {
            return Err(Refusal::StaleSnapshotResult { snapshot: id.clone(), generation });
        }
        snapshot.members().try_for_each(|member| self.check_not_copied(Source::Snapshot(member.id)))?;
        self.copies.snapshots.remove(id);
        Ok(Response::Done)
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    const OTHER: &str = "pvc-00000000-0000-4000-8000-000000000002";

    fn names<const N: usize>(names: [&str; N]) -> std::collections::BTreeSet<ApplianceName> {
        names.map(|name| ApplianceName::parse(name).unwrap()).into()
    }

    fn done(ledger: &mut Ledger, command: Command) {
        assert_eq!(ledger.apply(command), Response::Done);
    }

    fn piece(piece: State, volumes: Option<u64>) -> Command {
        Command::Restore { backup: "sum".to_owned(), piece: Box::new(piece), volumes }
    }

    fn restored(lost: &State) -> Ledger {
        let mut ledger = Ledger::of_new_version();
        done(&mut ledger, Command::BeginRestore);
        done(&mut ledger, Command::RaiseEpoch { epoch: 9 });
        let enabled = lost.is_freed_by_cuts(&volume(V));
        done(&mut ledger, Command::SetApplianceCuts { enabled, appliance: Default::default() });
        lost.pieces(|_| true).for_each(|one| done(&mut ledger, piece(one, None)));
        done(&mut ledger, piece(State::default(), Some(lost.volumes().len() as u64)));
        ledger
    }

    fn correction(ended: &[(&str, Generation)], later: &[(&str, u64)], mode: AttachmentMode) -> Command {
        Command::CorrectAttachments {
            volume: volume(V),
            ended: ended.iter().map(|(name, generation)| (node(name), *generation)).collect(),
            later: later.iter().map(|(name, generation)| (node(name), Generation(*generation))).collect(),
            mode,
        }
    }

    #[test]
    fn a_restore_suspends_the_ledger_before_its_first_piece() {
        let mut ledger = Ledger::of_new_version();
        done(&mut ledger, Command::BeginRestore);
        assert_eq!(ledger.create(V, 1).refusal(), Refusal::Restoring);
        assert_eq!(ledger.unpublish("a").refusal(), Refusal::Restoring);
        assert_eq!(
            ledger.apply(Command::EndRebuild { appliances: names(["default"]) }).refusal(),
            Refusal::Restoring
        );
        done(&mut ledger, piece(State::default(), Some(0)));
        assert!(!ledger.state.is_importing());
        std::assert_matches!(
            Ledger::with_volume().apply(Command::BeginRestore).refusal(),
            Refusal::Unsound { .. }
        );
    }

    #[test]
    fn a_rebuild_suspends_the_ledger_until_each_of_its_appliances_is_imported() {
        let mut ledger = Ledger::with_volume();
        ledger.create(OTHER, 1);
        done(&mut ledger, Command::BeginRebuild { appliances: names(["default", "fast"]) });
        done(&mut ledger, Command::BeginRebuild { appliances: names(["default"]) });
        done(&mut ledger, Command::EndRebuild { appliances: names(["default"]) });
        let waits = Refusal::Rebuilding { appliances: names(["fast"]) };
        assert_eq!(ledger.publish("a", BLOCK_RWX).refusal(), waits);
        assert_eq!(ledger.apply(piece(State::default(), Some(1))).refusal(), waits);
        assert_eq!(plan(&ledger.state), []);
        done(&mut ledger, Command::EndRebuild { appliances: names(["fast"]) });
        assert_eq!(plan(&ledger.state).len(), 1);
    }

    #[test]
    fn a_rebuild_replaces_only_a_restore_that_has_no_volume_yet() {
        let rebuild = || Command::BeginRebuild { appliances: names(["default"]) };
        let mut ledger = Ledger::of_new_version();
        done(&mut ledger, Command::BeginRestore);
        done(&mut ledger, rebuild());
        done(&mut ledger, Command::BeginRestore);
        Ledger::with_volume().state.pieces(|_| true).for_each(|one| done(&mut ledger, piece(one, None)));
        assert_eq!(ledger.apply(rebuild()).refusal(), Refusal::Restoring);
    }

    #[test]
    fn operations_out_of_a_backup_only_adopt_and_new_ones_change_the_appliance() {
        let mut lost = Ledger::with_volume();
        let generation = lost.apply(Command::DeleteVolume { volume: volume(V), claim: None }).generation();
        lost.create(OTHER, 1);
        let abandon = || Command::OperationAbandoned {
            volume: volume(V),
            generation,
            problem: problem(ProblemKind::Superseded),
        };
        std::assert_matches!(lost.apply(abandon()).refusal(), Refusal::StaleOperation { .. });

        let mut ledger = restored(&lost.state);
        let kinds = |ledger: &Ledger| Vec::from_iter(ledger.steps().into_iter().map(|step| step.kind));
        let phases = [VolumePhase::Deleting, VolumePhase::Creating { slot_was_free: false }];
        assert_eq!(kinds(&ledger), phases.map(|phase| StepKind::Adopt { phase }));
        done(&mut ledger, abandon());
        std::assert_matches!(ledger.state.operation(&volume(V), generation), OperationStatus::Abandoned(_));
        ledger.apply(Command::DeleteVolume { volume: volume(V), claim: None });
        assert_eq!(kinds(&ledger)[0], StepKind::Delete);
    }

    #[test]
    fn a_publish_out_of_a_backup_goes_on_only_when_it_is_repeated() {
        let mut lost = Ledger::with_volume();
        let generation = lost.publish("a", BLOCK_RWX).generation();
        let mut ledger = restored(&lost.state);
        assert_eq!(ledger.steps(), []);
        assert_eq!(ledger.publish("a", BLOCK_RWX).generation(), generation);
        assert_eq!(ledger.steps().len(), 1);
    }

    #[test]
    fn attachments_are_corrected_as_a_whole_and_within_the_limit_of_nodes() {
        let mut lost = Ledger::with_volume();
        let first = lost.connect("a", BLOCK_RWX);
        let mut ledger = restored(&lost.state);
        let before = ledger.state.clone();
        for refused in [
            correction(&[], &[("b", 70), ("c", 71)], BLOCK_RWX),
            correction(&[], &[("b", 70)], EXT4_RWO),
            correction(&[], &[("a", 70)], BLOCK_RWX),
            correction(&[("a", first)], &[("z", 70)], BLOCK_RWX),
            correction(&[("a", Generation(70))], &[], BLOCK_RWX),
        ] {
            ledger.apply(refused).refusal();
            assert_eq!(ledger.state, before);
        }
        done(&mut ledger, correction(&[("a", first)], &[("b", 71), ("c", 70)], BLOCK_RWX));
        let migration = ledger.volume().migration.clone().unwrap();
        assert_eq!((migration.source, migration.target), (node("c"), node("b")));
        assert!(ledger.volume().attachments.values().all(|it| it.connection == Connection::Permitted));

        done(&mut ledger, correction(&[("b", Generation(71)), ("c", Generation(70))], &[], BLOCK_RWX));
        let own = ledger.grant("a", BLOCK_RWX);
        ledger.apply(correction(&[("a", own)], &[], BLOCK_RWX)).refusal();
    }

    #[test]
    fn an_attachment_that_is_imported_during_its_nodes_recovery_is_cut() {
        let mut lost = Ledger::of_new_version();
        lost.apply(Command::SetApplianceCuts { enabled: true, appliance: Default::default() });
        let mut lost = lost.and_volume();
        let first = lost.connect("a", BLOCK_RWX);
        let mut ledger = restored(&lost.state);
        let workload = Workload { volumes: [volume(V)].into(), ..Workload::default() };
        let proof = DeathProof::Operator { name: "admin".to_owned() };
        ledger.apply(Command::RecoverWorkload { node: node("a"), workload, proof }).generation();

        done(&mut ledger, correction(&[("a", first)], &[("a", 70), ("b", 71)], BLOCK_RWX));
        assert_eq!(["a", "b"].map(|name| ledger.state.is_being_cut(&volume(V), &node(name))), [true, false]);
        assert!(ledger.state.recovery(&node("a")).unwrap().cuts.contains_key(&Generation(70)));
    }

    #[test]
    fn a_node_that_the_lost_ledger_may_have_attached_counts_as_connected_until_it_reports() {
        let mut ledger = restored(&Ledger::with_volume().state);
        let unpublish = || Command::unpublish(volume(V), Some(node("a")), true);
        ledger.grant("a", BLOCK_RWX);
        assert_eq!(ledger.apply(unpublish()), Response::Revoking { nodes: vec![node("a")] });
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        ledger.grant("a", BLOCK_RWX);
        assert_eq!(ledger.apply(unpublish()), Response::Done);

        ledger.connect("a", BLOCK_RWX);
        ledger.grant("b", BLOCK_RWX);
        assert_eq!(ledger.volume().connected_peer(&node("b")), Some(&node("a")));
    }

    #[test]
    fn a_volume_is_forgotten_with_its_migration_unless_it_has_changed() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        ledger.connect("b", BLOCK_RWX);
        let forget = |generation| Command::ForgetVolume { volume: volume(V), generation };
        let generation = ledger.volume().generation;
        ledger.apply(forget(Generation(99))).refusal();
        done(&mut ledger, forget(generation));
        assert!(ledger.state.volumes().is_empty() && !ledger.state.is_timed());
    }
}
