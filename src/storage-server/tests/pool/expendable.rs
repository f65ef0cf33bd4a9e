//! Snapshots that reserve a share of their data, and read-only restores, on a real XFS.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use backend::SnapshotSpec;
use types::{CopySource, SnapshotId};

use super::helpers::*;
use super::*;

const VOLUMES: [&str; 4] = ["pvc-1", "pvc-2", "pvc-3", "pvc-4"];
const SHARE: Option<u8> = Some(10);
const GIVEN_UP: &str = "was given up, because the pool ran short of space";

pub(crate) fn image(volume: &str, snapshot: Option<&str>) -> CopySource {
    CopySource {
        volume: spec(volume, MIB).volume,
        snapshot: snapshot.map(|id| SnapshotId::parse(id).unwrap()),
    }
}

pub(crate) fn take(
    pool: &Arc<Pool>,
    name: &str,
    volume: &str,
    reserved_percent: Option<u8>,
) -> Result<(), BackendError> {
    let copy = pool.prepare_copy(&[image(volume, None)], Purpose::Snapshot { reserved_percent })?;
    let spec = SnapshotSpec { reserved_percent, ..snapshot_spec(name, volume) };
    make(pool, &Change::CreateSnapshot(spec, Some(copy.handle())))
}

pub(crate) fn read_only(name: &str, bytes: u64) -> DiskSpec {
    DiskSpec { is_read_only: true, ..spec(name, bytes) }
}

pub(crate) fn restore(
    pool: &Arc<Pool>,
    snapshot: &str,
    volume: &str,
    to: DiskSpec,
) -> Result<(), BackendError> {
    let copy =
        pool.prepare_copy(&[image(volume, Some(snapshot))], Purpose::Volume { bytes: to.reserved_bytes() })?;
    make(pool, &Change::CloneVolume(to, Some(copy.handle())))
}

pub(crate) fn attach_read_only(name: &str, generation: u64) -> Change {
    let Change::Attach(_, export) = attach(name, "a", generation) else { unreachable!() };
    Change::Attach(read_only(name, MIB), export)
}

fn device_of(machine: &Machine, generation: u64) -> String {
    read(&machine.subsystem(generation).join("namespaces/1/device_path"))
}

/// `tests/vm` reads from the real device.
pub(crate) fn fails(machine: &Machine, generation: u64) -> bool {
    device_of(machine, generation) == "/dev/failing"
}

pub(crate) fn create_written(machine: &Machine, pool: &Pool, volume: &str, bytes: u64) {
    make(pool, &Change::Create(spec(volume, bytes))).unwrap();
    write_all(machine, volume).unwrap();
}

/// XFS frees the blocks of deleted files in the background; a freeze waits for that.
pub(crate) fn settle(machine: &Machine) {
    shell(&machine.config.directory, "xfs_freeze -f .; xfs_freeze -u .");
}

/// One look of a guard that remembers nothing.
pub(crate) fn give_up_if_short(pool: &Pool) -> Vec<String> {
    let (given_up, _) =
        pool.guard_space(&mut storage_server::Guard::default(), std::time::Instant::now).unwrap();
    given_up.into_iter().map(String::from).collect()
}

/// Leaves less than the margin, and more than the reserve.
pub(crate) fn run_short(machine: &Machine, pool: &Pool) {
    let capacity = pool.capacity().unwrap();
    let bytes = capacity.writable_bytes - capacity.total_bytes / 20;
    shell(&machine.config.directory, &format!("fallocate -l {bytes} other"));
}

/// Fills 80 % of the file system with [`VOLUMES`], and does for all of them what a backup tool does.
fn back_up_a_full_pool(machine: &Machine) -> Arc<Pool> {
    let pool = Arc::new(machine.open());
    let bytes = (pool.capacity().unwrap().total_bytes / 5).next_multiple_of(4096);
    VOLUMES.iter().for_each(|volume| create_written(machine, &pool, volume, bytes));
    let error = take(&pool, "whole", VOLUMES[0], None).unwrap_err();
    assert!(matches!(error, BackendError::Full { .. }), "{error}");
    for (volume, generation) in VOLUMES.into_iter().zip(1..) {
        let (snapshot, copy) = (format!("s-{volume}"), format!("{volume}-copy"));
        take(&pool, &snapshot, volume, SHARE).unwrap();
        restore(&pool, &snapshot, volume, read_only(&copy, bytes)).unwrap();
        make(&pool, &attach_read_only(&copy, generation)).unwrap();
    }
    pool
}

/// Overwrites all volumes as guests would, with `meanwhile` after each few MiB.
fn overwrite(machine: &Machine, mut meanwhile: impl FnMut()) -> io::Result<()> {
    let piece = vec![8; 4 * MIB as usize];
    for volume in VOLUMES {
        let file = File::options().write(true).open(file_of(machine, volume))?;
        for index in 0..file.metadata()?.len() / piece.len() as u64 {
            file.write_all_at(&piece, index * piece.len() as u64)?;
            file.sync_all()?;
            meanwhile();
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_pool_that_is_80_percent_full_is_backed_up_at_once_and_guests_come_first() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = back_up_a_full_pool(machine);
    assert_eq!(give_up_if_short(&pool), [""; 0]);
    let mut given_up = Vec::new();
    let guard = || {
        for snapshot in give_up_if_short(&pool) {
            given_up.push(snapshot);
            settle(machine);
        }
        // Each export has the data of its snapshot, or fails.
        for generation in (1..=4).filter(|generation| !fails(machine, *generation)) {
            let mut start = [0; 4096];
            File::open(device_of(machine, generation)).unwrap().read_exact_at(&mut start, 0).unwrap();
            assert_eq!(start, [7; 4096]);
        }
    };
    overwrite(machine, guard).unwrap();
    assert_eq!(given_up, VOLUMES.map(|volume| format!("s-{volume}")));
    let all_fail = |pool: &Pool| {
        pool.exports(None)
            .unwrap()
            .iter()
            .filter(|export| export.is_offered && fails(machine, export.generation.0))
            .count()
            == 4
    };
    assert!(all_fail(&pool));

    let pool = Arc::new(cut_power(machine));
    pool.restore().unwrap();
    assert!(all_fail(&pool));
    assert_eq!(pool.capacity().unwrap().snapshot_bytes, 0);
    assert!(pool.snapshots(None).unwrap().iter().all(|snapshot| snapshot.is_given_up));
    assert_refused(&pool, &attach_read_only("pvc-1-copy", 9), GIVEN_UP);
    let error = restore(&pool, "s-pvc-1", "pvc-1", read_only("pvc-late", MIB)).unwrap_err();
    assert!(error.to_string().contains(GIVEN_UP), "{error}");
    let inventory = pool.inventory().unwrap();
    assert!(inventory.snapshots.values().all(|problem| problem.as_ref().unwrap().contains(GIVEN_UP)));

    pool.cut_all_by_operator().unwrap();
    for volume in VOLUMES {
        make(&pool, &removal(&format!("{volume}-copy"))).unwrap();
        make(&pool, &Change::RemoveSnapshot(snapshot_spec(&format!("s-{volume}"), volume))).unwrap();
    }
    assert_eq!((pool.volumes().unwrap().len(), pool.snapshots(None).unwrap().len()), (VOLUMES.len(), 0));
    assert!(standing(&pool).contains(&"backups"), "the warning outlasts the backup's cleanup");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn without_the_guard_those_writes_would_fail() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let _pool = back_up_a_full_pool(machine);
    assert_eq!(overwrite(machine, || {}).unwrap_err().kind(), io::ErrorKind::StorageFull);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn read_only_restores_reserve_nothing_but_keep_what_their_snapshot_had() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 40 * MIB);
    let reserved_mib = || (pool.capacity().unwrap().snapshot_bytes + MIB / 2) / MIB;
    for (percent, mib) in [(None, 40), (SHARE, 4)] {
        take(&pool, "s", "pvc-1", percent).unwrap();
        let free_bytes = pool.capacity().unwrap().free_bytes;
        for copy in ["pvc-a", "pvc-b"] {
            restore(&pool, "s", "pvc-1", read_only(copy, 40 * MIB)).unwrap();
        }
        make(&pool, &Change::Resize(read_only("pvc-b", 41 * MIB))).unwrap();
        assert!(pool.capacity().unwrap().free_bytes.abs_diff(free_bytes) < MIB);
        assert_eq!(reserved_mib(), mib);
        assert_refused(&pool, &attach("pvc-b", "a", 1), "was restored as ReadOnlyMany");

        make(&pool, &Change::RemoveSnapshot(snapshot_spec("s", "pvc-1"))).unwrap();
        make(&pool, &removal("pvc-a")).unwrap();
        assert_eq!(reserved_mib(), mib);
        make(&pool, &removal("pvc-b")).unwrap();
        assert_eq!(reserved_mib(), 0);
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn only_what_is_expendable_is_given_up() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", MIB);
    for (snapshot, percent) in [("kept", None), ("deleted", SHARE), ("last", SHARE)] {
        take(&pool, snapshot, "pvc-1", percent).unwrap();
        restore(&pool, snapshot, "pvc-1", read_only(&format!("pvc-of-{snapshot}"), MIB)).unwrap();
        write_all(machine, "pvc-1").unwrap();
    }
    make(&pool, &Change::RemoveSnapshot(snapshot_spec("deleted", "pvc-1"))).unwrap();
    restore(&pool, "last", "pvc-1", spec("pvc-writable", MIB)).unwrap();

    run_short(machine, &pool);
    let begun = pool.prepare_copy(&[image("pvc-1", Some("last"))], Purpose::Volume { bytes: 0 }).unwrap();
    let error = take(&pool, "new", "pvc-1", Some(0)).unwrap_err().to_string();
    assert!(error.contains("a snapshot with reservedPercent needs"), "{error}");
    let mut given_up = give_up_if_short(&pool);
    given_up.sort();
    assert_eq!(given_up, ["deleted", "last"]);
    assert_refused(&pool, &Change::CloneVolume(read_only("pvc-late", MIB), Some(begun.handle())), GIVEN_UP);
    let has_file = |volume| file_of(machine, volume).exists();
    assert_eq!(["pvc-1", "pvc-of-kept", "pvc-writable"].map(has_file), [true; 3]);
    assert_eq!(["pvc-of-deleted", "pvc-of-last", "pvc-late"].map(has_file), [false; 3]);
    restore(&pool, "kept", "pvc-1", spec("pvc-again", MIB)).unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn an_interrupted_attempt_is_completed() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", MIB);
    take(&pool, "s", "pvc-1", SHARE).unwrap();
    restore(&pool, "s", "pvc-1", read_only("pvc-copy", MIB)).unwrap();
    make(&pool, &attach_read_only("pvc-copy", 1)).unwrap();
    // The first steps.
    fs::remove_file(machine.configfs.path().join("ports/4420/subsystems").join(nqn("1").as_str())).unwrap();
    fs::remove_file(machine.config.directory.join(".rds-csi/snapshots/s/pvc-1.img")).unwrap();
    run_short(machine, &pool);
    assert_eq!(give_up_if_short(&pool), ["s"]);
    assert!(pool.exports(None).unwrap()[0].is_offered);
    assert!(fails(machine, 1) && !file_of(machine, "pvc-copy").exists());
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_pool_that_is_promised_to_the_brim_is_backed_up_with_a_smaller_share() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 40 * MIB);
    let rest = pool.capacity().unwrap().free_bytes / MIB - 1;
    make(&pool, &Change::Create(spec("pvc-2", rest * MIB))).unwrap();
    let foreseen = pool.foresee_snapshots(&[vec![image("pvc-1", None).volume]]).unwrap();
    assert!(
        matches!(&foreseen[..], [Some(why)] if why.contains("reservedPercent still works")),
        "{foreseen:?}"
    );
    take(&pool, "whole", "pvc-1", None).unwrap_err();
    for name in ["first", "second"] {
        let before = pool.capacity().unwrap();
        take(&pool, name, "pvc-1", SHARE).unwrap();
        restore(&pool, name, "pvc-1", read_only(&format!("pvc-{name}"), 40 * MIB)).unwrap();
        let share = pool.capacity().unwrap().snapshot_bytes - before.snapshot_bytes;
        assert!(share <= before.free_bytes && before.free_bytes - share < MIB / 2, "{share} of {before:?}");
    }
}

/// No space is set aside for such a copy, and a controller can take long to send its change.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_copy_that_waits_for_its_change_goes_when_the_pool_runs_short_under_it() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", MIB);
    let prepare = || pool.prepare_copy(&[image("pvc-1", None)], Purpose::SNAPSHOT).unwrap();
    let change = |handle| Change::CreateSnapshot(snapshot_spec("s", "pvc-1"), Some(handle));
    let early = prepare();
    run_short(machine, &pool);
    let late = prepare();
    give_up_if_short(&pool);
    assert_refused(&pool, &change(early.handle()), "the next attempt makes another one");
    make(&pool, &change(late.handle())).unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_waiting_restore_does_not_hide_its_snapshot_from_the_guard() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", 8 * MIB);
    take(&pool, "s", "pvc-1", SHARE).unwrap();
    let _waiting = pool.prepare_copy(&[image("pvc-1", Some("s"))], Purpose::Volume { bytes: 0 }).unwrap();
    write_all(machine, "pvc-1").unwrap();
    run_short(machine, &pool);
    let at_first = give_up_if_short(&pool);
    settle(machine);
    assert_eq!([at_first, give_up_if_short(&pool)].concat(), ["s"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_copy_ends_when_the_pool_runs_short_while_it_is_made() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-1", MIB);
    let is_unnamed =
        |file: PathBuf| file.starts_with(&machine.config.directory) && file.to_string_lossy().contains("/#");
    let has_begun = || {
        fs::read_dir("/proc/self/fd")
            .unwrap()
            .flatten()
            .flat_map(|open| fs::read_link(open.path()))
            .any(is_unnamed)
    };
    std::thread::scope(|scope| {
        let hold = pool.hold_off_copies(&Change::Resize(spec("pvc-1", MIB))).unwrap();
        let copy = scope.spawn(|| pool.prepare_copy(&[image("pvc-1", None)], Purpose::SNAPSHOT));
        while !has_begun() && !copy.is_finished() {
            std::thread::yield_now();
        }
        run_short(machine, &pool);
        drop(hold);
        let error = copy.join().unwrap().unwrap_err();
        assert!(matches!(error, BackendError::Full { .. }), "{error}");
    });
}
