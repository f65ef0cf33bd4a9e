//! The index of the pool's files. The *patrol* reads them: all of them once, then a bounded number at each step, so that changes
//! by hand are found. Reading takes no turn, so nothing waits for it.
//!
//! - `entries`, `trashed`: what is known, and its sums
//! - `reading`: an entry from its files
//! - `measurements`: what read-only restores have written
//! - `audit`: the check of the entries against the files, in tests

mod audit;
mod entries;
mod measurements;
mod reading;
mod trashed;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use types::{SnapshotId, VolumeId};

use super::Shared;
use super::images::Images;
use super::turns::{Key, Scope, Turns};
use super::usage::narrow;
use crate::caller;
use crate::error::Result;
use crate::nvmet::Nvmet;
use crate::records::{Records, VolumeRecord};
use crate::settings::Settings;
use crate::store::Store;
pub(super) use entries::{Entries, Recorded, SnapshotEntry, Sums, Surroundings, VolumeEntry};
pub(super) use measurements::Measured;
pub(super) use trashed::{Place, Sighting, Trashed};

/// How many volumes and snapshots one step reads. A pool with no more than that is read completely at each step.
const STEP_OBJECTS: usize = 4_000;
/// The time between two steps, unless the leader's comparisons make them.
const PATROL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Index {
    config: Arc<Settings>,
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    nvmet: Arc<Nvmet>,
    turns: Arc<Turns>,
    entries: Mutex<Entries>,
    patrol: Mutex<Patrol>,
    is_patrolled: AtomicBool,
    is_audited: AtomicBool,
    /// How often a reading has failed so that the whole pool had to be read again.
    failed_readings: AtomicU64,
    /// The last measurement of each restore.
    measurements: Mutex<BTreeMap<VolumeId, Measured>>,
}

#[derive(Debug, Default)]
struct Patrol {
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
    index: &'a Index,
    keys: BTreeSet<Key>,
}

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        self.keys.iter().for_each(|key| self.index.refresh(key));
        self.index.entries().changing.retain(|key| !self.keys.contains(key));
    }
}

impl Index {
    pub(super) fn new(shared: &Shared) -> Self {
        let Shared { config, records, store, images, nvmet, turns, .. } = shared.clone();
        Self {
            config,
            records,
            store,
            images,
            nvmet,
            turns,
            entries: Mutex::default(),
            patrol: Mutex::default(),
            is_patrolled: AtomicBool::default(),
            is_audited: AtomicBool::default(),
            failed_readings: AtomicU64::default(),
            measurements: Mutex::default(),
        }
    }

    /// They may be incomplete: see [`Index::complete`].
    pub(crate) fn entries(&self) -> MutexGuard<'_, Entries> {
        self.entries.lock()
    }

    /// Anything may have changed, so that a whole round is needed.
    fn doubt(&self) {
        self.failed_readings.fetch_add(1, Ordering::SeqCst);
    }

    /// How often a whole round has become necessary.
    fn doubts(&self) -> u64 {
        self.failed_readings.load(Ordering::SeqCst) + self.turns.foreign_changes()
    }

    pub(super) fn is_complete(&self) -> bool {
        self.entries().is_verified_since(self.doubts())
    }

    /// From now on, a thread calls [`Index::step_if_due`].
    pub(super) fn expect_patrol(&self) {
        self.is_patrolled.store(true, Ordering::Relaxed);
    }

    /// Otherwise each question about the whole pool makes a step itself.
    pub(super) fn is_patrolled(&self) -> bool {
        self.is_patrolled.load(Ordering::Relaxed)
    }

    pub(super) fn step_if_due(&self, now: Instant) -> Result<()> {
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
        drop(self.turns.take(Scope::NOTHING)?);
        if !self.is_complete() {
            return self.complete();
        }
        self.step(&mut *caller::lock(&self.patrol)?)
    }

    /// Before an answer about the whole pool. The caller has no turn.
    pub(super) fn update(&self) -> Result<()> {
        if !self.is_patrolled() {
            return self.look_around();
        }
        drop(self.turns.take(Scope::NOTHING)?);
        self.complete()
    }

    /// Returns at once, unless the pool is being read for the first time, or another process has changed it.
    pub(super) fn complete(&self) -> Result<()> {
        let doubts = self.doubts();
        while !self.entries().is_verified_since(doubts) {
            let mut patrol = caller::lock(&self.patrol)?;
            if !self.entries().is_verified_since(doubts) {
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
        self.records.check_format().inspect_err(|_| self.doubt()).and(stepped)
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
        let doubts = self.doubts();
        let writable_bytes = self.store.usage()?.writable_bytes;
        Ok(Round { left: self.all_keys()?.into_iter().collect(), doubts, writable_bytes })
    }

    /// The objects that the files or the entries have.
    fn all_keys(&self) -> Result<BTreeSet<Key>> {
        let volumes = self.entries().volumes();
        let snapshots = self.entries().snapshots();
        let mut keys = self.listed_keys()?;
        keys.extend(self.records.exported_volumes()?.into_iter().map(Key::Volume));
        keys.extend(self.records.volumes_with_base_file()?.into_iter().map(Key::Volume));
        keys.extend(volumes.into_iter().map(|(volume, _)| Key::Volume(volume)));
        keys.extend(snapshots.into_iter().map(|(id, _)| Key::Snapshot(id)));
        keys.extend(self.records.trash_ids()?.into_iter().map(Key::Trash));
        keys.extend(self.entries().trash().into_iter().map(|(id, _)| Key::Trash(id)));
        Ok(keys)
    }

    fn listed_keys(&self) -> Result<BTreeSet<Key>> {
        let volumes = self.records.volume_ids()?.into_iter().map(Key::Volume);
        Ok(volumes.chain(self.records.snapshot_ids()?.map(Key::Snapshot)).collect())
    }

    fn end_round(&self, round: &Round) -> Result<()> {
        let volumes = self.entries().volumes();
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
        let found_bytes = writable_bytes.saturating_add(self.written_in_all());
        self.records.check_format()?;
        self.entries().verify(round.doubts, Surroundings { others: survey.others, found_bytes });
        Ok(())
    }

    /// Before a list from which the controllers import or delete: reads the records that were added or removed by hand.
    pub(super) fn discover(&self) -> Result<()> {
        self.update()?;
        let listed = self.listed_keys()?;
        let volumes = self.entries().volumes().into_iter();
        let snapshots = self.entries().snapshots().into_iter().map(|(id, _)| Key::Snapshot(id));
        let volumes =
            volumes.filter(|(_, entry)| entry.recorded.is_some()).map(|(volume, _)| Key::Volume(volume));
        self.look_again(listed.symmetric_difference(&volumes.chain(snapshots).collect()).cloned())
    }

    /// Reads these objects out of turn.
    fn look_again(&self, keys: impl IntoIterator<Item = Key>) -> Result<()> {
        for key in keys {
            let _only_reader = caller::lock(&self.patrol)?;
            self.look_at(&key, None)?;
        }
        Ok(())
    }

    /// Reads again each volume with an export that is not offered, by the kernel or by the index: an operator's command may have
    /// cut or restored it.
    pub(super) fn compare_offers(&self) -> Result<()> {
        let offered = self.nvmet.offered()?;
        let mut exported = self.entries().exported();
        exported.retain(|_, entry| {
            entry
                .exports
                .iter()
                .any(|(export, is_offered)| !(*is_offered && offered.contains(export.nqn.as_str())))
        });
        self.look_again(exported.into_keys().map(Key::Volume))
    }

    /// For a process that is not the pool's service: what it has read during a change of that one is no problem.
    pub(crate) fn confirm_problems(&self) -> Result<()> {
        let volumes = self.entries().volumes().into_iter().filter(|(_, entry)| entry.has_problem());
        let snapshots = self.entries().snapshots().into_iter().filter(|(_, entry)| entry.has_problem());
        for key in
            volumes.map(|(volume, _)| Key::Volume(volume)).chain(snapshots.map(|(id, _)| Key::Snapshot(id)))
        {
            let _turn = self.turns.take(Scope::of(key.clone()))?;
            self.refresh(&key);
        }
        Ok(())
    }

    /// The caller holds the patrol's lock. `image` may be another image of the volume.
    fn look_at(&self, key: &Key, image: Option<PathBuf>) -> Result<()> {
        self.entries().reading = Some(key.clone());
        let read = self.read(key, image)?;
        let mut entries = self.entries();
        // The sums must not lack an object for as long as its change runs.
        if entries.reading.take().is_some() && !(entries.changing.contains(key) && entries.has(key)) {
            read.store(&mut entries);
        }
        Ok(())
    }

    /// The caller has the turn for these objects.
    pub(super) fn changing(&self, keys: impl IntoIterator<Item = Key>) -> Changing<'_> {
        let keys = BTreeSet::from_iter(keys);
        self.entries().changing.extend(keys.iter().cloned());
        Changing { index: self, keys }
    }

    /// The caller has the turn for this object.
    pub(super) fn refresh(&self, key: &Key) {
        let read = self.read(key, None);
        let mut entries = self.entries();
        entries.refreshes += 1;
        entries.reading.take_if(|reading| reading == key);
        match read {
            Ok(read) => read.store(&mut entries),
            Err(error) => {
                tracing::warn!(?key, %error, "cannot read the result of a change; reading the whole pool again");
                self.doubt();
            }
        }
    }

    /// What the index has as written or reserved. A shared block counts for each of its images.
    pub(super) fn written_in_all(&self) -> u64 {
        let sums = self.entries().sums();
        narrow(sums.written_bytes + sums.reserved_bytes + sums.frozen_bytes)
            .saturating_add(self.written_by_restores())
    }

    /// The turn for a snapshot's end.
    pub(super) fn scope_with_restores(&self, snapshot: &SnapshotId) -> Scope {
        let restores = self.entries().restores_of(&snapshot.whole());
        restores.iter().fold(Scope::DATA.with(snapshot), Scope::with)
    }

    /// The records, as they are now, of the volumes that the index has as restores of a snapshot with this ID.
    pub(super) fn restores_of(&self, snapshot: &SnapshotId) -> Result<Vec<VolumeRecord>> {
        let restores = self.entries().restores_of(snapshot);
        restores.iter().filter_map(|volume| self.images.readable_record(volume).transpose()).collect()
    }
}
