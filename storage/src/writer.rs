//! The log's writer: the only thread that writes to sled.
//!
//! All changes of the log, including votes, go through one queue and are written in its order. Reordering a
//! vote and an append would change the history. Queued operations are committed together: their writes, one
//! flush, then the responses.
//!
//! A sled batch costs up to two more syncs, so only a truncation uses one. Without it, sled recovers the writes
//! up to some point after the last flush, and the log is valid after each of them.
//!
//! A response is valid only after the fdatasync in sled's flush ([`crate::sync`]). The first error is final:
//! after a failed sync the kernel may drop dirty pages and report the next sync as successful. Therefore
//! nothing is written after an error, and every later operation fails.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use sled::IVec;
use tokio::sync::{mpsc, oneshot};

use crate::sync;
use crate::types::TypeConfig;

/// Length of the writer's queue. Senders wait while it is full.
pub(crate) const QUEUE_OPERATIONS: usize = 1024;
/// Operations are added to a commit until it has this many entries.
const COMMIT_ENTRIES: usize = 4096;
/// Operations are added to a commit until its entries have this many bytes.
const COMMIT_BYTES: usize = 4 * 1024 * 1024;
/// Number of purged entries that a commit removes. Removing thousands at once would delay appends by 100 ms.
const REMOVALS_PER_COMMIT: usize = 64;
/// Number of purged entries that are removed per appended entry, if that is more: removal has to keep up with
/// the load.
const REMOVALS_PER_ENTRY: usize = 2;

/// How long to wait until sled releases its file.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_POLL: Duration = Duration::from_millis(1);

/// The key of an entry. Keys have the same order as indexes.
pub(crate) fn entry_key(index: u64) -> [u8; 9] {
    let mut key = [b'e'; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Keys of the values other than entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Slot {
    Vote,
    Purged,
    Committed,
    /// The ID of the log's replica.
    Owner,
}

impl Slot {
    pub(crate) fn key(self) -> &'static [u8] {
        match self {
            Self::Vote => b"m/vote",
            Self::Purged => b"m/purged",
            Self::Committed => b"m/committed",
            Self::Owner => b"m/owner",
        }
    }
}

/// Reports that an operation is on disk or has failed.
pub(crate) type Done = oneshot::Sender<io::Result<()>>;

/// A change of the log.
pub(crate) enum Operation {
    Append {
        entries: Vec<(u64, Vec<u8>)>,
        committed: Option<Vec<u8>>,
        flushed: IOFlushed<TypeConfig>,
    },
    /// Writes a value and reports when it is on disk.
    Put {
        slot: Slot,
        value: Vec<u8>,
        done: Done,
    },
    /// Writes a value that may be lost in a crash: it is durable with the next synced commit.
    PutLazily {
        slot: Slot,
        value: Vec<u8>,
    },
    /// Removes the end of the log atomically.
    Truncate {
        entries: Range<u64>,
        done: Done,
    },
    /// Writes the purge marker. Once that is on disk, removes the entries gradually.
    Purge {
        marker: Vec<u8>,
        entries: Range<u64>,
    },
}

/// Counters of the writer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Synced commits.
    pub syncs: u64,
    /// Appended entries.
    pub entries: u64,
    /// Purged entries that are removed from disk.
    pub removed: u64,
}

/// State shared by the writer and the log's handles.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    failure: OnceLock<(io::ErrorKind, String)>,
    syncs: AtomicU64,
    entries: AtomicU64,
    removed: AtomicU64,
}

impl Shared {
    /// Fails if an earlier write has failed.
    pub(crate) fn check(&self) -> io::Result<()> {
        match self.failure.get() {
            Some((kind, problem)) => Err(io::Error::new(*kind, format!("the log has failed: {problem}"))),
            None => Ok(()),
        }
    }

    pub(crate) fn stats(&self) -> LogStats {
        LogStats {
            syncs: self.syncs.load(Ordering::Relaxed),
            entries: self.entries.load(Ordering::Relaxed),
            removed: self.removed.load(Ordering::Relaxed),
        }
    }
}

/// A key with its new value; `None` removes it.
type Write = (IVec, Option<IVec>);

/// A commit that is being assembled.
#[derive(Default)]
struct Commit {
    writes: Vec<Write>,
    responses: Vec<Response>,
    purged: Vec<Range<u64>>,
    operations: usize,
    appended: usize,
    removed: u64,
    truncated: usize,
    bytes: usize,
    must_sync: bool,
}

enum Response {
    Appended(IOFlushed<TypeConfig>),
    Done(Done),
}

impl Response {
    fn send(self, result: io::Result<()>) {
        match self {
            Self::Appended(flushed) => flushed.io_completed(result),
            // The receiver is gone if the caller was cancelled. The operation is still valid.
            Self::Done(done) => drop(done.send(result)),
        }
    }
}

impl Commit {
    fn is_full(&self) -> bool {
        self.appended + self.truncated >= COMMIT_ENTRIES || self.bytes >= COMMIT_BYTES
    }

    fn insert(&mut self, key: &[u8], value: Vec<u8>) {
        self.writes.push((key.into(), Some(value.into())));
    }

    fn remove(&mut self, key: &[u8]) {
        self.writes.push((key.into(), None));
    }

    fn add(&mut self, operation: Operation) {
        self.operations += 1;
        match operation {
            Operation::Append { entries, committed, flushed } => {
                if let Some(committed) = committed {
                    self.insert(Slot::Committed.key(), committed);
                }
                self.appended += entries.len();
                for (index, value) in entries {
                    self.bytes += value.len();
                    self.insert(&entry_key(index), value);
                }
                self.responses.push(Response::Appended(flushed));
                self.must_sync = true;
            }
            Operation::Put { slot, value, done } => {
                self.insert(slot.key(), value);
                self.responses.push(Response::Done(done));
                self.must_sync = true;
            }
            Operation::PutLazily { slot, value } => self.insert(slot.key(), value),
            Operation::Truncate { entries, done } => {
                self.truncated += entries.clone().count();
                for index in entries.clone() {
                    self.remove(&entry_key(index));
                }
                self.responses.push(Response::Done(done));
                self.must_sync |= !entries.is_empty();
            }
            Operation::Purge { marker, entries } => {
                self.insert(Slot::Purged.key(), marker);
                self.purged.push(entries);
                self.must_sync = true;
            }
        }
    }
}

/// The state of the writer's thread. The thread ends when the last handle to its queue is dropped and the
/// queue is empty.
pub(crate) struct Writer {
    pub(crate) db: sled::Db,
    /// sled's data file.
    pub(crate) file: File,
    pub(crate) queue: mpsc::Receiver<Operation>,
    /// Entries below the durable purge marker that are not removed yet.
    pub(crate) purged: VecDeque<Range<u64>>,
    pub(crate) shared: Arc<Shared>,
}

/// Waits until sled's threads have released the file and its lock, which may be shortly after sled was
/// dropped. Otherwise the directory could not be opened again at once.
fn wait_for_release(file: &File) {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while file.try_lock().is_err() {
        if Instant::now() >= deadline {
            tracing::warn!("sled has not released its file");
            return;
        }
        thread::sleep(RELEASE_POLL);
    }
}

impl Writer {
    pub(crate) fn run(mut self) {
        while let Some(mut commit) = self.next_commit() {
            self.add_removals(&mut commit);
            self.commit(&mut commit);
            self.purged.extend(commit.purged);
            for response in commit.responses {
                response.send(self.shared.check());
            }
        }
        drop(self.db);
        // After a failure the process has to stop anyway, and sled may keep its file until then.
        if self.shared.failure.get().is_none() {
            wait_for_release(&self.file);
        }
    }

    /// Waits for an operation and adds all others that are queued. Returns `None` when the log is closed.
    /// While purged entries remain to be removed, it does not wait, and the commit may be empty.
    fn next_commit(&mut self) -> Option<Commit> {
        let mut commit = Commit::default();
        if self.purged.is_empty() {
            commit.add(self.queue.blocking_recv()?);
        }
        while !commit.is_full() {
            match self.queue.try_recv() {
                Ok(operation) => commit.add(operation),
                Err(mpsc::error::TryRecvError::Empty) => break,
                Err(mpsc::error::TryRecvError::Disconnected) if commit.operations == 0 => return None,
                Err(mpsc::error::TryRecvError::Disconnected) => break,
            }
        }
        Some(commit)
    }

    fn add_removals(&mut self, commit: &mut Commit) {
        let mut room = REMOVALS_PER_COMMIT.max(REMOVALS_PER_ENTRY * commit.appended) as u64;
        while let Some(range) = self.purged.front_mut() {
            let end = range.end.min(range.start.saturating_add(room));
            for index in range.start..end {
                commit.remove(&entry_key(index));
            }
            let removed = end.saturating_sub(range.start);
            commit.removed += removed;
            room -= removed;
            range.start = end;
            if range.start < range.end {
                break;
            }
            self.purged.pop_front();
        }
    }

    /// Commits, unless the log has failed. A failure is recorded before any response is sent.
    fn commit(&self, commit: &mut Commit) {
        if self.shared.failure.get().is_some() {
            return;
        }

        // sled panics on unexpected errors. Callers must get a response even then.
        let outcome = catch_unwind(AssertUnwindSafe(|| self.write(commit)));
        let error = match outcome {
            Ok(Ok(())) => {
                self.shared.entries.fetch_add(commit.appended as u64, Ordering::Relaxed);
                self.shared.removed.fetch_add(commit.removed, Ordering::Relaxed);
                return;
            }
            Ok(Err(error)) => error,
            Err(_) => io::Error::other("sled panicked"),
        };
        tracing::error!(%error, "cannot write the log; this replica must restart");
        // Only this thread sets it, and only once.
        let _ = self.shared.failure.set((error.kind(), error.to_string()));
    }

    /// Returns whether anything has changed: sled skips a write of the value that it has.
    fn apply(&self, writes: Vec<Write>, atomically: bool) -> io::Result<bool> {
        let (mut batch, mut has_changed) = (sled::Batch::default(), atomically);
        for (key, value) in writes {
            match value {
                Some(value) if atomically => batch.insert(key, value),
                None if atomically => batch.remove(key),
                Some(value) => has_changed |= self.db.insert(key, value.clone())? != Some(value),
                None => has_changed |= self.db.remove(key)?.is_some(),
            }
        }
        if atomically {
            self.db.apply_batch(batch)?;
        }
        Ok(has_changed)
    }

    fn write(&self, commit: &mut Commit) -> io::Result<()> {
        let syncs = sync::syncs();
        planted::point("append-before");
        let has_changed = self.apply(std::mem::take(&mut commit.writes), commit.truncated > 0)?;
        if !commit.must_sync {
            return Ok(());
        }
        self.db.flush()?;
        // Detects a future sled or linker change that bypasses `crate::sync`. Otherwise only a power cut
        // would show it.
        if has_changed && sync::syncs() == syncs {
            return Err(io::Error::other("sled wrote without a sync"));
        }
        self.shared.syncs.fetch_add(1, Ordering::Relaxed);
        planted::point("append-after");
        Ok(())
    }
}

#[cfg(test)]
#[allow(unsafe_code)]
mod tests {
    use std::fs;
    use std::os::fd::AsRawFd;
    use std::path::Path;

    use super::*;

    /// Replaces the open file `path` by `/dev/null`, which accepts writes but cannot be synced.
    fn make_unsyncable(path: &Path) {
        let null = File::create("/dev/null").unwrap();
        for entry in fs::read_dir("/proc/self/fd").unwrap() {
            let opened = entry.unwrap().path();
            if fs::read_link(&opened).is_ok_and(|target| target == path) {
                let fd = opened.file_name().unwrap().to_str().unwrap().parse().unwrap();
                // SAFETY: `fd` is the open file of a sled instance that this test owns, and it stays open.
                assert_eq!(unsafe { libc::dup2(null.as_raw_fd(), fd) }, fd);
            }
        }
    }

    #[test]
    fn after_a_failed_sync_every_operation_fails() {
        let dir = tempfile::tempdir().unwrap();
        let db = sled::open(dir.path()).unwrap();
        db.flush().unwrap();
        make_unsyncable(&dir.path().join("db"));
        let (queue, operations) = mpsc::channel(QUEUE_OPERATIONS);
        let shared = Arc::new(Shared::default());
        let writer = Writer {
            db: db.clone(),
            file: File::open(dir.path()).unwrap(),
            queue: operations,
            purged: VecDeque::new(),
            shared: shared.clone(),
        };
        let writer = thread::spawn(move || writer.run());
        let put = |slot, value| {
            let (done, response) = oneshot::channel();
            queue.blocking_send(Operation::Put { slot, value, done }).unwrap();
            response.blocking_recv().unwrap()
        };

        assert!(put(Slot::Vote, vec![1]).is_err());
        assert!(shared.check().is_err());
        assert!(put(Slot::Vote, vec![2]).is_err());
        queue.blocking_send(Operation::PutLazily { slot: Slot::Committed, value: vec![3] }).unwrap();
        drop(queue);
        writer.join().unwrap();
        assert_eq!(db.get(Slot::Vote.key()).unwrap().unwrap().as_ref(), [1]);
        assert_eq!(db.get(Slot::Committed.key()).unwrap(), None);
        assert_eq!(shared.stats().syncs, 0);
    }
}
