//! Read-only restores reserve nothing, but the target cannot refuse their writes: a file system replays its journal, and root on a
//! node can write anything. What a restore has written counts as promised. If the pool cannot promise that and runs short, the
//! restore is *revoked*: its exports fail, and its file is removed. Its base stays, so only those writes are lost.
//!
//! The restores of an expendable snapshot need none of this, as they are [given up](super::expendable) with it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use appliance::SnapshotSpec;
use parking_lot::{Mutex, MutexGuard};
use state_machine::VolumeId;
use tokio::time::Instant;

use super::Pool;
use super::copies::MAX_STALL;
use super::guard::MAX_PAUSE;
use super::space::size;
use super::turns::Scope;
use crate::caller;
use crate::error::{PoolError, Result};
use crate::platform::age_of;
use crate::records::{BALLAST_BYTES, Origin, VolumeRecord};
use crate::store::{Stored, Usage};

/// A write changes a file's time when it begins, and its extents when it ends.
const SETTLING_TIME: Duration = Duration::from_secs(60);
/// While the pool is short, the restores are measured after this time, or after this part of their allowance was written.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);
const REVIEWS_PER_ALLOWANCE: u64 = 4;
/// The process of an earlier release may still delete snapshots, and keeps no bases.
const BASES_INTERVAL: Duration = Duration::from_secs(600);

/// The last measurement of each restore. It reads all extents, which must not happen in a turn.
#[derive(Debug, Default)]
pub(super) struct Measurements(Mutex<BTreeMap<VolumeId, Measured>>);

#[derive(Debug, Clone, Copy)]
pub(super) struct Measured {
    stored: Stored,
    own_bytes: u64,
    /// The result holds until the file is changed.
    is_settled: bool,
}

impl Measurements {
    fn all(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Measured>> {
        self.0.lock()
    }

    /// What the restores have written, and revoking them would free.
    pub(super) fn own_bytes(&self) -> u64 {
        self.all().values().map(|measured| measured.own_bytes).fold(0, u64::saturating_add)
    }

    pub(super) fn forget(&self, volume: &VolumeId) {
        self.all().remove(volume);
    }

    fn of(&self, volume: &VolumeId, stored: Stored) -> Option<Measured> {
        self.all().get(volume).copied().filter(|known| known.stored.id == stored.id)
    }
}

/// What the guard of the restores remembers between two looks.
#[derive(Debug, Default)]
pub(super) struct Reviews {
    /// The time of a review that found nothing, and the most free space since.
    last: Option<(Instant, u64)>,
    measured_at: Option<Instant>,
    bases_at: Option<Instant>,
}

impl Usage {
    /// What all restores together may write in a pool that has promised everything. It comes out of the reserve, as the ballast does.
    pub(super) fn allowance_bytes(self) -> u64 {
        self.reserve_bytes().saturating_sub(BALLAST_BYTES) / 2
    }
}

pub(super) fn revoked(restore: &VolumeId) -> PoolError {
    PoolError::Conflict(format!(
        "the read-only restore {restore} was revoked, because it was written to and the pool had no space for that; its \
         snapshot's data is intact: restore the snapshot again, or clone this claim, and then delete the claim"
    ))
}

/// `None` for other volumes, and for expendable restores.
fn kept_origin(record: &VolumeRecord) -> Option<&Origin> {
    record.origin.as_ref().filter(|origin| !origin.is_expendable)
}

impl Pool {
    /// Looks at the file system once, and revokes a restore if that is needed. Returns the pause until the next look.
    pub(super) fn guard_restores(&self, reviews: &mut Reviews, now: Instant) -> Result<Duration> {
        // The operator may have unmounted the pool.
        if self.is_stopped() || !self.index().has_restores() {
            return Ok(MAX_PAUSE);
        }
        let is_due = |last: &mut Option<Instant>, interval| {
            last.take_if(|at| now - *at >= interval);
            last.is_none() && last.replace(now).is_none()
        };
        if is_due(&mut reviews.bases_at, BASES_INTERVAL) {
            self.copy_missing_bases()?;
        }
        if is_due(&mut reviews.measured_at, REVIEW_INTERVAL) {
            self.measure_restores();
        }
        let (usage, last) = (self.usage()?, &mut reviews.last);
        let (left_bytes, step_bytes) =
            (usage.writable_bytes, usage.allowance_bytes() / REVIEWS_PER_ALLOWANCE);
        *last = last
            .map(|(at, most_bytes)| (at, most_bytes.max(left_bytes)))
            .filter(|(at, most_bytes)| now - *at < REVIEW_INTERVAL && most_bytes - left_bytes < step_bytes);
        if last.is_none() && usage.spare_bytes().is_none() && self.revoke_if_overdrawn()?.is_none() {
            *last = Some((now, left_bytes));
        }
        Ok(usage.pause())
    }

    /// Revokes the restore that has written most, and returns it, if all of this holds: the file system has less than its margin,
    /// the restores have written more than their allowance, and the pool's promises exceed its space by more than that.
    pub fn revoke_if_overdrawn(&self) -> Result<Option<VolumeId>> {
        self.update_index()?;
        let mut restores = self.measure_restores();
        let own_bytes = restores.iter().map(|(_, measured)| measured.own_bytes).fold(0, u64::saturating_add);
        if own_bytes <= self.store.usage()?.allowance_bytes() {
            return Ok(None);
        }
        let _turn = self.turn(Scope::DATA.and(Scope::EXPORTS))?;
        if self.is_stopped() || !self.space()?.is_overdrawn_by_restores() {
            return Ok(None);
        }
        restores.sort_by_key(|(_, measured)| Reverse(measured.own_bytes));
        // One that cannot be revoked must not protect the others, unless they are not the cause.
        let (mut result, allowance_bytes) = (Ok(None), self.store.usage()?.allowance_bytes());
        let mut rest_bytes = own_bytes;
        for (volume, measured) in restores {
            result = self.revoke(&volume, measured).map(|is_revoked| is_revoked.then_some(volume));
            rest_bytes = rest_bytes.saturating_sub(measured.own_bytes);
            if result.is_ok() || rest_bytes <= allowance_bytes {
                break;
            }
        }
        result
    }

    /// Returns false if the volume is no longer the restore that was measured.
    fn revoke(&self, volume: &VolumeId, measured: Measured) -> Result<bool> {
        let Some(restore) = self.readable_record(volume)?.filter(|found| kept_origin(found).is_some()) else {
            return Ok(false);
        };
        let file = self.file_of(&restore);
        if self.store.find(&file)?.is_none_or(|found| found.id != measured.stored.id) {
            return Ok(false);
        }
        let _changing = self.changing([volume.into()]);
        self.keep_base(&restore)?;
        self.fail_exports(&restore)?;
        self.store.remove(&file)?;
        self.restores.forget(volume);
        let written = size(measured.own_bytes);
        tracing::error!(%volume, written, "revoked a read-only restore, because the pool has no space for its writes");
        Ok(true)
    }

    pub(super) fn is_revoked(&self, record: &VolumeRecord) -> bool {
        kept_origin(record).is_some()
            && !self.has_image(&self.file_of(record))
            && matches!(self.store.find(&self.records.base_file(&record.volume)), Ok(Some(_)))
    }

    /// The records of the restores that are not expendable, as the index has them.
    fn kept_restores(&self) -> Vec<VolumeRecord> {
        let restores = self.index().restores();
        let records = restores.iter().filter_map(|entry| Some(&entry.recorded.as_ref()?.record));
        records.filter(|record| kept_origin(record).is_some()).cloned().collect()
    }

    /// Call it without a turn. Leaves out what cannot be read: one damaged file must not protect the others.
    pub(super) fn measure_restores(&self) -> Vec<(VolumeId, Measured)> {
        let mut restores = Vec::new();
        for restore in self.kept_restores().into_iter().take_while(|_| caller::check().is_ok()) {
            match self.measure_restore(&restore) {
                Ok(measured) => restores.extend(measured.map(|measured| (restore.volume, measured))),
                Err(error) => tracing::debug!(volume = %restore.volume, %error, "cannot measure a restore"),
            }
        }
        // One may have been deleted meanwhile.
        restores.retain(|(volume, _)| self.index().volume(volume).is_some());
        *self.restores.all() = restores.iter().cloned().collect();
        restores
    }

    fn measure_restore(&self, restore: &VolumeRecord) -> Result<Option<Measured>> {
        let file = self.file_of(restore);
        let (Some(stored), Some(base)) = (self.store.find(&file)?, self.base_of(restore)?) else {
            return Ok(None);
        };
        let holds = |known: &Measured| known.is_settled && known.stored.modified_at == stored.modified_at;
        if let Some(known) = self.restores.of(&restore.volume, stored).filter(holds) {
            return Ok(Some(known));
        }
        let is_settled = stored.modified_at.and_then(age_of).is_some_and(|age| age >= SETTLING_TIME);
        Ok(Some(Measured { stored, own_bytes: self.store.own_bytes(&file, &base)?, is_settled }))
    }

    /// `None` if an earlier release has deleted the snapshot, or if that is damaged.
    fn base_of(&self, restore: &VolumeRecord) -> Result<Option<PathBuf>> {
        let own = self.records.base_file(&restore.volume);
        if self.store.find(&own)?.is_some() {
            return Ok(Some(own));
        }
        let is_intact = |origin: &&Origin| {
            self.intact_member(&origin.snapshot, &origin.volume).is_ok_and(|member| member == **origin)
        };
        let origin = kept_origin(restore).filter(is_intact);
        Ok(origin.map(|origin| self.records.snapshot_file(&origin.snapshot, &origin.volume)))
    }

    /// Gives the base a name that lasts as long as the restore.
    fn keep_base(&self, restore: &VolumeRecord) -> Result<()> {
        let missing =
            || PoolError::Conflict(format!("the snapshot of {} is missing or damaged", restore.volume));
        let base = self.base_of(restore)?.ok_or_else(missing)?;
        self.records.with_room(|| {
            Result::<()>::Ok(self.store.link(&base, &self.records.new_base_file(&restore.volume)?)?)
        })
    }

    /// Before a snapshot is deleted. A failure must not prevent that, and [`Pool::copy_missing_bases`] makes up for it.
    pub(super) fn keep_bases_of(&self, snapshot: &SnapshotSpec) -> Result<()> {
        let is_deleted = |origin: &Origin| {
            origin.snapshot == snapshot.id.whole() && snapshot.volumes.contains(&origin.volume)
        };
        for restore in self
            .restores_of(&snapshot.id.whole())?
            .iter()
            .filter(|one| kept_origin(one).is_some_and(is_deleted))
        {
            if let Err(error) = self.keep_base(restore) {
                tracing::warn!(volume = %restore.volume, %error, "cannot keep the base of a read-only restore");
            }
        }
        Ok(())
    }

    /// Gives each restore without a base one with its present data.
    pub fn copy_missing_bases(&self) -> Result<()> {
        self.update_index()?;
        let restores = self.kept_restores().into_iter();
        // One that fails must not keep the others from theirs.
        Vec::from_iter(restores.map(|restore| self.copy_base_if_missing(&restore))).into_iter().collect()
    }

    fn copy_base_if_missing(&self, restore: &VolumeRecord) -> Result<()> {
        let file = self.file_of(restore);
        if self.base_of(restore)?.is_some() || !self.has_image(&file) {
            return Ok(());
        }
        let copy = self.store.begin_copy(&file)?;
        // A long capture only delays the restore's readers, and happens once.
        copy.prepare(MAX_STALL, false, &|| Ok(()))?;
        copy.turn()?.capture()?;
        copy.sync()?;
        let _turn = self.turn(Scope::DATA.with(&restore.volume))?;
        let _changing = self.changing([(&restore.volume).into()]);
        let is_same = self.store.find(&file)?.map(|found| found.id) == Some(copy.source()?.id);
        if is_same && self.base_of(restore)?.is_none() {
            copy.persist(&self.records.new_base_file(&restore.volume)?)?;
        }
        Ok(())
    }

    pub(super) fn remove_base(&self, volume: &VolumeId) -> Result<()> {
        let base = self.records.base_file(volume);
        if self.has_image(&base) { Ok(self.store.remove(&base)?) } else { Ok(()) }
    }
}
