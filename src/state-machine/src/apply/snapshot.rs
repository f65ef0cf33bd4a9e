//! Snapshots and clones. Until a copy is complete, its source cannot be deleted or expanded: a volume that is created again
//! under the same name would otherwise be copied in its place.

use std::collections::BTreeSet;

use crate::ids::{ByteSize, VolumeId, VolumeName};
use crate::response::{Refusal, Response};
use crate::snapshot::{MAX_GROUP_VOLUMES, Snapshot, SnapshotContent, SnapshotId, SnapshotPhase, Source};
use crate::state::{FAILURES_KEPT, State};
use crate::volume::{Generation, Problem, VolumeParameters, VolumePhase};

impl State {
    pub(super) fn create_snapshot(
        &mut self,
        id: SnapshotId,
        volumes: BTreeSet<VolumeId>,
    ) -> Result<Response, Refusal> {
        if let Some(mut existing) = self.snapshots().get(&id).cloned() {
            let response = existing.create_again(&volumes);
            self.copies.snapshots.insert(existing);
            return response;
        }
        let sized = |volume: VolumeId| Ok((volume.clone(), self.size_of_ready(&Source::Volume(volume))?));
        let sizes = volumes.into_iter().map(sized).collect::<Result<_, Refusal>>()?;
        let generation =
            self.add_snapshot(id, SnapshotContent { sizes, taken_at_ms: 0 }, SnapshotPhase::Creating)?;
        Ok(Response::Pending { generation })
    }

    pub(super) fn adopt_snapshot(
        &mut self,
        id: SnapshotId,
        content: SnapshotContent,
    ) -> Result<Response, Refusal> {
        if !self.snapshots().contains_key(&id) {
            self.add_snapshot(id, content, SnapshotPhase::Ready)?;
        }
        Ok(Response::Done)
    }

    fn add_snapshot(
        &mut self,
        id: SnapshotId,
        content: SnapshotContent,
        phase: SnapshotPhase,
    ) -> Result<Generation, Refusal> {
        let (count, most) = (content.sizes.len(), if id.is_group() { MAX_GROUP_VOLUMES } else { 1 });
        if !(1..=most).contains(&count) {
            return Err(Refusal::Unsound { reason: format!("snapshot {id} cannot have {count} volumes") });
        }
        let generation = self.next_generation();
        self.copies.snapshots.insert(Snapshot { id, content, phase, generation, problem: None });
        Ok(generation)
    }

    pub(super) fn snapshot_taken(
        &mut self,
        id: &SnapshotId,
        generation: Generation,
        content: SnapshotContent,
    ) -> Result<Response, Refusal> {
        let snapshot = self.running_snapshot(id, generation, &[SnapshotPhase::Creating])?;
        self.copies.snapshots.insert(Snapshot {
            content,
            phase: SnapshotPhase::Ready,
            problem: None,
            ..snapshot
        });
        Ok(Response::Done)
    }

    pub(super) fn delete_snapshot(&mut self, id: &SnapshotId) -> Result<Response, Refusal> {
        if self.snapshot_member(id).is_some_and(|member| member.snapshot.id != *id) {
            return Err(Refusal::InGroup { snapshot: id.clone(), group: id.whole() });
        }
        for member in self.snapshots().get(id).into_iter().flat_map(Snapshot::members) {
            self.check_not_copied(Source::Snapshot(member.id))?;
        }
        let Some(mut snapshot) = self.snapshots().get(id).cloned() else { return Ok(Response::Done) };
        if snapshot.phase != SnapshotPhase::Deleting {
            (snapshot.phase, snapshot.generation) = (SnapshotPhase::Deleting, self.next_generation());
        }
        let generation = snapshot.generation;
        self.copies.snapshots.insert(Snapshot { problem: None, ..snapshot });
        Ok(Response::Pending { generation })
    }

    pub(super) fn snapshot_deleted(
        &mut self,
        id: &SnapshotId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        self.running_snapshot(id, generation, &[SnapshotPhase::Deleting])?;
        self.copies.snapshots.remove(id);
        Ok(Response::Done)
    }

    pub(super) fn snapshot_failed(
        &mut self,
        id: &SnapshotId,
        generation: Generation,
        problem: Problem,
    ) -> Result<Response, Refusal> {
        let snapshot =
            self.running_snapshot(id, generation, &[SnapshotPhase::Creating, SnapshotPhase::Deleting])?;
        self.copies.snapshots.insert(Snapshot { problem: Some(problem), ..snapshot });
        Ok(Response::Done)
    }

    pub(super) fn snapshot_abandoned(
        &mut self,
        id: &SnapshotId,
        generation: Generation,
        problem: Problem,
    ) -> Result<Response, Refusal> {
        self.running_snapshot(id, generation, &[SnapshotPhase::Creating])?;
        self.copies.snapshots.remove(id);
        if self.copies.failures.len() == FAILURES_KEPT {
            self.copies.failures.pop_front();
        }
        self.copies.failures.push_back((generation, problem));
        Ok(Response::Done)
    }

    fn running_snapshot(
        &self,
        id: &SnapshotId,
        generation: Generation,
        phases: &[SnapshotPhase],
    ) -> Result<Snapshot, Refusal> {
        self.snapshots()
            .get(id)
            .filter(|snapshot| snapshot.generation == generation && phases.contains(&snapshot.phase))
            .cloned()
            .ok_or_else(|| Refusal::StaleSnapshotResult { snapshot: id.clone(), generation })
    }

    pub(super) fn clone_volume(
        &mut self,
        id: VolumeId,
        name: VolumeName,
        required: ByteSize,
        limit_bytes: Option<u64>,
        parameters: VolumeParameters,
        source: Source,
    ) -> Result<Response, Refusal> {
        self.check_same_source(&id, Some(&source))?;
        // A repeated request has to succeed when the source is gone.
        let size = match self.size_of_ready(&source) {
            _ if self
                .volume(&id)
                .is_some_and(|volume| !matches!(volume.phase, VolumePhase::Creating { .. })) =>
            {
                required
            }
            size => size?.max(required),
        };
        if let Some(limit_bytes) = limit_bytes.filter(|limit| *limit < size.bytes()) {
            return Err(Refusal::SourceTooLarge { of: source, size, limit_bytes });
        }
        let response = self.create_volume(id.clone(), name, size, limit_bytes, parameters)?;
        self.copies.sources.insert_mut(id, source);
        Ok(response)
    }

    /// Refuses to return an existing volume whose content began as something else than `wanted`.
    pub(super) fn check_same_source(&self, id: &VolumeId, wanted: Option<&Source>) -> Result<(), Refusal> {
        let found = self.source_of(id);
        match self.volume(id).filter(|_| found != wanted) {
            None => Ok(()),
            Some(volume) if volume.phase == VolumePhase::Deleting => Err(volume.busy()),
            Some(_) => {
                let difference = format!("source, {}", found.map_or("none".to_owned(), Source::to_string));
                Err(Refusal::VolumeDiffers { volume: id.clone(), difference })
            }
        }
    }

    pub(super) fn check_not_copied(&self, of: Source) -> Result<(), Refusal> {
        match self.pending_copies().find(|(_, source)| *source == of) {
            Some((to, _)) if !planted::is(planted::Bug::SourceNotHeld) => {
                Err(Refusal::BeingCopied { of, to: to.to_owned() })
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(crate) fn size_of_ready(&self, source: &Source) -> Result<ByteSize, Refusal> {
        match source {
            Source::Volume(id) => {
                let volume = self.volume(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
                if volume.phase == VolumePhase::Ready { Ok(volume.size) } else { Err(volume.busy()) }
            }
            Source::Snapshot(id) => {
                let member = self
                    .snapshot_member(id)
                    .ok_or_else(|| Refusal::SnapshotNotFound { snapshot: id.clone() })?;
                if member.snapshot.phase == SnapshotPhase::Ready {
                    Ok(member.size)
                } else {
                    Err(member.snapshot.busy())
                }
            }
        }
    }
}

impl Snapshot {
    fn create_again(&mut self, volumes: &BTreeSet<VolumeId>) -> Result<Response, Refusal> {
        match self.phase {
            SnapshotPhase::Deleting => Err(self.busy()),
            SnapshotPhase::Creating | SnapshotPhase::Ready if !self.content.is_of(volumes) => {
                Err(Refusal::SnapshotDiffers { snapshot: self.id.clone() })
            }
            SnapshotPhase::Ready => Ok(Response::Done),
            SnapshotPhase::Creating => {
                self.problem = None;
                Ok(Response::Pending { generation: self.generation })
            }
        }
    }

    fn busy(&self) -> Refusal {
        Refusal::SnapshotBusy { snapshot: self.id.clone(), phase: self.phase.name().to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    const CLONE: &str = "pvc-clone";

    fn single() -> SnapshotId {
        SnapshotId::for_name(&VolumeName::parse("nightly").unwrap())
    }

    fn create(id: &SnapshotId, volumes: &[&str]) -> Command {
        Command::CreateSnapshot { id: id.clone(), volumes: volumes.iter().copied().map(volume).collect() }
    }

    fn taken(id: &SnapshotId, generation: Generation, volumes: &[&str], taken_at_ms: u64) -> Command {
        let sizes = volumes.iter().map(|id| (volume(id), size(1))).collect();
        Command::SnapshotTaken { id: id.clone(), generation, content: SnapshotContent { sizes, taken_at_ms } }
    }

    fn take(ledger: &mut Ledger, id: &SnapshotId, volumes: &[&str]) -> Generation {
        let generation = ledger.apply(create(id, volumes)).generation();
        assert_eq!(ledger.apply(taken(id, generation, volumes, 7)), Response::Done);
        generation
    }

    fn clone(source: Source, gibibytes: u64, limit_bytes: Option<u64>) -> Command {
        let (id, name) = (volume(CLONE), VolumeName::parse(CLONE).unwrap());
        Command::CloneVolume {
            id,
            name,
            required: size(gibibytes),
            limit_bytes,
            parameters: parameters(),
            source,
        }
    }

    fn delete(ledger: &mut Ledger, id: &str) {
        let generation = ledger.apply(Command::DeleteVolume { volume: volume(id) }).generation();
        assert_eq!(ledger.apply(Command::VolumeDeleted { volume: volume(id), generation }), Response::Done);
    }

    #[test]
    fn a_snapshot_outlives_its_volume_and_a_clone_its_snapshot() {
        let mut ledger = Ledger::with_volume();
        take(&mut ledger, &single(), &[V]);
        delete(&mut ledger, V);
        assert_eq!(ledger.apply(create(&single(), &[V])), Response::Done);

        let restore = clone(Source::Snapshot(single()), 2, None);
        let generation = ledger.apply(restore.clone()).generation();
        let deletion = Command::DeleteSnapshot { id: single() };
        assert!(matches!(ledger.apply(deletion.clone()).refusal(), Refusal::BeingCopied { .. }));
        ledger.created(CLONE, generation);
        let generation = ledger.apply(deletion.clone()).generation();
        ledger.apply(Command::SnapshotDeleted { id: single(), generation });
        assert_eq!(ledger.apply(deletion), Response::Done);
        assert_eq!(ledger.apply(restore), Response::Exists { size: size(2) });
    }

    #[test]
    fn a_volume_stays_as_it_is_while_it_is_copied() {
        for copy in [create(&single(), &[V]), clone(Source::Volume(volume(V)), 1, None)] {
            let mut ledger = Ledger::with_volume();
            ledger.apply(copy).generation();
            let expansion = Command::ExpandVolume { volume: volume(V), required: size(2), limit_bytes: None };
            for change in [expansion, Command::DeleteVolume { volume: volume(V) }] {
                assert!(matches!(ledger.apply(change).refusal(), Refusal::BeingCopied { .. }));
            }
            ledger.grant("a", EXT4_RWO);
        }
    }

    #[test]
    fn late_results_do_not_change_a_ready_snapshot() {
        let (mut ledger, id) = (Ledger::with_volume(), single());
        let generation = take(&mut ledger, &id, &[V]);
        let (before, problem) = (ledger.state.clone(), problem(ProblemKind::Full));
        for late in [
            taken(&id, generation, &[V], 8),
            Command::SnapshotFailed { id: id.clone(), generation, problem: problem.clone() },
            Command::SnapshotAbandoned { id: id.clone(), generation, problem },
            Command::SnapshotDeleted { id, generation },
        ] {
            ledger.apply(late).refusal();
            assert_eq!(ledger.state, before);
        }
    }

    #[test]
    fn an_abandoned_snapshot_frees_its_volume_and_keeps_its_reason() {
        let (mut ledger, problem) = (Ledger::with_volume(), problem(ProblemKind::Full));
        let generation = ledger.apply(create(&single(), &[V])).generation();
        ledger.apply(Command::SnapshotAbandoned { id: single(), generation, problem: problem.clone() });
        assert_eq!(
            ledger.state.snapshot_operation(&single(), generation),
            OperationStatus::Abandoned(problem)
        );
        delete(&mut ledger, V);
    }

    #[test]
    fn a_name_is_bound_to_its_source_until_it_is_deleted() {
        let mut ledger = Ledger::with_volume();
        take(&mut ledger, &single(), &[V]);
        let generation = ledger.apply(clone(Source::Volume(volume(V)), 1, None)).generation();
        ledger.created(CLONE, generation);
        assert!(matches!(
            ledger.apply(create(&single(), &[CLONE])).refusal(),
            Refusal::SnapshotDiffers { .. }
        ));
        for other in [ledger.create(CLONE, 1), ledger.apply(clone(Source::Snapshot(single()), 1, None))] {
            assert!(matches!(other.refusal(), Refusal::VolumeDiffers { .. }));
        }

        delete(&mut ledger, CLONE);
        let generation = ledger.create(CLONE, 1).generation();
        ledger.apply(Command::SlotWasFree { volume: volume(CLONE), generation });
        assert_eq!(ledger.steps()[0].kind, StepKind::Create, "the new volume is empty");
    }

    #[test]
    fn a_clone_is_never_smaller_than_its_source() {
        let (mut ledger, source) = (Ledger::with_volume(), Source::Volume(volume(V)));
        let refusal = ledger.apply(clone(source.clone(), 0, Some(1 << 20))).refusal();
        assert!(matches!(refusal, Refusal::SourceTooLarge { .. }));
        ledger.apply(clone(source, 0, None));
        assert_eq!(ledger.state.volumes()[&volume(CLONE)].size, size(1));
    }

    #[test]
    fn members_of_a_group_are_restored_alone_and_deleted_together() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.create("pvc-second", 1).generation();
        ledger.created("pvc-second", generation);
        let group = SnapshotId::for_group_name(&VolumeName::parse("both").unwrap());
        take(&mut ledger, &group, &[V, "pvc-second"]);
        let member = SnapshotId::parse(&format!("{group}.01")).unwrap();
        assert!(matches!(
            ledger.apply(Command::DeleteSnapshot { id: member.clone() }).refusal(),
            Refusal::InGroup { .. }
        ));
        let whole = ledger.apply(clone(Source::Snapshot(group.clone()), 1, None));
        assert!(matches!(whole.refusal(), Refusal::SnapshotNotFound { .. }));

        let generation = ledger.apply(clone(Source::Snapshot(member), 1, None)).generation();
        ledger.apply(Command::SlotWasFree { volume: volume(CLONE), generation });
        let from = Image { volume: volume("pvc-second"), snapshot: Some(group.clone()) };
        assert_eq!(ledger.steps()[0].kind, StepKind::Clone { from });
        assert!(matches!(
            ledger.apply(Command::DeleteSnapshot { id: group }).refusal(),
            Refusal::BeingCopied { .. }
        ));
    }

    #[test]
    fn a_backup_has_the_snapshots_and_the_sources() {
        let mut lost = Ledger::with_volume();
        take(&mut lost, &single(), &[V]);
        lost.apply(clone(Source::Snapshot(single()), 1, None));

        let mut ledger = Ledger::of_new_version();
        let pieces = lost.state.pieces(|_| true).into_iter().map(|piece| (piece, None));
        for (piece, volumes) in pieces.chain([(State::default(), Some(2))]) {
            let restore = Command::Restore { backup: "b".to_owned(), piece: Box::new(piece), volumes };
            assert_eq!(ledger.apply(restore), Response::Done);
        }
        assert_eq!(ledger.state.copies, lost.state.copies);
    }

    #[test]
    fn copies_wait_for_the_cluster_version() {
        let mut ledger = Ledger::default().and_volume();
        ledger.apply(Command::RaiseClusterVersion { version: 4 });
        for copy in [create(&single(), &[V]), clone(Source::Volume(volume(V)), 1, None)] {
            assert_eq!(ledger.apply(copy).refusal(), Refusal::VersionTooLow { needed: 5, current: 4 });
        }
    }
}
