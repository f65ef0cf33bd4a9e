//! A replica's simulated disk, and the Raft log on it.
//!
//! As in `storage/src/log.rs`, an entry can be read when `append` returns, and is acknowledged when it is
//! durable. One writer writes in order and flushes once for each batch. An error ends it. After a crash, any
//! prefix of the unsynced writes is on the disk, and the last append may be cut.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use storage::{LogEntry, LogId, SnapshotMeta, StoredMembership, Vote};
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;

use super::types::SimTypeConfig;
use crate::nemesis::faults::{CrashPoint, DiskFault, Kind};
use crate::run::Flaw;
use crate::runtime::{exit_process, random, sleep};
use crate::world::World;

/// Duration of a flush, in microseconds.
const FLUSH_US: (u64, u64) = (50, 400);
/// Duration of a flush on a slow disk, in microseconds.
const SLOW_FLUSH_US: (u64, u64) = (20_000, 700_000);

#[derive(Debug, Clone, Default)]
pub(crate) struct Content {
    pub(crate) vote: Option<Vote>,
    pub(crate) entries: BTreeMap<u64, LogEntry>,
    pub(crate) purged: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    pub(crate) snapshot: Option<(SnapshotMeta, Arc<Vec<u8>>)>,
}

impl Content {
    fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }

    fn apply(&mut self, change: &Change) {
        match change {
            Change::Vote(vote) => self.vote = Some(*vote),
            Change::Append(entries) => {
                self.entries.extend(entries.iter().map(|entry| (entry.log_id.index, entry.clone())));
            }
            Change::Truncate { from } => drop(self.entries.split_off(from)),
            Change::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(*upto);
            }
            Change::Committed(committed) => self.committed = Some(*committed),
            Change::Snapshot(meta, body) => self.snapshot = Some((meta.clone(), body.clone())),
        }
    }
}

#[derive(Debug, Clone)]
enum Change {
    Vote(Vote),
    Append(Vec<LogEntry>),
    Truncate { from: u64 },
    Purge(LogId),
    Committed(LogId),
    Snapshot(SnapshotMeta, Arc<Vec<u8>>),
}

/// Which replica a directory belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The replica's ID; a new one after the disk was lost.
    pub(crate) id: u64,
    /// The host of the replica that created the directory.
    pub(crate) created_on: usize,
    /// The cluster that the replica belongs to, or has agreed to join.
    pub(crate) cluster: Option<Uuid>,
    /// The replica was removed from its cluster: it no longer starts with this directory.
    pub(crate) is_removed: bool,
    /// The replica's name is recorded.
    pub(crate) is_named: bool,
    /// The next start empties the disk and creates a new replica.
    pub(crate) is_abandoned: bool,
    /// The term and the last entry that the replica had acknowledged and that this disk lacks.
    pub(crate) lost: Option<(u64, Option<LogId>)>,
}

/// A copy of a replica's directory, without unsynced writes.
#[derive(Debug, Clone)]
pub(crate) struct Directory {
    pub(crate) identity: Identity,
    content: Content,
}

/// A disk. It outlives the replicas on it.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    pub(crate) identity: Identity,
    durable: Content,
    /// Written, but not synced.
    written: VecDeque<Change>,
    fault: Option<DiskFault>,
    /// The number of the recorded fault, once the fault had an effect.
    recorded_fault: Option<usize>,
    pub(crate) flaw: Flaw,
}

/// Maximum number of entries that a disk with [`Flaw::LosesSyncedData`] loses.
const FORGOTTEN_ENTRIES: u64 = 6;

impl Disk {
    /// Sets a fault, unless there is one already. An I/O error occurs once.
    pub(crate) fn set_fault(&mut self, fault: DiskFault) -> bool {
        let is_healthy = self.is_healthy();
        if is_healthy {
            self.fault = Some(fault);
        }
        is_healthy
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.fault.is_none() && self.recorded_fault.is_none()
    }

    /// Clears the fault. Returns it if it is still active, and its number if it was recorded.
    pub(crate) fn clear_fault(&mut self) -> (Option<DiskFault>, Option<usize>) {
        (self.fault.take(), self.recorded_fault.take())
    }

    /// Loses all data. The next replica has this identity.
    pub(crate) fn wipe(&mut self, identity: Identity) {
        *self = Self { identity, flaw: self.flaw, ..Self::default() };
    }

    pub(crate) fn directory(&self) -> Directory {
        Directory { identity: self.identity, content: self.durable.clone() }
    }

    /// Replaces the data. No process may use the disk.
    pub(crate) fn replace(&mut self, directory: Directory) {
        (self.identity, self.durable) = (directory.identity, directory.content);
        self.written.clear();
    }

    /// Loses a random part of the unsynced writes. Returns whether any were lost.
    pub(crate) fn crash(&mut self) -> bool {
        let kept = random(|rng| usize::try_from(rng.below(self.written.len() as u64 + 1)).unwrap_or(0));
        for _ in 0..kept {
            if let Some(change) = self.written.pop_front() {
                self.durable.apply(&change);
            }
        }
        let torn = self.written.pop_front();
        if let Some(Change::Append(mut entries)) = torn.clone() {
            // Recovery cuts the log at an incomplete record.
            entries.truncate(random(|rng| usize::try_from(rng.below(entries.len() as u64)).unwrap_or(0)));
            self.durable.apply(&Change::Append(entries));
        }
        self.written.clear();
        if self.flaw == Flaw::LosesSyncedData {
            for _ in 0..random(|rng| rng.below(FORGOTTEN_ENTRIES + 1)) {
                self.durable.entries.pop_last();
            }
        }
        torn.is_some()
    }

    /// What a starting process reads.
    pub(crate) fn content(&self) -> Content {
        self.durable.clone()
    }

    fn make_durable(&mut self) {
        for change in std::mem::take(&mut self.written) {
            self.durable.apply(&change);
        }
    }
}

enum Completion {
    /// The change is synced with a later one.
    Deferred,
    Ignored,
    Reply(oneshot::Sender<io::Result<()>>),
    Flushed(IOFlushed<SimTypeConfig>),
}

impl Completion {
    fn complete(self, result: io::Result<()>) {
        match self {
            Self::Deferred | Self::Ignored => {}
            Self::Reply(sender) => drop(sender.send(result)),
            Self::Flushed(callback) => callback.io_completed(result),
        }
    }
}

/// The log of one process. Clones share it.
#[derive(Clone)]
pub(crate) struct LogStore {
    mirror: Arc<Mutex<Content>>,
    /// The committed index, until it is written with the next entries.
    unsaved_committed: Option<LogId>,
    queue: mpsc::UnboundedSender<(Change, Completion)>,
}

/// Writes the log's changes to the disk, in order.
pub(crate) struct Writer {
    world: Arc<World>,
    host: usize,
    id: u64,
    queue: mpsc::UnboundedReceiver<(Change, Completion)>,
}

fn io_error(why: &'static str) -> io::Error {
    io::Error::other(why)
}

/// Opens the log of replica `id`. Its process has to run the writer.
pub(crate) fn open(world: &Arc<World>, host: usize, id: u64) -> (LogStore, Writer) {
    let content = world.hosts[host].disk().content();
    let (sender, queue) = mpsc::unbounded_channel();
    let log = LogStore { mirror: Arc::new(Mutex::new(content)), unsaved_committed: None, queue: sender };
    (log, Writer { world: world.clone(), host, id, queue })
}

impl Writer {
    /// Writes until an error occurs or the process ends.
    pub(crate) async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            let mut batch = vec![first];
            while let Ok(next) = self.queue.try_recv() {
                batch.push(next);
            }
            let has_vote = batch.iter().any(|(change, _)| matches!(change, Change::Vote(_)));
            let has_entries = batch.iter().any(|(change, _)| matches!(change, Change::Append(_)));
            if has_vote && self.world.reaches(self.host, CrashPoint::BeforeVote)
                || has_entries && self.world.reaches(self.host, CrashPoint::BeforeAppend)
            {
                return exit_process().await;
            }
            let fault = self.write(&batch).await;
            if let Err(why) = fault {
                // Waiting calls get this error, and the process ends.
                batch.into_iter().for_each(|(_, completion)| completion.complete(Err(io_error(why))));
                return;
            }
            if has_vote && self.world.reaches(self.host, CrashPoint::AfterVote)
                || has_entries && self.world.reaches(self.host, CrashPoint::AfterAppend)
            {
                return exit_process().await;
            }
            for (change, completion) in batch {
                if let Change::Vote(vote) = change {
                    self.world.record_vote(self.host, self.id, &vote);
                }
                completion.complete(Ok(()));
            }
        }
    }

    async fn write(&self, batch: &[(Change, Completion)]) -> Result<(), &'static str> {
        let fault = {
            let mut disk = self.world.hosts[self.host].disk();
            if disk.fault != Some(DiskFault::Full) {
                disk.written.extend(batch.iter().map(|(change, _)| change.clone()));
            }
            disk.fault
        };
        if fault == Some(DiskFault::Full) {
            self.record_fault(DiskFault::Full);
            return Err("no space left on device");
        }
        if batch.iter().all(|(_, completion)| matches!(completion, Completion::Deferred)) {
            return Ok(());
        }
        let (least, most) = if fault == Some(DiskFault::Slow) { SLOW_FLUSH_US } else { FLUSH_US };
        if fault == Some(DiskFault::Slow) {
            self.record_fault(DiskFault::Slow);
        }
        sleep(Duration::from_micros(random(|rng| rng.between(least, most)))).await;
        let fault = self.world.hosts[self.host].disk().fault;
        if fault == Some(DiskFault::IoError) {
            self.record_fault(DiskFault::IoError);
            self.world.hosts[self.host].disk().fault = None;
            return Err("input/output error");
        }
        self.world.hosts[self.host].disk().make_durable();
        Ok(())
    }

    /// Records the fault when it has an effect for the first time.
    fn record_fault(&self, fault: DiskFault) {
        let disk = || self.world.hosts[self.host].disk();
        if disk().recorded_fault.is_none() {
            let fault = self.world.record_disk_fault(Kind::Disk(fault).name(), self.host);
            disk().recorded_fault = Some(fault);
        }
    }
}

impl LogStore {
    /// The term of the last vote, and the last entry.
    pub(crate) fn position(&self) -> (u64, Option<LogId>) {
        let mirror = self.mirror();
        (mirror.vote.map_or(0, |vote| vote.leader_id.term), mirror.last())
    }

    /// The existing entries from `first` to `last`.
    pub(crate) fn between(&self, first: u64, last: u64) -> Vec<LogEntry> {
        if last < first {
            return Vec::new();
        }
        self.mirror().entries.range(first..=last).map(|(_, entry)| entry.clone()).collect()
    }

    fn memberships(&self) -> Vec<StoredMembership> {
        let mirror = self.mirror();
        let of_entry = |entry: &LogEntry| match &entry.payload {
            EntryPayload::Membership(found) => Some(StoredMembership::new(Some(entry.log_id), found.clone())),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        };
        let of_snapshot = mirror.snapshot.iter().map(|(meta, _)| meta.last_membership.clone());
        of_snapshot.chain(mirror.entries.values().filter_map(of_entry)).collect()
    }

    /// The last membership in the log, committed or not.
    pub(crate) fn last_membership(&self) -> StoredMembership {
        self.memberships().pop().unwrap_or_default()
    }

    /// The name of replica `id`, if a membership has it.
    pub(crate) fn name_of(&self, id: u64) -> Option<String> {
        self.memberships().iter().find_map(|known| Some(known.membership().get_node(&id)?.name.clone()))
    }

    fn mirror(&self) -> MutexGuard<'_, Content> {
        self.mirror.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, change: Change, completion: Completion) -> io::Result<()> {
        self.queue.send((change, completion)).map_err(|_| io_error("the log's writer has ended"))
    }

    async fn send_and_wait(&self, change: Change) -> io::Result<()> {
        let (sender, answer) = oneshot::channel();
        self.send(change, Completion::Reply(sender))?;
        answer.await.map_err(|_| io_error("the log's writer has ended"))?
    }

    /// Saves a snapshot in place of the previous one.
    pub(crate) async fn save_snapshot(&self, meta: SnapshotMeta, body: Arc<Vec<u8>>) -> io::Result<()> {
        self.mirror().snapshot = Some((meta.clone(), body.clone()));
        self.send_and_wait(Change::Snapshot(meta, body)).await
    }

    pub(crate) fn snapshot(&self) -> Option<(SnapshotMeta, Arc<Vec<u8>>)> {
        self.mirror().snapshot.clone()
    }
}

fn is_inverted(range: &impl RangeBounds<u64>) -> bool {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    match range.end_bound() {
        Bound::Included(clear_fault) => *clear_fault < start,
        Bound::Excluded(clear_fault) => *clear_fault <= start,
        Bound::Unbounded => false,
    }
}

impl RaftLogReader<SimTypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        if is_inverted(&range) {
            return Ok(Vec::new());
        }
        Ok(self.mirror().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.mirror().vote)
    }
}

impl RaftLogStorage<SimTypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<SimTypeConfig>> {
        let mirror = self.mirror();
        Ok(LogState { last_purged_log_id: mirror.purged, last_log_id: mirror.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let saved = self.mirror().vote;
        if storage::vote_needs_sync(saved, vote) {
            self.send_and_wait(Change::Vote(*vote)).await?;
        } else {
            self.send(Change::Vote(*vote), Completion::Deferred)?;
        }
        self.mirror().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.mirror().committed = committed;
        self.unsaved_committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.mirror().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<SimTypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let change = Change::Append(entries.into_iter().collect());
        self.mirror().apply(&change);
        if let Some(committed) = self.unsaved_committed.take() {
            self.send(Change::Committed(committed), Completion::Deferred)?;
        }
        self.send(change, Completion::Flushed(flushed))
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let change = Change::Truncate { from: last.map_or(0, |id| id.index + 1) };
        self.mirror().apply(&change);
        self.send_and_wait(change).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let change = Change::Purge(upto);
        self.mirror().apply(&change);
        self.send(change, Completion::Ignored)
    }
}
