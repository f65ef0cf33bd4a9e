//! Restoring a backup, and importing volumes from the appliance. A backup is no proof: every node with an attachment may be
//! connected until it reports otherwise.

use types::{Generation, VmResult, VolumeId, truncate};

use crate::history::Fact;
use crate::migration::MigrationPhase;
use crate::response::{Refusal, Response};
use crate::state::{Node, RestoreProgress, State};
use crate::version::IMPORT_VERSION;
use crate::volume::{AttachmentPhase, Connection, Problem, ProblemKind, Republish, Volume};

impl State {
    pub(super) fn raise_epoch(&mut self, epoch: u32) -> Response {
        self.last_generation = self.last_generation.max(Generation(u64::from(epoch) << u32::BITS));
        Response::Done
    }

    pub(super) fn restore(
        &mut self,
        from: String,
        piece: Self,
        end: Option<u64>,
    ) -> Result<Response, Refusal> {
        let backup = truncate(from);
        match (self.volumes.first(), &self.restore) {
            (None, _) => self.restore = RestoreProgress::None,
            (Some(_), RestoreProgress::Running { backup: running }) if *running == backup => {}
            (Some(_), RestoreProgress::Complete { backup: complete }) if *complete == backup => {
                return Ok(Response::Done);
            }
            (Some(first), _) => return Err(not_empty(first)),
        }
        self.clock = self.clock.max(piece.clock);
        self.last_generation = self.last_generation.max(piece.last_generation);
        self.last_migration = self.last_migration.max(piece.last_migration);
        self.last_record = self.last_record.max(piece.last_record);
        for (id, node) in piece.nodes {
            // A registration of the same machine in this ledger is newer than the backup.
            if self.nodes.get(&id).is_none_or(|known| known.host_nqn != node.host_nqn) {
                self.nodes.insert(id, Node { message_count: 0, ..node });
            }
        }
        for (id, volume) in &piece.volumes {
            let (id, mut volume) = (id.clone(), volume.clone());
            self.assume_connected(&mut volume);
            volume.forget_replacements();
            // If the piece is repeated, a node's registration may have begun a cut meanwhile.
            for (node, attachment) in &mut volume.attachments {
                attachment.cut = self.volume(&id).and_then(|known| known.attachments.get(node)?.cut.clone());
            }
            volume.problem = Some(Problem { kind: ProblemKind::Restoring, message: backup.clone() });
            self.appliances.add(&volume.appliance);
            self.volumes.insert(id, volume);
            self.restore = RestoreProgress::Running { backup: backup.clone() };
        }
        for snapshot in piece.copies.snapshots.values() {
            if !self.snapshots().contains_key(&snapshot.id) {
                self.appliances.add(&snapshot.appliance);
                self.copies.snapshots.insert(snapshot.clone());
            }
        }
        let Some(volumes) = end else { return Ok(Response::Done) };
        let all: Vec<VolumeId> = self.volumes.keys().cloned().collect();
        if volumes != all.len() as u64 {
            let reason = format!("only {} of {volumes} volumes were restored", all.len());
            return Err(Refusal::Unsound { reason });
        }
        all.iter().for_each(|id| self.activate(id, &backup));
        (self.restore, self.import) = (RestoreProgress::Complete { backup }, None);
        Ok(Response::Done)
    }

    fn activate(&mut self, id: &VolumeId, backup: &str) {
        let waits_for_publish = self.cluster_version >= IMPORT_VERSION;
        let Some(volume) = self.volumes.get_mut(id) else { return };
        volume.problem = None;
        volume.is_pristine = false;
        for attachment in
            volume.attachments.values_mut().filter(|held| held.phase == AttachmentPhase::Granting)
        {
            attachment.republish = Republish::Needed;
            // Its export may have gone to another node since. A publish removes the problem.
            attachment.problem = waits_for_publish.then(|| Problem {
                kind: ProblemKind::Restoring,
                message: "the backup caught this publish; it goes on when Kubernetes repeats it".to_owned(),
            });
        }
        if let Some(running) = volume.migration.as_mut().filter(|running| running.vm.is_some()) {
            // KubeVirt's objects may show any later migration by now.
            running.result.get_or_insert(VmResult::Unknown);
        }
        let active = volume.migration.as_deref().filter(|running| running.phase == MigrationPhase::Active);
        self.deadlines.extend(active.map(|running| (running.deadline, id.clone())));
        self.record(id, Fact::Imported { from: backup.to_owned() });
    }

    /// Treats every node with an attachment as connected.
    fn assume_connected(&self, volume: &mut Volume) {
        for (node, attachment) in &mut volume.attachments {
            attachment.problem = None;
            if attachment.connection != Connection::Contested {
                attachment.connection = Connection::Permitted;
            }
            let boot = self.nodes.get(node).map(|known| &known.boot);
            attachment.last_report.take_if(|last_report| boot != Some(&last_report.boot));
        }
    }

    pub(super) fn adopt_volume(&mut self, mut volume: Volume, from: String) -> Result<Response, Refusal> {
        let (id, size) = (volume.id.clone(), volume.size);
        if let Some(known) = self.volumes.get_mut(&id) {
            if known.appliance != volume.appliance {
                return Err(known.elsewhere());
            }
            return known.create_again(&volume.name, size, Some(size.bytes()), &volume.parameters);
        }
        self.assume_connected(&mut volume);
        (volume.source, volume.is_pristine) = (None, false);
        volume.forget_replacements();
        for attachment in volume.attachments.values_mut() {
            (attachment.cut, attachment.republish) = (None, Republish::Needed);
        }
        let given = volume.attachments.values().map(|attachment| attachment.generation);
        self.last_generation = given.fold(self.last_generation, Generation::max);
        volume.generation = self.next_generation();
        for attachment in volume.attachments.values_mut().filter(|a| a.generation == Generation(0)) {
            attachment.generation = self.next_generation();
        }
        if let Some(reason) = self.violations_of(&volume).into_iter().next() {
            return Err(Refusal::Unsound { reason });
        }
        let (migration, seconds) = (volume.migration.take(), volume.parameters.migration_timeout_seconds);
        self.volumes.insert(id.clone(), volume);
        self.record(&id, Fact::Imported { from: truncate(from) });
        if let Some(running) = migration {
            self.start_migration(&id, running.source, running.target, seconds, running.vm);
        }
        Ok(Response::Exists { size })
    }
}

pub(super) fn not_empty(first: &Volume) -> Refusal {
    Refusal::Unsound { reason: format!("the ledger is not empty, it has volume {}", first.id) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::migration::{Migration, MigrationId, MigrationPhase};
    use crate::plan::plan;
    use crate::testing::*;
    use crate::volume::{Attachment, LedgerTime};
    use crate::{AttachmentMode, VolumeName};

    const OTHER: &str = "pvc-00000000-0000-4000-8000-000000000002";

    /// A new ledger of cluster version 2.
    fn empty() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.apply(Command::SetClusterVersion { version: 2 });
        ledger
    }

    /// A volume that migrates from a to b, and one that is being created.
    fn lost() -> Ledger {
        let mut ledger = Ledger::with_volume();
        ledger.create(OTHER, 1);
        ledger.pass_seconds(60);
        ledger.connect("a", BLOCK_RWX);
        ledger.connect("b", BLOCK_RWX);
        ledger
    }

    fn commands(of: &State) -> Vec<Command> {
        let restore = |piece: State, volumes| Command::Restore {
            backup: "backup 1".to_owned(),
            piece: Box::new(piece),
            volumes,
        };
        let pieces = of.pieces(|_| true).map(|piece| restore(piece, None));
        pieces.chain([restore(State::default(), Some(of.volumes.len() as u64))]).collect()
    }

    fn restored(of: &State) -> Ledger {
        let mut ledger = empty();
        for command in commands(of) {
            assert_eq!(ledger.apply(command), Response::Done);
        }
        ledger
    }

    fn unsound(response: Response) -> String {
        let Refusal::Unsound { reason } = response.refusal() else { panic!("another refusal") };
        reason
    }

    #[test]
    fn a_restored_ledger_assumes_that_every_node_is_connected() {
        let lost = lost();
        let mut ledger = restored(&lost.state);
        for (id, volume) in &lost.state.volumes {
            let back = &ledger.state.volumes[id];
            assert_eq!(
                (back.phase, back.generation, &back.migration),
                (volume.phase, volume.generation, &volume.migration)
            );
            assert_eq!(back.history.len(), volume.history.len() + 1, "its history, and the restore");
            let facts = |a: &Attachment| (a.mode, a.generation, a.phase, a.since);
            assert!(back.attachments.values().map(facts).eq(volume.attachments.values().map(facts)));
            assert!(back.attachments.values().all(|a| a.connection == Connection::Permitted));
        }
        assert_eq!(ledger.state.clock, lost.state.clock, "the clock does not go back");
        assert!(ledger.state.last_generation >= lost.state.last_generation);
        assert_eq!(plan(&ledger.state).len(), plan(&lost.state).len());
        assert!(ledger.state.is_timed(), "the migration's deadline");
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
        let moment = ledger.moment("boot-1");
        assert!(
            matches!(ledger.report_off("a", moment).refusal(), Refusal::StaleReport { .. }),
            "a report of before the backup"
        );
        (0..9).for_each(|_| drop(ledger.moment("boot-1")));
        let moment = ledger.moment("boot-1");
        assert_eq!(ledger.report_off("a", moment), Response::Done);
        assert_eq!(ledger.holders(), ["b"]);
    }

    #[test]
    fn a_new_boot_after_a_restored_one_proves_nothing() {
        let mut ledger = restored(&lost().state);
        ledger.unpublish("a");
        assert_eq!(ledger.reboot("a", "boot-1", "boot-2"), Response::Done);
        assert_eq!(
            ledger.holders(),
            ["a", "b"],
            "it may have been connected in boot-2 before the ledger was lost"
        );
        assert_eq!(ledger.reboot("a", "boot-2", "boot-3"), Response::Done);
        assert_eq!(ledger.holders(), ["b"], "the ledger has recorded this reboot");
    }

    #[test]
    fn a_registration_is_newer_than_the_backup_unless_it_is_of_another_machine() {
        let lost = lost();
        let mut ledger = empty();
        ledger.register("a", "boot-7", 0);
        ledger.register("b", "boot-7", 0);
        ledger.state.nodes.get_mut(&node("b")).unwrap().host_nqn =
            crate::Nqn::parse("nqn.2014-08.other").unwrap();
        for command in commands(&lost.state) {
            ledger.apply(command);
        }
        assert_eq!(ledger.state.nodes[&node("a")].boot.as_str(), "boot-7");
        assert_eq!(ledger.state.nodes[&node("b")].host_nqn, lost.state.nodes[&node("b")].host_nqn);
        assert!(
            ledger.volume().attachments[&node("a")].last_report.is_none(),
            "times of two boots are not comparable"
        );
    }

    #[test]
    fn a_backup_takes_effect_as_a_whole() {
        let lost = lost();
        let all = commands(&lost.state);
        let mut ledger = empty();
        for command in &all[..all.len() - 1] {
            ledger.apply(command.clone());
        }
        assert!(ledger.state.is_restoring() && plan(&ledger.state).is_empty() && !ledger.state.is_timed());
        assert_eq!(ledger.publish("c", BLOCK_RWX).refusal(), Refusal::Restoring);
        assert_eq!(ledger.create("pvc-9", 1).refusal(), Refusal::Restoring);
        assert_eq!(ledger.register("d", "boot-1", 0), Response::Done);
        let Some(Command::Restore { piece, .. }) = all.last() else { panic!("no end") };
        let early =
            Command::Restore { backup: "backup 1".to_owned(), piece: piece.clone(), volumes: Some(3) };
        assert!(unsound(ledger.apply(early)).contains("only 2 of 3"));
        let other = Command::Restore { backup: "backup 2".to_owned(), piece: piece.clone(), volumes: None };
        assert!(unsound(ledger.apply(other)).contains("not empty"), "pieces of two backups are never mixed");
        for command in all {
            assert_eq!(ledger.apply(command), Response::Done, "a repetition from the beginning");
        }
        assert!(!ledger.state.is_restoring());
        assert_eq!(ledger.state.volumes, restored(&lost.state).state.volumes);
    }

    #[test]
    fn a_ledger_with_volumes_refuses_a_backup_and_a_repeated_end_is_harmless() {
        let lost = lost();
        let mut live = Ledger::with_volume();
        live.apply(Command::SetClusterVersion { version: 2 });
        let before = live.state.clone();
        for command in commands(&lost.state) {
            assert!(unsound(live.apply(command)).contains("not empty"));
        }
        assert_eq!(live.state, before);
        let mut ledger = restored(&lost.state);
        let before = ledger.state.clone();
        assert_eq!(ledger.apply(commands(&lost.state).pop().unwrap()), Response::Done);
        assert_eq!(ledger.state, before);
    }

    #[test]
    fn a_piece_that_does_not_fit_loses_its_oldest_records() {
        let mut lost = lost();
        lost.apply(Command::unpublish(volume(V), None, false));
        let short = |piece: &State| piece.volumes.values().all(|volume| volume.history.len() <= 2);
        let pieces = Vec::from_iter(lost.state.pieces(short));
        let piece = pieces.iter().find(|piece| piece.volumes.contains_key(&volume(V))).unwrap();
        assert!(
            piece.volumes[&volume(V)].history.iter().eq(lost.volume().history.iter().rev().take(2).rev())
        );
    }

    #[test]
    fn an_epoch_and_the_generations_only_rise() {
        let mut ledger = Ledger::with_volume();
        ledger.apply(Command::SetClusterVersion { version: 2 });
        ledger.apply(Command::RaiseEpoch { epoch: 9 });
        ledger.apply(Command::RaiseEpoch { epoch: 7 });
        assert_eq!(ledger.state.epoch(), 9);
        assert_eq!(ledger.grant("a", BLOCK_RWX), Generation((9 << 32) + 1));
    }

    fn found(holders: &[(&str, u64, AttachmentMode)], migration: Option<(&str, &str)>) -> Volume {
        let attachment = |(name, generation, mode): &(&str, u64, AttachmentMode)| {
            let new = Attachment::new(*mode, Generation(*generation), LedgerTime(0));
            let attachment = Attachment { phase: AttachmentPhase::Granted, ..new };
            (node(name), attachment)
        };
        let running = |(source, target)| Migration {
            id: MigrationId(0),
            source: node(source),
            target: node(target),
            started_at: LedgerTime(0),
            deadline: LedgerTime(0),
            phase: MigrationPhase::Active,
            vm: None,
            result: None,
        };
        Volume {
            attachments: holders.iter().map(attachment).collect(),
            migration: migration.map(running).map(Box::new),
            ..Volume::new(volume(V), VolumeName::parse(V).unwrap(), size(1), parameters())
        }
    }

    fn adopt(ledger: &mut Ledger, volume: Volume) -> Response {
        ledger.apply(Command::AdoptVolume { volume: Box::new(volume), from: "a test".to_owned() })
    }

    fn with_nodes() -> Ledger {
        let mut ledger = empty();
        ["a", "b", "c"].iter().for_each(|name| drop(ledger.register(name, "boot-1", 0)));
        ledger
    }

    #[test]
    fn an_imported_volume_is_ready_and_its_nodes_may_be_connected() {
        let mut ledger = with_nodes();
        assert_eq!(
            adopt(&mut ledger, found(&[("a", 0, EXT4_RWO)], None)),
            Response::Exists { size: size(1) }
        );
        assert_eq!(ledger.create(V, 1), Response::Exists { size: size(1) }, "a repeated request");
        std::assert_matches!(ledger.publish("b", EXT4_RWO).refusal(), Refusal::AttachedElsewhere { .. });
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] }, "there is no proof");
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        assert!(ledger.holders().is_empty());
        ledger.grant("b", EXT4_RWO);
    }

    #[test]
    fn an_imported_attachment_has_to_be_published_again_once() {
        let mut ledger = with_nodes();
        ledger.apply(Command::SetClusterVersion { version: crate::CLUSTER_VERSION });
        let needs = |ledger: &Ledger, name| ledger.volume().needs_publish(&node(name), ledger.state.clock);
        adopt(&mut ledger, found(&[("a", 0, EXT4_RWO)], None));
        ledger.pass_seconds(3600);
        assert!(needs(&ledger, "a"), "there is no publish context");
        let generation = ledger.publish("a", EXT4_RWO).generation();
        assert!(needs(&ledger, "a"), "the response may be lost");
        ledger.pass_seconds(100);
        assert_eq!(ledger.publish("a", EXT4_RWO).generation(), generation);
        ledger.pass_seconds(100);
        assert!(!needs(&ledger, "a"), "a repeated publish does not extend the time");
        for name in ["a", "b"] {
            ledger.unpublish("a");
            let moment = ledger.moment("boot-1");
            ledger.report_off("a", moment);
            ledger.grant(name, EXT4_RWO);
            assert!(!needs(&ledger, name), "{name} has a new attachment");
        }
    }

    #[test]
    fn a_restored_attachment_does_not_have_to_be_published_again() {
        let ledger = restored(&lost().state);
        for name in ["a", "b"] {
            assert!(!ledger.volume().needs_publish(&node(name), ledger.state.clock), "{name}");
        }
    }

    #[test]
    fn kubernetes_is_asked_to_repeat_a_publish_that_the_backup_has_caught() {
        let mut lost = Ledger::of_new_version().and_volume();
        let generation = lost.publish("a", EXT4_RWO).generation();
        let mut ledger = restored(&lost.state);
        assert!(ledger.volume().needs_publish(&node("a"), ledger.state.clock));
        assert_eq!(ledger.publish("a", EXT4_RWO).generation(), generation);
        assert_eq!(crate::plan(&ledger.state).len(), 1);
    }

    #[test]
    fn a_generation_that_a_node_has_stays_valid_and_unique() {
        let mut ledger = with_nodes();
        adopt(&mut ledger, found(&[("a", 70, BLOCK_RWX), ("b", 0, BLOCK_RWX)], Some(("b", "a"))));
        let moment = ledger.moment("boot-1");
        assert_eq!(ledger.permit("a", Generation(70), moment), Response::Done);
        let given: Vec<_> = ledger.volume().attachments.values().map(|a| a.generation.0).collect();
        assert_eq!((given, ledger.volume().generation.0), (vec![70, 72], 71));
        let migration = ledger.volume().migration.clone().unwrap();
        assert_eq!((migration.source, migration.target), (node("b"), node("a")));
        assert!(ledger.state.is_timed());
    }

    #[test]
    fn an_inconsistent_volume_is_not_imported() {
        let two = [("a", 0, BLOCK_RWX), ("b", 0, BLOCK_RWX)];
        let three = [two[0], two[1], ("c", 0, BLOCK_RWX)];
        let rows = [
            (found(&[("z", 0, EXT4_RWO)], None), "unknown node"),
            (found(&two, None), "without a migration"),
            (found(&two[..1], Some(("a", "b"))), "migration"),
            (found(&three, Some(("a", "b"))), "more than two nodes"),
            (found(&[("a", 0, EXT4_RWO), ("b", 0, EXT4_RWO)], Some(("a", "b"))), "without RWX block"),
        ];
        for (volume, why) in rows {
            let mut ledger = with_nodes();
            let reason = unsound(adopt(&mut ledger, volume));
            assert!(reason.contains(why), "{reason}, not {why}");
            assert!(ledger.state.volumes.is_empty());
        }
    }

    #[test]
    fn an_import_does_not_change_an_existing_volume() {
        let mut ledger = Ledger::with_volume();
        ledger.apply(Command::SetClusterVersion { version: 2 });
        ledger.grant("c", BLOCK_RWX);
        let before = ledger.state.clone();
        let same = found(&[("a", 0, BLOCK_RWX)], None);
        assert_eq!(adopt(&mut ledger, same.clone()), Response::Exists { size: size(1) });
        let larger = Volume { size: size(2), ..same };
        std::assert_matches!(adopt(&mut ledger, larger).refusal(), Refusal::VolumeDiffers { .. });
        assert_eq!(ledger.state, before);
    }

    #[test]
    fn a_cluster_of_version_1_refuses_these_commands() {
        let mut ledger = Ledger::default();
        let too_low = Refusal::VersionTooLow { needed: 2, current: 1 };
        assert_eq!(ledger.apply(Command::RaiseEpoch { epoch: 1 }).refusal(), too_low);
        assert_eq!(adopt(&mut ledger, found(&[], None)).refusal(), too_low);
        assert_eq!(ledger.apply(commands(&State::default()).remove(0)).refusal(), too_low);
    }
}
