//! Writers check each block of a volume while the pool moves its blocks, fills it and takes snapshots. They write directly and
//! synchronously, as the kernel's target does. A further reader keeps putting the volume into the page cache.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate};

use super::allocation::preallocated;
use super::block_lists::{list, query};
use super::expendable::take;
use super::helpers::*;
use super::*;

const BLOCK_BYTES: usize = 4096;
const VOLUME_MIB: u64 = 8;
const BLOCKS: u64 = VOLUME_MIB * MIB / BLOCK_BYTES as u64;
const WRITERS: u64 = 4;
const KEPT: usize = 3;
/// The writes between two snapshots, at least.
const ROUND_WRITES: u64 = 300;

#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

impl Block {
    /// Version 0 is zeros.
    fn of(version: u64) -> Self {
        let mut block = Self([0; BLOCK_BYTES]);
        block.0[..8].copy_from_slice(&version.to_le_bytes());
        block.0[BLOCK_BYTES - 8..].copy_from_slice(&version.to_le_bytes());
        block
    }
}

/// Owns each block whose number leaves the remainder `own`.
fn write(path: &Path, own: u64, writes: &AtomicU64, is_over: &AtomicBool) {
    let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::DSYNC | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).unwrap());
    let mut random = StdRng::seed_from_u64(own);
    let mut versions = vec![0; (BLOCKS / WRITERS) as usize];
    let position = |index: usize| (index as u64 * WRITERS + own) * BLOCK_BYTES as u64;
    let check = |index: usize, version: u64| {
        let mut found = Block::of(u64::MAX);
        file.read_exact_at(&mut found.0, position(index)).unwrap();
        assert!(
            found.0 == Block::of(version).0,
            "at {}, write {version} is lost: {:?}",
            position(index),
            &found.0[..8]
        );
    };
    while !is_over.load(Ordering::SeqCst) {
        let index = random.random_range(0..versions.len());
        check(index, versions[index]);
        let mode = [FallocateFlags::PUNCH_HOLE, FallocateFlags::ZERO_RANGE]
            .get(random.random_range(0..100))
            .copied();
        if let Some(mode) = mode {
            fallocate(&file, mode | FallocateFlags::KEEP_SIZE, position(index), BLOCK_BYTES as u64).unwrap();
            versions[index] = 0;
        } else {
            versions[index] = writes.fetch_add(1, Ordering::SeqCst) + 1;
            file.write_all_at(&Block::of(versions[index]).0, position(index)).unwrap();
        }
    }
    versions.into_iter().enumerate().for_each(|(index, version)| check(index, version));
}

/// Ends the other threads, also after a panic.
struct Ending<'a>(&'a AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// The kept snapshots with their first contents, and a backup that has got only the lists of changed blocks.
struct Nights<'a> {
    machine: &'a Machine,
    pool: Arc<Pool>,
    kept: VecDeque<(String, Vec<u8>)>,
    backup: Vec<u8>,
}

impl Nights<'_> {
    fn content(&self, snapshot: &str) -> Vec<u8> {
        fs::read(self.machine.config.directory.join(format!(".rds-csi/snapshots/{snapshot}/pvc-1.img")))
            .unwrap()
    }

    fn take(&mut self, name: String) {
        take(&self.pool, &name, "pvc-1", None).unwrap();
        self.kept.push_back((name.clone(), self.content(&name)));
    }

    /// After the blocks have moved.
    fn check_and_expire(&mut self) {
        for (name, first) in &self.kept {
            assert!(self.content(name) == *first, "{name} has changed");
        }
        let mut newest = self.kept.iter().rev();
        let ((name, data), base) = (newest.next().unwrap(), newest.next().map(|(name, _)| name.as_str()));
        for bytes in list(&self.pool, query("pvc-1", name, base, 0)).0 {
            let bytes = bytes.start as usize..bytes.end as usize;
            self.backup[bytes.clone()].copy_from_slice(&data[bytes]);
        }
        assert!(self.backup == *data, "the list for {name} lacks a block");
        if self.kept.len() > KEPT {
            let (name, _) = self.kept.pop_front().unwrap();
            make(&self.pool, &Change::RemoveSnapshot(snapshot_spec(&name, "pvc-1"))).unwrap();
        }
    }
}

/// Plays until `is_enough` says so for the bytes that have moved.
fn play(is_enough: impl Fn(u64) -> bool) {
    let mut disk = filling::disk();
    disk.machine.config.defragment_above_extents = 1;
    let machine = &disk.machine;
    let pool = Arc::new(machine.open());
    make(&pool, &Change::Create(preallocated(VOLUME_MIB))).unwrap();
    make(&pool, &attach("pvc-1", "a", 1)).unwrap();
    let path = file_of(machine, "pvc-1");
    let (writes, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let (mut moved_bytes, mut rounds) = (0, 0);
    thread::scope(|scope| {
        let _ending = Ending(&is_over);
        for own in 0..WRITERS {
            let (path, writes, is_over) = (&path, &writes, &is_over);
            scope.spawn(move || {
                let _ending = Ending(is_over);
                write(path, own, writes, is_over);
            });
        }
        scope.spawn(|| {
            while !is_over.load(Ordering::SeqCst) {
                fs::read(&path).unwrap();
                thread::sleep(Duration::from_millis(20));
            }
        });
        while pool.fill_piece(&|| true).unwrap() {}
        let backup = vec![0; (VOLUME_MIB * MIB) as usize];
        let mut nights = Nights { machine, pool: pool.clone(), kept: VecDeque::new(), backup };
        while !is_enough(moved_bytes) && !is_over.load(Ordering::SeqCst) {
            rounds += 1;
            nights.take(format!("s-{rounds}"));
            let until = writes.load(Ordering::SeqCst) + ROUND_WRITES;
            while writes.load(Ordering::SeqCst) < until && !is_over.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_millis(1));
            }
            // A new process has no memory of the pieces that it has tried.
            moved_bytes += machine.open().defragment(&|| true).unwrap();
            nights.check_and_expire();
        }
    });
    println!("{} writes, {rounds} snapshots, {} MiB moved", writes.into_inner(), moved_bytes / MIB);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn no_block_is_wrong_while_blocks_move() {
    play(|moved_bytes| moved_bytes >= 3 * VOLUME_MIB * MIB);
}

mod long_run {
    use super::*;

    /// `GUEST_SECONDS` in the environment sets another time.
    #[test]
    #[ignore = "takes an hour: tests/long runs it"]
    fn no_block_is_wrong_in_an_hour() {
        let seconds = std::env::var("GUEST_SECONDS").map_or(3_600, |text| text.parse().unwrap());
        let end = Instant::now() + Duration::from_secs(seconds);
        play(|moved_bytes| moved_bytes > 0 && Instant::now() >= end);
    }
}
