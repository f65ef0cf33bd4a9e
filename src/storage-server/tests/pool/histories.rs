//! Random histories on a real XFS. Afterwards the count is that of the distinct blocks as `xfs_io` shows them, and each volume can
//! be rewritten whole, although all room is promised and no guard runs.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Arc;

use backend::ImageSource;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, fallocate};

use super::expendable::{image, restore, settle, take};
use super::helpers::*;
use super::replacements::{finish, prepare};
use super::trash::{attach_once, discard, discard_snapshot, free_mib, undelete};
use super::*;

const BLOCK_BYTES: u64 = 4096;
const VOLUME_BYTES: u64 = 16 * MIB;
/// It takes part in no step, and makes the requests meet the limit.
const BALLAST: &str = "pvc-ballast";
const STEPS: usize = 120;

struct History<'a> {
    machine: &'a Machine,
    pool: Arc<Pool>,
    random: StdRng,
    /// The volumes, the snapshots and the entries of the trash.
    lists: [Vec<String>; 3],
    /// The kinds of steps that have succeeded.
    done: BTreeSet<&'static str>,
}

impl History<'_> {
    /// Brings a list up to date. It stays in the order of arrival, because the IDs that the trash gives are random.
    fn choose(&mut self, list: usize, present: Vec<String>) -> Option<String> {
        let known = &mut self.lists[list];
        known.retain(|id| present.contains(id));
        let new = Vec::from_iter(present.into_iter().filter(|id| !known.contains(id)));
        known.extend(new);
        known.choose(&mut self.random).cloned()
    }

    fn volumes(&self) -> Vec<String> {
        let volumes = self.pool.volumes().unwrap().into_iter().map(|disk| disk.volume.to_string());
        volumes.filter(|volume| volume != BALLAST).collect()
    }

    fn step(&mut self, number: usize) {
        let name = format!("pvc-{number}");
        let volume = self.choose(0, self.volumes());
        let snapshots = self.pool.snapshots(None).unwrap();
        let chosen = self.choose(1, snapshots.iter().map(|it| it.id.to_string()).collect());
        let snapshot = snapshots.iter().find(|it| Some(it.id.as_str()) == chosen.as_deref());
        let snapshot =
            chosen.clone().zip(snapshot.and_then(|it| it.data_bytes.keys().next()).map(ToString::to_string));
        let mut entries = self.pool.trash(None).unwrap();
        entries.retain(|entry| entry.left.is_some() && entry.early_removal.is_none());
        let chosen = self.choose(2, entries.iter().map(|entry| entry.id.to_string()).collect());
        let entry = entries.into_iter().find(|entry| Some(entry.id.as_str()) == chosen.as_deref());
        let pool = self.pool.clone();
        let replace = |volume: &str, source| {
            prepare(&pool, volume, &name, source).and_then(|()| finish(&pool, volume, &name))
        };
        let (kind, result) = match (self.random.random_range(0..20), volume, snapshot, entry) {
            (0, ..) | (_, None, ..) => ("create", make(&pool, &Change::Create(spec(&name, VOLUME_BYTES)))),
            (1..=3, Some(volume), ..) => ("snapshot", take(&pool, &format!("s-{number}"), &volume, None)),
            (4, _, Some((id, of)), _) => ("clone", restore(&pool, &id, &of, spec(&name, VOLUME_BYTES))),
            (5, _, Some((id, of)), _) => {
                ("delete a snapshot", Ok(()).inspect(|()| discard_snapshot(&pool, &id, &of)))
            }
            (6, _, Some((id, of)), _) => {
                ("expire", make(&pool, &Change::RemoveSnapshot(snapshot_spec(&id, &of))))
            }
            (7, Some(volume), ..) => ("delete", Ok(()).inspect(|()| self.delete(&volume))),
            (8, Some(volume), Some((id, of)), _) => {
                ("rollback", replace(&volume, ImageSource::Live(image(&of, Some(&id)))))
            }
            (9, Some(volume), _, Some(entry)) => ("undo", replace(&volume, ImageSource::Entry(entry.id))),
            (10, _, _, Some(entry)) => ("purge", pool.purge(None, &entry.id, false)),
            (11, _, _, Some(entry)) if matches!(entry.kind, backend::EntryKind::Snapshot { .. }) => {
                ("undelete", pool.undelete_snapshot(None, &entry.id).map(drop))
            }
            (11, _, _, Some(entry)) => ("undelete", undelete(&pool, &entry)),
            (12, ..) => ("restart", Ok(()).inspect(|()| self.pool = Arc::new(self.machine.open()))),
            (13, Some(volume), ..) => ("discard", Ok(()).inspect(|()| self.write(&volume, true))),
            (_, Some(volume), ..) => ("write", Ok(()).inspect(|()| self.write(&volume, false))),
        };
        match result {
            Ok(()) => drop(self.done.insert(kind)),
            Err(BackendError::Full { .. }) => drop(self.done.insert("refusal")),
            Err(error) => panic!("step {number}, {kind}: {error}"),
        }
    }

    fn delete(&self, volume: &str) {
        attach_once(&self.pool, volume);
        discard(&self.pool, volume, None);
    }

    /// One long range, and some single blocks.
    fn write(&mut self, volume: &str, is_discard: bool) {
        let file = File::options().write(true).open(file_of(self.machine, volume)).unwrap();
        let blocks = VOLUME_BYTES / BLOCK_BYTES;
        for piece in 0..20 {
            let length = if piece == 0 { self.random.random_range(1..blocks) } else { 1 };
            let (start, bytes) =
                (self.random.random_range(0..=blocks - length) * BLOCK_BYTES, length * BLOCK_BYTES);
            if is_discard {
                fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, start, bytes)
                    .unwrap();
            } else {
                file.write_all_at(&vec![1; bytes as usize], start).unwrap();
            }
        }
        file.sync_all().unwrap();
    }

    /// Of the snapshots and the trash.
    fn distinct_bytes(&self) -> u64 {
        // Without a number, the list ends early if sharing has split the extents.
        let script = "find .rds-csi -name '*.img' -exec xfs_io -r -c 'bmap -n 10000' {} ';'";
        let output = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&self.machine.config.directory)
            .output()
            .unwrap();
        let mut blocks = BTreeSet::new();
        // As in `0: [0..7]: 192..199`, in sectors.
        for line in String::from_utf8(output.stdout).unwrap().lines() {
            if let Some((first, last)) = line.rsplit_once("]: ").and_then(|(_, place)| place.split_once(".."))
            {
                blocks.extend(first.parse::<u64>().unwrap() / 8..=last.trim().parse::<u64>().unwrap() / 8);
            }
        }
        blocks.len() as u64 * BLOCK_BYTES
    }

    fn check_count(&self) {
        let capacity = self.pool.capacity().unwrap();
        let (counted, distinct) =
            (capacity.snapshot_bytes + capacity.trash.unwrap().bytes, self.distinct_bytes());
        assert!(
            distinct <= counted && counted <= distinct + distinct / 20,
            "{counted} are counted of {distinct}"
        );
    }
}

/// Returns the kinds of steps that have succeeded.
fn play(seed: u64) -> BTreeSet<&'static str> {
    println!("seed {seed}");
    let mut disk = OnDisk::new("xfs");
    // Each second history has the rules of release 0.4.0 for the trash.
    disk.machine.config.trash_hold_seconds *= (seed % 2) as u32;
    let machine = &disk.machine;
    let mut history = History {
        machine,
        pool: Arc::new(machine.open()),
        random: StdRng::seed_from_u64(seed),
        lists: Default::default(),
        done: BTreeSet::new(),
    };
    make(&history.pool, &Change::Create(spec(BALLAST, 120 * MIB))).unwrap();
    for number in 0..STEPS {
        history.step(number);
        if number % 30 == 29 {
            history.check_count();
        }
    }
    settle(machine);
    if let rest_mib @ 1.. = free_mib(&history.pool) {
        make(&history.pool, &Change::Create(spec("pvc-rest", rest_mib * MIB))).unwrap();
    }
    for volume in history.volumes().iter().map(String::as_str).chain([BALLAST]) {
        write_all(machine, volume).unwrap();
    }
    history.done
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn after_any_history_the_count_is_right_and_each_volume_can_be_rewritten() {
    let done = BTreeSet::from_iter((0..4).flat_map(play));
    assert_eq!(done.len(), 14, "only these steps have occurred: {done:?}");
}

mod long_run {
    #[test]
    #[ignore = "takes minutes: tests/long runs it"]
    fn the_same_holds_for_many_histories() {
        (4..100).for_each(|seed| drop(super::play(seed)));
    }
}
