//! Blocks that several images share are promised once, on a real XFS.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::expendable::{create_written, restore, settle, take};
use super::helpers::*;
use super::trash::{attach_once, discard, entry, free_mib, labels};
use super::*;

fn snapshot_bytes(pool: &Pool) -> u64 {
    pool.capacity().unwrap().snapshot_bytes
}

/// Each day rewrites other blocks, which are scattered over the disk.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn thirty_daily_snapshots_are_promised_little_more_than_the_data() {
    const BLOCK_BYTES: u64 = 4096;
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    let data_bytes = 50 * MIB;
    create_written(machine, &pool, "pvc-1", data_bytes);
    let file = File::options().write(true).open(file_of(machine, "pvc-1")).unwrap();
    for day in 0..30 {
        take(&pool, &format!("day-{day}"), "pvc-1", None).unwrap();
        for block in (day * 3..data_bytes / BLOCK_BYTES).step_by(100) {
            file.write_all_at(&[day as u8; BLOCK_BYTES as usize], block * BLOCK_BYTES).unwrap();
        }
        file.sync_all().unwrap();
    }
    let ratio = snapshot_bytes(&pool) as f64 / data_bytes as f64;
    println!("thirty snapshots are promised {ratio:.3} times the data");
    assert!((1.29..=1.4).contains(&ratio), "{ratio}");
    assert_eq!(snapshot_bytes(&machine.open()), snapshot_bytes(&pool), "after a restart");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_snapshot_needs_room_only_for_new_blocks_and_the_list_says_what_each_frees() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 80 * MIB);
    take(&pool, "a", "pvc-1", None).unwrap();
    make(&pool, &Change::Create(spec("pvc-rest", (free_mib(&pool) - 10) * MIB))).unwrap();
    write_mib(machine, "pvc-1", 0..8, 1).unwrap();
    let forecast = || pool.foresee_snapshots(&[vec![spec("pvc-1", MIB).volume]]).unwrap().remove(0);
    assert_eq!(forecast(), None);
    take(&pool, "b", "pvc-1", None).unwrap();
    take(&pool, "c", "pvc-1", None).unwrap();
    let listed = pool.snapshots(None).unwrap();
    assert_eq!(
        Vec::from_iter(listed.iter().flat_map(|it| it.frees_bytes.values()).map(|bytes| bytes / MIB)),
        [8, 0, 0]
    );

    write_mib(machine, "pvc-1", 8..16, 2).unwrap();
    assert!(forecast().unwrap().contains("8.0 MiB are needed"));
    std::assert_matches!(take(&pool, "d", "pvc-1", None), Err(BackendError::Full { .. }));
    // No guard runs here.
    ["pvc-1", "pvc-rest"].iter().for_each(|volume| drop(write_all(machine, volume).unwrap()));
    make(&pool, &Change::RemoveSnapshot(snapshot_spec("a", "pvc-1"))).unwrap();
    settle(machine);
    assert_eq!(snapshot_bytes(&pool) / MIB, 80);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn deleted_clones_of_one_image_hold_its_blocks_once() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-golden", 50 * MIB);
    take(&pool, "golden", "pvc-golden", None).unwrap();
    for number in 0..20 {
        let clone = format!("pvc-{number}");
        restore(&pool, "golden", "pvc-golden", spec(&clone, 50 * MIB)).unwrap();
        write_mib(machine, &clone, 0..1, 1).unwrap();
        attach_once(&pool, &clone);
        discard(&pool, &clone, None);
    }
    assert_eq!((labels(&pool).len(), pool.capacity().unwrap().trash.unwrap().held_bytes / MIB), (20, 20));
    assert_eq!(entry(&pool, "pvc-7").frees_bytes, Some(MIB));
}

/// `xfs_fsr` or a copy of the pool does the same.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_snapshot_whose_file_no_longer_shares_counts_whole() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 10 * MIB);
    ["a", "b"].iter().for_each(|name| take(&pool, name, "pvc-1", None).unwrap());
    assert_eq!(snapshot_bytes(&pool), 10 * MIB);
    shell(
        &machine.config.directory.join(".rds-csi/snapshots/b"),
        "cp --reflink=never pvc-1.img new; sync new; mv new pvc-1.img",
    );
    assert_eq!(snapshot_bytes(&pool) / MIB, 20);
}
