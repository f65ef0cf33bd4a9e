//! Snapshots and clones. The data is copied without a turn, to files without names; a change only names them. So an
//! interrupted copy leaves nothing, and a snapshot or volume that exists is whole.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use appliance::{BackendError, BlockPage, BlockQuery, DiskSpec, ExportId, SnapshotSpec, StoredSnapshot};
use parking_lot::MutexGuard;
use state_machine::{ByteSize, CopySource, FsType, SnapshotContent, SnapshotId, VolumeId};

use super::index::SnapshotEntry;
use super::turns::Scope;
use super::{Change, Pool};
use crate::caller;
use crate::error::{PoolError, Result};
use crate::platform::Hold;
use crate::records::{Origin, SnapshotRecord, snapshot_path};
use crate::store::{ImageCopy, Turn, Usage};

/// The longest estimated time for which a copy may hold back an attached volume's writes. Guests commonly give up on a command
/// after 30 s.
pub(super) const MAX_STALL: Duration = Duration::from_secs(10);

/// The magic numbers of the file systems, with their offsets in a volume. XFS is first: its metadata may look like the other.
const MAGIC_NUMBERS: [(FsType, usize, &[u8]); 2] =
    [(FsType::Xfs, 0, b"XFSB"), (FsType::Ext4, 1080, &[0x53, 0xef])];
const MAGIC_BYTES: usize = 2048;

type Copies = BTreeMap<VolumeId, Box<dyn ImageCopy>>;

/// What a copy is for, which decides the space that it needs.
#[derive(Debug, Clone, Copy)]
pub enum Purpose {
    Snapshot { reserved_percent: Option<u8> },
    Volume { bytes: u64 },
}

impl Purpose {
    /// A snapshot that reserves all of its data.
    pub const SNAPSHOT: Self = Self::Snapshot { reserved_percent: None };
}

#[derive(Debug)]
pub(super) struct Prepared {
    images: Vec<CopySource>,
    files: Copies,
    taken_at_ms: u64,
    allowance: Allowance,
}

/// Nothing is set aside for a copy before its change, yet it keeps each block that a guest overwrites, and hides what giving up a
/// snapshot would free. So a short pool drops the copy once a quarter of its space has gone, and the controllers make another.
#[derive(Debug, Clone, Copy)]
struct Allowance {
    /// The unwritten space when the copy began. `None` for the copy of a snapshot whose blocks are all reserved.
    writable_bytes: Option<u64>,
}

impl Allowance {
    fn is_used_up(self, usage: Usage) -> bool {
        usage.spare_bytes().is_none()
            && self.writable_bytes.is_some_and(|then| usage.writable_bytes < then / 4 * 3)
    }
}

/// Keeps a copy for a change until it is dropped.
#[derive(Debug)]
pub struct PreparedCopy {
    pool: Arc<Pool>,
    handle: u64,
}

impl PreparedCopy {
    pub fn handle(&self) -> u64 {
        self.handle
    }
}

impl Drop for PreparedCopy {
    fn drop(&mut self) {
        drop(self.pool.take_prepared(Some(self.handle)));
    }
}

impl Pool {
    /// Copies the images at one moment.
    pub fn prepare_copy(
        self: &Arc<Self>,
        images: &[CopySource],
        purpose: Purpose,
    ) -> Result<PreparedCopy, BackendError> {
        self.prepare_copy_within(images, purpose, MAX_STALL)
    }

    /// The same, with another limit for the time that an attached volume's writes are held back.
    pub fn prepare_copy_within(
        self: &Arc<Self>,
        images: &[CopySource],
        purpose: Purpose,
        max_stall: Duration,
    ) -> Result<PreparedCopy, BackendError> {
        let allowance = self.allowance_for(images).map_err(as_final)?;
        let check_room = || self.check_room(allowance);
        let files = self.begin_copies(images, purpose)?;
        let (mut too_slow, mut least) = (BTreeMap::new(), Duration::ZERO);
        for (volume, copy) in &files {
            let estimate = copy.prepare(max_stall, files.len() > 1, &check_room).map_err(as_final)?;
            least += estimate.least;
            // Nothing writes to a snapshot, so it can always be restored.
            let is_live = images.iter().any(|image| image.volume == *volume && image.snapshot.is_none());
            too_slow.extend(estimate.too_slow.filter(|_| is_live).map(|reason| (volume, reason)));
        }
        if files.len() > 1 {
            self.check_pause(least).map_err(as_final)?;
        }
        let check = || {
            check_room()?;
            too_slow.iter().try_for_each(|(volume, why)| self.check_detached(volume, why, max_stall))
        };
        self.capture(&files, check).map_err(as_final)?;
        let now = tasks::since_1970();
        files.values().try_for_each(|copy| copy.sync()).map_err(as_final)?;
        // Random, because a change may reach another process after a reconnect.
        let handle = tasks::random();
        let taken_at_ms = now.as_millis().try_into().unwrap_or(u64::MAX);
        self.prepared().insert(handle, Prepared { images: images.to_vec(), files, taken_at_ms, allowance });
        Ok(PreparedCopy { pool: self.clone(), handle })
    }

    fn allowance_for(&self, images: &[CopySource]) -> Result<Allowance> {
        let is_reserved = images.iter().all(|CopySource { volume, snapshot }| {
            snapshot
                .as_ref()
                .is_some_and(|id| self.intact_member(id, volume).is_ok_and(|it| !it.is_expendable))
        });
        Ok(Allowance { writable_bytes: Some(self.usage()?.writable_bytes).filter(|_| !is_reserved) })
    }

    fn check_room(&self, allowance: Allowance) -> io::Result<()> {
        if allowance.is_used_up(self.usage()?) {
            let message =
                "the pool ran short of space during the copy; retry when its volumes are written less";
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    fn begin_copies(&self, images: &[CopySource], purpose: Purpose) -> Result<Copies, BackendError> {
        self.complete_index()?;
        let scope =
            images.iter().fold(Scope::NOTHING, |scope, CopySource { volume, snapshot }| match snapshot {
                Some(snapshot) => scope.with(snapshot),
                None => scope.with(volume),
            });
        let (turn, mut files, mut data_bytes) = (self.turn(scope)?, BTreeMap::new(), 0);
        for image in images {
            let source = self.path_of_image(image).map_err(as_final)?;
            let copy = self.store.begin_copy(&source).map_err(as_final)?;
            data_bytes += copy.source().map_err(as_final)?.data_bytes();
            files.insert(image.volume.clone(), copy);
        }
        drop(turn);
        self.config.reload();
        // The change decides. This only spares the source a pause at each retry while the pool is full.
        let space = self.space().map_err(as_final)?;
        match purpose {
            Purpose::Volume { bytes } => space.check(bytes)?,
            Purpose::Snapshot { reserved_percent } => {
                _ = space.admit_snapshot(&[data_bytes], reserved_percent)?
            }
        }
        Ok(files)
    }

    fn path_of_image(&self, CopySource { volume, snapshot }: &CopySource) -> Result<PathBuf> {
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

    pub(super) fn intact_member(&self, id: &SnapshotId, volume: &VolumeId) -> Result<Origin> {
        let absent = || PoolError::Conflict(format!("it has no snapshot {id} of {volume}"));
        let record = self.records.snapshot(id)?.ok_or_else(absent)?;
        let member = record.members().find(|member| member.volume == *volume).ok_or_else(absent)?;
        self.check_member(&record, &member).map(|()| member)
    }

    /// The file system that an image begins with. Without a turn, because a read may wait for a copy.
    pub fn file_system_of(&self, image: &CopySource) -> Result<Option<FsType>, BackendError> {
        let read = |path: PathBuf| Ok(self.store.read_start(&path, MAGIC_BYTES)?);
        let start = self.path_of_image(image).and_then(read).map_err(as_final)?;
        let found = MAGIC_NUMBERS.iter().find(|(_, offset, magic)| start[*offset..].starts_with(magic));
        Ok(found.map(|(fs_type, ..)| *fs_type))
    }

    /// Without a turn, like [`Pool::file_system_of`].
    pub fn blocks(&self, query: &BlockQuery) -> Result<BlockPage, BackendError> {
        let path = |id: &SnapshotId| {
            self.path_of_image(&CopySource { volume: query.volume.clone(), snapshot: Some(id.clone()) })
        };
        let (target, base) = (path(&query.target)?, query.base.as_ref().map(path).transpose()?);
        Ok(self.store.differences(&target, base.as_deref(), query.start_bytes)?)
    }

    pub(super) fn check_member(&self, record: &SnapshotRecord, member: &Origin) -> Result<()> {
        let path = self.records.snapshot_file(&record.id, &member.volume);
        let size_bytes = record.sizes.get(&member.volume).map(|size| size.bytes());
        if self.is_given_up(member) {
            return Err(PoolError::GivenUp(record.id.clone()));
        }
        if self.store.find(&path)?.is_some_and(|found| found.is_image && Some(found.size_bytes) == size_bytes)
        {
            return Ok(());
        }
        Err(PoolError::Conflict(format!(
            "the file {} is missing or was changed: restore it from a backup, or delete the snapshot",
            path.display()
        )))
    }

    fn check_detached(&self, volume: &VolumeId, why: &str, max_stall: Duration) -> Result<()> {
        let (exports, damaged) = self.records.read_exports(volume)?;
        if exports.is_empty() && damaged.is_empty() {
            return Ok(());
        }
        Err(PoolError::Failed(describe_stall(volume, why, max_stall)))
    }

    /// `check` runs when no volume can be attached any more.
    fn capture(&self, files: &Copies, check: impl Fn() -> Result<()>) -> Result<()> {
        let _one_group_at_a_time = (files.len() > 1).then(|| self.records.lock_for_pause()).transpose()?;
        let turns = files.values().map(|copy| copy.turn()).collect::<Result<Vec<_>, _>>()?;
        caller::check()?;
        check()?;
        if files.len() == 1 {
            return Ok(turns.into_iter().try_for_each(Turn::capture)?);
        }
        let limit_ms = self.config.max_group_pause_ms;
        let limit = Duration::from_millis(limit_ms);
        let captured = self.nvmet.with_replies_held(limit, |has_time| {
            // After the limit the group has failed, and more captures would only hold back writes.
            turns.into_iter().take_while(|_| has_time()).try_for_each(Turn::capture)
        })?;
        Ok(captured.ok_or_else(|| PoolError::Failed(format!(
                "the group needs more than max_group_pause_ms ({limit_ms}); retry when its volumes are written less, or raise \
                 that setting on the server"
    )))??)
    }

    /// A pause that cannot be long enough would only stop all volumes, and again at each retry.
    fn check_pause(&self, least: Duration) -> Result<()> {
        let (needed_ms, limit_ms) = (least.as_millis(), self.config.max_group_pause_ms);
        if needed_ms <= limit_ms.into() {
            return Ok(());
        }
        Err(PoolError::Failed(format!(
            "the group needs more than max_group_pause_ms ({limit_ms}), at least {needed_ms} ms, as its volumes have too many \
             extents; use a smaller group, run `xfs_fsr` on their files while they are detached, or raise that setting on the server"
        )))
    }

    /// Keeps copies off the files that a change needs, until the result is dropped. Call it before [`Pool::change_for`].
    ///
    /// A cut waits for the volume's writes, and those wait for a copy; so do a resize, a removal and the flag of an export. With
    /// its turn and the target's lock, that would stop all other volumes. So such a change is refused, and is repeated later.
    pub fn hold_off_copies(&self, change: &Change) -> Result<Vec<Hold>, BackendError> {
        let hold = |(volume, path): (&VolumeId, PathBuf)| {
            let busy = |_| BackendError::Busy {
                message: format!("{volume} is being copied; retry in a few seconds"),
            };
            self.store.hold_off_copies(&path).map_err(busy).transpose()
        };
        self.files_needed_by(change).into_iter().filter_map(hold).collect()
    }

    fn files_needed_by<'a>(&self, change: &'a Change) -> Vec<(&'a VolumeId, PathBuf)> {
        if let Change::RemoveSnapshot(SnapshotSpec { id, volumes, .. }) = change {
            return volumes
                .iter()
                .map(|volume| (volume, self.records.snapshot_file(&id.whole(), volume)))
                .collect();
        }
        let (Change::Export(DiskSpec { volume, .. })
        | Change::Resize(DiskSpec { volume, .. })
        | Change::Attach(DiskSpec { volume, .. }, _)
        | Change::Remove(volume, ..)
        | Change::UndoCreate(volume, _)
        | Change::EndExport(ExportId { volume, .. })
        | Change::Cut(volume, ..)) = change
        else {
            return Vec::new();
        };
        // A volume without a readable record cannot be copied.
        let record = self.records.volume(volume).ok().flatten();
        Vec::from_iter(record.map(|record| (volume, self.file_of(&record))))
    }

    fn prepared(&self) -> MutexGuard<'_, BTreeMap<u64, Prepared>> {
        self.prepared.lock()
    }

    pub(super) fn has_waiting_copies(&self) -> bool {
        !self.prepared().is_empty()
    }

    /// Drops those that have used up their [`Allowance`]. Returns whether there was one.
    pub(super) fn drop_waiting_copies(&self, usage: Usage) -> bool {
        let gone = Vec::from_iter(self.prepared().extract_if(.., |_, copy| copy.allowance.is_used_up(usage)));
        for (_, Prepared { images, .. }) in &gone {
            tracing::warn!(?images, "dropped an unfinished copy, because the pool is nearly full");
        }
        !gone.is_empty()
    }

    fn take_prepared(&self, handle: Option<u64>) -> Result<Prepared> {
        let prepared = handle.and_then(|handle| self.prepared().remove(&handle));
        prepared.ok_or_else(|| {
            PoolError::Failed("the prepared copy is gone; the next attempt makes another one".to_owned())
        })
    }

    /// `None` unless the copy is of a snapshot. Fails if that was given up since: its blocks must not come back unreserved.
    fn origin_of(&self, handle: Option<u64>) -> Result<Option<Origin>> {
        let image = handle.and_then(|handle| self.prepared().get(&handle)?.images.first().cloned());
        let Some(CopySource { volume, snapshot: Some(id) }) = image else { return Ok(None) };
        self.intact_member(&id, &volume).map(Some)
    }

    pub(super) fn clone_volume(&self, spec: &DiskSpec, handle: Option<u64>) -> Result<(), BackendError> {
        let mut is_gone = false;
        let origin = self.origin_of(handle.filter(|_| spec.is_read_only)).map_err(as_final)?;
        let created = self.create_with(spec, origin, |path| {
            let rejected = |message| Err(BackendError::Rejected { message });
            let Prepared { files, .. } = self.take_prepared(handle).inspect_err(|_| is_gone = true)?;
            let Ok([(source, copy)]) = <[_; 1]>::try_from(Vec::from_iter(files)) else {
                return rejected("a volume is the copy of one image".to_owned());
            };
            let source_bytes = copy.stored()?.size_bytes;
            if source_bytes > spec.size.bytes() {
                return rejected(format!("{source} has {source_bytes} bytes; request at least that size"));
            }
            copy.grow(spec.size.bytes())?;
            // An earlier release removes a restore of this name without its base.
            self.remove_base(&spec.volume)?;
            Ok(copy.persist(path)?)
        });
        if is_gone { created } else { created.map_err(not_retried) }
    }

    pub(super) fn create_snapshot(
        &self,
        spec: &SnapshotSpec,
        handle: Option<u64>,
    ) -> Result<(), BackendError> {
        match self.records.snapshot(&spec.id)? {
            Some(record) if record.is_of(spec) => return self.records.sync_snapshots().map_err(as_final),
            Some(_) => {
                return Err(PoolError::Conflict(format!(
                    "the pool has a snapshot {} of other volumes",
                    spec.id
                ))
                .into());
            }
            None => {}
        }
        self.store_snapshot(spec, self.take_prepared(handle)?).map_err(not_retried)
    }

    fn store_snapshot(
        &self,
        spec: &SnapshotSpec,
        Prepared { files, taken_at_ms, .. }: Prepared,
    ) -> Result<(), BackendError> {
        let mut record = SnapshotRecord {
            id: spec.id.clone(),
            taken_at_ms,
            sizes: BTreeMap::new(),
            data_bytes: BTreeMap::new(),
            reserved_percent: spec.reserved_percent,
        };
        for (volume, copy) in &files {
            let found = copy.stored()?;
            let size = ByteSize::try_from(found.size_bytes)
                .map_err(|error| PoolError::Conflict(format!("the size of {volume} {error}")))?;
            record.sizes.insert(volume.clone(), size);
            record.data_bytes.insert(volume.clone(), found.data_bytes());
        }
        if !record.is_of(spec) {
            return Err(BackendError::Rejected {
                message: "the prepared copy is of other volumes".to_owned(),
            });
        }
        if spec.reserved_percent.is_some() {
            self.check_can_give_up()?;
        }
        let data_bytes = Vec::from_iter(record.data_bytes.values().copied());
        let space = self.space()?;
        record.reserved_percent = space.admit_snapshot(&data_bytes, spec.reserved_percent)?;
        self.make_room_for_promise(
            &space,
            record.members().map(|member| member.reserved_bytes).fold(0, u64::saturating_add),
        )?;
        if record.reserved_percent != spec.reserved_percent {
            let percent = record.reserved_percent;
            tracing::warn!(snapshot = %spec.id, percent, "the pool can set aside only a part of the snapshot's share");
        }
        self.records.store_snapshot(&record, &files)?;
        Ok(())
    }

    /// Removes a snapshot or a member of a group, unless it is of other volumes. A damaged record does not prevent that.
    pub(super) fn remove_snapshot(&self, spec: &SnapshotSpec) -> Result<()> {
        self.keep_bases_of(spec)?;
        let group = spec.id.whole();
        if group != spec.id {
            return spec.volumes.iter().try_for_each(|volume| self.remove_member(&group, &spec.id, volume));
        }
        let is_of_others = match self.records.snapshot(&spec.id) {
            Ok(record) => record.is_some_and(|record| !record.is_of(spec)),
            Err(_) => {
                self.records.volumes_with_files(&spec.id)?.iter().any(|found| !spec.volumes.contains(found))
            }
        };
        if is_of_others { Ok(()) } else { self.records.remove_snapshot(&spec.id) }
    }

    fn remove_member(&self, group: &SnapshotId, member: &SnapshotId, volume: &VolumeId) -> Result<()> {
        if let Ok(Some(record)) = self.records.snapshot(group) {
            let position = record.sizes.keys().position(|found| found == volume);
            if position.is_none_or(|position| group.member(position) != *member) {
                return Ok(());
            }
        }
        self.records.remove_member(group, volume)
    }

    /// The snapshots whose records cannot be read, each with a message that names the file.
    pub fn damaged_snapshots(&self) -> Result<Vec<(SnapshotId, String)>, BackendError> {
        self.update_index()?;
        let snapshots = self.index().snapshots();
        Ok(snapshots.into_iter().filter_map(|(id, entry)| Some((id, entry.damage.clone()?))).collect())
    }

    /// One snapshot, or all; without [`Pool::damaged_snapshots`].
    pub fn snapshots(&self, only: Option<&SnapshotId>) -> Result<Vec<StoredSnapshot>, BackendError> {
        if let Some(id) = only {
            let _turn = self.turn(Scope::of(id))?;
            return Ok(Vec::from_iter(self.read_snapshot(id)?.and_then(|entry| stored(id.clone(), &entry))));
        }
        self.discover()?;
        let snapshots = self.index().snapshots();
        Ok(snapshots.into_iter().filter_map(|(id, entry)| stored(id, &entry)).collect())
    }
}

pub(super) fn describe_stall(volume: &VolumeId, why: &str, max_stall: Duration) -> String {
    format!("writes to {volume} would wait for more than {max_stall:?}, because {why}")
}

/// `None` if its record is damaged.
fn stored(id: SnapshotId, entry: &SnapshotEntry) -> Option<StoredSnapshot> {
    let members = || entry.members.iter();
    let sizes = members().map(|member| (member.volume.clone(), member.size)).collect();
    entry.damage.is_none().then(|| StoredSnapshot {
        content: SnapshotContent { sizes, taken_at_ms: entry.taken_at_ms },
        data_bytes: members()
            .filter_map(|member| Some((member.volume.clone(), member.data_bytes?)))
            .collect(),
        path: snapshot_path(&id),
        reserved_percent: entry.reserved_percent,
        is_given_up: members().any(|member| member.is_given_up),
        id,
    })
}

/// The ledger would retry other errors for ever, and the source could not be deleted meanwhile. The sidecars retry this one.
fn as_final(error: impl Into<PoolError>) -> BackendError {
    let error = error.into();
    let message = format!("cannot copy: {error}");
    let error = BackendError::from(error);
    if matches!(error, BackendError::Full { .. }) { error } else { BackendError::Rejected { message } }
}

/// The same for a change, in which a conflict is about the copy's place and keeps its meaning.
fn not_retried(error: BackendError) -> BackendError {
    let BackendError::Unavailable { reason } = error else { return error };
    BackendError::Rejected { message: format!("cannot copy: {reason}") }
}
