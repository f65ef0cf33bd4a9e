//! Snapshots and clones. Until a copy is complete, its source cannot be deleted or expanded: a volume that is created again
//! under the same name would otherwise be copied in its place.

use std::collections::BTreeSet;

use types::{
    ApplianceName, ByteSize, Generation, MAX_GROUP_VOLUMES, SnapshotContent, SnapshotId, Source, VolumeId,
};

use crate::response::{Refusal, Response};
use crate::snapshot::{Positions, Snapshot, SnapshotPhase};
use crate::state::{FAILURES_KEPT, State};
use crate::version::{GROWING_SOURCE_VERSION, POOL_VERSION, REPLACEMENT_VERSION};
use crate::volume::{Problem, Volume, VolumePhase};

impl State {
    pub(super) fn create_snapshot(
        &mut self,
        id: SnapshotId,
        volumes: BTreeSet<VolumeId>,
        reserved_percent: Option<u8>,
    ) -> Result<Response, Refusal> {
        if let Some(mut existing) = self.snapshots().get(&id).cloned() {
            let response = existing.create_again(&volumes);
            self.copies.snapshots.insert(existing);
            return response;
        }
        let appliance = self.common_appliance(&volumes)?;
        let sized = |volume: VolumeId| Ok((volume.clone(), self.size_of_new_copy(&Source::Volume(volume))?));
        let sizes = volumes.into_iter().map(sized).collect::<Result<_, Refusal>>()?;
        let content = SnapshotContent { sizes, taken_at_ms: 0 };
        let generation =
            self.add_snapshot(id, appliance, content, SnapshotPhase::Creating, reserved_percent)?;
        Ok(Response::Pending { generation })
    }

    /// The appliance that has those of the volumes that exist. Only one pool can be copied at one moment.
    fn common_appliance(&self, volumes: &BTreeSet<VolumeId>) -> Result<ApplianceName, Refusal> {
        let mut all = volumes.iter().filter_map(|id| self.volume(id)).map(|volume| &volume.appliance);
        let one = all.next().cloned().unwrap_or_default();
        match all.find(|other| **other != one) {
            Some(other) => Err(Refusal::GroupAcrossPools { one, other: other.clone() }),
            None => Ok(one),
        }
    }

    pub(super) fn adopt_snapshot(
        &mut self,
        id: SnapshotId,
        appliance: ApplianceName,
        content: SnapshotContent,
    ) -> Result<Response, Refusal> {
        if !self.snapshots().contains_key(&id) {
            self.add_snapshot(id, appliance, content, SnapshotPhase::Ready, None)?;
        }
        Ok(Response::Done)
    }

    fn add_snapshot(
        &mut self,
        id: SnapshotId,
        appliance: ApplianceName,
        content: SnapshotContent,
        phase: SnapshotPhase,
        reserved_percent: Option<u8>,
    ) -> Result<Generation, Refusal> {
        let (count, most) = (content.sizes.len(), if id.is_group() { MAX_GROUP_VOLUMES } else { 1 });
        if !(1..=most).contains(&count) {
            return Err(Refusal::Unsound { reason: format!("snapshot {id} cannot have {count} volumes") });
        }
        let generation = self.next_generation();
        self.appliances.add(&appliance);
        let mut trash_seconds = None;
        if self.cluster_version >= REPLACEMENT_VERSION {
            trash_seconds = self.trash_seconds_of(content.sizes.keys());
        }
        self.copies.snapshots.insert(Snapshot {
            id,
            appliance,
            content,
            phase,
            generation,
            problem: None,
            reserved_percent,
            trash_seconds,
        });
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
        if let Some(member) = self.snapshot_member(id).filter(|_| id.is_member()) {
            return self.delete_member(member.snapshot.clone(), member.position);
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

    fn delete_member(&mut self, group: Snapshot, position: usize) -> Result<Response, Refusal> {
        let id = group.id.member(position);
        if self.cluster_version < POOL_VERSION {
            return Err(Refusal::InGroup { snapshot: id, group: group.id });
        }
        let (deleting, deleted) = match group.phase {
            SnapshotPhase::Creating => return Err(group.busy()),
            SnapshotPhase::Deleting => return self.delete_snapshot(&group.id),
            SnapshotPhase::Ready => (Positions::default(), Positions::default()),
            SnapshotPhase::Partial { deleting, deleted } => (deleting, deleted),
        };
        self.check_not_copied(Source::Snapshot(id))?;
        let phase = SnapshotPhase::Partial { deleting: deleting.with(position), deleted };
        let group = Snapshot { phase, problem: None, ..group };
        if !group.has_ready_members() {
            return self.delete_snapshot(&group.id);
        }
        let generation = group.generation;
        self.copies.snapshots.insert(group);
        Ok(Response::Pending { generation })
    }

    pub(super) fn snapshot_deleted(
        &mut self,
        id: &SnapshotId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let snapshot = self.running_snapshot(id, generation, &[SnapshotPhase::Deleting])?;
        match (snapshot.phase, self.snapshot_member(id).map(|member| member.position)) {
            (SnapshotPhase::Partial { deleting, deleted }, Some(position)) => {
                let phase = SnapshotPhase::Partial {
                    deleting: deleting.without(position),
                    deleted: deleted.with(position),
                };
                self.copies.snapshots.insert(Snapshot { phase, problem: None, ..snapshot });
            }
            _ => self.copies.snapshots.remove(id),
        }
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

    /// For the ID of a member that is deleted by itself: its group.
    fn running_snapshot(
        &self,
        id: &SnapshotId,
        generation: Generation,
        phases: &[SnapshotPhase],
    ) -> Result<Snapshot, Refusal> {
        let whole = self.snapshots().get(id).map(|snapshot| (snapshot, snapshot.phase));
        let member = self.snapshot_member(id).map(|member| (member.snapshot, member.phase));
        whole
            .or(member.filter(|(group, _)| matches!(group.phase, SnapshotPhase::Partial { .. })))
            .filter(|(snapshot, phase)| snapshot.generation == generation && phases.contains(phase))
            .map(|(snapshot, _)| snapshot.clone())
            .ok_or_else(|| Refusal::StaleSnapshotResult { snapshot: id.clone(), generation })
    }

    pub(super) fn clone_volume(
        &mut self,
        wanted: Volume,
        limit_bytes: Option<u64>,
        source: Source,
    ) -> Result<Response, Refusal> {
        let (id, required) = (wanted.id.clone(), wanted.size);
        // A repeated request has to succeed when the source is gone.
        let size = match self.size_of_new_copy(&source) {
            _ if self
                .volume(&id)
                .is_some_and(|volume| !matches!(volume.phase, VolumePhase::Creating { .. })) =>
            {
                required
            }
            size => {
                if let Some(appliance) = self.appliance_of(&source).filter(|name| **name != wanted.appliance)
                {
                    return Err(Refusal::SourceElsewhere { appliance: appliance.clone(), of: source });
                }
                size?.max(required)
            }
        };
        if let Some(limit_bytes) = limit_bytes.filter(|limit| *limit < size.bytes()) {
            return Err(Refusal::SourceTooLarge { of: source, size, limit_bytes });
        }
        let response = self.create_volume(Volume { size, ..wanted }, limit_bytes)?;
        if let Some(volume) = self.volumes.get_mut(&id) {
            volume.source = Some(source);
        }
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

    fn size_of_new_copy(&self, source: &Source) -> Result<ByteSize, Refusal> {
        if let Source::Volume(id) = source
            && let Some(volume) = self.volume(id).filter(|volume| volume.phase != VolumePhase::Ready)
            && self.cluster_version < GROWING_SOURCE_VERSION
        {
            return Err(volume.busy());
        }
        self.size_of_source(source)
    }

    /// The most that a copy has to hold. A node that connects during a growth can write to all that the file has by then.
    pub(crate) fn size_of_source(&self, source: &Source) -> Result<ByteSize, Refusal> {
        match source {
            Source::Volume(id) => {
                let volume = self.volume(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
                match volume.phase {
                    VolumePhase::Ready => Ok(volume.size),
                    VolumePhase::Expanding { to } => Ok(to),
                    VolumePhase::Creating { .. } | VolumePhase::Deleting | VolumePhase::Replacing { .. } => {
                        Err(volume.busy())
                    }
                }
            }
            Source::Snapshot(id) => {
                let member = self
                    .snapshot_member(id)
                    .ok_or_else(|| Refusal::SnapshotNotFound { snapshot: id.clone() })?;
                match (member.phase, member.snapshot.phase) {
                    (SnapshotPhase::Ready, _) => Ok(member.size),
                    (phase, SnapshotPhase::Partial { .. }) => {
                        Err(Refusal::SnapshotBusy { snapshot: member.id, phase: phase.name().to_owned() })
                    }
                    _ => Err(member.snapshot.busy()),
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
            SnapshotPhase::Partial { .. } => Err(Refusal::SnapshotDiffers { snapshot: self.id.clone() }),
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
        Command::CreateSnapshot {
            id: id.clone(),
            volumes: volumes.iter().copied().map(volume).collect(),
            reserved_percent: None,
        }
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
        Command::CreateVolume {
            id,
            name,
            required: size(gibibytes),
            limit_bytes,
            parameters: parameters(),
            source: Some(source),
            appliance: Default::default(),
            tenant: None,
        }
    }

    #[test]
    fn a_read_only_restore_is_only_read_and_by_one_node() {
        let mut ledger = Ledger::with_volume();
        let (id, volumes) = (single(), [volume(V)].into());
        let create = Command::CreateSnapshot { id, volumes, reserved_percent: Some(10) };
        assert_eq!(create.since_version(), 7);
        let generation = ledger.apply(create).generation();
        std::assert_matches!(&plan(&ledger.state)[..], [Step::Snapshot(step)] if step.reserved_percent == Some(10));
        ledger.apply(taken(&single(), generation, &[V], 7));
        let mut restore = clone(Source::Snapshot(single()), 1, None);
        if let Command::CreateVolume { parameters, .. } = &mut restore {
            parameters.is_read_only = true;
        }
        let generation = ledger.apply(restore).generation();
        ledger.created(CLONE, generation);

        let publish =
            |name, mode| Command::publish(volume(CLONE), node(name), mode, Observed::default(), None);
        let expand = Command::ExpandVolume { volume: volume(CLONE), required: size(2), limit_bytes: None };
        for write in [publish("a", BLOCK_RWX), publish("a", EXT4_RWO), expand] {
            assert_eq!(ledger.apply(write).refusal(), Refusal::ReadOnly { volume: volume(CLONE) });
        }
        let readers = AttachmentMode { access_mode: AccessMode::MultiNodeReaderOnly, ..EXT4_RWO };
        assert_eq!(publish("a", readers).since_version(), 7);
        ledger.apply(publish("a", readers)).generation();
        std::assert_matches!(
            ledger.apply(publish("b", readers)).refusal(),
            Refusal::AttachedElsewhere { .. }
        );
    }

    fn delete(ledger: &mut Ledger, id: &str) {
        let generation = ledger.apply(Command::DeleteVolume { volume: volume(id), claim: None }).generation();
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
        std::assert_matches!(ledger.apply(deletion.clone()).refusal(), Refusal::BeingCopied { .. });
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
            for change in [expansion, Command::DeleteVolume { volume: volume(V), claim: None }] {
                std::assert_matches!(ledger.apply(change).refusal(), Refusal::BeingCopied { .. });
            }
            ledger.grant("a", EXT4_RWO);
        }
    }

    #[test]
    fn a_growing_volume_is_copied_from_version_8_on_and_its_clone_has_the_new_size() {
        let mut ledger = Ledger::default();
        ledger.apply(Command::SetClusterVersion { version: 7 });
        let mut ledger = ledger.and_volume();
        let expansion = Command::ExpandVolume { volume: volume(V), required: size(3), limit_bytes: None };
        let generation = ledger.apply(expansion.clone()).generation();
        let copies = [create(&single(), &[V]), clone(Source::Volume(volume(V)), 1, None)];
        for copy in copies.clone() {
            std::assert_matches!(ledger.apply(copy).refusal(), Refusal::VolumeBusy { .. });
        }
        ledger.apply(Command::SetClusterVersion { version: 8 });
        for copy in copies {
            ledger.apply(copy).generation();
        }
        assert_eq!(ledger.state.volumes()[&volume(CLONE)].size, size(3));
        assert_eq!(ledger.apply(Command::VolumeExpanded { volume: volume(V), generation }), Response::Done);
        assert_eq!(ledger.apply(expansion), Response::Exists { size: size(3) });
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
        std::assert_matches!(
            ledger.apply(create(&single(), &[CLONE])).refusal(),
            Refusal::SnapshotDiffers { .. }
        );
        for other in [ledger.create(CLONE, 1), ledger.apply(clone(Source::Snapshot(single()), 1, None))] {
            std::assert_matches!(other.refusal(), Refusal::VolumeDiffers { .. });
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
        std::assert_matches!(refusal, Refusal::SourceTooLarge { .. });
        ledger.apply(clone(source, 0, None));
        assert_eq!(ledger.state.volumes()[&volume(CLONE)].size, size(1));
    }

    const GROUPED: [&str; 3] = [V, "pvc-second", "pvc-third"];

    fn with_group(version: u32) -> (Ledger, SnapshotId) {
        let mut ledger = Ledger::default();
        ledger.apply(Command::SetClusterVersion { version });
        for name in GROUPED {
            let generation = ledger.create(name, 1).generation();
            ledger.created(name, generation);
        }
        let group = SnapshotId::for_group_name(&VolumeName::parse("all").unwrap());
        take(&mut ledger, &group, &GROUPED);
        (ledger, group)
    }

    /// The one planned step has to be the deletion of `id`. Returns its result.
    #[track_caller]
    fn planned_deletion(ledger: &Ledger, id: &SnapshotId, volumes: &[&str]) -> Command {
        let [Step::Snapshot(step)] = &plan(&ledger.state)[..] else { panic!("not one step") };
        assert_eq!((&step.id, step.kind), (id, SnapshotStepKind::Delete));
        assert_eq!(step.volumes, volumes.iter().copied().map(volume).collect());
        assert_eq!(Step::Snapshot(step.clone()).subject(), Subject::Snapshot(id.whole()));
        Command::SnapshotDeleted { id: id.clone(), generation: step.generation }
    }

    #[test]
    fn members_are_deleted_one_by_one_and_the_group_with_the_last() {
        let (mut ledger, group) = with_group(POOL_VERSION);
        let [first, second, third] = [0, 1, 2].map(|position| group.member(position));
        let generation = ledger.apply(Command::DeleteSnapshot { id: second.clone() }).generation();
        ledger.apply(Command::DeleteSnapshot { id: first.clone() }).generation();
        let restore = clone(Source::Snapshot(second.clone()), 1, None);
        std::assert_matches!(ledger.apply(restore.clone()).refusal(), Refusal::SnapshotBusy { .. });
        for (member, of) in [(&first, V), (&second, "pvc-second")] {
            let problem = problem(ProblemKind::Rejected);
            ledger.apply(Command::SnapshotFailed {
                id: member.clone(),
                generation,
                problem: problem.clone(),
            });
            assert_eq!(
                ledger.state.snapshot_operation(member, generation),
                OperationStatus::Retrying(problem)
            );
            assert_eq!(ledger.apply(planned_deletion(&ledger, member, &[of])), Response::Done);
            assert_eq!(ledger.state.snapshot_operation(member, generation), OperationStatus::Gone);
            assert_eq!(ledger.apply(Command::DeleteSnapshot { id: member.clone() }), Response::Done);
        }
        assert_eq!(plan(&ledger.state), []);
        std::assert_matches!(ledger.apply(restore).refusal(), Refusal::SnapshotNotFound { .. });
        std::assert_matches!(
            ledger.apply(create(&group, &GROUPED)).refusal(),
            Refusal::SnapshotDiffers { .. }
        );
        assert_eq!(ledger.state.snapshot_member(&third).unwrap().volume, &volume("pvc-third"));
        for stale in [&third, &group] {
            ledger.apply(Command::SnapshotDeleted { id: stale.clone(), generation }).refusal();
        }

        let generation = ledger.apply(Command::DeleteSnapshot { id: third.clone() }).generation();
        assert_eq!(ledger.apply(planned_deletion(&ledger, &group, &GROUPED)), Response::Done);
        assert_eq!(ledger.state.snapshot_operation(&third, generation), OperationStatus::Gone);
        assert!(ledger.state.snapshots().is_empty());
    }

    #[test]
    fn a_member_stays_in_its_group_until_the_cluster_version_is_raised() {
        let (mut ledger, group) = with_group(POOL_VERSION - 1);
        let refusal = ledger.apply(Command::DeleteSnapshot { id: group.member(1) }).refusal();
        std::assert_matches!(refusal, Refusal::InGroup { .. });
    }

    #[test]
    fn a_backup_keeps_which_members_are_deleted_and_needs_their_cluster_version() {
        let (mut lost, group) = with_group(POOL_VERSION);
        lost.apply(Command::DeleteSnapshot { id: group.member(0) });
        lost.apply(planned_deletion(&lost, &group.member(0), &[V]));
        let piece = Box::new(lost.state.pieces(|_| true).last().unwrap());
        let restore = Command::Restore { backup: "b".to_owned(), piece, volumes: Some(0) };
        assert_eq!(restore.since_version(), POOL_VERSION);
        let mut ledger = Ledger::of_new_version();
        assert_eq!(ledger.apply(restore), Response::Done);
        assert_eq!(ledger.state.snapshots(), lost.state.snapshots());
    }

    #[test]
    fn a_member_that_is_being_restored_holds_itself_and_its_group_but_no_other_member() {
        let (mut ledger, group) = with_group(POOL_VERSION);
        let member = SnapshotId::parse(&format!("{group}.01")).unwrap();
        let whole = ledger.apply(clone(Source::Snapshot(group.clone()), 1, None));
        std::assert_matches!(whole.refusal(), Refusal::SnapshotNotFound { .. });

        let generation = ledger.apply(clone(Source::Snapshot(member), 1, None)).generation();
        ledger.apply(Command::SlotWasFree { volume: volume(CLONE), generation });
        let from = CopySource { volume: volume("pvc-second"), snapshot: Some(group.clone()) };
        assert_eq!(ledger.steps()[0].kind, StepKind::Clone { from });
        ledger.apply(Command::DeleteSnapshot { id: group.member(0) }).generation();
        for id in [group.member(1), group] {
            std::assert_matches!(
                ledger.apply(Command::DeleteSnapshot { id }).refusal(),
                Refusal::BeingCopied { .. }
            );
        }
    }

    #[test]
    fn a_backup_has_the_snapshots_and_the_sources() {
        let mut lost = Ledger::with_volume();
        take(&mut lost, &single(), &[V]);
        lost.apply(clone(Source::Snapshot(single()), 1, None));

        let mut ledger = Ledger::of_new_version();
        let pieces = lost.state.pieces(|_| true).map(|piece| (piece, None));
        for (piece, volumes) in pieces.chain([(State::default(), Some(2))]) {
            let restore = Command::Restore { backup: "b".to_owned(), piece: Box::new(piece), volumes };
            assert_eq!(ledger.apply(restore), Response::Done);
        }
        assert_eq!(ledger.state.copies, lost.state.copies);
        assert_eq!(ledger.state.source_of(&volume(CLONE)), Some(&Source::Snapshot(single())));
    }

    #[test]
    fn copies_wait_for_the_cluster_version() {
        let mut ledger = Ledger::default().and_volume();
        ledger.apply(Command::SetClusterVersion { version: 2 });
        for copy in [create(&single(), &[V]), clone(Source::Volume(volume(V)), 1, None)] {
            assert_eq!(ledger.apply(copy).refusal(), Refusal::VersionTooLow { needed: 6, current: 2 });
        }
    }
}
