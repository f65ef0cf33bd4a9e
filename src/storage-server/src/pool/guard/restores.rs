//! Read-only restores reserve nothing, but the target cannot refuse their writes: a file system replays its journal, and root on a
//! node can write anything. What a restore has written counts as promised. If the pool cannot promise that and runs short, the
//! restore is *revoked*: its exports fail, and its file is removed. Its base stays, so only those writes are lost.
//!
//! The restores of an expendable snapshot need none of this, as they are [given up](super::expendable) with it.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use appliance::SnapshotSpec;
use tokio::time::Instant;
use types::VolumeId;

use crate::error::{PoolError, Result};
use crate::pool::Shared;
use crate::pool::copies::MAX_STALL;
use crate::pool::exports::Exports;
use crate::pool::images::Images;
use crate::pool::index::{Index, Measured};
use crate::pool::space::Space;
use crate::pool::turns::{Scope, Turns};
use crate::pool::usage::{MAX_PAUSE, size};
use crate::records::{Origin, Records, VolumeRecord};
use crate::store::Store;

/// While the pool is short, the restores are measured after this time, or after this part of their allowance was written.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);
const REVIEWS_PER_ALLOWANCE: u64 = 4;
/// The process of an earlier release may still delete snapshots, and keeps no bases.
const BASES_INTERVAL: Duration = Duration::from_secs(600);

/// What the guard of the restores remembers between two looks.
#[derive(Debug, Default)]
pub(crate) struct Reviews {
    /// The time of a review that found nothing, and the most free space since.
    last: Option<(Instant, u64)>,
    measured_at: Option<Instant>,
    bases_at: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct Restores {
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    turns: Arc<Turns>,
    index: Arc<Index>,
    space: Arc<Space>,
    exports: Arc<Exports>,
}

impl Restores {
    pub(in crate::pool) fn new(
        shared: &Shared,
        index: Arc<Index>,
        space: Arc<Space>,
        exports: Arc<Exports>,
    ) -> Self {
        let Shared { records, store, images, turns, .. } = shared.clone();
        Self { records, store, images, turns, index, space, exports }
    }

    /// Looks at the file system once, and revokes a restore if that is needed. Returns the pause until the next look.
    pub(crate) fn guard(&self, reviews: &mut Reviews, now: Instant) -> Result<Duration> {
        // The operator may have unmounted the pool.
        if self.exports.is_stopped() || !self.index.entries().has_restores() {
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
            self.index.measure_restores();
        }
        let usage = self.space.usage()?;
        let last = &mut reviews.last;
        let left_bytes = usage.writable_bytes;
        let step_bytes = usage.allowance_bytes() / REVIEWS_PER_ALLOWANCE;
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
    pub(crate) fn revoke_if_overdrawn(&self) -> Result<Option<VolumeId>> {
        self.index.update()?;
        let mut restores = self.index.measure_restores();
        let own_bytes = restores.iter().map(|(_, measured)| measured.own_bytes).fold(0, u64::saturating_add);
        if own_bytes <= self.store.usage()?.allowance_bytes() {
            return Ok(None);
        }
        let _turn = self.turns.take(Scope::DATA.and(Scope::EXPORTS))?;
        if self.exports.is_stopped() || !self.space.account()?.is_overdrawn_by_restores() {
            return Ok(None);
        }
        restores.sort_by_key(|(_, measured)| Reverse(measured.own_bytes));
        // One that cannot be revoked must not protect the others, unless they are not the cause.
        let mut result = Ok(None);
        let allowance_bytes = self.store.usage()?.allowance_bytes();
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
        let Some(restore) =
            self.images.readable_record(volume)?.filter(|found| found.kept_origin().is_some())
        else {
            return Ok(false);
        };
        let file = self.images.file_of(&restore);
        if self.store.find(&file)?.is_none_or(|found| found.id != measured.stored.id) {
            return Ok(false);
        }
        let _changing = self.index.changing([volume.into()]);
        self.keep_base(&restore)?;
        self.exports.fail_all(&restore)?;
        self.store.remove(&file)?;
        self.index.forget_measurement(volume);
        let written = size(measured.own_bytes);
        tracing::error!(%volume, written, "revoked a read-only restore, because the pool has no space for its writes");
        Ok(true)
    }

    /// Gives the base a name that lasts as long as the restore.
    fn keep_base(&self, restore: &VolumeRecord) -> Result<()> {
        let missing =
            || PoolError::Conflict(format!("the snapshot of {} is missing or damaged", restore.volume));
        let base = self.images.base_of(restore)?.ok_or_else(missing)?;
        self.records.with_room(|| {
            Result::<()>::Ok(self.store.link(&base, &self.records.new_base_file(&restore.volume)?)?)
        })
    }

    /// Before a snapshot is deleted. A failure must not prevent that, and [`Restores::copy_missing_bases`] makes up for it.
    pub(crate) fn keep_bases_of(&self, snapshot: &SnapshotSpec) -> Result<()> {
        let is_deleted = |origin: &Origin| {
            origin.snapshot == snapshot.id.whole() && snapshot.volumes.contains(&origin.volume)
        };
        for restore in self
            .index
            .restores_of(&snapshot.id.whole())?
            .iter()
            .filter(|one| one.kept_origin().is_some_and(is_deleted))
        {
            if let Err(error) = self.keep_base(restore) {
                tracing::warn!(volume = %restore.volume, %error, "cannot keep the base of a read-only restore");
            }
        }
        Ok(())
    }

    /// Gives each restore without a base one with its present data.
    pub(crate) fn copy_missing_bases(&self) -> Result<()> {
        self.index.update()?;
        let restores = self.index.kept_restores().into_iter();
        // One that fails must not keep the others from theirs.
        Vec::from_iter(restores.map(|restore| self.copy_base_if_missing(&restore))).into_iter().collect()
    }

    fn copy_base_if_missing(&self, restore: &VolumeRecord) -> Result<()> {
        let file = self.images.file_of(restore);
        if self.images.base_of(restore)?.is_some() || !self.images.has(&file) {
            return Ok(());
        }
        let copy = self.store.begin_copy(&file)?;
        // A long capture only delays the restore's readers, and happens once.
        copy.prepare(MAX_STALL, false, &|| Ok(()))?;
        copy.turn()?.capture()?;
        copy.sync()?;
        let _turn = self.turns.take(Scope::DATA.with(&restore.volume))?;
        let _changing = self.index.changing([(&restore.volume).into()]);
        let is_same = self.store.find(&file)?.map(|found| found.id) == Some(copy.source()?.id);
        if is_same && self.images.base_of(restore)?.is_none() {
            copy.persist(&self.records.new_base_file(&restore.volume)?)?;
        }
        Ok(())
    }
}
