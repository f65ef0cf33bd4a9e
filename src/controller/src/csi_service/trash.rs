//! Deleted volumes and snapshots, for operators. Only the servers know their trash, so it outlives the ledger.
//!
//! An undeletion makes the volume on its server, and then imports it. In between it is an orphan, whose removal would only put it
//! back into the trash, or is refused.

use backend::{BackendError, Claimant, EntryKind, MAX_LABEL_BYTES, TrashEntry, snapshot_of_entry};
use csi::parse::ClassParameters;
use proto::operator::v1;
use state_machine::{
    ApplianceName, ByteSize, ClusterId, Command, CopySource, FormerClaim, REPLACEMENT_VERSION, Refusal,
    State, TRASH_VERSION, TrashLabel, Volume, VolumeId, VolumePhase,
};
use tasks::Instant;
use tonic::Status;

use super::ControllerService;
use super::wait::accepted;
use crate::csi_service::status;
use crate::operator::field;
use crate::pools::Appliance;
use crate::pools::executor::{StepRunner, once_listed};

impl ControllerService {
    /// The PersistentVolume exists until the deletion has succeeded. Without it, the volume is kept without its names.
    pub(super) async fn former_claim(&self, id: &VolumeId) -> Option<Box<FormerClaim>> {
        let seconds = self.replica.read_local(|ledger| ledger.volume(id)?.parameters.trash_seconds);
        let has_trash = self.appliance_of(id).ok()??.backend().trash_for(seconds).is_some();
        if !has_trash || self.replica.read_local(State::cluster_version) < TRASH_VERSION {
            return None;
        }
        once_listed(|| self.observer.index_of(id).former_claim(id)).await.map(Box::new)
    }

    pub async fn undelete(
        &self,
        asked: &v1::UndeleteRequest,
        by: &str,
        deadline: Instant,
    ) -> Result<v1::UndeleteReply, Status> {
        let (appliance, id) = self.entry_named(&asked.appliance, &asked.id)?;
        let claimant = self.claimant_of(appliance, deadline).await?;
        self.check_not_needed(&id, deadline).await?;
        let entry = usable_entry(appliance, &id).await?.ok_or_else(|| not_in_trash(&id))?;
        if let EntryKind::Snapshot { .. } = entry.kind {
            return Err(Status::failed_precondition(format!(
                "{id} was a snapshot, and can only come back as one"
            )));
        }
        let known = self.read(deadline, |state| state.volume(&id).cloned()).await?;
        if let Some(known) =
            known.as_ref().filter(|it| it.appliance != appliance.name || it.phase == VolumePhase::Deleting)
        {
            let (phase, pool) = (known.phase.name(), &known.appliance);
            return Err(Status::failed_precondition(format!(
                "volume {id} is {phase} in pool {pool}; list the trash again"
            )));
        }
        let is_known = known.is_some();
        let mut volume = known.map_or_else(|| volume_of(&entry, appliance), Ok)?;
        if self.replica.read_local(State::cluster_version) >= REPLACEMENT_VERSION {
            volume.add_former_ids(former_ids_of(&entry));
        }
        // Also for a known one: the pool may be a copy from before its undeletion.
        self.take_out(appliance, claimant, &mut volume).await.map_err(|error| appliance.status_of(error))?;
        if !is_known {
            let command =
                Command::AdoptVolume { volume: volume.clone().into(), from: format!("the trash, by {by}") };
            accepted(self.propose(command, deadline).await?)?;
            tracing::warn!(by, volume = %id, "undeleted a volume");
        }
        self.source_of(&volume)
    }

    /// What a PersistentVolume needs that is made for an existing volume.
    pub(crate) fn source_of(&self, volume: &Volume) -> Result<v1::UndeleteReply, Status> {
        let mut created = self.volume_message(volume, None)?;
        // Its file system may have missed the last expansion.
        csi::context::mark_as_copy(&mut created.volume_context);
        Ok(v1::UndeleteReply {
            size_bytes: volume.size.bytes(),
            fs_type: volume.parameters.fs_type.as_str().to_owned(),
            volume_attributes: created.volume_context,
            topology: created.accessible_topology.pop().unwrap_or_default().segments,
        })
    }

    pub async fn undelete_snapshot(
        &self,
        asked: &v1::UndeleteRequest,
        by: &str,
        deadline: Instant,
    ) -> Result<v1::UndeleteSnapshotReply, Status> {
        let (appliance, id) = self.entry_named(&asked.appliance, &asked.id)?;
        let claimant = self.claimant_of(appliance, deadline).await?;
        self.require_replacements(deadline).await?;
        self.check_not_needed(&id, deadline).await?;
        let entry = usable_entry(appliance, &id).await?.ok_or_else(|| not_in_trash(&id))?;
        if !matches!(entry.kind, EntryKind::Snapshot { .. }) {
            return Err(Status::failed_precondition(format!(
                "{id} was a volume, and can only come back as one"
            )));
        }
        let snapshot = snapshot_of_entry(&id);
        let is_leaving =
            |state: &State| state.snapshots().get(&snapshot).is_some_and(|known| !known.has_ready_members());
        if self.read(deadline, is_leaving).await? {
            return Err(Status::failed_precondition(format!(
                "snapshot {snapshot} is being deleted; list the trash again"
            )));
        }
        let undelete = async { appliance.backend().require_trash()?.undelete_snapshot(claimant, &id).await };
        let content = undelete.await.map_err(|error| appliance.status_of(error))?.content;
        let (volume, size) = content.sizes.first_key_value().ok_or_else(|| {
            Status::internal(format!("the server reports snapshot {snapshot} without a volume"))
        })?;
        let reply = v1::UndeleteSnapshotReply {
            snapshot_id: snapshot.to_string(),
            volume_id: volume.to_string(),
            size_bytes: size.bytes(),
            taken_unix_ms: content.taken_at_ms,
        };
        let command = Command::AdoptSnapshot { id: snapshot, content, appliance: appliance.name.clone() };
        accepted(self.propose(command, deadline).await?)?;
        tracing::warn!(by, snapshot = reply.snapshot_id, "undeleted a snapshot");
        Ok(reply)
    }

    pub(super) async fn require_replacements(&self, deadline: Instant) -> Result<(), Status> {
        let current = self.read(deadline, State::cluster_version).await?;
        if current < REPLACEMENT_VERSION {
            return Err(status::of_refusal(&Refusal::VersionTooLow { needed: REPLACEMENT_VERSION, current }));
        }
        Ok(())
    }

    /// A rollback that begins after this check finds its source gone, and is abandoned.
    async fn check_not_needed(&self, entry: &VolumeId, deadline: Instant) -> Result<(), Status> {
        let user = self
            .read(deadline, |state| state.replacement_with(entry).map(|volume| volume.id.clone()))
            .await?;
        user.map_or(Ok(()), |volume| {
            Err(Status::failed_precondition(format!(
                "the running rollback of volume {volume} needs entry {entry}; wait for it, or end it with `kubectl rds ctl \
                 rollback --give-up {volume}`"
            )))
        })
    }

    async fn take_out(
        &self,
        appliance: &Appliance,
        claimant: Claimant,
        volume: &mut Volume,
    ) -> Result<(), BackendError> {
        let backend = appliance.backend();
        let runner = StepRunner { backend: backend.clone(), nqn_prefix: self.nqn_prefix.clone() };
        backend.require_trash()?.undelete(claimant, &runner.disk_of_volume(volume)?).await?;
        // An orphan has no label that would say so. The options of `mkfs` fit only the file system that they came with.
        if let Some(copies) = backend.copies.as_ref().filter(|_| volume.parameters.mkfs_options.is_none()) {
            let image = CopySource { volume: volume.id.clone(), snapshot: None };
            let found = copies.file_system_of(&image).await?;
            volume.parameters.fs_type = found.unwrap_or(volume.parameters.fs_type);
        }
        Ok(())
    }

    pub async fn purge(&self, asked: &v1::PurgeRequest, by: &str, deadline: Instant) -> Result<(), Status> {
        let (appliance, id) = self.entry_named(&asked.appliance, &asked.id)?;
        let claimant = self.claimant_of(appliance, deadline).await?;
        self.check_not_needed(&id, deadline).await?;
        let purge = async {
            appliance.backend().require_trash()?.purge(claimant, &id, asked.only_if_undeleted).await
        };
        purge.await.map_err(|error| appliance.status_of(error))?;
        if !asked.only_if_undeleted {
            tracing::warn!(by, entry = %id, "purged an entry of the trash");
        }
        Ok(())
    }

    fn entry_named(&self, appliance: &str, id: &str) -> Result<(&Appliance, VolumeId), Status> {
        let name = field("appliance", ApplianceName::parse(appliance))?;
        Ok((self.appliances.require(&name)?, field("id", VolumeId::parse(id))?))
    }

    /// Fails unless this ledger is complete, and has the pool. A volume in a new ledger would prevent its restore.
    async fn claimant_of(&self, appliance: &Appliance, deadline: Instant) -> Result<Claimant, Status> {
        let pool_of = |state: &State| {
            state.unfinished_import().map_or_else(|| Ok(state.appliance(&appliance.name).pool), Err)
        };
        let pool = self.read(deadline, pool_of).await?.map_err(|refusal| status::of_refusal(&refusal))?;
        let cluster = self.replica.status().cluster_id.and_then(|id| ClusterId::parse(&id.to_string()).ok());
        let cluster = cluster.filter(|_| pool.is_some()).ok_or_else(|| {
            Status::failed_precondition(format!(
                "this ledger does not own the pool; after the loss of a ledger, run `kubectl rds rebuild --pool {}` first \
                 (docs/recover.md)",
                appliance.name
            ))
        })?;
        Ok(Claimant { cluster, pool })
    }
}

pub(super) async fn entries_of(
    appliance: &Appliance,
    only: Option<&VolumeId>,
) -> Result<Vec<TrashEntry>, BackendError> {
    appliance.backend().require_trash()?.entries(only).await
}

/// Fails unless the entry has its data, or has become a volume or a snapshot.
pub(super) async fn usable_entry(appliance: &Appliance, id: &VolumeId) -> Result<Option<TrashEntry>, Status> {
    let entries = entries_of(appliance, Some(id)).await.map_err(|error| appliance.status_of(error))?;
    let Some(entry) = entries.into_iter().find(|entry| entry.id == *id) else { return Ok(None) };
    if let Some(removal) = &entry.early_removal {
        let reason = &removal.reason;
        return Err(Status::failed_precondition(format!(
            "the data of {id} is gone: it was removed because {reason}"
        )));
    }
    if entry.kind == EntryKind::Replacing {
        return Err(Status::failed_precondition(format!(
            "{id} belongs to an unfinished rollback, and its data is still in the volume; repeat that rollback, or purge the entry"
        )));
    }
    Ok(Some(entry))
}

pub(super) fn not_in_trash(id: &VolumeId) -> Status {
    Status::not_found(format!(
        "{id} is not in the trash: it has expired, was removed for its space, or is back already; the server's log says which"
    ))
}

/// Only a deleted volume hands its snapshots on. The volume of any other entry may still exist.
pub(super) fn former_ids_of(entry: &TrashEntry) -> Vec<VolumeId> {
    if entry.kind != EntryKind::Volume {
        return Vec::new();
    }
    let mut ids = label_of(entry).map(|label| label.former_ids).unwrap_or_default();
    ids.extend(entry.former.as_ref().map(|(id, _)| id.clone()).filter(|id| *id != entry.id));
    ids.split_off(ids.len().saturating_sub(state_machine::MAX_FORMER_IDS))
}

pub(super) fn label_of(entry: &TrashEntry) -> Option<TrashLabel> {
    (entry.label.len() <= MAX_LABEL_BYTES).then(|| serde_json::from_str(&entry.label).ok())?
}

fn volume_of(entry: &TrashEntry, on: &Appliance) -> Result<Volume, Status> {
    let (id, bytes) = (&entry.id, entry.size_bytes);
    let size = ByteSize::at_least(bytes).ok_or_else(|| {
        Status::failed_precondition(format!("the file of {id} has {bytes} bytes, which no volume can have"))
    })?;
    let mut parameters = label_of(entry)
        .map_or_else(|| ClassParameters::default().or_defaults(&on.defaults), |label| label.parameters);
    if let Some((_, directory)) = &entry.former {
        parameters.volume_path = directory.clone();
    }
    if !on.defaults.allows_address(&parameters.nvme_address) {
        parameters.nvme_address = on.defaults.nvme_address.clone();
    }
    Ok(Volume { appliance: on.name.clone(), ..Volume::new(id.clone(), id.to_name(), size, parameters) })
}
