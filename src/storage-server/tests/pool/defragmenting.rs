//! Volumes are defragmented on a real XFS, with their snapshots. `guests` does that beside writers.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::block_lists::{list, query};
use super::expendable::{image, read_only, restore, settle, take};
use super::helpers::*;
use super::trash::{discard_snapshot, free_mib, leave_mib};
use super::*;

const BLOCK_BYTES: u64 = 4096;
const VOLUME_BYTES: u64 = 16 * MIB;
const MOST_EXTENTS: u64 = 40;

/// With the written volume pvc-1, which is attached.
struct Aged {
    pool: Arc<Pool>,
    disk: OnDisk,
    random: StdRng,
}

impl Aged {
    fn new() -> Self {
        let mut disk = OnDisk::new("xfs");
        disk.machine.config.defragment_above_extents = MOST_EXTENTS;
        let pool = Arc::new(disk.machine.open());
        let mut random = StdRng::seed_from_u64(1);
        make(&pool, &Change::Create(spec("pvc-1", VOLUME_BYTES))).unwrap();
        make(&pool, &attach("pvc-1", "a", 1)).unwrap();
        let mut data = vec![0; VOLUME_BYTES as usize];
        data.iter_mut().step_by(512).for_each(|byte| *byte = random.random());
        File::options()
            .write(true)
            .open(file_of(&disk.machine, "pvc-1"))
            .unwrap()
            .write_all_at(&data, 0)
            .unwrap();
        Self { pool, disk, random }
    }

    /// Each of the days has a snapshot `s-DAY`, and then 200 scattered writes.
    fn by_days(days: usize) -> Self {
        let mut aged = Self::new();
        for day in 0..days {
            take(&aged.pool, &format!("s-{day}"), "pvc-1", None).unwrap();
            aged.scatter(0..VOLUME_BYTES, 200);
        }
        aged
    }

    fn machine(&self) -> &Machine {
        &self.disk.machine
    }

    fn scatter(&mut self, within: std::ops::Range<u64>, writes: usize) {
        let file = File::options().write(true).open(file_of(self.machine(), "pvc-1")).unwrap();
        for _ in 0..writes {
            let position = self.random.random_range(within.clone()) / BLOCK_BYTES * BLOCK_BYTES;
            file.write_all_at(&[self.random.random(); BLOCK_BYTES as usize], position).unwrap();
        }
        file.sync_all().unwrap();
    }

    fn defragment(&self) -> u64 {
        // The census reads what it has not seen yet.
        self.pool.capacity().unwrap();
        self.pool.defragment(&|| true).unwrap()
    }

    fn extents(&self) -> u64 {
        extents_of(self.machine(), "pvc-1")
    }

    fn output(&self, script: &str) -> String {
        output(&self.machine().config.directory, script)
    }

    /// Of each image, as the disk has it.
    fn checksums(&self) -> String {
        self.output(
            "for image in $(find . -name '*.img' | sort); do dd if=$image bs=1M iflag=direct | cksum; done",
        )
    }

    fn unwritten_mib(&self) -> u64 {
        settle(self.machine());
        let found = rustix::fs::statvfs(&self.machine().config.directory).unwrap();
        found.f_bavail * found.f_frsize / MIB
    }

    /// What the census has for snapshots and trash. It must be what a new process finds.
    #[track_caller]
    fn counted_kib(&self) -> u64 {
        let [running, new] = [&*self.pool, &self.machine().open()].map(|pool| {
            let capacity = pool.capacity().unwrap();
            (capacity.snapshot_bytes + capacity.trash.unwrap().bytes) >> 10
        });
        assert_eq!(running, new);
        running
    }
}

fn output(directory: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn extents_of(machine: &Machine, volume: &str) -> u64 {
    let script = format!("xfs_io -r -c stat csi/{volume}.img | sed -n 's/fsxattr.nextents = //p'");
    output(&machine.config.directory, &script).trim().parse().unwrap()
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn snapshots_follow_their_volume_so_that_no_space_is_lost_and_no_list_grows() {
    let aged = Aged::by_days(4);
    discard_snapshot(&aged.pool, "s-1", "pvc-1");
    take(&aged.pool, "s-shared", "pvc-1", Some(10)).unwrap();
    let changed = || list(&aged.pool, query("pvc-1", "s-3", Some("s-0"), 0)).0;
    let before = (aged.checksums(), changed());
    let (unwritten_mib, counted_kib) = (aged.unwritten_mib(), aged.counted_kib());
    assert!(aged.extents() > 1_000);

    assert_eq!(aged.defragment(), VOLUME_BYTES);
    assert!(aged.extents() <= 8, "{}", aged.extents());
    assert_eq!((aged.checksums(), changed()), before);
    assert!(aged.unwritten_mib() + 1 >= unwritten_mib);
    // Only their extent maps differ.
    assert!(aged.counted_kib().abs_diff(counted_kib) < 100);
    take(&aged.pool, "s-next", "pvc-1", None).unwrap();
    assert!(aged.counted_kib() < counted_kib + 1_000);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_worst_pieces_go_first_and_only_until_the_volume_is_in_shape() {
    let mut aged = Aged::by_days(0);
    take(&aged.pool, "s", "pvc-1", None).unwrap();
    aged.scatter(0..4 * MIB, 60);
    aged.scatter(8 * MIB..12 * MIB, 300);
    let with = |config| Pool::open(config).unwrap().defragment(&|| true).unwrap();
    let config = aged.machine().config.clone();
    assert_eq!(with(ServerConfig { defragment_above_extents: 1_000, ..config.clone() }), 0);
    assert_eq!(with(ServerConfig { defragment: false, ..config.clone() }), 0);
    assert_eq!(with(ServerConfig { defragment_above_extents: 300, ..config }), 4 * MIB);
    assert!((100..130).contains(&aged.extents()), "{}", aged.extents());
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn holes_and_zeroed_ranges_stay_as_they_are() {
    let aged = Aged::by_days(3);
    aged.output("xfs_io -c 'fpunch 1m 512k' -c 'fpunch 5m 4k' -c 'fzero 9m 64k' -c fsync csi/pvc-1.img");
    let data = || aged.output("xfs_io -r -c 'seek -a -r 0' csi/pvc-1.img");
    let before = (data(), aged.checksums());
    assert!(aged.defragment() > 15 * MIB);
    assert_eq!((data(), aged.checksums()), before);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_volume_leaves_the_blocks_of_its_clone_only_if_all_next_snapshots_would_fit() {
    let aged = Aged::by_days(2);
    restore(&aged.pool, "s-1", "pvc-1", spec("pvc-clone", VOLUME_BYTES)).unwrap();
    // The clone is fragmented too, and would leave the snapshots' blocks.
    let ballast = spec("pvc-ballast", (free_mib(&aged.pool) - 20) * MIB);
    make(&aged.pool, &Change::Create(ballast)).unwrap();
    let before = (aged.checksums(), aged.extents());
    let (unwritten_mib, counted_kib) = (aged.unwritten_mib(), aged.counted_kib());

    // An overcommitted pool has no more real room.
    let config = ServerConfig { overcommit_percent: 1_000, ..aged.machine().config.clone() };
    assert_eq!(Pool::open(config).unwrap().defragment(&|| true).unwrap(), 0);
    assert_eq!(aged.defragment(), 0);
    assert_eq!((aged.checksums(), aged.extents()), before);
    assert!(aged.unwritten_mib() + 1 >= unwritten_mib && aged.counted_kib().abs_diff(counted_kib) < 100);
    let steps = Cell::new(0);
    aged.pool.defragment(&|| steps.replace(steps.get() + 1) < usize::MAX).unwrap();
    assert_eq!(steps.get(), 0, "the same pieces were tried again");

    make(&aged.pool, &removal("pvc-ballast")).unwrap();
    let checksums = aged.checksums();
    assert_eq!(aged.defragment(), 2 * VOLUME_BYTES);
    assert_eq!(aged.checksums(), checksums);
    aged.counted_kib();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_piece_that_goes_back_keeps_only_what_a_guest_has_written_meanwhile() {
    let mut aged = Aged::by_days(1);
    take(&aged.pool, "s-1", "pvc-1", None).unwrap();
    restore(&aged.pool, "s-0", "pvc-1", spec("pvc-clone", VOLUME_BYTES)).unwrap();
    make(&aged.pool, &Change::Create(spec("pvc-ballast", (free_mib(&aged.pool) - 20) * MIB))).unwrap();
    let (pool, counted_kib) = (aged.pool.clone(), aged.counted_kib());
    let (guest, writes) = (RefCell::new(&mut aged), Cell::new(0));
    let write = || {
        guest.borrow_mut().scatter(0..VOLUME_BYTES, 1);
        writes.replace(writes.get() + 1) < u64::MAX
    };
    assert_eq!(pool.defragment(&write).unwrap(), 0);
    take(&pool, "s-2", "pvc-1", None).unwrap();
    assert!(writes.get() > 100 && aged.counted_kib() < counted_kib + 4 * writes.get() + 100);
}

/// A clone could otherwise overwrite them before the swaps are durable.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_old_blocks_outlast_a_process_that_ends_in_a_piece_until_the_next_one_starts() {
    let aged = Aged::by_days(2);
    catch_unwind(AssertUnwindSafe(|| aged.pool.defragment(&|| panic!("killed")))).unwrap_err();
    aged.output("test $(stat -c %b .rds-csi/moving) -ge 512");
    let config = ServerConfig { defragment: false, ..aged.machine().config.clone() };
    Pool::open(config).unwrap().defragment(&|| true).unwrap();
    aged.output("test ! -e .rds-csi/moving");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn nothing_moves_during_a_backup_or_a_copy_or_in_a_nearly_full_file_system() {
    let aged = Aged::by_days(2);
    take(&aged.pool, "s-backup", "pvc-1", Some(10)).unwrap();
    restore(&aged.pool, "s-backup", "pvc-1", read_only("pvc-backup", VOLUME_BYTES)).unwrap();
    assert_eq!(aged.defragment(), 0);
    make(&aged.pool, &removal("pvc-backup")).unwrap();
    for source in [None, Some("s-0")] {
        let _waiting = aged.pool.prepare_copy(&[image("pvc-1", source)], Purpose::SNAPSHOT).unwrap();
        assert_eq!(aged.defragment(), 0);
    }
    leave_mib(aged.machine(), 50);
    assert_eq!(aged.defragment(), 0);
    aged.output("rm tmp.*");
    settle(aged.machine());
    assert_eq!(aged.defragment(), VOLUME_BYTES);
}

/// Or the restore would seem to have written all of its blocks, and could be revoked.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_snapshot_with_a_read_only_restore_keeps_its_blocks() {
    let aged = Aged::by_days(3);
    for day in 0..2 {
        restore(&aged.pool, &format!("s-{day}"), "pvc-1", read_only(&format!("pvc-of-{day}"), VOLUME_BYTES))
            .unwrap();
    }
    discard_snapshot(&aged.pool, "s-1", "pvc-1");
    let places = || aged.output("xfs_bmap .rds-csi/snapshots/s-0/*.img .rds-csi/bases/*.img csi/pvc-of-*");
    let before = places();
    assert_eq!(aged.defragment(), VOLUME_BYTES);
    assert_eq!(places(), before);
    aged.counted_kib();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn no_change_is_refused_for_a_piece_that_is_under_way() {
    let aged = Aged::by_days(2);
    let changes = [
        attach("pvc-1", "b", 2),
        cut("pvc-1", "a", 1),
        Change::RemoveSnapshot(snapshot_spec("s-0", "pvc-1")),
        Change::Resize(spec("pvc-1", 2 * VOLUME_BYTES)),
    ];
    let made = Cell::new(0);
    let change = || {
        let Some(change) = changes.get(made.get()) else { return true };
        made.set(made.get() + 1);
        let results = aged.pool.change_group(None, &[(number(1, made.get() as u64), change.clone())]);
        assert_eq!(results.unwrap(), [Ok(None)]);
        true
    };
    // The removal ends the first piece early, so that the snapshot's space is free soon.
    assert_eq!(aged.pool.defragment(&change).unwrap(), 13 * MIB);
    assert_eq!(made.get(), changes.len());
    aged.counted_kib();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_power_cut_at_any_step_changes_no_data_and_costs_one_piece_at_most() {
    let mut aged = Aged::by_days(3);
    // A piece has 16 steps for the volume, and then one for each snapshot. With `-f`, the log is written first.
    for (step, flag) in [(1, ""), (9, "-f"), (16, ""), (17, "-f"), (18, ""), (19, ""), (20, "")] {
        aged.scatter(0..4 * MIB, 200);
        let (checksums, unwritten_mib) = (aged.checksums(), aged.unwritten_mib());
        let steps = Cell::new(0);
        let pause = || {
            steps.set(steps.get() + 1);
            if steps.get() == step {
                aged.output(&format!("xfs_io -xc 'shutdown {flag}' ."));
            }
            true
        };
        let _ = aged.pool.defragment(&pause);
        assert!(steps.get() >= step, "{step}");
        aged.pool = Arc::new(cut_power(aged.machine()));
        assert_eq!(aged.checksums(), checksums, "{step}");
        aged.output("rm -f .rds-csi/moving");
        assert!(aged.unwritten_mib() + 5 >= unwritten_mib, "{step}");
        take(&aged.pool, &format!("s-after-{step}"), "pvc-1", None).unwrap();
    }
}
