//! What each read-only restore has written. A measurement reads all extents, which must not happen in a turn.

use std::time::Duration;

use types::VolumeId;

use super::Index;
use crate::caller;
use crate::error::Result;
use crate::records::VolumeRecord;
use crate::store::Stored;
use crate::system::age_of;

/// A write changes a file's time when it begins, and its extents when it ends.
const SETTLING_TIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Measured {
    pub(crate) stored: Stored,
    pub(crate) own_bytes: u64,
    /// The result holds until the file is changed.
    is_settled: bool,
}

impl Index {
    /// What the restores have written, and revoking them would free.
    pub(crate) fn written_by_restores(&self) -> u64 {
        self.measurements.lock().values().map(|measured| measured.own_bytes).fold(0, u64::saturating_add)
    }

    pub(crate) fn forget_measurement(&self, volume: &VolumeId) {
        self.measurements.lock().remove(volume);
    }

    /// The records of the restores that are not expendable, as the index has them.
    pub(crate) fn kept_restores(&self) -> Vec<VolumeRecord> {
        let restores = self.entries().restores();
        let records = restores.iter().filter_map(|entry| Some(&entry.recorded.as_ref()?.record));
        records.filter(|record| record.kept_origin().is_some()).cloned().collect()
    }

    /// Call it without a turn. Leaves out what cannot be read: one damaged file must not protect the others.
    pub(crate) fn measure_restores(&self) -> Vec<(VolumeId, Measured)> {
        let mut restores = Vec::new();
        for restore in self.kept_restores().into_iter().take_while(|_| caller::check().is_ok()) {
            match self.measure_restore(&restore) {
                Ok(measured) => restores.extend(measured.map(|measured| (restore.volume, measured))),
                Err(error) => tracing::debug!(volume = %restore.volume, %error, "cannot measure a restore"),
            }
        }
        // One may have been deleted meanwhile.
        restores.retain(|(volume, _)| self.entries().volume(volume).is_some());
        *self.measurements.lock() = restores.iter().cloned().collect();
        restores
    }

    fn measure_restore(&self, restore: &VolumeRecord) -> Result<Option<Measured>> {
        let file = self.images.file_of(restore);
        let (Some(stored), Some(base)) = (self.store.find(&file)?, self.images.base_of(restore)?) else {
            return Ok(None);
        };
        let known = self.measurements.lock().get(&restore.volume).copied();
        if let Some(known) = known
            && known.is_settled
            && known.stored.id == stored.id
            && known.stored.modified_at == stored.modified_at
        {
            return Ok(Some(known));
        }
        let is_settled = stored.modified_at.and_then(age_of).is_some_and(|age| age >= SETTLING_TIME);
        Ok(Some(Measured { stored, own_bytes: self.store.own_bytes(&file, &base)?, is_settled }))
    }
}
