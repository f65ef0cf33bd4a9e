//! Snapshots and clones. The tests on XFS and btrfs mount loop devices, which requires root.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use backend::SnapshotSpec;
use state_machine::{Image, SnapshotId};

use super::*;

fn snapshot(name: &str, volume: &str) -> SnapshotSpec {
    SnapshotSpec { id: SnapshotId::parse(name).unwrap(), volumes: [VolumeId::parse(volume).unwrap()].into() }
}

fn image(volume: &str, snapshot: Option<&str>) -> Image {
    Image {
        volume: VolumeId::parse(volume).unwrap(),
        snapshot: snapshot.map(|id| SnapshotId::parse(id).unwrap()),
    }
}

fn take(pool: &Arc<Pool>, name: &str, volume: &str) -> Result<(), BackendError> {
    let copy = pool.prepare_copy(&[image(volume, None)], None)?;
    make(pool, &Change::CreateSnapshot(snapshot(name, volume), Some(copy.handle())))
}

fn clone(pool: &Arc<Pool>, from: Image, to: DiskSpec) -> Result<(), BackendError> {
    let copy = pool.prepare_copy(&[from], Some(to.size.bytes()))?;
    make(pool, &Change::CloneVolume(to, Some(copy.handle())))
}

fn remove(pool: &Pool, volume: &str) {
    let DiskSpec { volume, directory, .. } = spec(volume, MIB);
    make(pool, &Change::Remove(volume, directory)).unwrap();
}

impl Machine {
    fn data(&self, volume: &str) -> PathBuf {
        self.config.directory.join(format!("csi/{volume}.img"))
    }

    fn fill(&self, volume: &str, byte: u8) {
        let file = File::options().write(true).open(self.data(volume)).unwrap();
        file.write_all_at(&vec![byte; file.metadata().unwrap().len() as usize], 0).unwrap();
        file.sync_all().unwrap();
    }

    /// With the volume pvc-1, which is full of ones.
    fn open_filled(&self, size_bytes: u64) -> Arc<Pool> {
        let pool = Arc::new(self.open());
        make(&pool, &Change::Create(spec("pvc-1", size_bytes))).unwrap();
        self.fill("pvc-1", 1);
        pool
    }
}

#[test]
fn a_repeated_change_keeps_the_first_content() {
    let machine = Machine::new();
    let pool = machine.open_filled(MIB);
    take(&pool, "s", "pvc-1").unwrap();
    machine.fill("pvc-1", 2);
    take(&pool, "s", "pvc-1").unwrap();
    remove(&pool, "pvc-1");
    clone(&pool, image("pvc-1", Some("s")), spec("pvc-2", 2 * MIB)).unwrap();
    assert!(fs::read(machine.data("pvc-2")).unwrap() == [1, 0].map(|byte| vec![byte; MIB as usize]).concat());

    machine.fill("pvc-2", 3);
    clone(&pool, image("pvc-1", Some("s")), spec("pvc-2", 2 * MIB)).unwrap();
    assert_eq!(fs::read(machine.data("pvc-2")).unwrap()[0], 3);
}

#[test]
fn without_its_copy_a_change_creates_nothing() {
    let machine = Machine::new();
    let pool = machine.open_filled(MIB);
    let dropped = pool.prepare_copy(&[image("pvc-1", None)], None).unwrap().handle();
    for handle in [None, Some(dropped)] {
        assert_refused(&pool, &Change::CloneVolume(spec("pvc-2", MIB), handle), "copy is gone");
        assert_refused(&pool, &Change::CreateSnapshot(snapshot("s", "pvc-1"), handle), "copy is gone");
    }
    assert!(!exists(&pool, &spec("pvc-2", MIB)) && pool.snapshots(None).unwrap().is_empty());
}

#[test]
fn a_snapshot_of_another_volume_is_neither_replaced_nor_removed() {
    let machine = Machine::new();
    let pool = machine.open_filled(MIB);
    take(&pool, "s", "pvc-1").unwrap();
    assert_refused(&pool, &Change::CreateSnapshot(snapshot("s", "pvc-2"), None), "of other volumes");
    make(&pool, &Change::RemoveSnapshot(snapshot("s", "pvc-2"))).unwrap();
    assert_eq!(pool.snapshots(None).unwrap().len(), 1);
}

#[test]
fn a_damaged_or_larger_source_is_refused_for_good() {
    let machine = Machine::new();
    let pool = machine.open_filled(2 * MIB);
    take(&pool, "s", "pvc-1").unwrap();
    fs::write(machine.root.path().join(".rds-csi/snapshots/s/pvc-1.img"), "").unwrap();
    for (from, cause) in
        [(None, "at least that size"), (Some("s"), "was changed"), (Some("t"), "no snapshot t")]
    {
        let refused = clone(&pool, image("pvc-1", from), spec("pvc-2", MIB));
        assert!(
            matches!(&refused, Err(BackendError::Rejected { message }) if message.contains(cause)),
            "{refused:?}"
        );
        assert!(!exists(&pool, &spec("pvc-2", MIB)));
    }
}

#[test]
fn what_a_crash_leaves_of_a_snapshot_is_not_listed_and_is_removed() {
    let machine = Machine::new();
    let pool = machine.open_filled(MIB);
    take(&pool, "s", "pvc-1").unwrap();
    let directory = machine.root.path().join(".rds-csi/snapshots");
    fs::rename(directory.join("s"), directory.join(".incomplete")).unwrap();
    assert_eq!(pool.snapshots(None).unwrap(), []);
    make(&pool, &Change::RemoveSnapshot(snapshot("s", "pvc-1"))).unwrap();
    assert_eq!(fs::read_dir(directory).unwrap().count(), 0);
}

/// A machine whose pool is a file system of its own, of 320 MiB.
struct Mounted(Machine);

impl Mounted {
    fn new(file_system: &str) -> Self {
        let mut machine = Machine::new();
        let script = format!(
            "truncate -s 320M disk && mkfs.{file_system} -q disk && mkdir pool && mount -o loop disk pool"
        );
        let output =
            Command::new("sh").args(["-c", &script]).current_dir(machine.root.path()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        machine.config = ServerConfig {
            directory: machine.root.path().join("pool"),
            capacity_bytes: None,
            ..machine.config
        };
        Pool::init(&machine.config).unwrap();
        Self(machine)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0.config.directory).status();
    }
}

#[test]
fn shared_blocks_do_not_make_the_pool_look_larger() {
    let Mounted(machine) = &Mounted::new("xfs");
    let pool = machine.open_filled(48 * MIB);
    let taken = (0..20)
        .take_while(|number| pool.capacity().and(take(&pool, &format!("s{number}"), "pvc-1")).is_ok())
        .count();
    assert!(matches!(take(&pool, "last", "pvc-1"), Err(BackendError::Full { .. })));
    let capacity = pool.capacity().unwrap();
    assert!(taken > 1 && capacity.snapshot_bytes == taken as u64 * 48 * MIB, "{taken}: {capacity:?}");
    assert!(capacity.snapshot_bytes + 48 * MIB <= capacity.total_bytes, "{capacity:?}");
    make(&pool, &Change::RemoveSnapshot(snapshot("s0", "pvc-1"))).unwrap();
    take(&pool, "last", "pvc-1").unwrap();
}

/// A writer stores rising numbers at places all over the volume, in turn. At any one moment they are consecutive.
#[test]
fn a_clone_is_one_moment_of_a_volume_that_is_written_and_shares_its_blocks() {
    const PLACES: u64 = 8;
    const SIZE_BYTES: u64 = 64 * MIB;
    let offset = |number: u64| number % PLACES * (SIZE_BYTES / PLACES);
    for file_system in ["xfs", "btrfs"] {
        let Mounted(machine) = &Mounted::new(file_system);
        let (pool, written) = (machine.open_filled(SIZE_BYTES), AtomicU64::new(0));
        let source = File::options().write(true).open(machine.data("pvc-1")).unwrap();
        let write = || {
            let number = written.load(Ordering::SeqCst) + 1;
            source.write_all_at(&number.to_le_bytes(), offset(number)).unwrap();
            written.store(number, Ordering::SeqCst);
        };
        let check_clone = || {
            let (before, writable) =
                (written.load(Ordering::SeqCst), pool.capacity().unwrap().writable_bytes);
            clone(&pool, image("pvc-1", None), spec("pvc-2", SIZE_BYTES)).unwrap();
            let copy = File::open(machine.data("pvc-2")).unwrap();
            let read = |place| {
                let mut bytes = [0; 8];
                copy.read_exact_at(&mut bytes, offset(place)).unwrap();
                u64::from_le_bytes(bytes)
            };
            let found: BTreeSet<u64> = (0..PLACES).map(read).collect();
            let last = *found.last().unwrap();
            assert!(
                last >= before && found == (last + 1 - PLACES..=last).collect(),
                "{file_system}: {found:?}"
            );
            assert!(
                pool.capacity().unwrap().writable_bytes + SIZE_BYTES / 2 > writable,
                "{file_system}: the data was copied"
            );
            remove(&pool, "pvc-2");
        };
        (0..PLACES).for_each(|_| write());
        thread::scope(|scope| {
            let cloning = scope.spawn(|| (0..10).for_each(|_| check_clone()));
            while !cloning.is_finished() {
                write();
            }
        });
    }
}
