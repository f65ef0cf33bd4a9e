//! Read-only restores reserve nothing, but the target cannot refuse their writes: a file system replays its journal, and root on a
//! node can write anything. What a restore has written counts as promised. If the pool cannot promise that and runs short, the
//! restore is *revoked*: its exports fail, and its file is removed. Its base stays, so only those writes are lost.
//!
//! The restores of an expendable snapshot need none of this, as they are [given up](super::expendable) with it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use appliance::SnapshotSpec;
use state_machine::VolumeId;

use super::Pool;
use super::copies::MAX_STALL;
use super::expendable::MAX_PAUSE;
use super::space::size;
use crate::nvmet::conflict;
use crate::records::{BALLAST_BYTES, Origin, VolumeRecord};
use crate::store::{Stored, Survey, Usage};

/// A write changes a file's time when it begins, and its extents when it ends.
const SETTLING_TIME: Duration = Duration::from_secs(60);
/// While the pool is short, the restores are measured after this time, or after this part of their allowance was written.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);
const REVIEWS_PER_ALLOWANCE: u64 = 4;
/// The process of an earlier release may still delete snapshots, and keeps no bases.
const BASES_INTERVAL: Duration = Duration::from_secs(600);

/// The last measurement of each restore. It reads all extents, which must not happen under the pool's lock.
#[derive(Debug, Default)]
pub(super) struct Measurements(Mutex<BTreeMap<VolumeId, Measured>>);

#[derive(Debug, Clone, Copy)]
struct Measured {
    stored: Stored,
    own_bytes: u64,
    /// The result holds until the file is changed.
    is_settled: bool,
}

impl Measurements {
    fn all(&self) -> MutexGuard<'_, BTreeMap<VolumeId, Measured>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of(&self, volume: &VolumeId, stored: Stored) -> Option<Measured> {
        self.all().get(volume).copied().filter(|known| known.stored.id == stored.id)
    }
}

/// What restores add to the pool's promises.
#[derive(Debug, Default)]
pub(super) struct RestoreSpace {
    /// Their snapshots, whose reservations stay.
    pub(super) origins: Vec<Origin>,
    /// What they have written, and revoking them would free.
    pub(super) own_bytes: u64,
    /// What their bases have beyond those reservations.
    pub(super) base_bytes: u64,
}

impl Usage {
    /// What all restores together may write in a pool that has promised everything. It comes out of the reserve, as the ballast does.
    pub(super) fn allowance_bytes(self) -> u64 {
        self.reserve_bytes().saturating_sub(BALLAST_BYTES) / 2
    }
}

pub(super) fn revoked(restore: &VolumeId) -> io::Error {
    conflict(format!(
        "the read-only restore {restore} was revoked, because it was written to and the pool had no space for that; its \
         snapshot's data is intact: restore the snapshot again, or clone this claim, and then delete the claim"
    ))
}

/// `None` for other volumes, and for expendable restores.
fn kept_origin(record: &VolumeRecord) -> Option<&Origin> {
    record.origin.as_ref().filter(|origin| !origin.is_expendable)
}

impl Pool {
    /// Revokes restores whenever that is needed, for as long as the process runs. Several processes may do this at once.
    pub(super) fn guard_restores(&self) -> ! {
        let (mut last_review, mut last_bases, mut last_failure) = (None, None::<Instant>, String::new());
        loop {
            let mut once = || {
                // The operator may have unmounted the pool.
                if self.witness.is_stopped() {
                    return Ok(MAX_PAUSE);
                }
                if last_bases.is_none_or(|at| at.elapsed() >= BASES_INTERVAL) {
                    last_bases = Some(Instant::now());
                    self.copy_missing_bases()?;
                }
                self.review_if_due(&mut last_review)
            };
            let pause = once().unwrap_or_else(|error| {
                if error.to_string() != last_failure {
                    tracing::error!(%error, "cannot bound the writes to read-only restores");
                    last_failure = error.to_string();
                }
                MAX_PAUSE
            });
            thread::sleep(pause);
        }
    }

    /// Returns the pause. `last` has the time of a review that found nothing, and the most free space since.
    fn review_if_due(&self, last: &mut Option<(Instant, u64)>) -> io::Result<Duration> {
        let usage = self.store.usage()?;
        let (left_bytes, step_bytes) =
            (usage.writable_bytes, usage.allowance_bytes() / REVIEWS_PER_ALLOWANCE);
        *last = last.map(|(at, most_bytes)| (at, most_bytes.max(left_bytes))).filter(|(at, most_bytes)| {
            at.elapsed() < REVIEW_INTERVAL && most_bytes - left_bytes < step_bytes
        });
        if last.is_none() && usage.spare_bytes().is_none() && self.revoke_if_overdrawn()?.is_none() {
            *last = Some((Instant::now(), left_bytes));
        }
        Ok(usage.pause())
    }

    /// Revokes the restore that has written most, and returns it, if all of this holds: the file system has less than its margin,
    /// the restores have written more than their allowance, and the pool's promises exceed its space by more than that.
    pub fn revoke_if_overdrawn(&self) -> io::Result<Option<VolumeId>> {
        let mut restores = self.measure_restores()?;
        let own_bytes = restores.iter().map(|(_, measured)| measured.own_bytes).fold(0, u64::saturating_add);
        if own_bytes <= self.store.usage()?.allowance_bytes() {
            return Ok(None);
        }
        let _lock = self.records.lock()?;
        if self.witness.is_stopped() || !self.measure()?.is_overdrawn_by_restores() {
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
    fn revoke(&self, volume: &VolumeId, measured: Measured) -> io::Result<bool> {
        let Some(restore) = self.readable_record(volume)?.filter(|found| kept_origin(found).is_some()) else {
            return Ok(false);
        };
        let file = self.file_of(&restore);
        if self.store.find(&file)?.is_none_or(|found| found.id != measured.stored.id) {
            return Ok(false);
        }
        self.keep_base(&restore)?;
        self.fail_exports(&restore)?;
        self.store.remove(&file)?;
        let written = size(measured.own_bytes);
        tracing::error!(%volume, written, "revoked a read-only restore, because the pool has no space for its writes");
        Ok(true)
    }

    pub(super) fn is_revoked(&self, record: &VolumeRecord) -> bool {
        kept_origin(record).is_some()
            && !self.has_image(&self.file_of(record))
            && matches!(self.store.find(&self.records.base_file(&record.volume)), Ok(Some(_)))
    }

    /// Call it without the lock. Leaves out what cannot be read: one damaged file must not protect the others.
    fn measure_restores(&self) -> io::Result<Vec<(VolumeId, Measured)>> {
        let mut restores = Vec::new();
        for restore in self.records.volumes()?.into_iter().filter(|found| kept_origin(found).is_some()) {
            match self.measure_restore(&restore) {
                Ok(measured) => restores.extend(measured.map(|measured| (restore.volume, measured))),
                Err(error) => tracing::debug!(volume = %restore.volume, %error, "cannot measure a restore"),
            }
        }
        *self.restores.all() = restores.iter().cloned().collect();
        Ok(restores)
    }

    /// Brings [`Pool::space_of_restores`] up to date. Call it without the lock.
    pub(super) fn refresh_restores(&self) -> io::Result<()> {
        self.measure_restores().map(drop)
    }

    fn measure_restore(&self, restore: &VolumeRecord) -> io::Result<Option<Measured>> {
        let file = self.file_of(restore);
        let (Some(stored), Some(base)) = (self.store.find(&file)?, self.base_of(restore)?) else {
            return Ok(None);
        };
        let holds = |known: &Measured| known.is_settled && known.stored.modified_at == stored.modified_at;
        if let Some(known) = self.restores.of(&restore.volume, stored).filter(holds) {
            return Ok(Some(known));
        }
        let is_settled =
            stored.modified_at.is_some_and(|at| at.elapsed().is_ok_and(|age| age >= SETTLING_TIME));
        Ok(Some(Measured { stored, own_bytes: self.store.own_bytes(&file, &base)?, is_settled }))
    }

    pub(super) fn space_of_restores(&self, survey: &Survey) -> io::Result<RestoreSpace> {
        let mut space = RestoreSpace::default();
        for image in &survey.recorded {
            space.origins.extend(image.origin.clone());
            let measured = self.restores.of(&image.volume, image.stored).filter(|_| image.origin.is_some());
            space.own_bytes = space.own_bytes.saturating_add(measured.map_or(0, |known| known.own_bytes));
        }
        for volume in self.records.volumes_with_base_file()? {
            let origin = self.records.volume(&volume).ok().flatten().and_then(|record| record.origin);
            let base = self.store.find(&self.records.base_file(&volume)).ok().flatten();
            let reserved_bytes = origin.as_ref().map_or(0, |origin| origin.reserved_bytes);
            let more_bytes = base.map_or(0, Stored::data_bytes).saturating_sub(reserved_bytes);
            space.base_bytes = space.base_bytes.saturating_add(more_bytes);
            space.origins.extend(origin);
        }
        Ok(space)
    }

    /// `None` if an earlier release has deleted the snapshot, or if that is damaged.
    fn base_of(&self, restore: &VolumeRecord) -> io::Result<Option<PathBuf>> {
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
    fn keep_base(&self, restore: &VolumeRecord) -> io::Result<()> {
        let missing = || conflict(format!("the snapshot of {} is missing or damaged", restore.volume));
        let base = self.base_of(restore)?.ok_or_else(missing)?;
        self.records.with_room(|| self.store.link(&base, &self.records.new_base_file(&restore.volume)?))
    }

    /// Before a snapshot is deleted. A failure must not prevent that, and [`Pool::copy_missing_bases`] makes up for it.
    pub(super) fn keep_bases_of(&self, snapshot: &SnapshotSpec) -> io::Result<()> {
        let is_deleted = |origin: &Origin| {
            origin.snapshot == snapshot.id.whole() && snapshot.volumes.contains(&origin.volume)
        };
        for restore in self.records.volumes()?.iter().filter(|one| kept_origin(one).is_some_and(is_deleted)) {
            if let Err(error) = self.keep_base(restore) {
                tracing::warn!(volume = %restore.volume, %error, "cannot keep the base of a read-only restore");
            }
        }
        Ok(())
    }

    /// Gives each restore without a base one with its present data.
    pub fn copy_missing_bases(&self) -> io::Result<()> {
        let restores = self.records.volumes()?.into_iter().filter(|found| kept_origin(found).is_some());
        // One that fails must not keep the others from theirs.
        Vec::from_iter(restores.map(|restore| self.copy_base_if_missing(&restore))).into_iter().collect()
    }

    fn copy_base_if_missing(&self, restore: &VolumeRecord) -> io::Result<()> {
        let file = self.file_of(restore);
        if self.base_of(restore)?.is_some() || !self.has_image(&file) {
            return Ok(());
        }
        let copy = self.store.begin_copy(&file)?;
        // A long capture only delays the restore's readers, and happens once.
        copy.prepare(MAX_STALL)?;
        copy.turn()?.capture()?;
        copy.sync()?;
        let _lock = self.records.lock()?;
        let is_same = self.store.find(&file)?.map(|found| found.id) == Some(copy.source()?.id);
        if is_same && self.base_of(restore)?.is_none() {
            copy.persist(&self.records.new_base_file(&restore.volume)?)?;
        }
        Ok(())
    }

    pub(super) fn remove_base(&self, volume: &VolumeId) -> io::Result<()> {
        let base = self.records.base_file(volume);
        if self.has_image(&base) { self.store.remove(&base) } else { Ok(()) }
    }
}
