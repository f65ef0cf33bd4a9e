//! A write error is final: the operation fails, and so does every later one.
//!
//! The disk is a small tmpfs. The test needs root to mount it.

mod common;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use common::{append_and_wait, log_id, open, register, vote};
use openraft::storage::{RaftLogReader, RaftLogStorage};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// More entries than fit on the disk.
const TOO_MANY_ENTRIES: u64 = 1_000_000;
const BATCH_ENTRIES: u64 = 64;

struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Result<Self> {
        let is_root = rustix::process::geteuid().is_root();
        ensure!(is_root, "the full-disk test mounts a file system: run it as root");
        let dir = tempfile::tempdir()?;
        mount(c"tmpfs", dir.path(), c"tmpfs", MountFlags::empty(), c"size=4m").context("cannot mount")?;
        Ok(Self(dir))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn enlarge(&self) -> Result<()> {
        let flags = MountFlags::empty();
        rustix::mount::mount_remount(self.path(), flags, c"size=64m").context("cannot remount")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = unmount(self.path(), UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.path().display());
        }
    }
}

#[tokio::test]
#[ignore = "needs root or file system tools: tests/all runs it"]
async fn a_full_disk_stops_the_log_and_acknowledged_entries_are_kept() {
    let disk = SmallDisk::mount().expect("a small disk");
    let dir = disk.path().join("store");
    let mut store = open(&dir);
    store.log.save_vote(&vote(1)).await.unwrap();
    let mut acknowledged = 0;
    let refused = loop {
        assert!(acknowledged < TOO_MANY_ENTRIES, "the disk does not get full");
        let batch = (acknowledged..acknowledged + BATCH_ENTRIES).map(register).collect();
        match append_and_wait(&mut store.log, batch).await {
            Ok(()) => acknowledged += BATCH_ENTRIES,
            Err(error) => break error,
        }
    };
    println!("after {acknowledged} entries: {refused}");

    // Nothing is written even after space is free again: a later sync would not restore pages that the kernel
    // dropped.
    disk.enlarge().unwrap();
    let syncs = store.log.stats().syncs;
    assert!(append_and_wait(&mut store.log, vec![register(acknowledged + BATCH_ENTRIES)]).await.is_err());
    assert!(store.log.save_vote(&vote(2)).await.is_err());
    assert!(store.log.save_committed(Some(log_id(1))).await.is_err());
    assert!(store.log.truncate_after(Some(log_id(1))).await.is_err());
    assert!(store.log.purge(log_id(1)).await.is_err());
    assert!(store.log.try_get_log_entries(..).await.is_err());
    assert!(store.log.read_vote().await.is_err());
    assert!(store.log.read_committed().await.is_err());
    assert!(store.log.get_log_state().await.is_err());
    assert_eq!(store.log.stats().syncs, syncs);
    drop(store);

    let mut store = open(&dir);
    assert_eq!(store.log.read_vote().await.unwrap(), Some(vote(1)));
    let entries = store.log.try_get_log_entries(..).await.unwrap();
    assert!(entries.len() as u64 >= acknowledged, "only {} of {acknowledged} entries exist", entries.len());
    assert!(entries.iter().zip(0..).all(|(entry, index)| *entry == register(index)));
    let next = entries.len() as u64;
    append_and_wait(&mut store.log, vec![register(next)]).await.unwrap();
}
