//! After a reopen, acknowledged data exists, and damaged data is an error.

// A panic fails the test.
#![allow(clippy::unwrap_used)]

mod common;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use common::{
    append, append_and_wait, apply, blank, largest, log_id, longest_message_bytes, open, proposal, register,
    vote,
};
use openraft::entry::EntryPayload;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use state_machine::{Command, Entry, LedgerTime};
use storage::{LogEntry, MAX_ENTRY_BYTES, ReplicaNode, StorageError, Store, check_entry_size};
use tempfile::tempdir;
use tokio::time::timeout;
use uuid::Uuid;

#[tokio::test]
async fn vote_log_marker_commit_snapshot_and_identity_are_kept() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    let replica_id = store.identity.replica_id;
    store.identity.set_cluster_id(Uuid::from_u128(1)).unwrap();
    store.log.save_vote(&vote(3)).await.unwrap();
    let entries: Vec<LogEntry> = (0..100).map(register).collect();
    append_and_wait(&mut store.log, entries.clone()).await.unwrap();
    apply(&mut store.machine, entries[..60].to_vec()).await;
    store.machine.build_snapshot().await.unwrap();
    let hash = store.machine.state_hash();
    assert_eq!(hash.0, 59);
    assert_eq!(fs::read_to_string(dir.path().join("FORMAT")).unwrap(), "rds-csi storage format 1\n");
    store.log.purge(log_id(49)).await.unwrap();
    store.log.truncate_after(Some(log_id(89))).await.unwrap();
    store.log.save_committed(Some(log_id(70))).await.unwrap();
    drop(store);

    let mut store = open(dir.path());
    assert_eq!(store.identity.replica_id, replica_id);
    assert_eq!(store.identity.cluster_id, Some(Uuid::from_u128(1)));
    assert_eq!(store.log.read_vote().await.unwrap(), Some(vote(3)));
    assert_eq!(store.log.read_committed().await.unwrap(), Some(log_id(70)));
    let state = store.log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(log_id(49)), Some(log_id(89))));
    assert_eq!(store.log.try_get_log_entries(0..1000).await.unwrap(), entries[50..90]);
    assert_eq!(store.machine.state_hash(), hash);
    assert_eq!(store.machine.applied_log_id(), Some(log_id(59)));
    assert_eq!(store.machine.applied_term(), common::TERM);
    let snapshot = store.machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(log_id(59)));
    apply(&mut store.machine, entries[60..].to_vec()).await;
    assert_eq!(store.machine.read(|state| state.nodes().len()), 100);
}

#[tokio::test]
async fn an_installed_snapshot_restores_the_state_and_notifies_watchers() {
    let dirs = (tempdir().unwrap(), tempdir().unwrap());
    let (mut from, mut to) = (open(dirs.0.path()), open(dirs.1.path()));
    apply(&mut from.machine, (0..20).map(register).collect()).await;
    let snapshot = from.machine.build_snapshot().await.unwrap();

    let mut watch = to.machine.watch_applied();
    assert_eq!(*watch.borrow_and_update(), 0);
    to.machine.install_snapshot(&snapshot.meta, snapshot.snapshot.clone()).await.unwrap();
    timeout(Duration::from_secs(10), watch.changed()).await.unwrap().unwrap();
    assert_eq!(*watch.borrow_and_update(), 19);
    assert_eq!(to.machine.state_hash(), from.machine.state_hash());
    apply(&mut to.machine, vec![register(20)]).await;
    assert_eq!(*watch.borrow_and_update(), 20);

    let cut = snapshot.snapshot[..snapshot.snapshot.len() - 1].to_vec();
    assert!(to.machine.install_snapshot(&snapshot.meta, cut).await.is_err());
    assert_eq!(to.machine.applied_index(), 20);
}

#[tokio::test]
async fn only_the_newest_snapshot_is_kept() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    for index in 0..5 {
        apply(&mut store.machine, vec![register(index)]).await;
        store.machine.build_snapshot().await.unwrap();
    }
    assert_eq!(names(&dir.path().join("snapshots")), ["3-4.snap"]);
}

#[tokio::test]
async fn an_interrupted_purge_is_completed_after_the_next_start() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    append_and_wait(&mut store.log, (0..500).map(register).collect()).await.unwrap();
    apply(&mut store.machine, (0..500).map(register).collect()).await;
    store.machine.build_snapshot().await.unwrap();
    store.log.purge(log_id(399)).await.unwrap();
    drop(store);

    // Restores the purged entries, as if the process had stopped right after writing the marker.
    with_sled(dir.path(), |db| {
        let value = db.get(key(450)).unwrap().unwrap();
        for index in 0..400 {
            db.insert(key(index), value.clone()).unwrap();
        }
    });
    let mut store = open(dir.path());
    assert_eq!(store.log.try_get_log_entries(..).await.unwrap().len(), 100);
    append_and_wait(&mut store.log, vec![register(500)]).await.unwrap();
    drop(store);
    // An idle writer removes 64 entries per commit. Closing the store does not wait for that.
    let left = with_sled(dir.path(), |db| db.range(key(0)..key(400)).count());
    assert!(left <= 400 - 64, "{left} of 400 entries remain");
}

#[tokio::test]
async fn a_gap_in_the_log_is_an_error() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    append_and_wait(&mut store.log, (0..10).map(register).collect()).await.unwrap();
    drop(store);
    with_sled(dir.path(), |db| db.remove(key(4)).unwrap().unwrap());
    assert_damaged(dir.path(), "entry 4 is missing");
}

#[tokio::test]
async fn entries_that_do_not_follow_the_log_are_rejected() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    append_and_wait(&mut store.log, vec![blank(0), blank(1)]).await.unwrap();
    for wrong in [vec![blank(3)], vec![blank(1)], vec![blank(2), blank(4)]] {
        assert!(append_and_wait(&mut store.log, wrong).await.is_err());
    }
    append_and_wait(&mut store.log, vec![blank(2)]).await.unwrap();
    assert_eq!(store.log.try_get_log_entries(..).await.unwrap().len(), 3);
}

#[tokio::test]
async fn an_entry_that_is_too_large_is_rejected_and_the_log_keeps_working() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    append_and_wait(&mut store.log, vec![blank(0)]).await.unwrap();
    let entry = proposal(1, MAX_ENTRY_BYTES as usize);
    let large = LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(entry.into()) };
    let refused = append_and_wait(&mut store.log, vec![large]).await.unwrap_err();
    assert!(refused.to_string().contains("more than the limit of 6144"), "{refused}");

    // The log accepts every entry that passes the check.
    let most = longest_message_bytes();
    check_entry_size(&proposal(1, most)).unwrap();
    assert!(check_entry_size(&proposal(1, most + 1)).is_err());
    append_and_wait(&mut store.log, vec![largest(1)]).await.unwrap();
    drop(store);
    let mut store = open(dir.path());
    assert_eq!(store.log.try_get_log_entries(1..).await.unwrap(), [largest(1)]);
}

#[tokio::test]
async fn entries_that_arrive_together_share_a_sync() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    let before = store.log.stats();
    let mut waiting = Vec::new();
    for index in 0..2000 {
        waiting.push(append(&mut store.log, vec![register(index)]).await.unwrap());
    }
    for flushed in waiting {
        flushed.await.unwrap();
    }
    let after = store.log.stats();
    let (entries, syncs) = (after.entries - before.entries, after.syncs - before.syncs);
    assert_eq!(entries, 2000);
    assert!(syncs * 4 < entries, "{syncs} syncs for {entries} entries");
}

#[tokio::test]
async fn a_directory_belongs_to_one_store_at_a_time() {
    let dir = tempdir().unwrap();
    let store = open(dir.path());
    std::assert_matches!(Store::open(dir.path()), Err(StorageError::Locked { .. }));
    let Store { log, machine, identity, .. } = store;
    drop((log, identity));
    std::assert_matches!(Store::open(dir.path()), Err(StorageError::Locked { .. }));
    drop(machine);
    open(dir.path());
}

#[tokio::test]
async fn a_cluster_version_without_a_release_is_refused_and_not_reported_as_damage() {
    let entry = Entry { at: LedgerTime(0), command: Command::SetClusterVersion { version: 5 } };
    let raise = vec![LogEntry { log_id: log_id(0), payload: EntryPayload::Normal(entry.into()) }];
    for is_in_snapshot in [false, true] {
        let dir = tempdir().unwrap();
        let mut store = open(dir.path());
        if is_in_snapshot {
            apply(&mut store.machine, raise.clone()).await;
            store.machine.build_snapshot().await.unwrap();
        } else {
            append_and_wait(&mut store.log, raise.clone()).await.unwrap();
        }
        drop(store);
        let refusal = Store::open(dir.path()).unwrap_err();
        assert!(matches!(refusal, StorageError::UnsupportedLedger { .. }), "{refusal}");
        assert!(refusal.to_string().contains("has an unsupported cluster version 5"), "{refusal}");
    }
}

/// A directory with all kinds of content.
async fn filled_directory() -> tempfile::TempDir {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    store.identity.set_cluster_id(Uuid::from_u128(1)).unwrap();
    store.log.save_vote(&vote(3)).await.unwrap();
    append_and_wait(&mut store.log, (0..10).map(register).collect()).await.unwrap();
    apply(&mut store.machine, (0..10).map(register).collect()).await;
    store.machine.build_snapshot().await.unwrap();
    store.log.purge(log_id(5)).await.unwrap();
    dir
}

#[tokio::test]
async fn missing_files_and_unsupported_formats_are_errors() {
    let table: [(&str, Change); 7] = [
        ("no FORMAT file", |dir| fs::remove_file(dir.join("FORMAT")).unwrap()),
        ("start the version that wrote it", |dir| {
            fs::write(dir.join("FORMAT"), "rds-csi storage format 4\n").unwrap()
        }),
        ("this program reads", |dir| fs::write(dir.join("FORMAT"), [0xff; 100]).unwrap()),
        ("FORMAT is damaged: it is empty", |dir| fs::write(dir.join("FORMAT"), "").unwrap()),
        ("a log but no identity", |dir| fs::remove_file(dir.join("identity")).unwrap()),
        ("its log is missing", |dir| fs::remove_dir_all(dir.join("log")).unwrap()),
        ("a snapshot is missing", |dir| fs::remove_dir_all(dir.join("snapshots")).unwrap()),
    ];
    for (expected, change) in table {
        let dir = filled_directory().await;
        change(dir.path());
        assert_damaged(dir.path(), expected);
    }
}

type Change = fn(&Path);

const EMPTY: Change = |file| fs::write(file, []).unwrap();
const HALVE: Change = |file| {
    let bytes = fs::read(file).unwrap();
    fs::write(file, &bytes[..bytes.len() / 2]).unwrap();
};
const OVERWRITE: Change = |file| {
    let bytes = fs::read(file).unwrap();
    fs::write(file, vec![0xa5; bytes.len()]).unwrap();
};

#[tokio::test]
async fn truncated_and_overwritten_files_are_errors_without_a_panic() {
    for name in ["FORMAT", "identity", "snapshots/3-9.snap"] {
        for (number, change) in [EMPTY, HALVE, OVERWRITE].into_iter().enumerate() {
            let dir = filled_directory().await;
            change(&dir.path().join(name));
            assert!(Store::open(dir.path()).is_err(), "{name}, change {number}: opened");
        }
    }
}

/// sled treats a damaged end of its file as an interrupted write. The remaining log must still be valid and
/// belong to this replica.
#[tokio::test]
async fn a_damaged_log_is_an_error_or_truncated_but_never_empty() {
    for name in ["log/db", "log/conf"] {
        for (number, change) in [EMPTY, HALVE, OVERWRITE].into_iter().enumerate() {
            let dir = filled_directory().await;
            change(&dir.path().join(name));
            match Store::open(dir.path()) {
                Err(error) => println!("{name}, change {number}: {error}"),
                Ok(mut store) => {
                    let state = store.log.get_log_state().await.unwrap();
                    println!("{name}, change {number}: {state:?}");
                    assert_eq!(
                        store.log.read_vote().await.unwrap(),
                        Some(vote(3)),
                        "{name}, change {number}"
                    );
                }
            }
        }
    }
}

fn assert_damaged(dir: &Path, expected: &str) {
    match Store::open(dir) {
        Err(error) => assert!(error.to_string().contains(expected), "{error}"),
        Ok(_) => panic!("opened, expected: {expected}"),
    }
}

/// Changes the log without the store.
fn with_sled<T>(dir: &Path, change: impl FnOnce(&sled::Db) -> T) -> T {
    let db = sled::open(dir.join("log")).unwrap();
    let changed = change(&db);
    drop(db);
    // sled releases its lock with a short delay.
    fs::File::open(dir.join("log/db")).unwrap().lock().unwrap();
    changed
}

fn key(index: u64) -> Vec<u8> {
    [b"e".as_slice(), &index.to_be_bytes()].concat()
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// A membership entry. Every log begins with one.
fn membership(index: u64, members: &[(u64, &str)]) -> LogEntry {
    let node = |name: &&str| ReplicaNode { name: (*name).to_owned(), address: "h:1".to_owned() };
    let nodes: BTreeMap<u64, ReplicaNode> = members.iter().map(|(id, name)| (*id, node(name))).collect();
    let voters = nodes.keys().copied().collect();
    let membership = storage::Membership::new(vec![voters], nodes).unwrap();
    LogEntry { log_id: log_id(index), payload: EntryPayload::Membership(membership) }
}

fn assert_owner(store: &Store, owner: &str) {
    store.check_name(owner).unwrap();
    let refused = store.check_name("another").unwrap_err();
    assert!(
        matches!(&refused, StorageError::OtherReplica { owner: found, .. } if found == owner),
        "{refused}"
    );
}

#[tokio::test]
async fn without_a_recorded_name_the_memberships_identify_the_owner() {
    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    let id = store.identity.replica_id;
    // No owner is known yet.
    store.check_name("r1").unwrap();
    store.check_name("another").unwrap();
    append_and_wait(&mut store.log, vec![membership(0, &[(1, "another"), (id, "r1")])]).await.unwrap();
    assert_owner(&store, "r1");

    // After a purge, the snapshot has the membership.
    append_and_wait(&mut store.log, (1..10).map(register).collect()).await.unwrap();
    apply(&mut store.machine, vec![membership(0, &[(1, "another"), (id, "r1")])]).await;
    apply(&mut store.machine, (1..10).map(register).collect()).await;
    store.machine.build_snapshot().await.unwrap();
    store.log.purge(log_id(8)).await.unwrap();
    drop(store);
    let mut store = open(dir.path());
    assert_owner(&store, "r1");
    assert_eq!(store.identity.name, None);

    // A recorded name takes precedence.
    store.identity.set_name("r1").unwrap();
    drop(store);
    assert_owner(&open(dir.path()), "r1");
}

#[tokio::test]
async fn an_abandoned_directory_is_emptied_by_the_next_start() {
    let dir = filled_directory().await;
    fs::write(dir.path().join("lost+found"), "foreign").unwrap();
    let store = open(dir.path());
    let id = store.identity.replica_id;
    store.identity.abandon("its disk was set back").unwrap();
    drop(store);
    // Simulates an interrupted removal, which the next start completes.
    fs::remove_dir_all(dir.path().join("log")).unwrap();

    let store = open(dir.path());
    assert_eq!(store.abandoned.as_deref(), Some("its disk was set back"));
    assert_ne!(store.identity.replica_id, id);
    assert_eq!((store.identity.cluster_id, store.machine.applied_index()), (None, 0));
    assert_eq!(store.log.position(), (0, None));
    assert!(dir.path().join("lost+found").exists());
    drop(store);
    assert_eq!(open(dir.path()).abandoned, None);
}

#[tokio::test]
async fn every_vote_is_synced_except_the_news_that_its_candidate_has_won() {
    use storage::Vote;

    let dir = tempdir().unwrap();
    let mut store = open(dir.path());
    let rows = [
        (Vote::new(1, 7), 1),
        (Vote::new_committed(1, 7), 1),
        (Vote::new_committed(2, 7), 2),
        (Vote::new(3, 7), 3),
        (Vote::new_committed(3, 8), 4),
    ];
    for (vote, syncs) in rows {
        store.log.save_vote(&vote).await.unwrap();
        assert_eq!(store.log.stats().syncs, syncs, "{vote}");
    }
}
