//! Deleted volumes, for operators. Only the servers know their trash, so it outlives the ledger.
//!
//! An undeletion makes the volume on its server, and then imports it. In between it is an orphan, whose removal would only put it
//! back into the trash.

use std::time::Duration;

use backend::{BackendError, Claimant, MAX_LABEL_BYTES, TrashEntry};
use csi::parse::ClassParameters;
use futures::future::join_all;
use observer::{Answer, UnknownReason};
use proto::operator::v1;
use state_machine::{
    ApplianceName, ByteSize, ClusterId, Command, CopySource, FormerClaim, State, TRASH_VERSION, TrashLabel,
    Volume, VolumeId, VolumePhase,
};
use tasks::Instant;
use tonic::Status;

use super::ControllerService;
use super::wait::accepted;
use crate::csi_service::status;
use crate::operator::field;
use crate::pools::Appliance;
use crate::pools::executor::StepRunner;

/// How long a deletion waits until a replica that has just started knows the PersistentVolumes.
const LISTING_PATIENCE: Duration = Duration::from_secs(3);
const LISTING_POLL: Duration = Duration::from_millis(100);

impl ControllerService {
    /// The PersistentVolume exists until the deletion has succeeded. Without it, the volume is kept without its names.
    pub(super) async fn former_claim(&self, id: &VolumeId) -> Option<Box<FormerClaim>> {
        let has_trash = self.appliance_of(id).ok()??.backend().trash.is_some();
        if !has_trash || self.replica.read_local(State::cluster_version) < TRASH_VERSION {
            return None;
        }
        let until = tasks::now() + LISTING_PATIENCE;
        loop {
            let answer = self.observer.index_of(id).former_claim(id);
            if !matches!(answer, Answer::Unknown(UnknownReason::NotListed(_))) || tasks::now() >= until {
                return answer.known().map(Box::new);
            }
            tasks::sleep(LISTING_POLL).await;
        }
    }

    pub async fn list_trash(&self, deadline: Instant) -> v1::ListTrashReply {
        // The other lists have to reach the caller although one appliance hangs.
        let deadline = deadline - tasks::until(deadline) / 4;
        let appliances = Vec::from_iter(self.appliances.iter());
        let asked =
            Vec::from_iter(appliances.iter().map(|one| tasks::timeout_at(deadline, entries_of(one, None))));
        let (answers, mut reply) = (join_all(asked).await, v1::ListTrashReply::default());
        for (one, answer) in appliances.iter().zip(answers) {
            match answer.unwrap_or_else(|_| Err(BackendError::unavailable("no answer in time"))) {
                Ok(entries) => reply.entries.extend(entries.iter().map(|entry| message(entry, &one.name))),
                Err(BackendError::Rejected { .. }) => reply.without_trash.push(one.name.to_string()),
                Err(error) => drop(reply.problems.insert(one.name.to_string(), error.to_string())),
            }
        }
        reply
    }

    pub async fn undelete(
        &self,
        asked: &v1::UndeleteRequest,
        by: &str,
        deadline: Instant,
    ) -> Result<v1::UndeleteReply, Status> {
        let (appliance, id) = self.entry_named(&asked.appliance, &asked.id)?;
        let claimant = self.claimant_of(appliance, deadline).await?;
        let entry = entries_of(appliance, Some(&id)).await.map_err(|error| appliance.status_of(error))?.pop();
        let entry = entry.filter(|entry| entry.id == id).ok_or_else(|| {
            Status::not_found(format!(
                "{id} is not in the trash: it has expired, was removed for its space, or is back already; the server's log says which"
            ))
        })?;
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
        // Also for a known one: the pool may be a copy from before its undeletion.
        self.take_out(appliance, claimant, &mut volume).await.map_err(|error| appliance.status_of(error))?;
        if !is_known {
            let command =
                Command::AdoptVolume { volume: volume.clone().into(), from: format!("the trash, by {by}") };
            accepted(self.propose(command, deadline).await?)?;
            tracing::warn!(by, volume = %id, "undeleted a volume");
        }
        let mut created = self.volume_message(&volume, None)?;
        // Its file system may have missed the last expansion.
        csi::context::mark_as_copy(&mut created.volume_context);
        Ok(v1::UndeleteReply {
            size_bytes: volume.size.bytes(),
            fs_type: volume.parameters.fs_type.as_str().to_owned(),
            volume_attributes: created.volume_context,
            topology: created.accessible_topology.pop().unwrap_or_default().segments,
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
        if volume.parameters.mkfs_options.is_none() {
            let image = CopySource { volume: volume.id.clone(), snapshot: None };
            let found = backend.require_copies()?.file_system_of(&image).await?;
            volume.parameters.fs_type = found.unwrap_or(volume.parameters.fs_type);
        }
        Ok(())
    }

    pub async fn purge(&self, asked: &v1::PurgeRequest, by: &str, deadline: Instant) -> Result<(), Status> {
        let (appliance, id) = self.entry_named(&asked.appliance, &asked.id)?;
        let claimant = self.claimant_of(appliance, deadline).await?;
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

async fn entries_of(appliance: &Appliance, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError> {
    appliance.backend().require_trash()?.entries(only).await
}

fn label_of(entry: &TrashEntry) -> Option<TrashLabel> {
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

fn message(entry: &TrashEntry, appliance: &ApplianceName) -> v1::TrashEntry {
    let unnamed = v1::TrashEntry {
        id: entry.id.to_string(),
        former_id: entry.former.as_ref().map(|(id, _)| id.to_string()).unwrap_or_default(),
        appliance: appliance.to_string(),
        size_bytes: entry.size_bytes,
        data_bytes: entry.data_bytes,
        deleted_unix_ms: entry.deleted_at_ms,
        left_ms: entry.left.map(|left| left.as_millis() as u64),
        ..v1::TrashEntry::default()
    };
    let Some(TrashLabel { claim: Some(claim), vm, .. }) = label_of(entry) else { return unnamed };
    let vm = vm.as_deref().and_then(|vm| vm.strip_prefix(&claim.namespace)?.strip_prefix('/'));
    v1::TrashEntry {
        names: Some(v1::Names {
            namespace: claim.namespace,
            claim: claim.name,
            vms: Vec::from_iter(vm.map(str::to_owned)),
        }),
        storage_class: claim.class,
        access_modes: claim.access_modes,
        volume_mode: if claim.is_block { "Block" } else { "Filesystem" }.to_owned(),
        mount_options: claim.mount_options,
        ..unnamed
    }
}
