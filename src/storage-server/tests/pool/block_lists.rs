//! The lists of blocks, on real file systems: a base with the listed blocks of the target equals the target.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use backend::BlockQuery;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};
use types::{CopySource, SnapshotId};

use super::helpers::*;
use super::*;

const BLOCK: u64 = 4096;
const SEEDS: Range<u64> = 0..6;
const SNAPSHOTS: usize = 4;

pub(crate) fn query(volume: &str, target: &str, base: Option<&str>, start_bytes: u64) -> BlockQuery {
    let id = |name| SnapshotId::parse(name).unwrap();
    BlockQuery { volume: spec(volume, MIB).volume, target: id(target), base: base.map(id), start_bytes }
}

/// Also returns the number of pages.
pub(crate) fn list(pool: &Pool, mut query: BlockQuery) -> (Vec<Range<u64>>, usize) {
    let (mut ranges, mut pages) = (Vec::new(), 1);
    loop {
        let page = pool.blocks(&query).unwrap();
        ranges.extend(page.ranges);
        let Some(next) = page.next_bytes else { return (ranges, pages) };
        (query.start_bytes, pages) = (next, pages + 1);
    }
}

fn content(machine: &Machine, snapshot: &str, volume: &str) -> Vec<u8> {
    fs::read(machine.config.directory.join(format!(".rds-csi/snapshots/{snapshot}/{volume}.img"))).unwrap()
}

/// One of the things that happen to a volume, as the kernel's target does them.
fn change_at_random(pool: &Pool, machine: &Machine, volume: &str, rng: &mut StdRng) {
    let file = File::options().write(true).open(file_of(machine, volume)).unwrap();
    let size = file.metadata().unwrap().len();
    let start = rng.random_range(0..size / BLOCK) * BLOCK;
    let length = (rng.random_range(1..=48) * BLOCK).min(size - start);
    let keeping_size = |mode| fallocate(&file, mode | FallocateFlags::KEEP_SIZE, start, length).unwrap();
    match rng.random_range(0..20) {
        0 => make(pool, &Change::Resize(spec(volume, size + length))).unwrap(),
        1..=3 => keeping_size(FallocateFlags::PUNCH_HOLE),
        4..=6 => keeping_size(FallocateFlags::ZERO_RANGE),
        _ => file.write_all_at(&vec![rng.random_range(1..=u8::MAX); length as usize], start).unwrap(),
    }
}

fn holds_after_random_changes(file_system: &str) {
    let OnDisk { machine, .. } = &OnDisk::new(file_system);
    let pool = Arc::new(
        Pool::open(ServerConfig { capacity_bytes: Some(u64::MAX), ..machine.config.clone() })
            .unwrap()
            .auditing(),
    );
    for seed in SEEDS {
        let (rng, volume) = (&mut StdRng::seed_from_u64(seed), &format!("pvc-{seed}"));
        if seed % 2 == 0 {
            make(&pool, &Change::Create(spec(volume, 2 * MIB))).unwrap();
        } else {
            // A clone shares blocks with files that are no snapshots of its own.
            let source =
                CopySource { volume: spec(&format!("pvc-{}", seed - 1), MIB).volume, snapshot: None };
            let copy = pool.prepare_copy(&[source], Purpose::SNAPSHOT).unwrap();
            make(&pool, &Change::CloneVolume(spec(volume, 4 * MIB), Some(copy.handle()))).unwrap();
        }
        let names = Vec::from_iter((0..SNAPSHOTS).map(|number| format!("s-{seed}-{number}")));
        for name in &names {
            (0..12).for_each(|_| change_at_random(&pool, machine, volume, rng));
            take_snapshot(&pool, name, volume).unwrap();
        }
        for (position, target) in names.iter().enumerate() {
            let wanted = content(machine, target, volume);
            for base in names[..position].iter().map(|name| Some(name.as_str())).chain([None]) {
                // Half of the lists are resumed, at any byte.
                let start = rng.random_range(0..wanted.len()) * rng.random_range(0..=1);
                let mut restored = base.map(|base| content(machine, base, volume)).unwrap_or_default();
                restored.resize(wanted.len(), 0);
                for bytes in list(&pool, query(volume, target, base, start as u64)).0 {
                    let bytes = bytes.start as usize..bytes.end as usize;
                    restored[bytes.clone()].copy_from_slice(&wanted[bytes]);
                }
                assert!(
                    restored[start..] == wanted[start..],
                    "seed {seed}: {target} from {base:?} at {start}"
                );
            }
        }
    }
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn no_change_is_missed_on_xfs() {
    holds_after_random_changes("xfs");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn no_change_is_missed_on_btrfs() {
    holds_after_random_changes("btrfs");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_list_has_only_the_changes_and_its_pages_follow_the_extents_not_the_size() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(
        Pool::open(ServerConfig { capacity_bytes: Some(u64::MAX), ..machine.config.clone() })
            .unwrap()
            .auditing(),
    );
    make(&pool, &Change::Create(spec("pvc-1", 1 << 40))).unwrap();
    let file = File::options().write(true).open(file_of(machine, "pvc-1")).unwrap();
    let block = |number: u64| number << 28..(number << 28) + BLOCK;
    let write = |number| file.write_all_at(&[7; BLOCK as usize], block(number).start).unwrap();
    (0..3000).for_each(write);
    take_snapshot(&pool, "old", "pvc-1").unwrap();
    [5, 4000].into_iter().for_each(write);
    // The older snapshot fills its page where the newer one has nothing.
    let discarded = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(&file, discarded, block(1000).start, block(2500).start - block(1000).start).unwrap();
    take_snapshot(&pool, "new", "pvc-1").unwrap();

    assert_eq!(list(&pool, query("pvc-1", "old", None, 0)), ((0..3000).map(block).collect(), 3));
    let changed = [5].into_iter().chain(1000..2500).chain([4000]).map(block).collect();
    assert_eq!(list(&pool, query("pvc-1", "new", Some("old"), 0)), (changed, 3));
    assert_eq!(list(&pool, query("pvc-1", "new", Some("new"), 0)).0, []);
    assert_eq!(list(&pool, query("pvc-1", "new", None, u64::MAX)), (Vec::new(), 1));
}

#[test]
fn a_missing_or_damaged_snapshot_has_no_list() {
    let machine = Machine::new();
    let pool = Arc::new(machine.open_attached());
    take_snapshot(&pool, "s", "pvc-1").unwrap();
    let refusal = |base| pool.blocks(&query("pvc-1", "s", base, 0)).unwrap_err().to_string();
    assert!(refusal(Some("none")).contains("no snapshot none"));
    fs::write(machine.config.directory.join(".rds-csi/snapshots/s/pvc-1.img"), "").unwrap();
    assert!(refusal(None).contains("is missing or was changed"));
}
