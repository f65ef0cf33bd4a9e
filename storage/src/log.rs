//! The Raft log on sled: vote, entries, purge marker and committed log ID. Raft, section 5.2, says what must
//! be durable before a replica responds.
//!
//! A new entry is added to the mirror in memory, where it can be read at once. The writer then makes it
//! durable and notifies openraft. After a snapshot, the entry is purged, first from the mirror and then from
//! disk. Reads never access the disk.

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};

use openraft::OptionalSend;
use openraft::entry::EntryPayload;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use state_machine::{Entry, InLayout, Layout};
use tokio::sync::{mpsc, oneshot};

use crate::error::StorageError;
use crate::format::{MAX_ENTRY_BYTES, encode};
use crate::identity::Identity;
use crate::recover::{Mirror, Recovered, recover};
use crate::types::{
    LogEntry, LogId, Membership, Proposal, StoredMembership, TypeConfig, Vote, vote_needs_sync,
};
use crate::writer::{LogStats, Operation, QUEUE_OPERATIONS, Shared, Slot, Writer};

/// An upper bound for the size of the IDs and tags that openraft adds to a proposal.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// Checks that `entry` fits into the log, whichever layout the leader chooses. Call it before a proposal, because
/// openraft stops a replica whose log rejects an entry.
pub fn check_entry_size(entry: &Entry) -> Result<(), StorageError> {
    [Layout::Named, Layout::Oldest].into_iter().try_for_each(|layout| {
        let proposal = (entry.at, InLayout(&entry.command, layout));
        encode("an entry", &proposal, MAX_ENTRY_BYTES - ENTRY_OVERHEAD_BYTES).map(drop)
    })
}

/// Checks that `membership` fits into the log, as [`check_entry_size`].
pub fn check_membership_size(membership: Membership) -> Result<(), StorageError> {
    let payload = EntryPayload::<Proposal, Membership>::Membership(membership);
    encode("a membership", &payload, MAX_ENTRY_BYTES - ENTRY_OVERHEAD_BYTES).map(drop)
}

/// The log of one replica. Clones share it, and only openraft's writes.
///
/// After a write error every call fails, and the process has to restart.
#[derive(Debug, Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    mirror: Mutex<Mirror>,
    shared: Arc<Shared>,
    /// The ID of the log's replica.
    owner: u64,
    /// `queue` and `writer` are `None` only during the drop.
    queue: Option<mpsc::Sender<Operation>>,
    writer: Option<JoinHandle<()>>,
    /// Holds the lock on the directory.
    _lock: Arc<File>,
}

/// Waits for the writer, so that the directory can be opened again at once.
impl Drop for Inner {
    fn drop(&mut self) {
        if let (Some(queue), Ok(mirror)) = (self.queue.take(), self.mirror.get_mut())
            && let Some(value) = mirror.unsaved_committed.take()
        {
            // It may be lost, as in a crash.
            let _ = queue.try_send(Operation::PutLazily { slot: Slot::Committed, value });
        }
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!("the log's writer panicked");
        }
    }
}

impl LogStore {
    /// Opens the log in `dir`, which belongs to `owner`.
    pub(crate) fn open(dir: &Path, owner: &Identity, lock: &Arc<File>) -> Result<Self, StorageError> {
        let Recovered { db, file, mirror, purged } = recover(dir, owner)?;
        let shared = Arc::new(Shared::default());
        let (queue, operations) = mpsc::channel(QUEUE_OPERATIONS);
        let writer = Writer { db, file, queue: operations, purged, shared: shared.clone() };
        let writer = thread::Builder::new()
            .name("log-writer".to_owned())
            .spawn(move || writer.run())
            .map_err(StorageError::io("start the writer of", dir))?;
        let inner = Inner {
            mirror: Mutex::new(mirror),
            shared,
            owner: owner.replica_id,
            queue: Some(queue),
            writer: Some(writer),
            _lock: lock.clone(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Counters since the log was opened.
    pub fn stats(&self) -> LogStats {
        self.inner.shared.stats()
    }

    /// The term of the last vote and the last log ID. This replica has acknowledged nothing beyond them.
    pub fn position(&self) -> (u64, Option<LogId>) {
        let mirror = self.mirror();
        (mirror.vote.map_or(0, |vote| vote.leader_id.term), mirror.last())
    }

    /// The memberships in the log, the oldest first.
    pub(crate) fn memberships(&self) -> Vec<StoredMembership> {
        let mirror = self.mirror();
        let membership = |entry: &LogEntry| match &entry.payload {
            EntryPayload::Membership(found) => Some(StoredMembership::new(Some(entry.log_id), found.clone())),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        };
        mirror.entries.values().filter_map(membership).collect()
    }

    pub(crate) fn purged(&self) -> Option<LogId> {
        self.mirror().purged
    }

    fn mirror(&self) -> MutexGuard<'_, Mirror> {
        self.inner.mirror.lock().expect("a change of the log panicked, so the replica must stop")
    }

    async fn send(&self, operation: Operation) -> io::Result<()> {
        self.inner.shared.check()?;
        let writer_stopped = || io::Error::other("the log's writer has stopped");
        self.inner
            .queue
            .as_ref()
            .ok_or_else(writer_stopped)?
            .send(operation)
            .await
            .map_err(|_| writer_stopped())
    }

    async fn send_and_wait(
        &self,
        operation: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Operation,
    ) -> io::Result<()> {
        let (done, answer) = oneshot::channel();
        self.send(operation(done)).await?;
        answer.await.map_err(io::Error::other)?
    }

    /// Encodes the entries and adds all of them to the mirror, or none.
    fn append_to_mirror(&self, entries: Vec<LogEntry>) -> io::Result<Vec<(u64, Vec<u8>)>> {
        let mut encoded = Vec::with_capacity(entries.len());
        let mut mirror = self.mirror();
        let mut expected = mirror.next_index();
        for entry in &entries {
            let index = entry.log_id.index;
            if expected.is_some_and(|expected| expected != index) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!("entry {index} does not follow the log; the next index is {expected:?}"),
                ));
            }
            expected = Some(index + 1);
            encoded.push((index, encode("an entry", entry, MAX_ENTRY_BYTES)?));
        }
        mirror.entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
        Ok(encoded)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        self.inner.shared.check()?;
        // `BTreeMap::range` panics if the range ends before it starts.
        if is_inverted(&range) {
            return Ok(Vec::new());
        }
        Ok(self.mirror().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.inner.shared.check()?;
        Ok(self.mirror().vote)
    }
}

fn is_inverted(range: &impl RangeBounds<u64>) -> bool {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    match range.end_bound() {
        Bound::Included(end) => *end < start,
        Bound::Excluded(end) => *end <= start,
        Bound::Unbounded => false,
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        self.inner.shared.check()?;
        let mirror = self.mirror();
        Ok(LogState { last_purged_log_id: mirror.purged, last_log_id: mirror.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let value = encode("a vote", vote, MAX_ENTRY_BYTES)?;
        planted::point("vote-before");
        let saved = self.mirror().vote;
        match vote_needs_sync(saved, vote) {
            _ if planted::is(planted::Bug::VoteNotPersisted) => {}
            false => self.send(Operation::PutLazily { slot: Slot::Vote, value }).await?,
            true => self.send_and_wait(|done| Operation::Put { slot: Slot::Vote, value, done }).await?,
        }
        planted::point("vote-after");
        self.mirror().vote = Some(*vote);
        let (term, candidate) = (vote.leader_id.term, vote.leader_id.voted_for);
        tracing::info!(
            replica = self.inner.owner,
            term,
            candidate,
            accepted = vote.committed,
            "vote on disk"
        );
        Ok(())
    }

    /// The saved value may be stale after a crash. Then fewer entries are applied at the start, and the rest
    /// when the leader reports the committed index again.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let value = encode("a log id", &committed, MAX_ENTRY_BYTES)?;
        let mut mirror = self.mirror();
        (mirror.committed, mirror.unsaved_committed) = (committed, Some(value));
        self.inner.shared.check()
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.inner.shared.check()?;
        Ok(self.mirror().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.inner.shared.check()?;
        let entries = self.append_to_mirror(entries.into_iter().collect())?;
        let committed = self.mirror().unsaved_committed.take();
        self.send(Operation::Append { entries, committed, flushed }).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let start = last.map_or(0, |id| id.index + 1);
        let end = {
            let mut mirror = self.mirror();
            let end = mirror.next_index().unwrap_or(0).max(start);
            mirror.entries.split_off(&start);
            end
        };
        self.send_and_wait(|done| Operation::Truncate { entries: start..end, done }).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let marker = encode("a log id", &upto, MAX_ENTRY_BYTES)?;
        let entries = {
            let mut mirror = self.mirror();
            if mirror.purged >= Some(upto) {
                return Ok(());
            }
            mirror.purged = Some(upto);
            let kept = mirror.entries.split_off(&(upto.index + 1));
            let purged = std::mem::replace(&mut mirror.entries, kept);
            let first = purged.first_key_value().map_or(0, |(index, _)| *index);
            let end = purged.last_key_value().map_or(0, |(index, _)| index + 1);
            first..end
        };
        self.send(Operation::Purge { marker, entries }).await
    }
}
