//! Where the images of volumes and snapshots are, and whether they match their records. It asks the files, and keeps nothing.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use appliance::ImageSource;
use types::{AppliancePath, CopySource, SnapshotId, VolumeId};

use crate::error::{PoolError, Result};
use crate::records::{Origin, Records, SnapshotRecord, VolumeRecord};
use crate::store::{Store, Stored};

#[derive(Debug, Clone)]
pub(crate) struct Images {
    records: Arc<Records>,
    store: Arc<dyn Store>,
}

impl Images {
    pub(super) fn new(records: Arc<Records>, store: Arc<dyn Store>) -> Self {
        Self { records, store }
    }

    pub(crate) fn file_of(&self, record: &VolumeRecord) -> PathBuf {
        self.store.device_path(&record.directory, &record.volume)
    }

    pub(crate) fn flaw_of(&self, directory: &AppliancePath) -> Result<Option<String>> {
        Ok(self.store.flaw_of(directory)?)
    }

    /// In doubt it is there.
    pub(super) fn has(&self, path: &Path) -> bool {
        !matches!(self.store.find(path), Ok(None))
    }

    /// `None` if the record is missing or damaged.
    pub(super) fn readable_record(&self, volume: &VolumeId) -> Result<Option<VolumeRecord>> {
        self.records.volume(volume).or_else(|error| if error.is_damage() { Ok(None) } else { Err(error) })
    }

    /// Fails if the volume's file was changed by hand so that it cannot have the volume's data.
    pub(super) fn intact_file(&self, record: &VolumeRecord) -> Result<Stored> {
        let file = self.file_of(record);
        let problem = match self.store.find(&file)? {
            None if self.is_revoked(record) => return Err(revoked(&record.volume)),
            None => match record.origin.as_ref().filter(|origin| origin.is_expendable) {
                Some(origin) => return Err(PoolError::GivenUp(origin.snapshot.clone())),
                None => "is missing".to_owned(),
            },
            Some(found) if !found.is_image => "is not a regular file".to_owned(),
            Some(found) if found.size_bytes < record.size_bytes => {
                format!("was truncated from {} to {} bytes", record.size_bytes, found.size_bytes)
            }
            Some(found) => return Ok(found),
        };
        Err(PoolError::Conflict(format!(
            "the file {} {problem}: stop its pod and then restore it from a backup, or delete the claim",
            file.display()
        )))
    }

    pub(super) fn path_of(&self, CopySource { volume, snapshot }: &CopySource) -> Result<PathBuf> {
        Ok(match snapshot {
            None => {
                let record = self
                    .records
                    .volume(volume)?
                    .ok_or_else(|| PoolError::Conflict(format!("it has no volume {volume}")))?;
                if self.is_revoked(&record) {
                    return Ok(self.records.base_file(volume));
                }
                self.intact_file(&record)?;
                self.file_of(&record)
            }
            Some(id) => {
                self.intact_member(id, volume)?;
                self.records.snapshot_file(id, volume)
            }
        })
    }

    pub(super) fn path_of_source(&self, source: &ImageSource) -> Result<PathBuf> {
        let id = match source {
            ImageSource::Live(image) => return self.path_of(image),
            ImageSource::Entry(id) => id,
        };
        let path = self.records.trash_file(id);
        if self.has(&self.records.replacement_file(id))
            || !self.store.find(&path)?.is_some_and(|found| found.is_image)
        {
            return Err(PoolError::Conflict(format!(
                "the trash has no data under {id}; `kubectl rds trash` shows what it has"
            )));
        }
        Ok(path)
    }

    /// Refuses while a replacement of the volume is prepared. The ledger knows that too, unless it was restored.
    pub(super) fn check_not_being_replaced(&self, record: &VolumeRecord) -> Result<()> {
        match &record.replacement {
            Some(id) if self.has(&self.records.replacement_file(id)) => Err(PoolError::Conflict(format!(
                "a rollback of {} is unfinished; repeat `kubectl rds rollback`, or keep the present data with \
                 `kubectl rds purge {id} --yes`",
                record.volume
            ))),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn intact_member(&self, id: &SnapshotId, volume: &VolumeId) -> Result<Origin> {
        let absent = || PoolError::Conflict(format!("it has no snapshot {id} of {volume}"));
        let record = self.records.snapshot(id)?.ok_or_else(absent)?;
        let member = record.members().find(|member| member.volume == *volume).ok_or_else(absent)?;
        self.check_member(&record, &member).map(|_| member)
    }

    pub(super) fn check_member(&self, record: &SnapshotRecord, member: &Origin) -> Result<Stored> {
        let path = self.records.snapshot_file(&record.id, &member.volume);
        let size_bytes = record.sizes.get(&member.volume).map(|size| size.bytes());
        if self.is_given_up(member) {
            return Err(PoolError::GivenUp(record.id.clone()));
        }
        if let Some(found) = self.store.find(&path)?
            && found.is_image
            && Some(found.size_bytes) == size_bytes
        {
            return Ok(found);
        }
        Err(PoolError::Conflict(format!(
            "the file {} is missing or was changed: restore it from a backup, or delete the snapshot",
            path.display()
        )))
    }

    /// Earlier releases have only removed the file.
    fn is_given_up(&self, member: &Origin) -> bool {
        member.is_expendable
            && (self.records.is_marked_lost(&member.snapshot)
                || !self.has(&self.records.snapshot_file(&member.snapshot, &member.volume)))
    }

    /// With its snapshot, or by itself.
    pub(super) fn is_restore_given_up(&self, record: &VolumeRecord) -> bool {
        let is_expendable = record.origin.as_ref().is_some_and(|origin| origin.is_expendable);
        (is_expendable && !self.has(&self.file_of(record))) || self.is_revoked(record)
    }

    fn is_revoked(&self, record: &VolumeRecord) -> bool {
        record.kept_origin().is_some()
            && !self.has(&self.file_of(record))
            && matches!(self.store.find(&self.records.base_file(&record.volume)), Ok(Some(_)))
    }

    /// `None` if an earlier release has deleted the snapshot, or if that is damaged.
    pub(super) fn base_of(&self, restore: &VolumeRecord) -> Result<Option<PathBuf>> {
        let own = self.records.base_file(&restore.volume);
        if self.store.find(&own)?.is_some() {
            return Ok(Some(own));
        }
        let is_intact = |origin: &&Origin| {
            self.intact_member(&origin.snapshot, &origin.volume).is_ok_and(|member| member == **origin)
        };
        let origin = restore.kept_origin().filter(is_intact);
        Ok(origin.map(|origin| self.records.snapshot_file(&origin.snapshot, &origin.volume)))
    }

    pub(super) fn remove_base(&self, volume: &VolumeId) -> Result<()> {
        let base = self.records.base_file(volume);
        if self.has(&base) { Ok(self.store.remove(&base)?) } else { Ok(()) }
    }
}

pub(super) fn lacks_record(volume: &VolumeId) -> PoolError {
    PoolError::Conflict(format!("the record of {volume} is missing or damaged"))
}

fn revoked(restore: &VolumeId) -> PoolError {
    PoolError::Conflict(format!(
        "the read-only restore {restore} was revoked, because it was written to and the pool had no space for that; its \
         snapshot's data is intact: restore the snapshot again, or clone this claim, and then delete the claim"
    ))
}
