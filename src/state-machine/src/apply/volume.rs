//! Creation, expansion and deletion: the requests, and the results that the executor proposes.

use types::{ByteSize, FormerClaim, Generation, Source, VolumeId, VolumeName, VolumeParameters};

use crate::history::Fact;
use crate::pool::Topic;
use crate::response::{Refusal, Response};
use crate::state::{Failure, State};
use crate::version::GROWING_SOURCE_VERSION;
use crate::volume::{Problem, ProblemKind, Volume, VolumePhase};

impl State {
    /// `wanted` is a new volume with the least size that will do.
    pub(super) fn create_volume(
        &mut self,
        wanted: Volume,
        limit_bytes: Option<u64>,
    ) -> Result<Response, Refusal> {
        let Volume { id, name, size: required, parameters, appliance, tenant, .. } = wanted;
        let may_replace = self.has_version_6_rules();
        if let Some(existing) = self.volumes.get_mut(&id) {
            let is_same = existing.other_name_or_size(&name, required, limit_bytes).is_none();
            let is_elsewhere = existing.appliance != appliance;
            if is_elsewhere && !(is_same && existing.is_unstarted()) {
                return Err(existing.elsewhere());
            }
            if !(may_replace && is_same && (is_elsewhere || existing.parameters != parameters)) {
                return existing.create_again(&name, required, limit_bytes, &parameters);
            }
            match existing.phase {
                VolumePhase::Creating { slot_was_free: false } => {
                    let message = "a later request for the volume has other class parameters".to_owned();
                    self.abandon_unstarted(&id, message);
                }
                VolumePhase::Creating { slot_was_free: true }
                | VolumePhase::Ready
                | VolumePhase::Expanding { .. }
                | VolumePhase::Deleting
                | VolumePhase::Replacing { .. } => {
                    if existing.can_change_to(&parameters) {
                        existing.parameters = parameters.clone();
                    }
                    return existing.create_again(&name, required, limit_bytes, &parameters);
                }
            }
        }
        if let Some(limit_bytes) = limit_bytes.filter(|limit| *limit < required.bytes()) {
            return Err(Refusal::LimitExceeded { volume: id, size: required, limit_bytes });
        }
        let generation = self.next_generation();
        self.appliances.add(&appliance);
        let volume = Volume {
            appliance,
            phase: VolumePhase::Creating { slot_was_free: false },
            generation,
            created_at: self.clock,
            is_pristine: true,
            tenant,
            ..Volume::new(id.clone(), name, required, parameters)
        };
        self.volumes.insert(id, volume);
        Ok(Response::Pending { generation })
    }

    pub(super) fn slot_was_free(
        &mut self,
        id: &VolumeId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let volume = self.running_operation(id, generation)?;
        match volume.phase {
            VolumePhase::Creating { .. } => {
                volume.phase = VolumePhase::Creating { slot_was_free: true };
                Ok(Response::Done)
            }
            VolumePhase::Ready
            | VolumePhase::Expanding { .. }
            | VolumePhase::Deleting
            | VolumePhase::Replacing { .. } => Err(stale(id, generation)),
        }
    }

    pub(super) fn volume_created(
        &mut self,
        id: &VolumeId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let volume = self.running_operation(id, generation)?;
        match volume.phase {
            VolumePhase::Creating { slot_was_free: true } => volume.settle(),
            VolumePhase::Creating { slot_was_free: false }
            | VolumePhase::Ready
            | VolumePhase::Expanding { .. }
            | VolumePhase::Deleting
            | VolumePhase::Replacing { .. } => return Err(stale(id, generation)),
        }
        let size = volume.size;
        self.record(id, Fact::Created { size });
        Ok(Response::Done)
    }

    pub(super) fn expand_volume(
        &mut self,
        id: &VolumeId,
        required: ByteSize,
        limit_bytes: Option<u64>,
    ) -> Result<Response, Refusal> {
        // A preallocated clone takes hours, and the node grows the file system only after the answer to a repeated request.
        let source = Source::Volume(id.clone());
        let is_repeated = self.size_of_source(&source).is_ok_and(|size| required <= size);
        if !(is_repeated && self.cluster_version >= GROWING_SOURCE_VERSION) {
            self.check_not_copied(source)?;
        }
        let next = Generation(self.last_generation.0 + 1);
        let volume =
            self.volumes.get_mut(id).ok_or_else(|| Refusal::VolumeNotFound { volume: id.clone() })?;
        let target = volume.size.max(required);
        if let Some(limit_bytes) = limit_bytes.filter(|limit| *limit < target.bytes()) {
            return Err(Refusal::LimitExceeded { volume: id.clone(), size: target, limit_bytes });
        }
        match volume.phase {
            VolumePhase::Ready if required <= volume.size => Ok(Response::Exists { size: volume.size }),
            VolumePhase::Ready if volume.parameters.is_read_only => {
                Err(Refusal::ReadOnly { volume: id.clone() })
            }
            VolumePhase::Ready => {
                volume.phase = VolumePhase::Expanding { to: required };
                volume.generation = next;
                volume.problem = None;
                self.last_generation = next;
                Ok(Response::Pending { generation: next })
            }
            VolumePhase::Expanding { to } if to == required => {
                volume.problem = None;
                Ok(Response::Pending { generation: volume.generation })
            }
            VolumePhase::Expanding { .. }
            | VolumePhase::Creating { .. }
            | VolumePhase::Deleting
            | VolumePhase::Replacing { .. } => Err(volume.busy()),
        }
    }

    pub(super) fn volume_expanded(
        &mut self,
        id: &VolumeId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let volume = self.running_operation(id, generation)?;
        match volume.phase {
            VolumePhase::Expanding { to } => {
                volume.size = to;
                volume.settle();
                self.record(id, Fact::Expanded { size: to });
                Ok(Response::Done)
            }
            VolumePhase::Creating { .. }
            | VolumePhase::Ready
            | VolumePhase::Deleting
            | VolumePhase::Replacing { .. } => Err(stale(id, generation)),
        }
    }

    pub(super) fn delete_volume(
        &mut self,
        id: &VolumeId,
        claim: Option<Box<FormerClaim>>,
    ) -> Result<Response, Refusal> {
        self.check_not_copied(Source::Volume(id.clone()))?;
        let next = Generation(self.last_generation.0 + 1);
        let Some(volume) = self.volumes.get_mut(id) else { return Ok(Response::Done) };
        if !volume.attachments.is_empty() {
            let nodes = volume.attachments.keys().cloned().collect();
            return Err(Refusal::StillAttached { volume: id.clone(), nodes });
        }
        if volume.replacement.is_none() {
            volume.problem = None;
            volume.former_claim = claim.or(volume.former_claim.take());
        }
        match volume.phase {
            VolumePhase::Replacing { .. } => Err(volume.busy()),
            VolumePhase::Deleting => Ok(Response::Pending { generation: volume.generation }),
            VolumePhase::Creating { slot_was_free: false } => {
                self.abandon_unstarted(id, "the volume was deleted before it was created".to_owned());
                Ok(Response::Done)
            }
            VolumePhase::Creating { slot_was_free: true }
            | VolumePhase::Ready
            | VolumePhase::Expanding { .. } => {
                volume.phase = VolumePhase::Deleting;
                volume.generation = next;
                self.last_generation = next;
                Ok(Response::Pending { generation: next })
            }
        }
    }

    pub(super) fn volume_deleted(
        &mut self,
        id: &VolumeId,
        generation: Generation,
    ) -> Result<Response, Refusal> {
        let volume = self.running_operation(id, generation)?;
        match volume.phase {
            VolumePhase::Deleting => {
                self.remove_volume(id);
                Ok(Response::Done)
            }
            VolumePhase::Creating { .. }
            | VolumePhase::Ready
            | VolumePhase::Expanding { .. }
            | VolumePhase::Replacing { .. } => Err(stale(id, generation)),
        }
    }

    pub(super) fn operation_failed(
        &mut self,
        id: &VolumeId,
        generation: Generation,
        problem: Problem,
    ) -> Result<Response, Refusal> {
        let volume = self.running_operation(id, generation)?;
        match volume.phase {
            VolumePhase::Creating { .. }
            | VolumePhase::Expanding { .. }
            | VolumePhase::Deleting
            | VolumePhase::Replacing { .. } => {
                volume.problem = Some(problem);
                Ok(Response::Done)
            }
            VolumePhase::Ready => Err(stale(id, generation)),
        }
    }

    pub(super) fn operation_abandoned(
        &mut self,
        id: &VolumeId,
        generation: Generation,
        problem: Problem,
    ) -> Result<Response, Refusal> {
        let only_adopts = self.only_adopts(generation);
        let volume = self.running_operation(id, generation)?;
        let appliance = volume.appliance.clone();
        match volume.phase {
            VolumePhase::Creating { .. } => {
                self.remove_volume(id);
            }
            VolumePhase::Expanding { .. } => volume.settle(),
            VolumePhase::Deleting if only_adopts => volume.settle(),
            VolumePhase::Ready | VolumePhase::Deleting | VolumePhase::Replacing { .. } => {
                return Err(stale(id, generation));
            }
        }
        self.record_failure(Failure { volume: id.clone(), appliance, generation, problem });
        Ok(Response::Done)
    }

    /// Abandons a creation that has not changed the appliance yet. The driver owns nothing in the slot, so it may not delete
    /// anything there.
    fn abandon_unstarted(&mut self, id: &VolumeId, message: String) {
        let Some(volume) = self.remove_volume(id) else { return };
        let problem = Problem { kind: ProblemKind::Superseded, message };
        let Volume { id, appliance, generation, .. } = volume;
        self.record_failure(Failure { volume: id, appliance, generation, problem });
    }

    pub(super) fn remove_volume(&mut self, id: &VolumeId) -> Option<Volume> {
        let volume = self.volumes.remove(id)?;
        self.appliances.update(&volume.appliance, |appliance| {
            _ = appliance.findings.remove_mut(&Topic::Volume(id.clone()))
        });
        Some(volume)
    }

    /// The volume, if `generation` is that of its last operation.
    pub(super) fn running_operation(
        &mut self,
        id: &VolumeId,
        generation: Generation,
    ) -> Result<&mut Volume, Refusal> {
        self.volumes
            .get_mut(id)
            .filter(|volume| volume.generation == generation)
            .ok_or_else(|| stale(id, generation))
    }
}

impl Volume {
    /// Nothing of it exists on its appliance yet, so a later request may still place it on another one.
    pub fn is_unstarted(&self) -> bool {
        self.phase == VolumePhase::Creating { slot_was_free: false }
    }

    /// The answer to a request for this volume on another appliance.
    pub(super) fn elsewhere(&self) -> Refusal {
        if self.phase == VolumePhase::Deleting {
            return self.busy();
        }
        Refusal::VolumeDiffers { volume: self.id.clone(), difference: format!("pool, {}", self.appliance) }
    }

    pub(super) fn settle(&mut self) {
        self.phase = VolumePhase::Ready;
        self.problem = None;
    }

    pub(super) fn busy(&self) -> Refusal {
        let phase = if self.replacement.is_some() { "being rolled back" } else { self.phase.name() };
        Refusal::VolumeBusy { volume: self.id.clone(), phase: phase.to_owned() }
    }

    fn other_name_or_size(
        &self,
        name: &VolumeName,
        required: ByteSize,
        limit_bytes: Option<u64>,
    ) -> Option<String> {
        let fits = required <= self.size && limit_bytes.is_none_or(|limit| self.size.bytes() <= limit);
        if self.name != *name {
            Some(format!("name, {}", self.name))
        } else if !fits {
            Some(format!("size, {} bytes", self.size))
        } else {
            None
        }
    }

    /// Whether the parameters can be replaced: the disk stays the same, and no node has used the old ones.
    fn can_change_to(&self, parameters: &VolumeParameters) -> bool {
        let is_same_disk = self.parameters.volume_path == parameters.volume_path
            && self.parameters.nvme_port == parameters.nvme_port
            && self.parameters.is_preallocated == parameters.is_preallocated
            && self.parameters.is_read_only == parameters.is_read_only;
        let is_settled_or_new = matches!(self.phase, VolumePhase::Creating { .. } | VolumePhase::Ready);
        is_same_disk && is_settled_or_new && self.is_pristine && self.attachments.is_empty()
    }

    /// `CreateVolume` for an existing volume.
    pub(super) fn create_again(
        &mut self,
        name: &VolumeName,
        required: ByteSize,
        limit_bytes: Option<u64>,
        parameters: &VolumeParameters,
    ) -> Result<Response, Refusal> {
        let difference = self.other_name_or_size(name, required, limit_bytes).or_else(|| {
            // The CSI service names the parameter: here the defaults are filled in.
            (self.parameters != *parameters).then(|| "set of class parameters".to_owned())
        });
        match (self.phase, difference) {
            (VolumePhase::Deleting, _) => Err(self.busy()),
            (_, Some(difference)) => Err(Refusal::VolumeDiffers { volume: self.id.clone(), difference }),
            (VolumePhase::Creating { .. }, None) => {
                self.problem = None;
                Ok(Response::Pending { generation: self.generation })
            }
            (VolumePhase::Ready | VolumePhase::Expanding { .. } | VolumePhase::Replacing { .. }, None) => {
                Ok(Response::Exists { size: self.size })
            }
        }
    }
}

pub(super) fn stale(volume: &VolumeId, generation: Generation) -> Refusal {
    Refusal::StaleOperation { volume: volume.clone(), generation }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::plan::StepKind;
    use crate::state::OperationStatus;
    use crate::testing::*;
    use types::HostAddress;

    fn step(ledger: &Ledger) -> Option<StepKind> {
        ledger.steps().pop().map(|step| step.kind)
    }

    fn status(ledger: &Ledger, generation: Generation) -> OperationStatus {
        ledger.state.operation(&volume(V), generation)
    }

    fn expand(gibibytes: u64, limit_bytes: Option<u64>) -> Command {
        Command::ExpandVolume { volume: volume(V), required: size(gibibytes), limit_bytes }
    }

    fn delete() -> Command {
        Command::DeleteVolume { volume: volume(V), claim: None }
    }

    #[test]
    fn creation_inspects_the_slot_before_it_creates_there() {
        let mut ledger = Ledger::default();
        let generation = ledger.create(V, 1).generation();
        assert_eq!(step(&ledger), Some(StepKind::InspectSlot));
        let early = Command::VolumeCreated { volume: volume(V), generation };
        std::assert_matches!(ledger.apply(early).refusal(), Refusal::StaleOperation { .. });
        ledger.apply(Command::SlotWasFree { volume: volume(V), generation });
        assert_eq!(step(&ledger), Some(StepKind::Create));
        assert_eq!(status(&ledger, generation), OperationStatus::Running);
        ledger.apply(Command::VolumeCreated { volume: volume(V), generation });
        assert_eq!(step(&ledger), None);
        assert_eq!(status(&ledger, generation), OperationStatus::Succeeded);
    }

    #[test]
    fn a_repeated_creation_returns_the_same_volume() {
        let mut ledger = Ledger::default();
        let generation = ledger.create(V, 1).generation();
        assert_eq!(ledger.create(V, 1), Response::Pending { generation });
        ledger.created(V, generation);
        assert_eq!(ledger.create(V, 1), Response::Exists { size: size(1) });
        std::assert_matches!(ledger.create(V, 2).refusal(), Refusal::VolumeDiffers { .. });
    }

    fn again(limit_bytes: Option<u64>, parameters: VolumeParameters) -> Command {
        Command::CreateVolume {
            id: volume(V),
            name: VolumeName::parse(V).unwrap(),
            required: ByteSize::at_least(1).unwrap(),
            limit_bytes,
            parameters,
            source: None,
            appliance: Default::default(),
            tenant: None,
        }
    }

    fn other_address() -> VolumeParameters {
        VolumeParameters { nvme_address: HostAddress::parse("192.0.2.8").unwrap(), ..parameters() }
    }

    #[test]
    fn a_later_request_replaces_the_parameters_before_the_creation_starts() {
        let mut ledger = Ledger::of_new_version();
        let first = ledger.create(V, 1).generation();
        let revised = VolumeParameters { nvme_port: 4421, ..other_address() };
        let second = ledger.apply(again(None, revised.clone())).generation();
        std::assert_matches!(status(&ledger, first), OperationStatus::Abandoned(p) if p.kind == ProblemKind::Superseded);
        let late = Command::SlotWasFree { volume: volume(V), generation: first };
        assert!(
            matches!(ledger.apply(late).refusal(), Refusal::StaleOperation { .. }),
            "the slot was checked under another path"
        );
        assert_eq!(ledger.volume().parameters, revised);
        assert_eq!(ledger.apply(again(None, revised.clone())), Response::Pending { generation: second });
        ledger.apply(Command::SlotWasFree { volume: volume(V), generation: second });
        let moved = VolumeParameters { nvme_port: 4422, ..revised.clone() };
        std::assert_matches!(ledger.apply(again(None, moved)).refusal(), Refusal::VolumeDiffers { .. });
        assert_eq!(ledger.volume().parameters, revised, "the appliance may have it on that port");
    }

    #[test]
    fn parameters_of_the_connection_can_be_replaced_until_the_first_attachment() {
        let mut ledger = Ledger::with_volume();
        assert_eq!(ledger.apply(again(None, other_address())), Response::Exists { size: size(1) });
        assert_eq!(ledger.volume().parameters, other_address());
        ledger.grant("a", EXT4_RWO);
        ledger.unpublish("a");
        assert!(ledger.holders().is_empty());
        std::assert_matches!(
            ledger.apply(again(None, parameters())).refusal(),
            Refusal::VolumeDiffers { .. }
        );
        assert_eq!(ledger.volume().parameters, other_address(), "a node has used them");
    }

    #[test]
    fn entries_below_cluster_version_6_replace_no_parameters() {
        let mut ledger = Ledger::default();
        ledger.create(V, 1);
        std::assert_matches!(
            ledger.apply(again(None, other_address())).refusal(),
            Refusal::VolumeDiffers { .. }
        );
        assert_eq!(ledger.volume().parameters, parameters());
    }

    #[test]
    fn another_volume_with_the_same_name_is_refused() {
        let mut ledger = Ledger::with_volume();
        let smaller = ledger.apply(again(Some(4096), parameters())).refusal();
        assert!(smaller.to_string().contains("another size, 1073741824 bytes"), "{smaller}");
        let class = ledger.apply(again(None, VolumeParameters { nvme_port: 4421, ..parameters() })).refusal();
        assert!(class.to_string().contains("class parameters"), "{class}");
        assert_eq!(ledger.apply(again(None, parameters())), Response::Exists { size: size(1) });
    }

    #[test]
    fn a_failure_is_shown_until_the_next_request() {
        let mut ledger = Ledger::default();
        let generation = ledger.create(V, 1).generation();
        let problem = problem(ProblemKind::Unavailable);
        ledger.apply(Command::OperationFailed { volume: volume(V), generation, problem: problem.clone() });
        assert_eq!(status(&ledger, generation), OperationStatus::Retrying(problem));
        ledger.create(V, 1);
        assert_eq!(status(&ledger, generation), OperationStatus::Running);
    }

    #[test]
    fn an_abandoned_creation_leaves_no_volume_and_reports_why() {
        let mut ledger = Ledger::default();
        let generation = ledger.create(V, 1).generation();
        let problem = problem(ProblemKind::Full);
        ledger.apply(Command::OperationAbandoned { volume: volume(V), generation, problem: problem.clone() });
        assert!(ledger.state.volumes().is_empty());
        assert_eq!(status(&ledger, generation), OperationStatus::Abandoned(problem));
        assert_ne!(ledger.create(V, 1).generation(), generation);
    }

    #[test]
    fn only_creations_that_started_in_an_empty_slot_count_as_started() {
        let kinds = [
            (ProblemKind::Full, true),
            (ProblemKind::Rejected, true),
            // The slot was in use, or nothing was created in it.
            (ProblemKind::Conflict, false),
            (ProblemKind::Superseded, false),
        ];
        for (kind, expected) in kinds {
            let mut ledger = Ledger::default();
            let generation = ledger.create(V, 1).generation();
            let problem = problem(kind);
            ledger.apply(Command::OperationAbandoned { volume: volume(V), generation, problem });
            assert_eq!(
                ledger.state.has_abandoned_creation(&volume(V), &Default::default()),
                expected,
                "{kind:?}"
            );
            ledger.create(V, 1);
            assert!(
                !ledger.state.has_abandoned_creation(&volume(V), &Default::default()),
                "it is being created again"
            );
        }
    }

    #[test]
    fn an_expansion_never_shrinks() {
        let mut ledger = Ledger::with_volume();
        assert_eq!(ledger.apply(expand(1, None)), Response::Exists { size: size(1) });
        let generation = ledger.apply(expand(3, None)).generation();
        assert_eq!(ledger.apply(expand(3, None)), Response::Pending { generation });
        std::assert_matches!(ledger.apply(expand(4, None)).refusal(), Refusal::VolumeBusy { .. });
        assert_eq!(step(&ledger), Some(StepKind::Expand { to: size(3) }));
        ledger.apply(Command::VolumeExpanded { volume: volume(V), generation });
        assert_eq!(ledger.volume().size, size(3));
        let limit = Some(size(2).bytes());
        std::assert_matches!(ledger.apply(expand(1, limit)).refusal(), Refusal::LimitExceeded { .. });
    }

    #[test]
    fn an_abandoned_expansion_leaves_the_volume_as_it_was() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.apply(expand(3, None)).generation();
        let problem = problem(ProblemKind::Full);
        ledger.apply(Command::OperationAbandoned { volume: volume(V), generation, problem });
        assert_eq!((ledger.volume().size, ledger.volume().phase), (size(1), VolumePhase::Ready));
    }

    #[test]
    fn deletion_requires_that_every_attachment_is_gone() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        ledger.unpublish("a");
        assert!(
            matches!(ledger.apply(delete()).refusal(), Refusal::StillAttached { .. }),
            "a revoked attachment counts"
        );
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        let generation = ledger.apply(delete()).generation();
        assert_eq!(ledger.apply(delete()), Response::Pending { generation });
        std::assert_matches!(ledger.create(V, 1).refusal(), Refusal::VolumeBusy { .. });
        ledger.apply(Command::VolumeDeleted { volume: volume(V), generation });
        assert_eq!(status(&ledger, generation), OperationStatus::Gone);
        assert_eq!(ledger.apply(delete()), Response::Done, "idempotent");
    }

    #[test]
    fn a_deletion_replaces_a_creation() {
        let mut ledger = Ledger::default();
        let first = ledger.create(V, 1).generation();
        assert_eq!(ledger.apply(delete()), Response::Done, "the driver owns nothing in the slot yet");
        std::assert_matches!(status(&ledger, first), OperationStatus::Abandoned(_));
        let second = ledger.create(V, 1).generation();
        ledger.apply(Command::SlotWasFree { volume: volume(V), generation: second });
        ledger.apply(delete());
        assert_eq!(step(&ledger), Some(StepKind::Delete));
        assert_eq!(status(&ledger, second), OperationStatus::Overtaken);
        let late = Command::VolumeCreated { volume: volume(V), generation: second };
        std::assert_matches!(ledger.apply(late).refusal(), Refusal::StaleOperation { .. });
    }

    #[test]
    fn a_result_for_an_earlier_volume_of_the_same_name_changes_nothing() {
        let mut ledger = Ledger::with_volume();
        let deletion = ledger.apply(delete()).generation();
        ledger.apply(Command::VolumeDeleted { volume: volume(V), generation: deletion });
        let generation = ledger.create(V, 1).generation();
        ledger.created(V, generation);
        let late = Command::VolumeDeleted { volume: volume(V), generation: deletion };
        std::assert_matches!(ledger.apply(late.clone()).refusal(), Refusal::StaleOperation { .. });
        assert_eq!(ledger.volume().phase, VolumePhase::Ready);
        ledger.apply(delete());
        std::assert_matches!(ledger.apply(late).refusal(), Refusal::StaleOperation { .. });
        assert_eq!(
            ledger.volume().phase,
            VolumePhase::Deleting,
            "only the result of its own deletion counts"
        );
    }

    /// A replica of 0.2.0 could not decode the command.
    #[test]
    fn preallocation_needs_version_7_and_cannot_be_added_to_a_disk_that_exists() {
        let create = Command::CreateVolume {
            id: volume(V),
            name: VolumeName::parse(V).unwrap(),
            required: size(1),
            limit_bytes: None,
            parameters: VolumeParameters { is_preallocated: true, ..parameters() },
            source: None,
            appliance: Default::default(),
            tenant: None,
        };
        assert_eq!(create.since_version(), 7);
        std::assert_matches!(Ledger::with_volume().apply(create).refusal(), Refusal::VolumeDiffers { .. });
    }
}
