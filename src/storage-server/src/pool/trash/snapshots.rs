//! The way of a snapshot's members into the trash, and back. An image gets its new name before it loses the old one.

use appliance::{BackendError, Keeping, snapshot_of_entry};
use types::{AppliancePath, ByteSize, SnapshotId, VolumeId};

use super::{Loss, Trash, cannot_be_kept, gone, new_record};
use crate::caller;
use crate::error::{PoolError, Result};
use crate::pool::index::Place;
use crate::pool::turns::Key;
use crate::records::{Kind, Origin, Records, SnapshotRecord, TrashRecord};

/// In the record of a snapshot, which is in no `volumePath`.
const NO_DIRECTORY: &str = "/snapshots";

impl Trash {
    /// Gives each of these members an entry, unless it is expendable or damaged. The caller removes them afterwards.
    pub(crate) fn take_in_members(
        &self,
        snapshot: &SnapshotId,
        members: &[VolumeId],
        keeping: &Keeping,
    ) -> Result<Vec<Loss>> {
        let mut losses = Vec::new();
        if keeping.seconds == Some(0) {
            return Ok(losses);
        }
        for volume in members {
            match self.images.intact_member(snapshot, volume) {
                Ok(member) if !member.is_expendable => losses.extend(self.take_in_member(&member, keeping)?),
                Ok(_) | Err(PoolError::Conflict(_) | PoolError::GivenUp(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(losses)
    }

    fn take_in_member(&self, member: &Origin, keeping: &Keeping) -> Result<Option<Loss>> {
        let id = Records::trash_id_of(member)?;
        let sizes = self.records.snapshot(&member.snapshot)?.map(|record| record.sizes).unwrap_or_default();
        let position = sizes.keys().position(|volume| *volume == member.volume).unwrap_or(0);
        let snapshot = member.snapshot.member(position);
        let directory = AppliancePath::parse(NO_DIRECTORY).map_err(std::io::Error::other)?;
        let record = TrashRecord {
            kind: Kind::Snapshot { id: snapshot.clone(), taken_at_ms: member.taken_at_ms },
            created_at_ms: Some(member.taken_at_ms),
            ..new_record(&member.volume, &directory, keeping)
        };
        let image = self.records.snapshot_file(&member.snapshot, &member.volume);
        let _changing = self.index.changing([Key::Trash(id.clone())]);
        let linked = self.records.with_room(|| {
            self.records.store_trashed(&id, &record)?;
            Result::<()>::Ok(self.store.link(&image, &self.records.trash_file(&id))?)
        });
        match linked {
            Ok(()) => {
                tracing::info!(%snapshot, entry = %id, "moved a snapshot into the trash");
                Ok(None)
            }
            Err(error) if cannot_be_kept(&error) => {
                self.count_early_removal();
                tracing::warn!(%snapshot, %error, "cannot keep a deleted snapshot in the trash");
                Ok(Some(Loss::new(id, record, self.store.follow(&image), &error)))
            }
            Err(error) => Err(error.during("cannot move the snapshot into the trash")),
        }
    }

    /// Makes an entry a single snapshot. Its record stays until [`Trash::purge`], so that this can be repeated. It needs no room.
    ///
    /// The caller has the turn for the pool's data and that snapshot.
    pub(crate) fn undelete_snapshot(&self, id: &VolumeId) -> Result<(), BackendError> {
        let snapshot = snapshot_of_entry(id);
        let _no_removal = caller::lock(&self.leaving)?;
        let _changing = self.index.changing([(&snapshot).into(), Key::Trash(id.clone())]);
        let entry = self.index.read_trashed(id)?.ok_or_else(|| gone(id))?;
        let Some(TrashRecord { kind: Kind::Snapshot { taken_at_ms, .. }, volume, .. }) = entry.record else {
            return Err(BackendError::rejected(format!("{id} was not a snapshot")));
        };
        let file = self.records.trash_file(id);
        match entry.place {
            Place::Trash(image) if self.records.snapshot(&snapshot)?.is_none() => {
                let size = ByteSize::try_from(image.size_bytes)
                    .map_err(|error| BackendError::conflict(format!("the size of {id} {error}")))?;
                let record = SnapshotRecord {
                    id: snapshot.clone(),
                    taken_at_ms,
                    sizes: [(volume.clone(), size)].into(),
                    data_bytes: [(volume.clone(), image.data_bytes())].into(),
                    reserved_percent: None,
                };
                self.records.store_snapshot(&record, |_, path| self.store.link(&file, path))?;
                tracing::info!(%snapshot, "took a snapshot out of the trash");
            }
            Place::Trash(_) | Place::Back(_) => self.records.sync_snapshots()?,
            Place::Unknown(error) => return Err(BackendError::unavailable(error)),
            Place::Prepared { .. } | Place::Nowhere => return Err(gone(id).into()),
        }
        self.images.intact_member(&snapshot, &volume)?;
        Ok(self.store.remove(&file)?)
    }
}
