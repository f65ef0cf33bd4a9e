//! An operator who takes the disks of a stopped VM back to their snapshots, undoes that, and gives a deleted disk's data to its
//! successor. Meanwhile, Kubernetes may try to attach a disk.
//!
//! I26: a rollback gives all of its disks their sources' data, or changes none, and keeps what it replaces. No disk is attached in
//! between. A lost ledger may leave it half done until it is repeated. After a rollback of a pool, the data is not judged.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::operator::v1::{PurgeRequest, RollbackReply, RollbackRequest, RollbackTarget};
use state_machine::{CopySource, SnapshotId, VolumeId, VolumeName};
use tonic::{Code, Status};

use crate::clients::operator::{CHANGING_APPLIANCE, OPERATOR, deadline};
use crate::clients::vms::{Client, Volume};
use crate::recorder::features::Feature;
use crate::recorder::situations::Situation;
use crate::replica::Replica;
use crate::runtime::sleep_ms;
use crate::world::{World, in_process};

const DISKS: usize = 2;
const ROLLBACKS_OF_A_VM: u32 = 4;
const PAUSE_MS: (u64, u64) = (500, 8_000);
/// A guest's attempts to write in one session.
const WRITES: u32 = 3;
/// Of a thousand: rollbacks of one disk, with a publish at the same time, after an expansion, and into a successor; and those
/// that are undone, and whose replaced data is purged.
const SINGLE_PER_MILLE: u64 = 250;
const DISTURBED_PER_MILLE: u64 = 400;
const EXPANDED_PER_MILLE: u64 = 150;
const SUCCESSOR_PER_MILLE: u64 = 250;
const UNDONE_PER_MILLE: u64 = 600;
const PURGED_PER_MILLE: u64 = 500;
/// When that publish begins, in ms: most rollbacks are still running.
const DISTURBANCE_MS: u64 = 400;
/// Attempts after which the operator gives up a rollback whose pool was itself rolled back.
const PATIENCE: u32 = 3;

/// One disk of a request.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    volume: VolumeId,
    target: RollbackTarget,
    /// The writes that the disk has, and those that it is to get.
    before: Vec<u64>,
    after: Vec<u64>,
}

/// The rollback that the operator waits for.
#[derive(Debug, Clone)]
pub(crate) struct Awaited {
    changes: Vec<Change>,
    /// At its start.
    had_lost_ledger: bool,
    pool_rollbacks: usize,
}

impl World {
    fn writes_of(&self, volume: &VolumeId) -> Option<Vec<u64>> {
        self.appliance_of(volume).read_volume(volume, <[u64]>::to_vec)
    }

    fn pool_rollbacks(&self) -> usize {
        self.records().history.rollbacks.len()
    }

    fn have_all(&self, changes: &[Change], wanted: fn(&Change) -> &Vec<u64>) -> bool {
        changes.iter().all(|change| self.writes_of(&change.volume).as_ref() == Some(wanted(change)))
    }

    fn is_half_done(&self, Awaited { changes, had_lost_ledger, .. }: &Awaited) -> bool {
        if self.records().lost_ledger.is_some() == *had_lost_ledger {
            return !self.have_all(changes, |change| &change.before)
                && !self.have_all(changes, |change| &change.after);
        }
        changes.iter().any(|Change { volume, before, after, .. }| {
            self.writes_of(volume).is_none_or(|found| found != *before && found != *after)
        })
    }

    fn report_rollback(&self, awaited: &Awaited, what: &str) {
        if self.pool_rollbacks() == awaited.pool_rollbacks {
            let found = Vec::from_iter(awaited.changes.iter().map(|change| self.writes_of(&change.volume)));
            self.records()
                .add_violation("I26", format!("{what}: {:?}; the disks have {found:?}", awaited.changes));
        }
    }

    /// A node can connect to this volume from now on.
    pub(crate) fn judge_export(&self, volume: &VolumeId) {
        let Some(awaited) = self.records().awaited_rollback.clone() else { return };
        if awaited.changes.iter().any(|change| change.volume == *volume) && self.is_half_done(&awaited) {
            self.report_rollback(&awaited, &format!("{volume} is exported during a rollback"));
        }
    }
}

struct Vm {
    client: Client,
    /// Publishes during a rollback.
    attacher: Client,
    disks: Vec<Volume>,
    /// All that were requested.
    snapshots: Vec<SnapshotId>,
    /// When the disks were created.
    pool_rollbacks: usize,
}

impl Client {
    pub(crate) async fn roll_vms_back(self, attacher: Client) {
        let mut vm =
            Vm { client: self, attacher, disks: Vec::new(), snapshots: Vec::new(), pool_rollbacks: 0 };
        while vm.client.faults_active() {
            vm.pool_rollbacks = vm.client.world.pool_rollbacks();
            let _ = vm.live().await;
            vm.delete().await;
            vm.client.pause().await;
        }
    }

    /// Attaches the disk without staging it, lets a guest try so many writes, and detaches it.
    async fn visit(&mut self, disk: &Volume, writes: u32) {
        let node = self.any_node(None);
        if let Ok(published) = self.publish_once(disk, node).await {
            for _ in 0..writes {
                self.pause().await;
                self.world.write(&disk.id, Some(published.generation), None);
            }
        }
        while self.unpublish_once(disk, node).await.is_err() {
            self.pause().await;
        }
    }

    /// `None` if no replica has answered.
    pub(crate) async fn ask_for_rollback(
        &mut self,
        asked: RollbackRequest,
    ) -> Option<Result<RollbackReply, Status>> {
        let replica = self.any_replica()?;
        let call = |replica: Arc<Replica>| async move {
            replica.core.service.rollback(&asked, OPERATOR, deadline()).await
        };
        let answer = in_process(replica.process, call(replica)).await;
        self.world.log_event(|| format!("ctl rollback: {answer:?}"));
        answer
    }
}

/// Each step returns `None` if this VM is of no further use.
impl Vm {
    async fn live(&mut self) -> Option<()> {
        let world = self.client.world.clone();
        let pools = Vec::from_iter(
            world.servers().filter(|on| world.appliances[*on].name.as_str() != CHANGING_APPLIANCE),
        );
        for _ in 0..DISKS {
            let pool = *self.client.rng.pick(&pools)?;
            let disk = self.client.next_disk(pool)?;
            self.create(disk).await?;
        }
        for _ in 0..ROLLBACKS_OF_A_VM {
            sleep_ms(self.client.rng.between(PAUSE_MS.0, PAUSE_MS.1)).await;
            if !self.client.faults_active() || world.pool_rollbacks() != self.pool_rollbacks {
                return None;
            }
            let _active = world.during(Feature::Rollbacks);
            self.run().await;
            if self.client.rng.per_mille(SUCCESSOR_PER_MILLE) {
                let change = self.replace_by_successor().await?;
                self.go_back(vec![change], Situation::SuccessorFilled).await?;
            } else {
                let changes = self.take_snapshots_and_go_on().await?;
                self.go_back(changes, Situation::RolledBack).await?;
            }
        }
        Some(())
    }

    async fn create(&mut self, disk: Volume) -> Option<()> {
        self.client.create(&disk).await.then(|| self.disks.push(disk))
    }

    async fn run(&mut self) {
        for disk in &self.disks {
            self.client.visit(disk, WRITES).await;
        }
    }

    fn change(&self, volume: &VolumeId, target: RollbackTarget, after: Vec<u64>) -> Option<Change> {
        let target = RollbackTarget { volume_id: volume.to_string(), ..target };
        Some(Change { volume: volume.clone(), target, before: self.client.world.writes_of(volume)?, after })
    }

    async fn take_snapshots_and_go_on(&mut self) -> Option<Vec<Change>> {
        let count = if self.client.rng.per_mille(SINGLE_PER_MILLE) { 1 } else { DISKS };
        let mut taken = BTreeMap::new();
        for volume in Vec::from_iter(self.disks.iter().take(count).map(|disk| disk.id.clone())) {
            let writes = self.client.world.writes_of(&volume)?;
            taken.insert(volume.clone(), (self.take_snapshot(volume).await?, writes));
        }
        if self.client.world.features.has(Feature::Growth) && self.client.rng.per_mille(EXPANDED_PER_MILLE) {
            self.client.expand(&mut self.disks[0]).await;
        }
        self.run().await;
        let change = |(volume, (snapshot, writes)): (VolumeId, (SnapshotId, Vec<u64>))| {
            self.change(
                &volume,
                RollbackTarget { snapshot_id: snapshot.to_string(), ..Default::default() },
                writes,
            )
        };
        taken.into_iter().map(change).collect()
    }

    async fn take_snapshot(&mut self, volume: VolumeId) -> Option<SnapshotId> {
        let name =
            VolumeName::parse(&format!("{volume}-{}", self.snapshots.len())).expect("the name is valid");
        let id = SnapshotId::for_name(&name);
        self.snapshots.push(id.clone());
        let image = CopySource { volume: volume.clone(), snapshot: Some(id.clone()) };
        let take = |replica: Arc<Replica>| async move {
            replica.create_snapshot(name.to_string(), &volume, None).await
        };
        if !self.client.succeeds(take).await {
            return None;
        }
        self.client.world.value_copy(&image);
        Some(id)
    }

    /// Deletes a disk, and creates an empty one like it.
    async fn replace_by_successor(&mut self) -> Option<Change> {
        let writes = self.client.world.writes_of(&self.disks.last()?.id)?;
        let deleted = self.disks.pop()?;
        self.client.delete(&deleted).await;
        let successor = Volume { id: self.client.next_id()?, ..deleted };
        let id = successor.id.clone();
        self.create(successor).await?;
        let entries = self.client.list_trash().await?;
        let entry = entries
            .into_iter()
            .find(|entry| entry.kind == "volume" && entry.former_id == deleted.id.as_str())?;
        self.change(&id, RollbackTarget { entry_id: entry.id, ..Default::default() }, writes)
    }

    async fn go_back(&mut self, changes: Vec<Change>, situation: Situation) -> Option<()> {
        let is_disturbed = self.client.rng.per_mille(DISTURBED_PER_MILLE);
        let had_lost_ledger = self.client.world.records().lost_ledger.is_some();
        let Some(reply) = self.roll_back(&changes, is_disturbed).await? else { return Some(()) };
        let world = self.client.world.clone();
        world.count(situation);
        // After an attachment, or with another ledger, a repetition is a new rollback. It has replaced the first one's result.
        let is_first = !is_disturbed && world.records().lost_ledger.is_some() == had_lost_ledger;
        if is_first && self.client.rng.per_mille(UNDONE_PER_MILLE) {
            let undo = |change: Change| {
                self.change(
                    &change.volume,
                    RollbackTarget { undo: true, ..Default::default() },
                    change.before,
                )
            };
            let changes: Option<Vec<_>> = changes.into_iter().map(undo).collect();
            if self.roll_back(&changes?, false).await?.is_some() {
                world.count(Situation::RollbackUndone);
            }
        } else if self.client.rng.per_mille(PURGED_PER_MILLE) {
            for (change, row) in changes.iter().zip(reply.volumes) {
                world.expect_purge(world.place_of(&change.volume), &row.kept_entry_id);
                let asked = PurgeRequest {
                    appliance: row.appliance,
                    id: row.kept_entry_id,
                    only_if_undeleted: false,
                };
                let purge = |replica: Arc<Replica>| async move {
                    replica.core.service.purge(&asked, OPERATOR, deadline()).await
                };
                self.client.succeeds(purge).await;
            }
        }
        Some(())
    }

    /// Judges the outcome. Returns the reply, unless the request was refused.
    async fn roll_back(&mut self, changes: &[Change], is_disturbed: bool) -> Option<Option<RollbackReply>> {
        let world = self.client.world.clone();
        let had_lost_ledger = world.records().lost_ledger.is_some();
        let awaited =
            Awaited { changes: changes.to_vec(), had_lost_ledger, pool_rollbacks: self.pool_rollbacks };
        world.records().awaited_rollback = Some(awaited.clone());
        changes.iter().for_each(|change| world.forgive_loss_of(&change.volume));
        let (attempts, reply) = self.repeat(changes, is_disturbed).await;
        world.records().awaited_rollback = None;

        if reply.is_some() && !world.have_all(changes, |change| &change.after) {
            world.report_rollback(&awaited, "a rollback has succeeded without its sources' data");
        } else if reply.is_none() && attempts == 1 && !world.have_all(changes, |change| &change.before) {
            world.report_rollback(&awaited, "a refused rollback has changed a disk");
        } else if world.is_half_done(&awaited) {
            world.report_rollback(&awaited, "a rollback has ended half done");
        }
        if reply.is_some() && attempts > 1 {
            world.count(Situation::RollbackRepeated);
        }
        let is_undisturbed = world.records().lost_ledger.is_some() == had_lost_ledger;
        // The new ledger may have an unfinished rollback in its pools, or a request of the operator that is still in flight.
        (reply.is_some() || is_undisturbed && world.pool_rollbacks() == self.pool_rollbacks).then_some(reply)
    }

    /// Repeats the request until the answer is definite. Returns the number of attempts, and the reply to a success.
    async fn repeat(&mut self, changes: &[Change], is_disturbed: bool) -> (u32, Option<RollbackReply>) {
        let volumes = Vec::from_iter(changes.iter().map(|change| change.target.clone()));
        let asked = RollbackRequest { volumes, apply: true, ..Default::default() };
        let (attacher, disks) = (&mut self.attacher, &self.disks);
        let disturb = async {
            if is_disturbed {
                sleep_ms(attacher.rng.below(DISTURBANCE_MS)).await;
                let disk = &disks[attacher.rng.index(disks.len())];
                attacher.visit(disk, 0).await;
            }
        };
        let (mut answer, ()) =
            futures::future::join(self.client.ask_for_rollback(asked.clone()), disturb).await;
        let mut attempts = 1;
        loop {
            match answer {
                Some(Ok(reply)) => return (attempts, Some(reply)),
                Some(Err(status)) if has_changed_nothing(&status) => return (attempts, None),
                Some(Err(_)) | None => self.client.pause().await,
            }
            if attempts >= PATIENCE
                && self.client.world.pool_rollbacks() != self.pool_rollbacks
                && self.give_up(changes).await
            {
                return (attempts, None);
            }
            attempts += 1;
            answer = self.client.ask_for_rollback(asked.clone()).await;
        }
    }

    /// Returns whether no rollback holds the disks any more.
    async fn give_up(&mut self, changes: &[Change]) -> bool {
        let mut is_over = true;
        for change in changes {
            let volumes = vec![RollbackTarget { volume_id: change.volume.to_string(), ..Default::default() }];
            let asked = RollbackRequest { volumes, apply: true, give_up: true, ..Default::default() };
            let answer = self.client.ask_for_rollback(asked).await;
            is_over &=
                answer.is_some_and(|answer| answer.err().is_none_or(|status| has_changed_nothing(&status)));
        }
        is_over
    }

    async fn delete(&mut self) {
        for disk in std::mem::take(&mut self.disks) {
            self.client.delete(&disk).await;
        }
        for id in std::mem::take(&mut self.snapshots) {
            self.client.delete_snapshot(id).await;
        }
    }
}

/// By the manual of `ctl rollback`.
fn has_changed_nothing(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::FailedPrecondition | Code::NotFound | Code::InvalidArgument | Code::ResourceExhausted
    )
}
