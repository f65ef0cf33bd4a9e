//! Writes to read-only restores, on a real XFS. The tests write to the files as the kernel's target would.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::expendable::{
    attach_read_only, create_written, fails, image, read_only, restore, run_short, settle,
};
use super::helpers::*;
use super::*;

const DATA_MIB: u64 = 40;
/// What [`create_written`] writes.
const ORIGINAL: u8 = 7;
/// Half of what restores may write in this small pool once all of it is promised.
const PIECE_BYTES: u64 = MIB / 4;
const REVOKED: &str = "was revoked, because it was written to";

/// With the volume pvc-1, its snapshot s, and these restores of that, which are attached under the generations 1, 2 and so on.
fn with_restores(machine: &Machine, restores: &[(&str, u64)]) -> Arc<Pool> {
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", DATA_MIB * MIB);
    take_snapshot(&pool, "s", "pvc-1").unwrap();
    for ((name, mib), generation) in restores.iter().zip(1..) {
        restore(&pool, "s", "pvc-1", read_only(name, mib * MIB)).unwrap();
        make(&pool, &attach_read_only(name, generation)).unwrap();
    }
    pool
}

/// Creates pvc-rest.
fn promise_the_rest(pool: &Pool) -> u64 {
    let mib = pool.capacity().unwrap().free_bytes / MIB;
    make(pool, &Change::Create(spec("pvc-rest", mib * MIB))).unwrap();
    mib
}

/// Calls `meanwhile` after each piece. Ends early if the file is removed.
fn write(machine: &Machine, volume: &str, mib: Range<u64>, mut meanwhile: impl FnMut()) -> io::Result<()> {
    for offset in (mib.start * MIB..mib.end * MIB).step_by(PIECE_BYTES as usize) {
        let Ok(file) = File::options().write(true).open(file_of(machine, volume)) else { break };
        file.write_all_at(&vec![8; PIECE_BYTES as usize], offset).and_then(|()| file.sync_all())?;
        drop(file);
        meanwhile();
    }
    Ok(())
}

fn replay_journal(machine: &Machine, volume: &str) {
    let file = File::options().write(true).open(file_of(machine, volume)).unwrap();
    file.write_all_at(&vec![8; PIECE_BYTES as usize / 2], 0).and_then(|()| file.sync_all()).unwrap();
}

/// What the server's guard does, at moments that the test chooses.
fn guard(machine: &Machine, pool: &Pool, revoked: &mut Vec<String>) {
    while let Some(volume) = pool.revoke_if_overdrawn().unwrap() {
        revoked.push(volume.to_string());
        settle(machine);
    }
}

fn delete_snapshot(pool: &Pool) {
    make(pool, &Change::RemoveSnapshot(snapshot_spec("s", "pvc-1"))).unwrap();
}

#[track_caller]
fn assert_clone_has_original_data(machine: &Machine, pool: &Arc<Pool>, volume: &str) {
    let bytes = DATA_MIB * MIB;
    let copy = pool.prepare_copy(&[image(volume, None)], Purpose::Volume { bytes }).unwrap();
    make(pool, &Change::CloneVolume(spec("pvc-clone", bytes), Some(copy.handle()))).unwrap();
    assert!(fs::read(file_of(machine, "pvc-clone")).unwrap() == vec![ORIGINAL; bytes as usize]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn no_write_to_a_restore_costs_another_volume_one() {
    // Over the snapshot's data, and beyond its end in a restore of 1 TiB; before the volumes are written, and after.
    for (mib, written) in [(DATA_MIB, 0..DATA_MIB), (1 << 20, DATA_MIB..2 * DATA_MIB)] {
        for is_first in [true, false] {
            let OnDisk { machine, .. } = &OnDisk::new("xfs");
            let pool = with_restores(machine, &[("pvc-read", DATA_MIB), ("pvc-written", mib)]);
            let (rest_mib, mut revoked) = (promise_the_rest(&pool), Vec::new());
            replay_journal(machine, "pvc-read");
            let mut writes =
                [("pvc-written", written.clone()), ("pvc-1", 0..DATA_MIB), ("pvc-rest", 0..rest_mib)];
            writes.rotate_left(usize::from(!is_first));
            for (volume, mib) in writes {
                write(machine, volume, mib, || guard(machine, &pool, &mut revoked)).unwrap();
            }
            assert_eq!(revoked, ["pvc-written"]);
            assert_eq!([1, 2].map(|generation| fails(machine, generation)), [false, true]);
        }
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn what_a_restore_has_written_is_promised_and_then_safe() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = with_restores(machine, &[("pvc-a", DATA_MIB), ("pvc-b", 2 * DATA_MIB)]);
    let free_bytes = pool.capacity().unwrap().free_bytes;
    write(machine, "pvc-a", 0..10, || {}).unwrap();
    // As the target zeroes a range.
    shell(&machine.config.directory, "fallocate --zero-range --offset 50M --length 10M csi/pvc-b.img");
    delete_snapshot(&pool);
    assert!((free_bytes - pool.capacity().unwrap().free_bytes).abs_diff(20 * MIB) < MIB);

    let (rest_mib, mut revoked) = (promise_the_rest(&pool), Vec::new());
    for (volume, mib) in [("pvc-1", DATA_MIB), ("pvc-rest", rest_mib)] {
        write(machine, volume, 0..mib, || guard(machine, &pool, &mut revoked)).unwrap();
    }
    let capacity = pool.capacity().unwrap();
    assert!(capacity.writable_bytes < capacity.total_bytes / 10, "the pool is not short: {capacity:?}");
    assert_eq!(revoked, [""; 0]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_restore_is_revoked_only_for_its_own_writes_and_only_in_a_pool_that_is_short() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = with_restores(machine, &[("pvc-a", DATA_MIB), ("pvc-b", DATA_MIB)]);
    promise_the_rest(&pool);
    write(machine, "pvc-b", 0..20, || {}).unwrap();
    assert_eq!(pool.revoke_if_overdrawn().unwrap(), None, "the pool has room");
    make(&pool, &cut("pvc-b", "a", 2)).unwrap();
    make(&pool, &removal("pvc-b")).unwrap();

    // The restore now shares nothing with a volume or a snapshot, and another file breaks the pool's promises.
    replay_journal(machine, "pvc-a");
    write(machine, "pvc-1", 0..DATA_MIB, || {}).unwrap();
    delete_snapshot(&pool);
    settle(machine);
    run_short(machine, &pool);
    assert_eq!(pool.revoke_if_overdrawn().unwrap(), None, "the restore is not the cause");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_revoked_restore_keeps_its_snapshots_data_until_it_is_deleted() {
    #[derive(Debug, PartialEq)]
    enum Deleted {
        Before,
        After,
        ByEarlierRelease,
    }
    for snapshot in [Deleted::Before, Deleted::After, Deleted::ByEarlierRelease] {
        let OnDisk { machine, .. } = &OnDisk::new("xfs");
        let pool = with_restores(machine, &[("pvc-a", DATA_MIB)]);
        match snapshot {
            Deleted::Before => delete_snapshot(&pool),
            Deleted::After => {}
            Deleted::ByEarlierRelease => {
                shell(&machine.config.directory, "rm -r .rds-csi/snapshots/s");
                pool.copy_missing_bases().unwrap();
            }
        }
        make(&pool, &removal("pvc-1")).unwrap();
        promise_the_rest(&pool);
        write(machine, "pvc-a", 0..DATA_MIB, || {}).unwrap();
        run_short(machine, &pool);
        assert!(pool.revoke_if_overdrawn().unwrap().is_some(), "{snapshot:?}");
        assert_refused(&pool, &attach_read_only("pvc-a", 2), REVOKED);
        if snapshot == Deleted::After {
            delete_snapshot(&pool);
        }

        let pool = Arc::new(cut_power(machine));
        pool.restore().unwrap();
        assert!(fails(machine, 1));
        assert_refused(&pool, &attach_read_only("pvc-a", 2), REVOKED);
        assert_eq!(pool.capacity().unwrap().snapshot_bytes / MIB, DATA_MIB);
        shell(&machine.config.directory, "rm other");
        make(&pool, &removal("pvc-rest")).unwrap();
        settle(machine);
        assert_clone_has_original_data(machine, &pool, "pvc-a");
        make(&pool, &cut("pvc-a", "a", 1)).unwrap();
        make(&pool, &removal("pvc-a")).unwrap();
        assert_eq!(pool.capacity().unwrap().snapshot_bytes, 0);
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_restore_whose_data_is_nowhere_else_is_not_removed() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = with_restores(machine, &[("pvc-a", DATA_MIB)]);
    promise_the_rest(&pool);
    write(machine, "pvc-a", 0..DATA_MIB, || {}).unwrap();
    shell(&machine.config.directory, "truncate -s 0 .rds-csi/snapshots/s/pvc-1.img");
    run_short(machine, &pool);
    assert_eq!(pool.revoke_if_overdrawn().unwrap(), None);
    assert!(!fails(machine, 1) && file_of(machine, "pvc-a").exists());
}
