//! An operator who brings deleted volumes and snapshots back while the faults go on, and then deletes them again.

use std::collections::BTreeSet;
use std::sync::Arc;

use backend::snapshot_of_entry;
use proto::operator::v1::{PurgeRequest, TrashEntry, UndeleteRequest};
use state_machine::{CopySource, VolumeId};

use crate::clients::operator::{CHANGING_APPLIANCE, OPERATOR, deadline};
use crate::clients::vms::Client;
use crate::kubernetes::objects::PersistentVolume;
use crate::recorder::features::Feature;
use crate::recorder::situations::Situation;
use crate::replica::Replica;
use crate::runtime::sleep_ms;
use crate::world::in_process;

const PAUSE_MS: (u64, u64) = (1_000, 15_000);

impl Client {
    pub(crate) async fn undelete_volumes(mut self) {
        let mut unfinished = None;
        // Their undeletion has failed, but may have been completed.
        let mut doubtful = BTreeSet::new();
        loop {
            let goes_on = self.faults_active();
            sleep_ms(if goes_on { self.rng.between(PAUSE_MS.0, PAUSE_MS.1) } else { PAUSE_MS.1 }).await;
            let Some(mut entries) = self.list_trash().await else { continue };
            entries.retain(|entry| entry.kind != "replacing" && entry.early_removal.is_none());
            let half_done = entries.iter().find(|entry| entry.left_ms.is_none());
            let Some(entry) = half_done.or(self.rng.pick(&entries).filter(|_| goes_on)) else {
                if goes_on {
                    continue;
                }
                break;
            };
            unfinished.get_or_insert_with(|| self.world.during(Feature::Trash));
            let entry = entry.clone();
            let id = VolumeId::parse(&entry.id).expect("the ID is valid");
            if entry.kind == "snapshot" {
                let snapshot = snapshot_of_entry(&id);
                doubtful.insert(snapshot.clone());
                if self.succeeds(|replica| replica.undelete_snapshot(entry, id)).await {
                    self.pause().await;
                    doubtful.remove(&snapshot);
                    self.delete_snapshot(snapshot).await;
                    unfinished = None;
                }
            } else if self.succeeds(|replica| replica.undelete(entry, id.clone())).await {
                self.pause().await;
                self.insist(|replica| {
                    let id = id.clone();
                    async move { replica.delete_volume(&id).await }
                })
                .await;
                unfinished = None;
            }
        }
        for snapshot in doubtful {
            self.delete_snapshot(snapshot).await;
        }
    }

    /// `None` unless all appliances have answered. Leaves out the one that may be removed as soon as it has no volume.
    pub(crate) async fn list_trash(&mut self) -> Option<Vec<TrashEntry>> {
        let replica = self.any_replica()?;
        let mut reply =
            in_process(replica.process, async move { replica.core.service.list_trash(deadline()).await })
                .await?;
        reply.entries.retain(|entry| entry.appliance != CHANGING_APPLIANCE);
        reply.problems.is_empty().then_some(reply.entries)
    }
}

impl Replica {
    /// As [`Self::undelete`], for a snapshot.
    async fn undelete_snapshot(
        self: Arc<Self>,
        TrashEntry { appliance, id, .. }: TrashEntry,
        entry: VolumeId,
    ) -> Result<(), tonic::Status> {
        let (world, service) = (&self.world, &self.core.service);
        let on = world.appliances.iter().position(|one| one.name.as_str() == appliance).unwrap_or(0);
        let (expected, rollbacks) =
            (world.writes_in_trash(on, &entry), || world.records().history.rollbacks.len());
        let (asked, before) = (UndeleteRequest { appliance: appliance.clone(), id: id.clone() }, rollbacks());
        let back = service.undelete_snapshot(&asked, OPERATOR, deadline()).await?;
        let volume = VolumeId::parse(&back.volume_id).expect("the ID is valid");
        let found = world.appliances[on]
            .read(&CopySource { volume, snapshot: Some(snapshot_of_entry(&entry)) }, <[u64]>::to_vec);
        if rollbacks() == before && (found.is_none() || expected.is_some_and(|writes| Some(writes) != found))
        {
            world.records().add_violation("I24", format!("{} is back without its writes", back.snapshot_id));
        }
        world.count(Situation::SnapshotUndeleted);
        let _ = service
            .purge(&PurgeRequest { appliance, id, only_if_undeleted: true }, OPERATOR, deadline())
            .await;
        Ok(())
    }

    /// The steps of `kubectl rds undelete`. I24: the volume has the writes that its entry had.
    async fn undelete(
        self: Arc<Self>,
        TrashEntry { appliance, id, .. }: TrashEntry,
        volume: VolumeId,
    ) -> Result<(), tonic::Status> {
        let (world, service) = (&self.world, &self.core.service);
        let on = world.appliances.iter().position(|one| one.name.as_str() == appliance).unwrap_or(0);
        let (expected, rollbacks) =
            (world.writes_in_trash(on, &volume), || world.records().history.rollbacks.len());
        let (asked, before) = (UndeleteRequest { appliance: appliance.clone(), id: id.clone() }, rollbacks());
        let back = service.undelete(&asked, OPERATOR, deadline()).await?;
        let found = world.appliances[on].read_volume(&volume, <[u64]>::to_vec);
        if rollbacks() == before && (found.is_none() || expected.is_some_and(|writes| Some(writes) != found))
        {
            world.records().add_violation("I24", format!("{volume} is back without its writes"));
        }
        world.count(Situation::Undeleted);
        let (size_bytes, context) = (back.size_bytes, back.volume_attributes);
        world.objects().left_alone.remove(&volume);
        world
            .objects()
            .volumes
            .insert(volume, PersistentVolume { size_bytes, shared: true, is_read_only: false, context });
        // The volume is back, whether its entry goes or not.
        let _ = service
            .purge(&PurgeRequest { appliance, id, only_if_undeleted: true }, OPERATOR, deadline())
            .await;
        Ok(())
    }
}
