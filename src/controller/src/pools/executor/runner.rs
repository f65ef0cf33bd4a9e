//! Runs steps on the appliance. Every action is idempotent and reads the present state before it changes
//! anything.

use std::collections::BTreeSet;

use backend::{
    Backend, BackendError, DiskSpec, ExportId, ExportSpec, Exports, Host, Keeping, Presence, Requester,
    SnapshotSpec,
};
use state_machine::{
    ByteSize, CopySource, Generation, IdError, NodeId, Nqn, SnapshotStep, SnapshotStepKind, State, Step,
    StepKind, Volume, VolumeId, VolumeParameters, VolumePhase, VolumeStep,
};

use super::replacement::{Replacing, image_source};
use super::{Action, Outcome, Wishes};

#[derive(Clone)]
pub(crate) struct StepRunner {
    pub(crate) backend: Backend,
    pub(crate) nqn_prefix: Nqn,
}

impl StepRunner {
    /// A runner for another term. Actions that are still running keep their old term.
    pub(crate) fn for_another_term(&self) -> Self {
        Self { backend: self.backend.fencing.for_another_term(), nqn_prefix: self.nqn_prefix.clone() }
    }

    /// Fences off earlier terms: from now on, the appliance refuses their commands.
    pub(crate) async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        self.backend.fencing.begin_term(term).await
    }

    /// The volume's generation and disk, if a publish can be granted at once when [`Self::is_exported`] says so.
    pub(crate) fn disk_to_check(&self, state: &State, id: &VolumeId) -> Option<(Generation, DiskSpec)> {
        let volume = state.grantable_at_once(id)?;
        Some((volume.generation, self.disk_of_volume(volume).ok()?))
    }

    /// The disk of an existing volume.
    pub(crate) fn disk_of_volume(&self, volume: &Volume) -> Result<DiskSpec, BackendError> {
        self.disk_of(&volume.id, &volume.parameters, volume.size)
    }

    /// Whether nodes can use the disk as it is. Needs no term.
    pub(crate) async fn is_exported(&self, spec: &DiskSpec) -> Result<bool, BackendError> {
        Ok(match self.backend.volumes.presence(&spec.volume, &spec.directory).await? {
            Presence::Disk(disk) => disk.serves(spec),
            Presence::Absent | Presence::FileOnly => false,
        })
    }

    /// Tries the action once.
    pub(crate) async fn run(&self, step: &Step, action: &Action, wishes: &Wishes) -> Outcome {
        planted::point("step-before");
        let outcome = match step {
            Step::Volume(step) => self.change_volume(step, action, wishes).await,
            Step::Snapshot(step) => self.change_snapshot(step, action, wishes).await,
        };
        planted::point("step-after");
        outcome
    }

    async fn change_snapshot(&self, step: &SnapshotStep, action: &Action, wishes: &Wishes) -> Outcome {
        let copies = match self.backend.require_copies() {
            Ok(copies) => copies,
            // An appliance that cannot copy has nothing of a refused snapshot.
            Err(_) if *action != Action::Step => return Outcome::Done,
            Err(error) => return Outcome::Failed(error),
        };
        let spec = SnapshotSpec {
            id: step.id.clone(),
            volumes: step.volumes.clone(),
            reserved_percent: step.reserved_percent,
            taken_at_ms: Some(step.taken_at_ms),
            requester: wishes.requester.clone(),
        };
        // A snapshot that was never taken has no user who could miss it.
        let is_kept = step.taken_at_ms > 0 && step.trash_seconds != Some(0) && !wishes.is_expired;
        match (action, step.kind) {
            (Action::Step, SnapshotStepKind::Take) => {
                copies.take_snapshot(&spec).await.map_or_else(Outcome::Failed, Outcome::Taken)
            }
            (Action::Step, SnapshotStepKind::Adopt) => match copies.snapshots().await {
                Ok(all) => {
                    let found =
                        all.into_iter().find(|one| one.id == spec.id && one.content.is_of(&spec.volumes));
                    found.map_or(Outcome::Found(None), |found| Outcome::Taken(found.content))
                }
                Err(error) => Outcome::Failed(error),
            },
            (Action::Step, SnapshotStepKind::Delete) => match &self.backend.trash {
                Some(trash) if is_kept => {
                    trash.discard_snapshot(&spec, keeping(step.trash_seconds, wishes)).await.into()
                }
                Some(_) | None => copies.remove_snapshot(&spec).await.into(),
            },
            (Action::UndoCreate { .. }, _) => copies.remove_snapshot(&spec).await.into(),
        }
    }

    async fn change_volume(&self, step: &VolumeStep, action: &Action, wishes: &Wishes) -> Outcome {
        match (action, &step.kind) {
            (Action::UndoCreate { .. }, _) => self.undo_create(step).await.into(),
            (Action::Step, StepKind::Delete) => self.remove(step, wishes).await.into(),
            (Action::Step, StepKind::Replace { action, source, image, kept }) => {
                let replace = async {
                    let replacing = Replacing {
                        trash: self.backend.require_trash()?,
                        disk: self.disk_for(step, step.size, wishes)?,
                        kept,
                        source: image_source(source, image.clone()),
                        keeping: keeping(step.parameters.trash_seconds, wishes),
                    };
                    replacing.run(*action).await
                };
                replace.await.map_or_else(Outcome::Failed, Outcome::Replaced)
            }
            (Action::Step, StepKind::Adopt { phase }) => {
                self.adopt(step, *phase).await.map_or_else(Outcome::Failed, Outcome::Found)
            }
            (Action::Step, StepKind::InspectSlot) => self.inspect(step).await,
            (Action::Step, StepKind::Create) => self.create(step, None, wishes).await.into(),
            (Action::Step, StepKind::Clone { from }) => self.create(step, Some(from), wishes).await.into(),
            (Action::Step, StepKind::Expand { to }) => self.expand(step, *to, wishes).await.into(),
            (Action::Step, StepKind::ConfirmExport { hosts, .. }) => {
                self.confirm_export(step, hosts).await.into()
            }
            (Action::Step, StepKind::Attach { node, host, attached, io_queues }) => {
                self.attach(step, node, host, attached, *io_queues).await.into()
            }
            (Action::Step, StepKind::Cut { node }) => self
                .cut(&ExportId { volume: step.volume.clone(), generation: step.generation }, node)
                .await
                .into(),
        }
    }

    async fn inspect(&self, step: &VolumeStep) -> Outcome {
        match self.backend.volumes.presence(&step.volume, &step.parameters.volume_path).await {
            Ok(Presence::Absent) => Outcome::Done,
            Ok(Presence::FileOnly) => {
                Outcome::SlotTaken(format!("a backing file for {} without a disk", step.volume))
            }
            Ok(Presence::Disk(disk)) => {
                Outcome::SlotTaken(format!("a disk {} with {}", step.volume, disk.file_path))
            }
            Err(BackendError::Conflict { reason }) => {
                Outcome::SlotTaken(format!("a conflicting object ({reason})"))
            }
            Err(error) => Outcome::Failed(error),
        }
    }

    /// The comparison repairs or reports what is wrong with a volume that exists.
    async fn adopt(&self, step: &VolumeStep, phase: VolumePhase) -> Result<Option<u64>, BackendError> {
        let disk = match self.backend.volumes.presence(&step.volume, &step.parameters.volume_path).await {
            Ok(Presence::Absent) => return Ok(None),
            Ok(Presence::Disk(disk)) => disk,
            Ok(Presence::FileOnly) | Err(BackendError::Conflict { .. } | BackendError::Rejected { .. }) => {
                // Where no comparison makes a disk of it, it could never be published. Its file stays.
                let is_unusable =
                    matches!(phase, VolumePhase::Creating { .. }) && self.backend.inspection.is_none();
                return Ok((!is_unusable).then_some(0));
            }
            Err(error) => return Err(error),
        };
        // Only a preallocation that is unfinished goes on. Such a volume was never exported.
        if step.parameters.is_preallocated
            && phase == (VolumePhase::Creating { slot_was_free: true })
            && let Err(progress @ BackendError::Unfinished { .. }) =
                self.backend.volumes.create(&self.disk(step, step.size)?).await
        {
            return Err(progress);
        }
        Ok(Some(disk.size_bytes))
    }

    /// The slot was free after the creation was recorded in the ledger. So a backing file without a disk was
    /// left by an earlier attempt of this creation, and can be removed if the appliance agrees.
    async fn create(
        &self,
        step: &VolumeStep,
        from: Option<&CopySource>,
        wishes: &Wishes,
    ) -> Result<(), BackendError> {
        let spec = self.disk_for(step, step.size, wishes)?;
        let source =
            from.map(|image| self.backend.require_copies().map(|copies| (copies, image))).transpose()?;
        let create = || match source {
            Some((copies, image)) => copies.clone_volume(&spec, image),
            None => self.backend.volumes.create(&spec),
        };
        let created = create().await;
        let is_lost = matches!(created, Err(BackendError::Unavailable { .. }));
        if planted::is(planted::Bug::CreateUndoneByRetry) && is_lost {
            return self.remove(step, wishes).await;
        }
        if !matches!(created, Err(BackendError::Conflict { .. })) {
            return created;
        }
        if self.has_only_file(step).await? {
            self.undo_create(step).await?;
        }
        // A conflict ends the creation, so it has to show twice: RouterOS may list a new disk late.
        let created = create().await;
        if matches!(created, Err(BackendError::Conflict { .. })) && self.has_only_file(step).await? {
            // Giving up would leave the file of this attempt behind.
            return Err(BackendError::Unavailable { reason: "the creation was interrupted".to_owned() });
        }
        created
    }

    async fn has_only_file(&self, step: &VolumeStep) -> Result<bool, BackendError> {
        Ok(self.backend.volumes.presence(&step.volume, &step.parameters.volume_path).await?
            == Presence::FileOnly)
    }

    /// A disk that is larger already, as after a growth by hand, keeps its size.
    async fn expand(&self, step: &VolumeStep, to: ByteSize, wishes: &Wishes) -> Result<(), BackendError> {
        let resized = self.backend.volumes.resize(&self.disk_for(step, to, wishes)?).await;
        if let Err(BackendError::Conflict { .. }) = resized
            && let Presence::Disk(disk) =
                self.backend.volumes.presence(&step.volume, &step.parameters.volume_path).await?
            && let Some(larger) = ByteSize::at_least(disk.size_bytes).filter(|size| *size > to)
        {
            return self.backend.volumes.resize(&self.disk_for(step, larger, wishes)?).await;
        }
        resized
    }

    async fn remove(&self, step: &VolumeStep, wishes: &Wishes) -> Result<(), BackendError> {
        let directory = &step.parameters.volume_path;
        let Some(trash) = self.backend.trash_for(step.parameters.trash_seconds) else {
            return self.backend.volumes.remove(&step.volume, directory).await;
        };
        trash.discard(&step.volume, directory, keeping(step.parameters.trash_seconds, wishes)).await
    }

    async fn undo_create(&self, step: &VolumeStep) -> Result<(), BackendError> {
        self.backend.volumes.undo_create(&step.volume, &step.parameters.volume_path).await
    }

    /// Completes a partial export. Never creates a missing disk: it would be empty.
    async fn confirm_export(&self, step: &VolumeStep, hosts: &BTreeSet<Nqn>) -> Result<(), BackendError> {
        let spec = self.disk(step, step.size)?;
        if !self.is_exported(&spec).await? {
            self.backend.volumes.export(&spec).await?;
        }
        match &self.backend.exports {
            Exports::Restricted(lists) => lists.allow_hosts(&spec, hosts).await,
            Exports::Open | Exports::PerAttachment(_) => Ok(()),
        }
    }

    async fn attach(
        &self,
        step: &VolumeStep,
        node: &NodeId,
        host: &Nqn,
        attached: &BTreeSet<NodeId>,
        io_queues: Option<u32>,
    ) -> Result<(), BackendError> {
        let host = Host { node: node.clone(), nqn: host.clone() };
        let export = ExportSpec {
            generation: step.generation,
            nqn: self.attachment_nqn(&step.volume, step.generation)?,
            host,
            attached: attached.clone(),
            io_queues,
        };
        self.backend.require_attachment_exports()?.attach(&self.disk(step, step.size)?, &export).await
    }

    pub(crate) async fn cut(&self, export: &ExportId, node: &NodeId) -> Result<(), BackendError> {
        let nqn = self.attachment_nqn(&export.volume, export.generation)?;
        self.backend.require_attachment_exports()?.cut(&export.volume, node, &nqn).await
    }

    fn attachment_nqn(&self, volume: &VolumeId, generation: Generation) -> Result<Nqn, BackendError> {
        Nqn::of_attachment(&self.nqn_prefix, volume, generation).map_err(invalid_nqn)
    }

    fn disk(&self, step: &VolumeStep, size: ByteSize) -> Result<DiskSpec, BackendError> {
        let has_legacy_name = step.has_legacy_name;
        Ok(DiskSpec { has_legacy_name, ..self.disk_of(&step.volume, &step.parameters, size)? })
    }

    /// For a change that needs space.
    fn disk_for(&self, step: &VolumeStep, size: ByteSize, wishes: &Wishes) -> Result<DiskSpec, BackendError> {
        Ok(DiskSpec { requester: wishes.requester.clone(), ..self.disk(step, size)? })
    }

    fn disk_of(
        &self,
        volume: &VolumeId,
        parameters: &VolumeParameters,
        size: ByteSize,
    ) -> Result<DiskSpec, BackendError> {
        Ok(DiskSpec {
            volume: volume.clone(),
            has_legacy_name: false,
            directory: parameters.volume_path.clone(),
            size,
            nqn: Nqn::of_volume(&self.nqn_prefix, volume).map_err(invalid_nqn)?,
            nvme_port: parameters.nvme_port,
            is_preallocated: parameters.is_preallocated,
            is_read_only: parameters.is_read_only,
            requester: Requester::default(),
        })
    }
}

fn keeping(seconds: Option<u32>, wishes: &Wishes) -> Keeping {
    let Wishes { requester, label, details, .. } = wishes.clone();
    Keeping { seconds, label, details, tenant: requester.tenant }
}

fn invalid_nqn(error: IdError) -> BackendError {
    BackendError::Rejected { message: format!("the volume's NQN {error}") }
}
