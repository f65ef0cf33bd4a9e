//! Which snapshots the guard gives up, on a real XFS.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use storage_server::Guard;

use super::expendable::{create_written, give_up_if_short, read_only, restore, settle, take};
use super::helpers::*;
use super::*;

/// Each volume is written, backed up with a share of 20 % and a restore, and then overwritten by so many of its 20 MiB.
fn back_up(machine: &Machine, overwritten_mib: &[(&str, u64)]) -> Arc<Pool> {
    let pool = Arc::new(machine.open());
    for (name, mib) in overwritten_mib {
        let volume = format!("pvc-{name}");
        create_written(machine, &pool, &volume, 20 * MIB);
        take(&pool, name, &volume, Some(20)).unwrap();
        restore(&pool, name, &volume, read_only(&format!("{volume}-copy"), 20 * MIB)).unwrap();
        overwrite(machine, &volume, *mib);
    }
    pool
}

fn overwrite(machine: &Machine, volume: &str, mib: u64) {
    shell(
        &machine.config.directory,
        &format!("dd if=/dev/zero of=csi/{volume}.img bs=1M count={mib} conv=notrunc,fsync"),
    );
}

/// Leaves so much less than the margin.
fn run_short_by(machine: &Machine, pool: &Pool, mib: u64) {
    settle(machine);
    let capacity = pool.capacity().unwrap();
    let bytes = capacity.writable_bytes + mib * MIB - capacity.total_bytes / 10;
    shell(&machine.config.directory, &format!("fallocate -l {bytes} $(mktemp -p .)"));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_largest_excess_goes_first_then_what_is_within_its_share_and_an_idle_snapshot_never() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = back_up(machine, &[("idle", 0), ("modest", 3), ("busy", 6), ("busiest", 10)]);
    run_short_by(machine, &pool, 2);
    assert_eq!(give_up_if_short(&pool), ["busiest"]);
    run_short_by(machine, &pool, 15);
    assert_eq!(give_up_if_short(&pool), ["busy", "modest"]);
    assert!(file_of(machine, "pvc-idle-copy").exists() && give_up_if_short(&pool).is_empty());
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_snapshot_stays_while_one_that_is_kept_or_a_clone_has_its_blocks() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = back_up(machine, &[("a", 0)]);
    take(&pool, "kept", "pvc-a", None).unwrap();
    create_written(machine, &pool, "pvc-b", 20 * MIB);
    take(&pool, "b", "pvc-b", Some(0)).unwrap();
    restore(&pool, "b", "pvc-b", spec("pvc-clone", 20 * MIB)).unwrap();
    ["pvc-a", "pvc-b"].iter().for_each(|volume| overwrite(machine, volume, 20));
    run_short_by(machine, &pool, 2);
    assert_eq!(give_up_if_short(&pool), [""; 0]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn snapshots_of_a_volume_and_its_clone_that_hold_blocks_together_go_at_half_of_the_margin() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, "pvc-a", 20 * MIB);
    take(&pool, "a", "pvc-a", Some(10)).unwrap();
    restore(&pool, "a", "pvc-a", spec("pvc-b", 20 * MIB)).unwrap();
    take(&pool, "b", "pvc-b", Some(10)).unwrap();
    ["pvc-a", "pvc-b"].iter().for_each(|volume| overwrite(machine, volume, 20));
    for (short_mib, expected) in [(2, &[][..]), (16, &["a"]), (17, &["b"])] {
        run_short_by(machine, &pool, short_mib);
        assert_eq!(give_up_if_short(&pool), expected);
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_guard_waits_for_the_space_that_it_has_given_up_but_not_for_ever() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = back_up(machine, &[("first", 10), ("second", 6)]);
    // Stands in for a file that XFS needs long to free.
    let _still_open = File::open(file_of(machine, "pvc-first-copy")).unwrap();
    run_short_by(machine, &pool, 2);
    let (mut guard, start) = (Guard::default(), Instant::now());
    let looks = [0, 1, 29, 30]
        .map(|second| pool.guard_space(&mut guard, || start + Duration::from_secs(second)).unwrap().0.len());
    assert_eq!(looks, [1, 0, 0, 1]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_loss_is_recorded_so_that_no_file_in_its_place_brings_the_snapshot_back() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = back_up(machine, &[("s", 10)]);
    run_short_by(machine, &pool, 2);
    assert_eq!(give_up_if_short(&pool), ["s"]);
    let pool = cut_power(machine);
    shell(&machine.config.directory, "truncate -s 20M .rds-csi/snapshots/s/pvc-s.img");
    assert!(pool.snapshots(None).unwrap()[0].is_given_up);
}
