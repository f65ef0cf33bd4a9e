//! The outcome of a migration. KubeVirt's result decides it, and may come before or after the detachment.

use types::{MigratingVm, NodeId, VmResult, VolumeId, truncate};

use crate::history::Fact;
use crate::migration::{EndedMigration, Migration, MigrationId, MigrationOutcome, MigrationPhase};
use crate::state::State;
use crate::volume::Volume;

impl State {
    /// Records the end of a migration whose side `left` was detached.
    pub(super) fn end_migration(
        &mut self,
        id: &VolumeId,
        migration: Migration,
        left: &NodeId,
        by: String,
        evidence: &str,
    ) {
        let (outcome, decided_by, evidence) = match migration.phase {
            MigrationPhase::Reaping(decision) if decision.stale == *left => {
                (MigrationOutcome::Timeout, decision.decided_by, decision.evidence)
            }
            MigrationPhase::Active | MigrationPhase::Overdue | MigrationPhase::Reaping(_) => {
                let (outcome, side) = if migration.source == *left {
                    (MigrationOutcome::Success, "source")
                } else {
                    (MigrationOutcome::Failed, "target")
                };
                (outcome, by, truncate(format!("{side} {left} left: {evidence}")))
            }
        };
        let has_vm = migration.vm.is_some();
        let mut ended = EndedMigration {
            id: migration.id,
            volume: id.clone(),
            source: migration.source,
            target: migration.target,
            started_at: migration.started_at,
            deadline: migration.deadline,
            ended_at: self.clock,
            outcome: if has_vm { MigrationOutcome::Unknown } else { outcome },
            decided_by,
            evidence,
            awaited: migration.vm,
            is_reaped: has_vm && outcome == MigrationOutcome::Timeout,
        };
        if let Some(result) = migration.result {
            ended.judge(result);
        }
        let EndedMigration { outcome, decided_by, evidence, started_at, .. } = ended.clone();
        self.record(id, Fact::MigrationEnded { id: ended.id, outcome, decided_by, evidence, started_at });
        self.record_ended(ended);
    }

    pub(super) fn judge_migration(&mut self, volume: &VolumeId, id: MigrationId, result: VmResult) {
        let running = self.volumes.get_mut(volume).and_then(|volume| volume.migration.as_mut());
        if let Some(running) = running.filter(|running| running.id == id && running.vm.is_some()) {
            running.result.get_or_insert(result);
            return;
        }
        let mut awaiting = self.ended_migrations.iter_mut().filter(|ended| ended.awaited.is_some());
        let Some(ended) = awaiting.find(|ended| ended.id == id && ended.volume == *volume) else { return };
        ended.judge(result);
        let EndedMigration { outcome, decided_by, evidence, .. } = ended.clone();
        self.count_outcome(outcome);
        self.record(volume, Fact::MigrationJudged { id, outcome, decided_by, evidence });
    }

    /// Judges the VMI's previous migration by the node on which its next one starts. Later, the result of the next one
    /// would be taken for that of both.
    pub(super) fn judge_by_next(&mut self, volume: &VolumeId, runs_on: &NodeId, next: &MigratingVm) {
        let Some(ended) = self.ended_migrations.iter().rfind(|ended| ended.volume == *volume) else { return };
        let Some(vm) = ended.awaited.as_ref().filter(|vm| vm.vmi_uid == next.vmi_uid) else { return };
        let has_moved = next.arrival_uid.is_some() && next.arrival_uid != vm.arrival_uid;
        let result = if *runs_on == ended.target || has_moved {
            VmResult::Migrated
        } else if next.migration_uid == vm.migration_uid {
            // KubeVirt goes on with the same migration, whose result belongs to the next attachment.
            VmResult::Unknown
        } else {
            VmResult::Failed
        };
        self.judge_migration(volume, ended.id, result);
    }
}

impl EndedMigration {
    fn judge(&mut self, result: VmResult) {
        let (outcome, text) = match result {
            VmResult::Migrated => (MigrationOutcome::Success, "the VM reached the target"),
            VmResult::Failed => (MigrationOutcome::Failed, "the VM did not reach the target"),
            VmResult::Stopped => (MigrationOutcome::Failed, "the VM stopped during the migration"),
            VmResult::Unknown => (MigrationOutcome::Unknown, "KubeVirt has no result"),
        };
        let is_timeout = self.is_reaped && outcome == MigrationOutcome::Failed;
        self.outcome = if is_timeout { MigrationOutcome::Timeout } else { outcome };
        self.evidence = truncate(format!("{text}; {}", self.evidence));
        self.awaited = None;
    }
}

impl Volume {
    /// Whether replicas below [`crate::VM_RESULT_VERSION`] cannot read the volume.
    pub(crate) fn has_vm_result_fields(&self) -> bool {
        let is_new = |fact: &Fact| {
            matches!(
                fact,
                Fact::MigrationJudged { .. }
                    | Fact::MigrationEnded { outcome: MigrationOutcome::Unknown, .. }
            )
        };
        self.migration.as_ref().is_some_and(|running| running.vm.is_some())
            || self.history.iter().any(|record| is_new(&record.fact))
    }
}

#[cfg(test)]
mod tests {
    use super::MigrationOutcome::{Failed, Success, Timeout, Unknown};
    use crate::testing::*;
    use crate::*;

    fn seen(vmi: &str, migration: &str, arrival: &str) -> Observed {
        let vm = MigratingVm {
            namespace: "vms".to_owned(),
            vmi_uid: vmi.to_owned(),
            migration_uid: migration.to_owned(),
            arrival_uid: Some(arrival.to_owned()),
        };
        Observed { vmi: VmiObservation::Migrating, migrating: Some(Box::new(vm)), ..Observed::default() }
    }

    fn migrating() -> Ledger {
        let mut ledger = Ledger::with_volume();
        ledger.grant("a", BLOCK_RWX);
        ledger.publish_as("b", BLOCK_RWX, seen("vmi", "m1", "m0")).generation();
        ledger
    }

    fn judge(result: VmResult) -> Command {
        Command::JudgeMigration { volume: volume(V), migration: MigrationId(1), result }
    }

    fn reap(ledger: &mut Ledger, stale: &str) -> Response {
        ledger.pass_seconds(300);
        let decision =
            ReapDecision { stale: node(stale), decided_by: "x".to_owned(), evidence: "y".to_owned() };
        ledger.apply(Command::Reap { volume: volume(V), migration: MigrationId(1), decision })
    }

    /// The list, the counters and the history have this outcome, once.
    #[track_caller]
    fn expect(ledger: &Ledger, expected: MigrationOutcome) {
        assert_eq!(ledger.state.ended_migrations()[0].outcome, expected);
        for one in [Success, Failed, Timeout] {
            let records = ledger.volume().history.iter().filter(|record| {
                matches!(record.fact, Fact::MigrationEnded { outcome, .. } | Fact::MigrationJudged { outcome, .. }
                    if outcome == one)
            });
            assert_eq!(records.count(), usize::from(one == expected));
            assert_eq!(ledger.state.migrations_ended(one), u64::from(one == expected));
        }
    }

    #[test]
    fn the_first_result_decides_the_outcome_whichever_side_leaves() {
        let rows = [
            (VmResult::Migrated, Success, Success),
            (VmResult::Failed, Failed, Timeout),
            (VmResult::Stopped, Failed, Timeout),
            (VmResult::Unknown, Unknown, Unknown),
        ];
        for (result, unpublished, reaped) in rows {
            for (side, is_reaped) in [("a", false), ("b", false), ("a", true), ("b", true)] {
                let leave = if is_reaped { reap } else { Ledger::unpublish };
                let (mut early, mut late) = (migrating(), migrating());
                leave(&mut late, side);
                expect(&late, Unknown);
                for command in [result, VmResult::Failed].map(judge) {
                    early.apply(command.clone());
                    late.apply(command);
                }
                assert_eq!(early.holders(), ["a", "b"]);
                leave(&mut early, side);
                expect(&early, if is_reaped { reaped } else { unpublished });
                expect(&late, if is_reaped { reaped } else { unpublished });
            }
        }
    }

    #[test]
    fn the_next_migration_of_the_vmi_decides_an_awaited_outcome() {
        for (left, next, outcome) in [
            ("a", seen("vmi", "m2", "m1"), Success),
            ("b", seen("vmi", "m3", "m2"), Success),
            ("b", seen("vmi", "m2", "m0"), Failed),
            ("b", seen("vmi", "m1", "m0"), Unknown),
            ("a", seen("restarted", "m2", "m1"), Unknown),
        ] {
            let mut ledger = migrating();
            ledger.unpublish(left);
            ledger.publish_as("c", BLOCK_RWX, next).generation();
            expect(&ledger, outcome);
        }
    }

    #[test]
    fn an_awaited_outcome_outlasts_later_migrations() {
        let mut ledger = migrating();
        ledger.unpublish("b");
        for _ in 0..ENDED_MIGRATIONS_KEPT {
            ledger.grant("c", BLOCK_RWX);
            ledger.unpublish("c");
        }
        ledger.apply(judge(VmResult::Migrated));
        assert_eq!(ledger.state.ended_migrations().len(), ENDED_MIGRATIONS_KEPT);
        assert_eq!(ledger.state.migrations_ended(Success), 1);
    }

    #[test]
    fn a_restored_migration_takes_no_later_result() {
        let mut ledger = Ledger::of_new_version();
        let restore =
            |piece, volumes| Command::Restore { backup: "b".to_owned(), piece: Box::new(piece), volumes };
        for piece in migrating().state.pieces(|_| true) {
            ledger.apply(restore(piece, None));
        }
        assert_eq!(ledger.apply(restore(State::default(), Some(1))), Response::Done);
        ledger.apply(judge(VmResult::Migrated));
        assert_eq!(ledger.volume().migration.as_ref().unwrap().result, Some(VmResult::Unknown));
    }

    #[test]
    fn an_outcome_by_kubevirt_needs_version_9_also_in_a_backup() {
        let publish = Command::publish(volume(V), node("b"), BLOCK_RWX, seen("vmi", "m1", "m0"), None);
        assert_eq!((publish.since_version(), judge(VmResult::Failed).since_version()), (9, 9));
        let needed = |ledger: &Ledger| {
            let restore =
                |piece| Command::Restore { backup: String::new(), piece: Box::new(piece), volumes: None };
            ledger.state.pieces(|_| true).map(|piece| restore(piece).since_version()).max()
        };
        let mut ledger = migrating();
        assert_eq!(needed(&ledger), Some(9));
        ledger.unpublish("a");
        assert_eq!(needed(&ledger), Some(9));
    }
}
