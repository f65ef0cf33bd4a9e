//! Restores a backup into an empty ledger.

use futures::{Stream, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tasks::Instant;

use futures::future::try_join_all;
use proto::operator::v1::{RestorePart, RestoreReply};
use state_machine::{ApplianceName, Command, FIRST_VERSION, SnapshotStepKind, State, Step, StepKind, plan};
use tonic::Status;

use super::backup::{Backup, Header, decode};
use super::{MAX_CONCURRENT, Restorer, collect};
use crate::csi_service::wait_for;
use crate::operator::messages::volume_message;
use crate::pools::Appliance;

/// The most volumes in a reply. A volume takes more memory there than in the ledger.
const MAX_LISTED_VOLUMES: usize = 40_000;
/// A preallocation that the backup caught may go on for hours.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);

/// What a restore needs of the temporary ledger. The real one needs that ledger's memory.
struct Rehearsed {
    backup: Backup,
    content: RestoreReply,
    epoch: u64,
    needed_version: u32,
    used: Vec<ApplianceName>,
}

impl Restorer {
    /// Checks the file, and restores it if the first part has `apply`. An interrupted restore is continued by
    /// repeating the request with the same file.
    pub(crate) async fn restore(
        &self,
        mut parts: impl Stream<Item = Result<RestorePart, Status>> + Unpin,
        deadline: Instant,
    ) -> Result<RestoreReply, Status> {
        let first = parts
            .next()
            .await
            .transpose()?
            .ok_or_else(|| Status::invalid_argument("the request has no backup"))?;
        let apply = first.apply;
        let file = collect(&mut parts, first.data, |part| part.data).await?;
        let Rehearsed { backup, content, epoch, needed_version, used } =
            self.in_turn(|| rehearse(file)).await.map_err(invalid)?;
        let present =
            if apply { self.state_for_takeover(deadline).await? } else { self.state(deadline).await? };
        let allowed = match refuse_if_in_use(&present)
            .and_then(|()| refuse_if_too_old(needed_version, present.cluster_version()))
        {
            Ok(()) => self.check_pools(&backup.header, &used).await,
            refused => refused,
        };
        let refusal = match allowed {
            Err(status) if apply => return Err(status),
            Err(status) => status.message().to_owned(),
            Ok(()) => String::new(),
        };
        if apply {
            let (involved, mut highest) = (self.involved(&backup.header, &used), epoch);
            for appliance in &involved {
                self.record_capabilities(appliance).await?;
                highest = highest.max(self.foreign_term(appliance, &present).await?.unwrap_or(0));
            }
            // A ledger with a piece of the backup has taken the pools already.
            if !present.is_restoring() {
                self.propose(Command::BeginRestore, deadline).await?;
                // Above the generations and terms in the backup.
                self.raise_epoch(highest, deadline).await?;
                for appliance in &involved {
                    self.take_pool(appliance, &present, deadline).await?;
                }
            }
            for batch in batches(backup.commands()) {
                let proposals =
                    batch.map_err(invalid)?.into_iter().map(|command| self.propose(command, deadline));
                try_join_all(proposals).await?;
            }
            self.await_adoptions(deadline).await;
        }
        Ok(RestoreReply { applied: apply, refusal, ..content })
    }

    /// So that a rebuild which follows at once finds the backup's operations ended. The restore is complete either way.
    async fn await_adoptions(&self, deadline: Instant) {
        let is_adoption = |step: &Step| match step {
            Step::Volume(step) => matches!(step.kind, StepKind::Adopt { .. }),
            Step::Snapshot(step) => step.kind == SnapshotStepKind::Adopt,
        };
        let ended =
            |state: &State| (!state.is_importing() && !plan(state).iter().any(is_adoption)).then_some(());
        let _ = wait_for(&self.leader.replica, 0, deadline.min(tasks::now() + ADOPTION_TIMEOUT), ended).await;
    }

    /// The appliances that the lost cluster had. One that it had not may be in use by another cluster, and is not taken over.
    /// The only appliance always is, as an old backup without volumes names no pool.
    fn involved(&self, header: &Header, used: &[ApplianceName]) -> Vec<Arc<Appliance>> {
        let was_known = |one: &&Arc<Appliance>| {
            used.contains(&one.name) || header.pool_of(&one.name).is_some() || !self.appliances.are_several()
        };
        self.appliances.iter().filter(was_known).cloned().collect()
    }

    async fn check_pools(&self, header: &Header, used: &[ApplianceName]) -> Result<(), Status> {
        if let Some(name) = used.iter().find(|name| self.appliances.get(name).is_none()) {
            return Err(Status::failed_precondition(format!(
                "appliances.{name}: is missing from the settings, but the backup has volumes or snapshots there; add it under \
             this name, or use `rds-csi ctl rebuild`"
            )));
        }
        for appliance in self.involved(header, used) {
            self.check_pool_of(&appliance, header.pool_of(&appliance.name)).await?;
        }
        Ok(())
    }
}

fn invalid(why: String) -> Status {
    Status::invalid_argument(format!("the backup: {why}"))
}

fn rehearse(file: Vec<u8>) -> Result<Rehearsed, String> {
    let backup = decode(file)?;
    let (restored, needed_version) = backup.rehearse()?;
    let used =
        restored.appliances().map(|(name, _)| name.clone()).filter(|name| restored.is_in_use(name)).collect();
    Ok(Rehearsed {
        content: content(&backup, &restored),
        epoch: restored.epoch(),
        needed_version,
        used,
        backup,
    })
}

/// The version cannot rise during a restore, so a piece that needs a higher one would leave the restore unfinished for good.
fn refuse_if_too_old(needed: u32, current: u32) -> Result<(), Status> {
    // Only a dry run gets here before a new cluster has its version.
    if needed <= current || current == FIRST_VERSION {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "the backup needs cluster version {needed}, and this cluster has {current}; upgrade all controllers, and try again"
    )))
}

/// Groups the commands that may be applied in any order. Nodes, volumes, snapshots and the end have to follow each other.
fn batches(
    commands: impl Iterator<Item = Result<Command, String>>,
) -> impl Iterator<Item = Result<Vec<Command>, String>> {
    let mut commands = commands.peekable();
    std::iter::from_fn(move || {
        let mut batch = vec![commands.next()?];
        let kind = kind_of(&batch[0]);
        while batch.len() < MAX_CONCURRENT
            && let Some(next) = commands.next_if(|next| kind_of(next) == kind)
        {
            batch.push(next);
        }
        Some(batch.into_iter().collect())
    })
}

/// The piece's numbers of nodes, volumes and snapshots; `None` for the end.
fn kind_of(command: &Result<Command, String>) -> Option<[usize; 3]> {
    let Ok(Command::Restore { piece, volumes: None, .. }) = command else { return None };
    Some([piece.nodes().len(), piece.volumes().len(), piece.snapshots().len()])
}

fn content(backup: &Backup, restored: &State) -> RestoreReply {
    let listed = restored.volumes().values().take(MAX_LISTED_VOLUMES);
    RestoreReply {
        cluster_id: backup.header.cluster_id.clone(),
        ledger_time_ms: backup.header.ledger_time_ms,
        sha256: backup.sha256.clone(),
        volumes: listed.map(|volume| volume_message(restored, volume)).collect(),
        unlisted_volumes: restored.volumes().len().saturating_sub(MAX_LISTED_VOLUMES) as u64,
        snapshot_ids: restored.snapshots().keys().map(ToString::to_string).collect(),
        node_ids: restored.nodes().keys().map(ToString::to_string).collect(),
        ..RestoreReply::default()
    }
}

/// Only volumes count. Nodes do not, because their plugins register as soon as the cluster runs.
fn refuse_if_in_use(present: &State) -> Result<(), Status> {
    let volume = (!present.is_restoring()).then(|| present.volumes().keys().next()).flatten();
    let Some(volume) = volume else { return Ok(()) };
    Err(Status::failed_precondition(format!(
        "this ledger is in use: it has {} volumes, for example {volume}; a backup can only be restored into \
         a new cluster",
        present.volumes().len()
    )))
}

#[cfg(test)]
mod tests {
    use state_machine::*;

    use super::*;
    use crate::restore::backup::encode;

    fn parameters() -> VolumeParameters {
        VolumeParameters::with_defaults(
            AppliancePath::parse("/pool").unwrap(),
            HostAddress::parse("192.0.2.1").unwrap(),
            4420,
        )
    }

    #[test]
    fn a_batch_has_pieces_of_one_kind_and_their_order_does_not_matter() {
        let mut lost = State::default();
        let mut commit = |command| lost.apply(Entry { at: LedgerTime(0), command }).into_result().unwrap();
        commit(Command::SetClusterVersion { version: CLUSTER_VERSION });
        let (node, boot) = (NodeId::parse("a").unwrap(), BootId::parse("boot").unwrap());
        let host_nqn = Nqn::parse("nqn.2014-08.a").unwrap();
        commit(Command::RegisterNode { node, boot, replaces: None, host_nqn, max_volumes: 0 });
        for number in 0..=MAX_CONCURRENT {
            let (name, size) =
                (VolumeName::parse(&format!("v{number}")).unwrap(), ByteSize::at_least(1).unwrap());
            let volume = Volume::new(VolumeId::for_name(&name), name, size, parameters());
            commit(Command::AdoptVolume { volume: Box::new(volume), from: String::new() });
        }
        let backup = decode(encode(&lost, String::new()).unwrap()).unwrap();
        let batches = Vec::from_iter(batches(backup.commands()).map(Result::unwrap));
        assert_eq!(Vec::from_iter(batches.iter().map(Vec::len)), [1, MAX_CONCURRENT, 1, 1]);

        let mut restored = State::default();
        let reversed = batches.into_iter().flat_map(|batch| batch.into_iter().rev());
        for command in [Command::SetClusterVersion { version: CLUSTER_VERSION }].into_iter().chain(reversed) {
            restored.apply(Entry { at: LedgerTime(0), command }).into_result().unwrap();
        }
        assert_eq!(restored, backup.rehearse().unwrap().0);
    }

    #[test]
    fn a_backup_is_refused_by_a_cluster_whose_version_is_too_low_for_a_piece() {
        let name = VolumeName::parse("v").unwrap();
        let parameters = VolumeParameters { trash_seconds: Some(60), ..parameters() };
        let volume = Volume::new(VolumeId::for_name(&name), name, ByteSize::at_least(1).unwrap(), parameters);
        let adoption = Command::AdoptVolume { volume: Box::new(volume), from: String::new() };
        let version = adoption.since_version();
        let mut lost = State::default();
        for command in [Command::SetClusterVersion { version: CLUSTER_VERSION }, adoption] {
            lost.apply(Entry { at: LedgerTime(0), command }).into_result().unwrap();
        }
        let needed = rehearse(encode(&lost, String::new()).unwrap()).unwrap().needed_version;
        refuse_if_too_old(needed, version).unwrap();
        assert!(
            refuse_if_too_old(needed, version - 1).unwrap_err().message().contains("upgrade all controllers")
        );
    }
}
