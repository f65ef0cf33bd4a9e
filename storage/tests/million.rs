//! The size of the directory does not grow with the number of entries that were ever written.

// A panic fails the test.
#![allow(clippy::unwrap_used)]

mod common;

use std::collections::VecDeque;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

use common::{append, apply, log_id, open, register};
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftSnapshotBuilder};

const ENTRIES: u64 = 1_000_000;
const BATCH_ENTRIES: u64 = 128;
/// Number of concurrent appends.
const CONCURRENT_BATCHES: usize = 8;
/// Number of batches between snapshots. After each, the log is purged and the directory measured.
const SNAPSHOT_EVERY_BATCHES: u64 = 128;
/// Number of entries before the snapshot that are kept in the log.
const KEPT_ENTRIES: u64 = 1000;
/// Usually it is a tenth. sled frees space in threads of its own, and the file grows while other programs keep these waiting.
const LIMIT_BYTES: u64 = 256 * 1024 * 1024;
/// What was purged last may remain, and what was appended since.
const LIMIT_ENTRIES: u64 = 2 * SNAPSHOT_EVERY_BATCHES * BATCH_ENTRIES + KEPT_ENTRIES;

mod long_run {
    #[tokio::test]
    #[ignore = "slow: tests/long runs it"]
    async fn a_million_entries_stay_under_256_mib() {
        super::write_entries_and_check_the_size().await;
    }
}

async fn write_entries_and_check_the_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = open(dir.path());
    let started = Instant::now();
    let mut pending = VecDeque::new();
    let mut largest_bytes = 0;
    for (number, first) in (0..ENTRIES).step_by(BATCH_ENTRIES as usize).enumerate() {
        let end = ENTRIES.min(first + BATCH_ENTRIES);
        pending.push_back(append(&mut store.log, (first..end).map(register).collect()).await.unwrap());
        if pending.len() == CONCURRENT_BATCHES {
            pending.pop_front().unwrap().await.unwrap();
        }
        apply(&mut store.machine, (first..end).map(register).collect()).await;
        if (number as u64 + 1).is_multiple_of(SNAPSHOT_EVERY_BATCHES) {
            store.machine.build_snapshot().await.unwrap();
            store.log.purge(log_id(end - 1 - KEPT_ENTRIES)).await.unwrap();
            largest_bytes = largest_bytes.max(check_size(dir.path(), end));
            let stats = store.log.stats();
            let stored = stats.entries - stats.removed;
            assert!(stored <= LIMIT_ENTRIES, "{stored} of {end} entries are stored");
        }
    }
    for flushed in pending {
        flushed.await.unwrap();
    }
    let (took, stats) = (started.elapsed(), store.log.stats());
    drop(store);
    let left_bytes = check_size(dir.path(), ENTRIES);
    println!(
        "{ENTRIES} entries in {took:.1?}: {:.0} a second, {:.0} a sync; {} MiB at most, {} MiB at the end",
        ENTRIES as f64 / took.as_secs_f64(),
        stats.entries as f64 / stats.syncs as f64,
        largest_bytes >> 20,
        left_bytes >> 20,
    );

    let mut store = open(dir.path());
    assert_eq!(store.log.get_log_state().await.unwrap().last_log_id, Some(log_id(ENTRIES - 1)));
    let kept = store.log.try_get_log_entries(..).await.unwrap();
    assert!(
        kept.len() as u64 <= KEPT_ENTRIES + SNAPSHOT_EVERY_BATCHES * BATCH_ENTRIES,
        "{} are kept",
        kept.len()
    );
}

fn check_size(dir: &Path, entries: u64) -> u64 {
    let bytes = disk_bytes(dir).unwrap();
    assert!(bytes < LIMIT_BYTES, "{bytes} bytes after {entries} entries");
    bytes
}

/// The disk usage, as `du` reports it. Files may appear and disappear meanwhile.
fn disk_bytes(path: &Path) -> io::Result<u64> {
    let found = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        found => found?,
    };
    let mut bytes = found.blocks() * 512;
    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            bytes += disk_bytes(&entry?.path())?;
        }
    }
    Ok(bytes)
}
