//! Deleted volumes, on a real XFS.

use std::sync::Arc;

use backend::{Claim, Keeping, TrashEntry};
use types::{ClusterId, PoolId};

use super::expendable::{
    attach_read_only, create_written, give_up_if_short, read_only, restore, settle, take,
};
use super::helpers::*;
use super::*;

fn attach_once(pool: &Pool, volume: &str) {
    make(pool, &attach(volume, "a", 1)).unwrap();
    make(pool, &cut(volume, "a", 1)).unwrap();
}

fn discard(pool: &Pool, volume: &str, seconds: Option<u32>) {
    let (DiskSpec { volume, directory, .. }, label) = (spec(volume, MIB), volume.to_owned());
    make(pool, &Change::Remove(volume, directory, Keeping { seconds, label })).unwrap();
}

/// Writes the volumes, and deletes them in this order.
fn fill_trash(machine: &Machine, pool: &Pool, volumes: &[&str], mib: u64) {
    for volume in volumes {
        create_written(machine, pool, volume, mib * MIB);
        attach_once(pool, volume);
        discard(pool, volume, None);
    }
}

fn labels(pool: &Pool) -> Vec<String> {
    let mut labels = Vec::from_iter(pool.trash(None).unwrap().into_iter().map(|entry| entry.label));
    labels.sort();
    labels
}

fn entry(pool: &Pool, label: &str) -> TrashEntry {
    pool.trash(None).unwrap().into_iter().find(|entry| entry.label == label).unwrap()
}

fn undelete(pool: &Pool, entry: &TrashEntry) -> Result<(), BackendError> {
    pool.undelete(None, &spec(entry.id.as_str(), entry.size_bytes))
}

fn has_data(machine: &Machine, entry: &TrashEntry) -> bool {
    fs::read(file_of(machine, entry.id.as_str())).unwrap() == vec![7; entry.size_bytes as usize]
}

fn free_mib(pool: &Pool) -> u64 {
    pool.capacity().unwrap().free_bytes / MIB
}

/// Fills the file system with another file.
fn leave_mib(machine: &Machine, mib: u64) {
    settle(machine);
    let found = rustix::fs::statvfs(&machine.config.directory).unwrap();
    let bytes = found.f_bavail * found.f_frsize - mib * MIB;
    shell(&machine.config.directory, &format!("fallocate -l {bytes} $(mktemp -p .)"));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_volume_comes_back_through_power_cuts_while_its_name_is_used_again() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    fill_trash(machine, &machine.open(), &["pvc-1"], 2);
    let pool = cut_power(machine);
    assert!(pool.volumes().unwrap().is_empty());
    make(&pool, &Change::Create(spec("pvc-1", MIB))).unwrap();
    let found = entry(&pool, "pvc-1");
    assert!(found.left.unwrap().as_secs() > 23 * 3_600);
    pool.purge(None, &found.id, true).unwrap_err();
    undelete(&pool, &found).unwrap();

    let pool = cut_power(machine);
    assert_eq!((pool.volumes().unwrap().len(), entry(&pool, "pvc-1").left), (2, None));
    undelete(&pool, &found).unwrap();
    discard(&pool, "pvc-1", Some(0));
    pool.purge(None, &found.id, false).unwrap_err();
    pool.purge(None, &found.id, true).unwrap();
    assert!(has_data(machine, &found) && labels(&pool).is_empty());
    assert!(undelete(&pool, &found).unwrap_err().to_string().contains("has left the trash"));
    attach_once(&pool, found.id.as_str());
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn only_what_may_have_data_of_its_own_is_kept() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-unused", MIB);
    create_written(machine, &pool, "pvc-scratch", MIB);
    attach_once(&pool, "pvc-scratch");
    take(&pool, "s", "pvc-scratch", None).unwrap();
    restore(&pool, "s", "pvc-scratch", read_only("pvc-restore", MIB)).unwrap();
    make(&pool, &attach_read_only("pvc-restore", 1)).unwrap();
    make(&pool, &cut("pvc-restore", "a", 1)).unwrap();
    fs::write(file_of(machine, "pvc-orphan"), "data").unwrap();
    discard(&pool, "pvc-scratch", Some(0));
    ["pvc-unused", "pvc-restore", "pvc-orphan"].iter().for_each(|volume| discard(&pool, volume, None));
    assert_eq!(labels(&pool), ["pvc-orphan"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn an_undeleted_volume_is_never_undone_and_keeps_its_label_as_an_orphan() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    fill_trash(machine, &pool, &["pvc-1"], 1);
    let first = entry(&pool, "pvc-1");
    undelete(&pool, &first).unwrap();
    assert_refused(
        &pool,
        &Change::UndoCreate(first.id.clone(), spec("pvc-1", MIB).directory),
        "did not make it",
    );
    make(&pool, &removal(first.id.as_str())).unwrap();
    assert_eq!(labels(&pool), ["pvc-1"]);
    let second = entry(&pool, "pvc-1");
    undelete(&pool, &second).unwrap();
    assert!(has_data(machine, &second));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_space_is_free_and_the_oldest_entries_go_as_it_is_promised() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    let all_mib = free_mib(&pool);
    fill_trash(machine, &pool, &["pvc-c", "pvc-b", "pvc-a"], 40);
    assert!(free_mib(&pool).abs_diff(all_mib) <= 1);
    make(&pool, &Change::Create(spec("pvc-1", (all_mib + 2) * MIB))).unwrap_err();
    create_written(machine, &pool, "pvc-1", 40 * MIB);
    assert_eq!(labels(&pool).len(), 3, "neither a refusal nor a request that fits needs room");

    make(&pool, &Change::Create(spec("pvc-2", (all_mib - 125) * MIB))).unwrap();
    assert_eq!(labels(&pool), ["pvc-a", "pvc-b"]);
    take(&pool, "s", "pvc-1", None).unwrap();
    assert_eq!(labels(&pool), ["pvc-a"]);
    make(&pool, &Change::Resize(spec("pvc-2", (all_mib - 82) * MIB))).unwrap();
    assert_eq!(pool.capacity().unwrap().trash.map(|trash| (trash.bytes, trash.early_removals)), Some((0, 3)));
    // No guard runs here.
    ["pvc-1", "pvc-2"].iter().for_each(|volume| drop(write_all(machine, volume).unwrap()));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_short_pool_removes_as_much_as_it_needs_and_does_so_before_it_gives_up_a_backup() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 20 * MIB);
    take(&pool, "backup", "pvc-1", Some(0)).unwrap();
    write_all(machine, "pvc-1").unwrap();
    fill_trash(machine, &pool, &["pvc-c", "pvc-b", "pvc-a"], 20);
    // The margin is about 25 MiB.
    leave_mib(machine, 40);
    pool.tend_trash().unwrap();
    assert_eq!(labels(&pool), ["pvc-a", "pvc-b"]);
    leave_mib(machine, 15);
    assert!(give_up_if_short(&pool).is_empty() && labels(&pool).is_empty());
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn an_overcommitted_pool_makes_room_for_a_preallocated_volume() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool =
        Pool::open(ServerConfig { overcommit_percent: 500, ..machine.config.clone() }).unwrap().auditing();
    fill_trash(machine, &pool, &["pvc-b", "pvc-a"], 50);
    let create =
        |mib| make(&pool, &Change::Create(DiskSpec { is_preallocated: true, ..spec("pvc-1", mib * MIB) }));
    assert!(matches!(create(300), Err(BackendError::Full { .. })) && labels(&pool).len() == 2);
    assert!(matches!(create(150), Err(BackendError::Unfinished { .. })));
    assert_eq!(labels(&pool), ["pvc-a"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn beyond_the_limit_of_entries_the_smallest_go() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    fill_trash(machine, &machine.open(), &["pvc-oldest"], 1);
    for number in 0..=backend::MAX_TRASH_ENTRIES {
        fs::write(machine.config.directory.join(format!(".rds-csi/trash/pvc-{number}.img")), "").unwrap();
    }
    let pool = machine.open();
    assert_eq!(labels(&pool).len(), backend::MAX_TRASH_ENTRIES + 2);
    pool.tend_trash().unwrap();
    assert_eq!(labels(&pool).len(), backend::MAX_TRASH_ENTRIES);
    undelete(&pool, &entry(&pool, "pvc-oldest")).unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn an_undeletion_without_room_loses_nothing() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    fill_trash(machine, &pool, &["pvc-full"], 40);
    make(&pool, &Change::Create(spec("pvc-thin", 40 * MIB))).unwrap();
    attach_once(&pool, "pvc-thin");
    discard(&pool, "pvc-thin", None);
    make(&pool, &Change::Create(spec("pvc-new", (free_mib(&pool) - 50) * MIB))).unwrap();
    let refusal = undelete(&pool, &entry(&pool, "pvc-thin")).unwrap_err();
    assert!(refusal.to_string().contains("it stays in the trash") && labels(&pool).len() == 2, "{refusal}");
    pool.purge(None, &entry(&pool, "pvc-full").id, false).unwrap();
    undelete(&pool, &entry(&pool, "pvc-thin")).unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_damaged_entry_comes_back_and_one_that_cannot_go_protects_no_other() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    fill_trash(machine, &pool, &["pvc-stuck", "pvc-linked", "pvc-damaged"], 20);
    let [stuck, linked, damaged] =
        ["pvc-stuck", "pvc-linked", "pvc-damaged"].map(|label| entry(&pool, label).id);
    let script = format!(
        "cd .rds-csi/trash; chattr +i {stuck}.img; ln {linked}.img ../../saved; echo x >{damaged}.json"
    );
    shell(&machine.config.directory, &script);
    let unnamed = entry(&pool, "");
    (0..2).for_each(|_| undelete(&pool, &unnamed).unwrap());
    leave_mib(machine, 20);
    pool.tend_trash().unwrap();
    assert_eq!(labels(&pool).len(), 3, "no write needs a margin here");
    leave_mib(machine, 3);
    assert!(pool.tend_trash().unwrap_err().to_string().contains(stuck.as_str()));
    assert_eq!(labels(&pool), ["", "pvc-stuck"]);
    assert_eq!(fs::metadata(machine.config.directory.join("saved")).unwrap().len(), 20 * MIB);
    assert!(has_data(machine, &unnamed));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn only_the_owner_of_the_pool_undeletes_and_purges() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    fill_trash(machine, &pool, &["pvc-1"], 1);
    let (cluster, new_pool) = (ClusterId::parse("ours").unwrap(), PoolId::parse("unused").unwrap());
    pool.claim(&Claim { found: pool.identity().unwrap(), cluster, new_pool }).unwrap();
    let found = entry(&pool, "pvc-1");
    for result in [undelete(&pool, &found), pool.purge(None, &found.id, false)] {
        assert!(matches!(result, Err(BackendError::Foreign { .. })), "{result:?}");
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn an_entry_with_a_damaged_inode_is_reported_and_stays() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    fill_trash(machine, &machine.open(), &["pvc-1", "pvc-2"], 1);
    let damaged = entry(&machine.open(), "pvc-1");
    let script = format!(
        r#"inode=$(stat -c %i pool/.rds-csi/trash/{}.img)
        xfs_freeze -f pool; cp pool.disk next; xfs_freeze -u pool; umount --lazy pool
        xfs_repair -L next; xfs_db -x -c "inode $inode" -c 'write -c core.uid 1' next; mount -o loop,nouuid next pool"#,
        damaged.id
    );
    shell(machine.root.path(), &script);
    let pool = machine.open();
    assert_eq!(labels(&pool), ["pvc-1", "pvc-2"]);
    let error = undelete(&pool, &damaged).unwrap_err().to_string();
    assert!(error.contains("cannot read"), "{error}");
    assert_found(machine, "records", Verdict::Failed, damaged.id.as_str());
}
