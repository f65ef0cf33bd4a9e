//! A backup tool on a small pool. It takes expendable snapshots of two full volumes, and restores some of them read-only. One volume
//! is written all over after each snapshot, so the guard has to give up snapshots. The other one is idle.
//!
//! I23: the guard gives up no snapshot of the idle volume, which would free nothing.

use std::collections::VecDeque;
use std::sync::Arc;

use state_machine::{SnapshotId, Source, VolumeId, VolumeName};
use tonic::Status;

use crate::appliance::BLOCK_BYTES;
use crate::clients::sidecars::Claim;
use crate::clients::vms::Client;
use crate::recorder::features::Feature;
use crate::recorder::situations::Situation;
use crate::replica::Replica;
use crate::runtime::sleep_ms;
use crate::world::World;

pub(crate) const POOL_BYTES: u64 = 40 << 30;
const VOLUME_BYTES: u64 = 8 << 30;
const RESERVED_PERCENT: u8 = 5;
/// With these, the busy volume needs more than the pool has.
const BACKUPS_KEPT: usize = 4;
/// For one block: 1 GiB a second.
const WRITE_MS: u64 = 125;
const PAUSE_MS: (u64, u64) = (500, 10_000);
const RESTORED_PER_MILLE: u64 = 300;
const IDLE: &str = "idle";
const BUSY: &str = "busy";

fn name(text: &str) -> VolumeName {
    VolumeName::parse(text).expect("the name is valid")
}

/// What was requested for one backup, whether it has succeeded or not.
#[derive(Default)]
struct Backup {
    snapshots: Vec<SnapshotId>,
    restores: Vec<VolumeId>,
}

impl World {
    /// The number of the appliance with the small pool.
    pub(crate) fn place_of_backups(&self) -> Option<usize> {
        self.servers().next().filter(|_| self.features.has(Feature::Backups))
    }

    pub(crate) fn has_backups_on(&self, on: usize) -> bool {
        self.place_of_backups() == Some(on)
    }

    pub(crate) fn guard_has_given_up(&self, on: usize, snapshot: &str) {
        self.count(Situation::SnapshotGivenUp);
        self.judge_loss_of_backup(on, snapshot);
        let mut records = self.records();
        let has_rollback = records.history.rollbacks.iter().any(|rollback| rollback.on == on);
        if records.idle_snapshots.contains(snapshot) && !has_rollback {
            records.add_violation("I23", format!("the guard has given up {snapshot}, which frees nothing"));
        }
    }
}

impl Client {
    pub(crate) async fn make_backups(mut self) {
        let [idle, busy] = [IDLE, BUSY].map(|text| VolumeId::for_name(&name(text)));
        for (text, volume) in [(IDLE, &idle), (BUSY, &busy)] {
            while self.faults_active() && !self.create_for_backup(name(text), None).await {
                self.pause().await;
            }
            self.fill(volume).await;
        }
        let (mut backups, mut round) = (VecDeque::new(), 0);
        while self.faults_active() {
            let _active = self.world.during(Feature::Backups);
            round += 1;
            backups.push_back(self.back_up(round, [&idle, &busy]).await);
            self.fill(&busy).await;
            if backups.len() > BACKUPS_KEPT {
                self.delete_backup(backups.pop_front().unwrap_or_default()).await;
            }
            sleep_ms(self.rng.between(PAUSE_MS.0, PAUSE_MS.1)).await;
        }
        for backup in
            backups.into_iter().chain([Backup { snapshots: Vec::new(), restores: vec![idle, busy] }])
        {
            self.delete_backup(backup).await;
        }
    }

    async fn fill(&self, volume: &VolumeId) {
        let mut block = 0;
        while block < VOLUME_BYTES / BLOCK_BYTES && self.faults_active() {
            block += u64::from(self.world.write(volume, None, Some(block)).is_some());
            sleep_ms(WRITE_MS).await;
        }
    }

    async fn create_for_backup(&mut self, name: VolumeName, from: Option<SnapshotId>) -> bool {
        let claim = Claim {
            pool: self.world.place_of_backups(),
            is_read_only: from.is_some(),
            source: from.map(Source::Snapshot),
            ..Claim::new(name.to_string(), VOLUME_BYTES, true)
        };
        self.succeeds(|replica| async move { replica.create_volume(claim).await }).await
    }

    async fn back_up(&mut self, round: u32, volumes: [&VolumeId; 2]) -> Backup {
        let (mut backup, _active) = (Backup::default(), self.world.during(Feature::Snapshots));
        for (text, volume) in [IDLE, BUSY].into_iter().zip(volumes.map(Clone::clone)) {
            let (of_snapshot, of_restore) =
                (name(&format!("{text}-{round}")), name(&format!("{text}-restore-{round}")));
            let id = SnapshotId::for_name(&of_snapshot);
            backup.snapshots.push(id.clone());
            self.world.records().idle_snapshots.extend((text == IDLE).then(|| id.to_string()));
            let take = |replica: Arc<Replica>| async move {
                replica.create_snapshot(of_snapshot.to_string(), &volume, Some(RESERVED_PERCENT)).await
            };
            if self.succeeds(take).await && self.rng.per_mille(RESTORED_PER_MILLE) {
                backup.restores.push(VolumeId::for_name(&of_restore));
                self.create_for_backup(of_restore, Some(id)).await;
            }
        }
        backup
    }

    async fn delete_backup(&mut self, Backup { snapshots, restores }: Backup) {
        for id in restores {
            self.insist(|replica| {
                let id = id.clone();
                async move { replica.delete_volume(&id).await }
            })
            .await;
        }
        for id in snapshots {
            self.delete_snapshot(id).await;
        }
    }

    pub(crate) async fn delete_snapshot(&mut self, id: SnapshotId) {
        self.insist(|replica| {
            let id = id.clone();
            async move { replica.delete_snapshot(&id).await }
        })
        .await;
    }

    /// Repeats a call until it succeeds.
    pub(crate) async fn insist<F: Future<Output = Result<(), Status>> + Send + 'static>(
        &mut self,
        call: impl Fn(Arc<Replica>) -> F + Send + Sync,
    ) {
        while !self.succeeds(&call).await {
            self.pause().await;
        }
    }
}
