//! Deleted volumes, on a real XFS.

use std::sync::Arc;

use backend::{Claim, EntryKind, Keeping, SnapshotSpec, TrashEntry, snapshot_of_entry};
use types::{ClusterId, PoolId};

use super::expendable::{
    attach_read_only, create_written, give_up_if_short, image, read_only, restore, settle, take,
};
use super::helpers::*;
use super::*;

pub(crate) fn attach_once(pool: &Pool, volume: &str) {
    make(pool, &attach(volume, "a", 1)).unwrap();
    make(pool, &cut(volume, "a", 1)).unwrap();
}

pub(crate) fn discard(pool: &Pool, volume: &str, seconds: Option<u32>) {
    let (DiskSpec { volume, directory, .. }, label) = (spec(volume, MIB), volume.to_owned());
    make(pool, &Change::Remove(volume, directory, Keeping { seconds, label, ..Keeping::default() })).unwrap();
}

/// Writes the volumes, and deletes them in this order.
pub(crate) fn fill_trash(machine: &Machine, pool: &Pool, volumes: &[&str], mib: u64) {
    for volume in volumes {
        create_written(machine, pool, volume, mib * MIB);
        attach_once(pool, volume);
        discard(pool, volume, None);
    }
}

/// Of the entries that were not removed early.
pub(crate) fn labels(pool: &Pool) -> Vec<String> {
    let kept = pool.trash(None).unwrap().into_iter().filter(|entry| entry.early_removal.is_none());
    let mut labels = Vec::from_iter(kept.map(|entry| entry.label));
    labels.sort();
    labels
}

pub(crate) fn entry(pool: &Pool, label: &str) -> TrashEntry {
    pool.trash(None).unwrap().into_iter().find(|entry| entry.label == label).unwrap()
}

pub(crate) fn undelete(pool: &Pool, entry: &TrashEntry) -> Result<(), BackendError> {
    pool.undelete(None, &spec(entry.id.as_str(), entry.size_bytes))
}

/// With the setting that gives the rules of release 0.4.0.
pub(crate) fn open_without_hold(machine: &Machine) -> Pool {
    Pool::open(ServerConfig { trash_hold_seconds: 0, ..machine.config.clone() }).unwrap().auditing()
}

fn has_data(machine: &Machine, entry: &TrashEntry) -> bool {
    fs::read(file_of(machine, entry.id.as_str())).unwrap() == vec![7; entry.size_bytes as usize]
}

pub(crate) fn free_mib(pool: &Pool) -> u64 {
    pool.capacity().unwrap().free_bytes / MIB
}

/// Fills the file system with another file.
pub(crate) fn leave_mib(machine: &Machine, mib: u64) {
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
    restore(&pool, "s", "pvc-scratch", spec("pvc-clone", MIB)).unwrap();
    fs::write(file_of(machine, "pvc-orphan"), "data").unwrap();
    discard(&pool, "pvc-scratch", Some(0));
    ["pvc-unused", "pvc-restore", "pvc-clone", "pvc-orphan"]
        .iter()
        .for_each(|volume| discard(&pool, volume, None));
    assert_eq!(labels(&pool), ["pvc-clone", "pvc-orphan"]);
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
    let pool = Arc::new(open_without_hold(machine));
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
    let pool = Arc::new(open_without_hold(machine));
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
        Pool::open(ServerConfig { overcommit_percent: 500, trash_hold_seconds: 0, ..machine.config.clone() })
            .unwrap()
            .auditing();
    fill_trash(machine, &pool, &["pvc-b", "pvc-a"], 50);
    let create =
        |mib| make(&pool, &Change::Create(DiskSpec { is_preallocated: true, ..spec("pvc-1", mib * MIB) }));
    assert!(matches!(create(300), Err(BackendError::Full { .. })) && labels(&pool).len() == 2);
    std::assert_matches!(create(150), Err(BackendError::Unfinished { .. }));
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
    make(&pool, &Change::Create(spec("pvc-new", (free_mib(&pool) - 10) * MIB))).unwrap();
    let refusal = undelete(&pool, &entry(&pool, "pvc-thin")).unwrap_err();
    assert!(refusal.to_string().contains("it stays in the trash") && labels(&pool).len() == 2, "{refusal}");
    pool.purge(None, &entry(&pool, "pvc-full").id, false).unwrap();
    undelete(&pool, &entry(&pool, "pvc-thin")).unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_damaged_entry_comes_back_and_one_that_cannot_go_protects_no_other() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_without_hold(machine);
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

pub(crate) fn discard_snapshot(pool: &Pool, name: &str, volume: &str) {
    let keeping = Keeping { label: name.to_owned(), ..Keeping::default() };
    make(pool, &Change::DiscardSnapshot(snapshot_spec(name, volume), keeping)).unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_snapshot_comes_back_through_a_power_cut_and_never_as_a_volume() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 2 * MIB);
    take(&pool, "kept", "pvc-1", None).unwrap();
    take(&pool, "backup", "pvc-1", Some(10)).unwrap();
    restore(&pool, "kept", "pvc-1", read_only("pvc-restore", 2 * MIB)).unwrap();
    let taken = pool.snapshots(Some(&snapshot_spec("kept", "pvc-1").id)).unwrap().remove(0).content;
    ["kept", "kept", "backup"].iter().for_each(|name| discard_snapshot(&pool, name, "pvc-1"));
    fs::write(file_of(machine, "pvc-1"), vec![0; 2 * MIB as usize]).unwrap();

    let pool = Arc::new(cut_power(machine));
    assert_eq!(labels(&pool), ["kept"]);
    let found = entry(&pool, "kept");
    std::assert_matches!(&found.kind, EntryKind::Snapshot { id, .. } if id.as_str() == "kept");
    // Its image is also the base of the restore.
    assert!(undelete(&pool, &found).unwrap_err().to_string().contains("was a snapshot"));
    for _ in 0..2 {
        assert_eq!(pool.undelete_snapshot(None, &found.id).unwrap().content, taken);
    }
    let back = snapshot_of_entry(&found.id);
    assert_eq!(entry(&pool, "kept").left, None);
    restore(&pool, back.as_str(), "pvc-1", spec("pvc-2", 2 * MIB)).unwrap();
    assert_eq!(fs::read(file_of(machine, "pvc-2")).unwrap(), vec![7; 2 * MIB as usize]);

    discard_snapshot(&pool, back.as_str(), "pvc-1");
    pool.purge(None, &entry(&pool, back.as_str()).id, false).unwrap();
    assert!(labels(&pool).is_empty());
    assert_eq!(
        fs::metadata(machine.config.directory.join(".rds-csi/bases/pvc-restore.img")).unwrap().len(),
        2 * MIB
    );
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn each_deleted_member_of_a_group_is_an_entry() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    let images = ["pvc-1", "pvc-2", "pvc-3"].map(|volume| {
        create_written(machine, &pool, volume, MIB);
        image(volume, None)
    });
    let id = types::SnapshotId::for_group_name(&types::VolumeName::parse("all").unwrap());
    let volumes = images.iter().map(|image| image.volume.clone()).collect();
    let group = SnapshotSpec { volumes, ..snapshot_spec(id.as_str(), "pvc-1") };
    let copy = pool.prepare_copy(&images, Purpose::SNAPSHOT).unwrap();
    make(&pool, &Change::CreateSnapshot(group.clone(), Some(copy.handle()))).unwrap();
    discard_snapshot(&pool, id.member(1).as_str(), "pvc-2");
    make(&pool, &Change::DiscardSnapshot(group, Keeping::default())).unwrap();
    let mut entries = pool.trash(None).unwrap();
    entries.sort_by_key(|entry| entry.former.clone());
    assert_eq!(entries.len(), 3);
    for (position, entry) in entries.iter().enumerate() {
        std::assert_matches!(&entry.kind, EntryKind::Snapshot { id: found, .. } if *found == id.member(position));
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn only_a_question_about_one_entry_gets_its_details() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    make(&pool, &Change::Create(spec("pvc-1", MIB))).unwrap();
    attach_once(&pool, "pvc-1");
    let DiskSpec { volume, directory, .. } = spec("pvc-1", MIB);
    make(
        &pool,
        &Change::Remove(volume, directory, Keeping { details: "long".to_owned(), ..Keeping::default() }),
    )
    .unwrap();
    let listed = entry(&pool, "");
    undelete(&pool, &listed).unwrap();
    assert_eq!(
        (listed.details.as_str(), pool.trash(Some(&listed.id)).unwrap()[0].details.as_str()),
        ("", "long")
    );
}
