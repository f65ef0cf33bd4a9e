//! Reads the pool's files into the [index](super::index): all of them once, then a bounded number at each step, so that changes
//! by hand are found. Reading takes no turn, so nothing waits for it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::MutexGuard;
use state_machine::{SnapshotId, VolumeId};
use tokio::time::Instant;

use super::Pool;
use super::index::{Index, Key, Member, Recorded, SnapshotEntry, Surroundings, VolumeEntry};
use super::trashed::Trashed;
use super::turns::Scope;
use crate::caller;
use crate::error::{PoolError, Result};
use crate::records::{SnapshotRecord, VolumeRecord};
use crate::store::Stored;

/// How many volumes and snapshots one step reads. A pool with no more than that is read completely at each step.
const STEP_OBJECTS: usize = 4_000;
/// The time between two steps, unless the leader's comparisons make them.
const PATROL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Patrol {
    round: Option<Round>,
    last_step_at: Option<Instant>,
}

#[derive(Debug)]
struct Round {
    left: Vec<Key>,
    /// [`Index::doubts`] at its start.
    doubts: u64,
    /// The unwritten space at its start.
    writable_bytes: u64,
}

/// Reads the objects of a change again when it is dropped.
pub(super) struct Changing<'a> {
    pool: &'a Pool,
    keys: BTreeSet<Key>,
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.keys.iter().for_each(|key| self.pool.refresh(key));
        self.pool.index().changing.retain(|key| !self.keys.contains(key));
    }
}

enum Read {
    Volume(VolumeId, Box<VolumeEntry>),
    Snapshot(SnapshotId, Option<SnapshotEntry>),
    Trash(VolumeId, Option<Trashed>),
}

impl Read {
    fn store(self, index: &mut Index) {
        match self {
            Self::Volume(volume, entry) => index.set_volume(&volume, *entry),
            Self::Snapshot(id, entry) => index.set_snapshot(&id, entry),
            Self::Trash(id, entry) => index.set_trashed(&id, entry),
        }
    }
}

impl Pool {
    /// It may be incomplete: see [`Pool::complete_index`].
    pub(crate) fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    /// Whether a thread calls [`Pool::patrol`]. Otherwise each question about the whole pool makes a step itself.
    pub(super) fn is_patrolled(&self) -> bool {
        self.is_patrolled.load(Ordering::Relaxed)
    }

    /// One step, if it is due. Only the first one reads the whole pool.
    pub(crate) fn patrol(&self, now: Instant) -> Result<()> {
        drop(self.turn(Scope::NOTHING)?);
        self.complete_index()?;
        self.renew_provisions();
        self.release_later_hosts()?;
        let last_step_at = caller::lock(&self.patrol)?.last_step_at;
        // Later than the leader, whose step makes this one needless.
        if last_step_at
            .is_none_or(|at| now.saturating_duration_since(at) > PATROL_INTERVAL + PATROL_INTERVAL / 5)
        {
            self.look_around()?;
        }
        Ok(())
    }

    /// Makes a step now. The caller has no turn.
    pub(crate) fn look_around(&self) -> Result<()> {
        drop(self.turn(Scope::NOTHING)?);
        if !self.index().is_complete() {
            return self.complete_index();
        }
        self.step(&mut *caller::lock(&self.patrol)?)
    }

    /// Before an answer about the whole pool. The caller has no turn.
    pub(super) fn update_index(&self) -> Result<()> {
        if !self.is_patrolled() {
            return self.look_around();
        }
        drop(self.turn(Scope::NOTHING)?);
        self.complete_index()
    }

    /// Returns at once, unless the pool is being read for the first time, or another process has changed it.
    pub(super) fn complete_index(&self) -> Result<()> {
        let doubts = self.index().doubts();
        while !self.index().is_verified_since(doubts) {
            let mut patrol = caller::lock(&self.patrol)?;
            if !self.index().is_verified_since(doubts) {
                patrol.round.take_if(|round| round.doubts < doubts);
                self.step(&mut patrol)?;
            }
        }
        Ok(())
    }

    fn step(&self, patrol: &mut Patrol) -> Result<()> {
        if self.config.reconnect_barrier {
            self.nvmet.read_ids_ahead();
        }
        let stepped = self.advance(&mut patrol.round);
        patrol.last_step_at = Some(tasks::now());
        // Without its disk, the pool has looked empty.
        self.records.check_format().inspect_err(|_| self.index().doubt()).and(stepped)
    }

    fn advance(&self, round: &mut Option<Round>) -> Result<()> {
        let this = match round {
            Some(round) => round,
            None => round.insert(self.begin_round()?),
        };
        for _ in 0..STEP_OBJECTS {
            let Some(key) = this.left.last() else { break };
            caller::check()?;
            self.look_at(key, None)?;
            this.left.pop();
        }
        if this.left.is_empty() {
            self.end_round(this)?;
            *round = None;
        }
        Ok(())
    }

    fn begin_round(&self) -> Result<Round> {
        self.records.check_format()?;
        let doubts = self.index().doubts();
        let writable_bytes = self.store.usage()?.writable_bytes;
        let volumes = self.index().volumes();
        let snapshots = self.index().snapshots();
        let mut keys = self.listed_keys()?;
        keys.extend(self.records.exported_volumes()?.into_iter().map(Key::Volume));
        keys.extend(self.records.volumes_with_base_file()?.into_iter().map(Key::Volume));
        keys.extend(volumes.into_iter().map(|(volume, _)| Key::Volume(volume)));
        keys.extend(snapshots.into_iter().map(|(id, _)| Key::Snapshot(id)));
        keys.extend(self.records.trash_ids()?.into_iter().map(Key::Trash));
        keys.extend(self.index().trash().into_iter().map(|(id, _)| Key::Trash(id)));
        Ok(Round { left: keys.into_iter().collect(), doubts, writable_bytes })
    }

    fn listed_keys(&self) -> Result<BTreeSet<Key>> {
        let volumes = self.records.volume_ids()?.into_iter().map(Key::Volume);
        Ok(volumes.chain(self.records.snapshot_ids()?.map(Key::Snapshot)).collect())
    }

    fn end_round(&self, round: &Round) -> Result<()> {
        let volumes = self.index().volumes();
        let inside =
            volumes.iter().filter_map(|(_, entry)| entry.recorded.as_ref()).filter(|one| one.is_inside);
        let survey = self
            .store
            .survey(self.records.state_directory(), inside.filter_map(|one| Some(one.image?.id)).collect())?;
        for (volume, path) in survey.unrecorded {
            self.look_at(&Key::Volume(volume), Some(path))?;
        }
        if !self.is_patrolled() {
            self.measure_restores();
        }
        // What guests have written during the round may be in neither figure, so the earlier one counts too.
        let writable_bytes = self.store.usage()?.writable_bytes.max(round.writable_bytes);
        let found_bytes =
            writable_bytes.saturating_add(self.written_in_all()).saturating_add(self.trash_bytes());
        self.records.check_format()?;
        let mut index = self.index();
        index.surroundings = Surroundings { others: survey.others, found_bytes };
        index.verify(round.doubts);
        Ok(())
    }

    /// Before a list from which the controllers import or delete: reads the records that were added or removed by hand.
    pub(super) fn discover(&self) -> Result<()> {
        self.update_index()?;
        let listed = self.listed_keys()?;
        let volumes = self.index().volumes().into_iter();
        let snapshots = self.index().snapshots().into_iter().map(|(id, _)| Key::Snapshot(id));
        let volumes =
            volumes.filter(|(_, entry)| entry.recorded.is_some()).map(|(volume, _)| Key::Volume(volume));
        self.look_again(listed.symmetric_difference(&volumes.chain(snapshots).collect()).cloned())
    }

    /// Reads these objects out of turn.
    pub(super) fn look_again(&self, keys: impl IntoIterator<Item = Key>) -> Result<()> {
        for key in keys {
            let _only_reader = caller::lock(&self.patrol)?;
            self.look_at(&key, None)?;
        }
        Ok(())
    }

    /// For a process that is not the pool's service: what it has read during a change of that one is no problem.
    pub(crate) fn confirm_problems(&self) -> Result<()> {
        let volumes = self.index().volumes().into_iter().filter(|(_, entry)| entry.has_problem());
        let snapshots = self.index().snapshots().into_iter().filter(|(_, entry)| entry.has_problem());
        for key in
            volumes.map(|(volume, _)| Key::Volume(volume)).chain(snapshots.map(|(id, _)| Key::Snapshot(id)))
        {
            let _turn = self.turn(Scope::of(key.clone()))?;
            self.refresh(&key);
        }
        Ok(())
    }

    /// The caller holds the patrol's lock. `image` may be another image of the volume.
    fn look_at(&self, key: &Key, image: Option<PathBuf>) -> Result<()> {
        self.index().reading = Some(key.clone());
        let read = self.read(key, image)?;
        let mut index = self.index();
        // The sums must not lack an object for as long as its change runs.
        if index.reading.take().is_some() && !(index.changing.contains(key) && index.has(key)) {
            read.store(&mut index);
        }
        Ok(())
    }

    /// The caller has the turn for these objects.
    pub(super) fn changing(&self, keys: impl IntoIterator<Item = Key>) -> Changing<'_> {
        let keys = BTreeSet::from_iter(keys);
        self.index().changing.extend(keys.iter().cloned());
        Changing { pool: self, keys }
    }

    /// The caller has the turn for this object.
    pub(super) fn refresh(&self, key: &Key) {
        let read = self.read(key, None);
        let mut index = self.index();
        index.reading.take_if(|reading| reading == key);
        match read {
            Ok(read) => read.store(&mut index),
            Err(error) => {
                tracing::warn!(?key, %error, "cannot read the result of a change; reading the whole pool again");
                index.doubt();
            }
        }
    }

    /// Fails only if the process is the cause: one damaged object must not stop the pool.
    fn read(&self, key: &Key, image: Option<PathBuf>) -> Result<Read> {
        Ok(match key {
            Key::Volume(volume) => Read::Volume(volume.clone(), Box::new(self.read_volume(volume, image)?)),
            Key::Snapshot(id) => Read::Snapshot(id.clone(), self.read_snapshot(id)?),
            Key::Trash(id) => Read::Trash(id.clone(), self.read_trashed(id)?),
        })
    }

    fn read_volume(&self, volume: &VolumeId, image: Option<PathBuf>) -> Result<VolumeEntry> {
        let mut entry = VolumeEntry::default();
        match self.records.volume(volume) {
            Ok(record) => entry.recorded = record.map(|record| self.read_image(record)),
            Err(damage @ PoolError::Damaged { .. }) => entry.damage = Some(damage.to_string()),
            Err(error) => return Err(error),
        }
        entry.loose = self.loose_images(volume, entry.recorded.as_ref(), image);
        match self.records.read_exports(volume) {
            Ok((exports, damaged)) => {
                let offered = exports.into_iter().map(|export| (self.nvmet.is_offered(&export.nqn), export));
                entry.exports = offered.map(|(is_offered, export)| (export, is_offered)).collect();
                entry.damaged_exports =
                    damaged.into_iter().map(|(generation, why)| (generation, why.to_string())).collect();
            }
            Err(error) if error.is_of_process() => return Err(error),
            Err(error) => entry.damage = entry.damage.or(Some(error.to_string())),
        }
        if entry.recorded.is_none() || entry.origin().is_some() {
            entry.base_bytes =
                self.store.find(&self.records.base_file(volume)).ok().flatten().map(Stored::data_bytes);
        }
        Ok(entry)
    }

    fn read_image(&self, record: VolumeRecord) -> Recorded {
        match self.intact_file(&record) {
            Ok(image) => {
                Recorded { image: Some(image), is_inside: self.store.is_inside(image), problem: None, record }
            }
            Err(problem) => {
                let image = self.store.follow(&self.file_of(&record));
                let is_inside = image.is_some_and(|image| self.store.is_inside(image));
                Recorded { image, is_inside, problem: Some(problem.to_string()), record }
            }
        }
    }

    /// Looks where the index has seen an image of this volume, so that one whose record is lost keeps its space.
    fn loose_images(
        &self,
        volume: &VolumeId,
        own: Option<&Recorded>,
        new: Option<PathBuf>,
    ) -> Vec<(PathBuf, Stored)> {
        let known = self.index().volume(volume).unwrap_or_default();
        let former =
            known.recorded.iter().filter(|_| own.is_none()).map(|former| self.file_of(&former.record));
        let paths =
            BTreeSet::from_iter(known.loose.iter().map(|(path, _)| path.clone()).chain(former).chain(new));
        let own = own.and_then(|own| own.image).map(|image| image.id);
        let found = paths.into_iter().filter_map(|path| Some((self.store.find(&path).ok()??, path)));
        found
            .filter(|(image, _)| image.is_image && Some(image.id) != own)
            .map(|(image, path)| (path, image))
            .collect()
    }

    pub(super) fn read_snapshot(&self, id: &SnapshotId) -> Result<Option<SnapshotEntry>> {
        Ok(match self.records.snapshot(id) {
            Ok(record) => record.map(|record| self.read_members(&record)),
            Err(error) if error.is_of_process() => return Err(error),
            Err(damage) => Some(SnapshotEntry {
                damage: Some(damage.to_string()),
                unlisted_bytes: self.records.bytes_of_snapshot(id),
                ..SnapshotEntry::default()
            }),
        })
    }

    fn read_members(&self, record: &SnapshotRecord) -> SnapshotEntry {
        let member = |(volume, size): (&VolumeId, _)| {
            let origin = record.member(volume);
            let problem = origin.as_ref().and_then(|origin| self.check_member(record, origin).err());
            let is_sound = origin.is_some() && problem.is_none();
            Member {
                volume: volume.clone(),
                size,
                data_bytes: record.data_bytes.get(volume).copied(),
                is_given_up: matches!(problem, Some(PoolError::GivenUp(_))),
                has_image: is_sound || self.has_image(&self.records.snapshot_file(&record.id, volume)),
                problem: problem.map(|problem| problem.to_string()),
            }
        };
        SnapshotEntry {
            taken_at_ms: record.taken_at_ms,
            reserved_percent: record.reserved_percent,
            members: record.sizes.iter().map(|(volume, size)| member((volume, *size))).collect(),
            ..SnapshotEntry::default()
        }
    }
}
