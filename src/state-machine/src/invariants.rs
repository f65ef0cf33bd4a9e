//! The invariants of the state, checked after every command in tests and by the chaos suite.

use std::collections::BTreeSet;

use types::AccessType;

use crate::history::HISTORY_KEPT;
use crate::migration::{MigrationOutcome, MigrationPhase};
use crate::replacement::{MAX_FORMER_IDS, ReplacementStage};
use crate::state::State;
use crate::volume::{AttachmentPhase, LedgerTime, Volume, VolumePhase};

impl State {
    /// The broken invariants, one sentence each.
    pub fn violations(&self) -> Vec<String> {
        let mut found: Vec<String> =
            self.volumes.values().flat_map(|volume| self.violations_of(volume)).collect();
        if !self.volumes.are_indexed() {
            found.push("the indexes do not match the volumes".to_owned());
        }
        if !self.snapshots().are_indexed() {
            found.push("the index does not match the snapshots".to_owned());
        }
        let timed: BTreeSet<_> = self
            .volumes
            .values()
            .filter_map(|volume| volume.migration.as_deref().map(|migration| (migration, &volume.id)))
            .filter(|(migration, _)| migration.phase == MigrationPhase::Active && !self.is_restoring())
            .map(|(migration, id)| (migration.deadline, id.clone()))
            .collect();
        if timed != self.deadlines {
            found.push(format!(
                "the deadlines are {:?}, those of the active migrations {timed:?}",
                self.deadlines
            ));
        }
        for ended in &self.ended_migrations {
            if ended.awaited.is_some() && ended.outcome != MigrationOutcome::Unknown {
                found.push(format!("migration {} has an outcome, and awaits another", ended.id));
            }
        }
        for (copy, source) in self.pending_copies().filter(|_| !self.is_restoring()) {
            found.extend(
                self.size_of_source(&source).err().map(|why| format!("{copy} is not complete, but {why}")),
            );
        }
        let misplaced = self.snapshots().values().filter(|snapshot| !self.has_appliance(&snapshot.appliance));
        found.extend(misplaced.map(|snapshot| format!("snapshot {}: in an unknown pool", snapshot.id)));
        let mut pools = BTreeSet::new();
        let twice =
            self.appliances().filter_map(|(_, one)| one.pool.as_ref()).filter(|id| !pools.insert(*id));
        found.extend(twice.map(|pool| format!("pool {pool} has two names")));
        for (node, recovery) in &self.dead_nodes.recoveries {
            let has = |id| self.volume(id).is_some_and(|volume| volume.attachments.contains_key(node));
            let volumes = recovery.workloads.values().flat_map(|workload| &workload.volumes);
            let uncut = volumes.filter(|id| has(*id) && !self.is_being_cut(id, node));
            found.extend(uncut.map(|id| format!("node {node} is being recovered, but keeps volume {id}")));
        }
        let numbers: Vec<u64> = self.records_after(0).map(|(_, record)| record.number).collect();
        let in_order = numbers.windows(2).all(|pair| pair[0] < pair[1]);
        if !in_order || numbers.last().is_some_and(|last| *last > self.last_record) {
            found.push(format!("the last record is {}, and there are {numbers:?}", self.last_record));
        }
        found
    }

    fn violation_of_replacement(&self, volume: &Volume) -> Option<&'static str> {
        use ReplacementStage::{Abandoning, Finished, Finishing, Prepared, Preparing};
        let (stage, running) = match (volume.replacement_stage(), &volume.replacement) {
            (None, None) => return None,
            (Some(stage), Some(running)) if running.generation == volume.generation => (stage, running),
            _ => return Some("its phase or generation does not match its replacement"),
        };
        let is_planted = planted::is(planted::Bug::RollbackIgnoresAttachment)
            || planted::is(planted::Bug::PublishDuringRollback);
        if !volume.attachments.is_empty() && !is_planted {
            return Some("attached while its data is replaced");
        }
        if running.failure.is_some() != (stage == Abandoning) {
            return Some("a replacement is abandoned without a failure, or goes on after one");
        }
        let (working, waiting) = match stage {
            Preparing | Prepared => (Preparing, Prepared),
            Finishing | Finished => (Finishing, Finished),
            Abandoning => (Abandoning, Abandoning),
        };
        let stages =
            Vec::from_iter(self.replaced_together(volume.generation).filter_map(Volume::replacement_stage));
        let are_in_step =
            stages.contains(&working) && stages.iter().all(|one| [working, waiting].contains(one));
        (!are_in_step).then_some("the volumes of its replacement are out of step")
    }

    pub(crate) fn violations_of(&self, volume: &Volume) -> Vec<String> {
        let mut found = Vec::new();
        let mut require = |holds: bool, what: &str| {
            if !holds {
                found.push(format!("volume {}: {what}", volume.id));
            }
        };
        let attachments = &volume.attachments;
        let all_shared = attachments
            .values()
            .all(|a| !a.mode.access_mode.is_single_node() && a.mode.access_type == AccessType::Block);
        require(self.appliances.get(&volume.appliance).is_some(), "in an unknown pool");
        require(attachments.len() <= 2, "more than two nodes");
        require(attachments.len() <= 1 || all_shared, "two nodes without RWX block");
        require(attachments.len() == 2 || volume.migration.is_none(), "a migration without two nodes");
        require(attachments.len() < 2 || volume.migration.is_some(), "two nodes without a migration");
        require(
            attachments.is_empty()
                || !matches!(volume.phase, VolumePhase::Creating { .. } | VolumePhase::Deleting),
            "attached while being created or deleted",
        );
        require(volume.former_ids.len() <= MAX_FORMER_IDS, "too many former IDs");
        if let Some(what) = self.violation_of_replacement(volume) {
            require(false, what);
        }
        require(volume.generation <= self.last_generation, "a generation that was not given out");
        for (node, attachment) in attachments {
            require(
                attachment.generation <= self.last_generation,
                "an attachment with a generation that was not given out",
            );
            require(self.nodes.contains_key(node), "attached to an unknown node");
            let leaving = attachment.phase == AttachmentPhase::Revoking;
            require(leaving || attachment.cut.is_none(), "a cut of an attachment that is not revoked");
            let reaped = leaving && attachments.len() == 2;
            require(
                reaped || attachment.cut.is_some() || !volume.force_detached.contains_key(node),
                "the last attachment, or one that is not revoked, is force-detached",
            );
        }
        let history: Vec<_> =
            volume.history.iter().map(|r| (r.number, r.at)).chain([(u64::MAX, self.clock)]).collect();
        let grows = |pair: &[(u64, LedgerTime)]| pair[0].0 < pair[1].0 && pair[0].1 <= pair[1].1;
        require(history.windows(2).all(grows), "the history is not in order");
        require(volume.history.len() <= HISTORY_KEPT, "the history is too long");
        if let Some(migration) = &volume.migration {
            let sides = [&migration.source, &migration.target];
            require(
                sides.iter().all(|side| attachments.contains_key(*side)),
                "a migration between other nodes",
            );
            require(migration.source != migration.target, "a migration to itself");
            require(migration.vm.is_some() || migration.result.is_none(), "a result without a VM");
            require(
                migration.phase == MigrationPhase::Active || migration.deadline <= self.clock,
                "overdue before its deadline",
            );
            if let MigrationPhase::Reaping(decision) = &migration.phase {
                let phase = attachments.get(&decision.stale).map(|a| a.phase);
                require(phase == Some(AttachmentPhase::Revoking), "a reaped side that is not revoked");
            }
        }
        found
    }
}
