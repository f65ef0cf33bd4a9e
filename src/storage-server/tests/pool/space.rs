//! Space on real file systems, and the settings that limit it.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::{Arc, Mutex};

use super::helpers::*;
use super::*;

const BLOCK: [u8; 4096] = [9; 4096];

/// Creates a volume with all the space that the pool offers, and writes it.
fn use_the_rest(machine: &Machine, pool: &Pool) {
    let rest_bytes = pool.capacity().unwrap().free_bytes / MIB * MIB;
    make(pool, &Change::Create(spec("pvc-rest", rest_bytes))).unwrap();
    write_all(machine, "pvc-rest").unwrap();
}

fn write_scattered(file: &File) {
    for offset in (0..file.metadata().unwrap().len()).step_by(128 << 10) {
        file.write_all_at(&BLOCK, offset).unwrap();
    }
    file.sync_all().unwrap();
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_volume_that_stays_open_through_snapshots_keeps_to_its_size() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    make(&pool, &Change::Create(spec("pvc-1", 48 * MIB))).unwrap();
    // The other one is as an earlier release has made and attached it.
    make(&pool, &Change::Create(spec("pvc-2", 48 * MIB))).unwrap();
    make(&pool, &attach("pvc-2", "a", 1)).unwrap();
    shell(&machine.config.directory, "xfs_io -c 'cowextsize 0' csi/pvc-2.img");
    pool.raise_fence(number(1, 0)).unwrap();
    let files = ["pvc-1", "pvc-2"].map(|volume| (volume, write_all(machine, volume).unwrap()));
    for (volume, file) in &files {
        take_snapshot(&pool, "s", volume).unwrap();
        write_scattered(file);
        make(&pool, &Change::RemoveSnapshot(snapshot_spec("s", volume))).unwrap();
        let allocated_bytes = file.metadata().unwrap().blocks() * 512;
        assert!(allocated_bytes < 49 * MIB, "{volume}: {allocated_bytes}");
    }
    // XFS frees the blocks of deleted files in the background; a freeze waits for that.
    shell(&machine.config.directory, "xfs_freeze -f .; xfs_freeze -u .");
    use_the_rest(machine, &pool);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_volume_is_charged_for_blocks_beyond_its_size() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = machine.open();
    make(&pool, &Change::Create(spec("pvc-1", MIB))).unwrap();
    shell(&machine.config.directory, "fallocate --keep-size -l 200M csi/pvc-1.img");
    use_the_rest(machine, &pool);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn shared_blocks_do_not_hide_other_files() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    shell(&machine.config.directory, "mkdir backups; fallocate -l 120M backups/old.tar");
    make(&pool, &Change::Create(spec("pvc-1", 24 * MIB))).unwrap();
    write_all(machine, "pvc-1").unwrap();
    let names = ["s1", "s2", "s3"];
    names.iter().for_each(|name| take_snapshot(&pool, name, "pvc-1").unwrap());
    let (free_bytes, writable_bytes) =
        pool.capacity().map(|found| (found.free_bytes, found.writable_bytes)).unwrap();
    assert!(free_bytes + 24 * MIB <= writable_bytes, "{free_bytes} of {writable_bytes}");
}

/// Writes until not one more block fits.
fn fill_up(file: &File) {
    for bytes in [1 << 20, 64 << 10, BLOCK.len()] {
        let piece = vec![1; bytes];
        while file.write_all_at(&piece, file.metadata().unwrap().len()).is_ok() {}
        let _ = file.sync_all();
    }
}

/// Whatever is freed is taken again before the next change.
fn assert_works_when_full(machine: &Machine) {
    let pool = Arc::new(machine.open_attached());
    pool.raise_fence(number(1, 0)).unwrap();
    take_snapshot(&pool, "s", "pvc-1").unwrap();
    let filler = File::create(machine.config.directory.join("filler")).unwrap();
    fill_up(&filler);
    let refused = make(&pool, &Change::Create(spec("pvc-2", MIB)));
    assert!(
        matches!(&refused, Err(BackendError::Full { detail }) if detail.contains("is full")),
        "{refused:?}"
    );
    assert!(standing(&pool).contains(&"space"));
    for term in 2..5 {
        fill_up(&filler);
        machine.open().raise_fence(number(term, 0)).unwrap();
    }
    assert_eq!(machine.reboot().restore().unwrap().exports, 1);
    for change in
        [cut("pvc-1", "a", 1), Change::RemoveSnapshot(snapshot_spec("s", "pvc-1")), removal("pvc-1")]
    {
        fill_up(&filler);
        make(&pool, &change).unwrap();
    }
    // As 0.2.0 reads it.
    let fence = read(&machine.config.directory.join(".rds-csi/fence"));
    assert_eq!(fence.trim().parse(), Ok(number(4, 3).raw()));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_full_xfs_pool_cuts_and_deletes() {
    assert_works_when_full(&OnDisk::new("xfs").machine);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_full_btrfs_pool_cuts_and_deletes() {
    assert_works_when_full(&OnDisk::new("btrfs").machine);
}

/// It has no ballast, and its fence has lost `chattr +C`.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_full_copy_of_an_earlier_btrfs_pool_cuts_and_deletes() {
    let OnDisk { machine, .. } = &OnDisk::new("btrfs");
    shell(&machine.config.directory.join(".rds-csi"), "rm -f ballast; cat fence >copy; mv copy fence");
    assert_works_when_full(machine);
}

#[test]
fn a_refusal_has_the_figures_and_the_setting() {
    let machine = Machine::new();
    let pool = Arc::new(machine.open());
    make(&pool, &Change::Create(spec("pvc-1", 4 * MIB))).unwrap();
    write_all(&machine, "pvc-1").unwrap();
    take_snapshot(&pool, "s", "pvc-1").unwrap();
    make(&pool, &Change::Create(spec("pvc-2", 86 * MIB))).unwrap();
    let figures = "8.0 MiB are needed, and 6.0 MiB are left: of 100.0 MiB, volumes have 90.0 MiB and snapshots have set \
                   aside 4.0 MiB; delete some, enlarge the disk and run `rds-csi storage-server grow`, \
                   or raise overcommit_percent (now 0) or capacity_bytes";
    pool.capacity().unwrap();
    assert_refused(&pool, &Change::Create(spec("pvc-3", 8 * MIB)), figures);
    assert_refused(&pool, &Change::Resize(spec("pvc-1", 12 * MIB)), figures);
    assert_found(&machine, "space", Verdict::Warning, "set aside 4.0 MiB");
}

#[test]
fn changed_settings_apply_at_once_and_invalid_ones_never() {
    let machine = Machine::new();
    let file = Arc::new(Mutex::new(Ok(machine.config.clone())));
    let followed = file.clone();
    let pool = machine.open().following(move || followed.lock().unwrap().clone());
    let edit = |settings: Result<ServerConfig, Vec<String>>| *file.lock().unwrap() = settings;
    let create = |name| make(&pool, &Change::Create(spec(name, 60 * MIB)));
    create("pvc-1").unwrap();
    edit(Ok(ServerConfig { overcommit_percent: 150, ..machine.config.clone() }));
    create("pvc-2").unwrap();
    assert!(standing(&pool).is_empty());

    edit(Err(vec!["overcommit_percent: invalid".to_owned()]));
    create("pvc-3").unwrap();
    let [finding] = &storage_server::standing_findings(&pool)[..] else { panic!("not one finding") };
    assert!(finding.verdict == Verdict::Failed && finding.detail.contains("overcommit_percent: invalid"));

    edit(Ok(ServerConfig { directory: "/elsewhere".into(), ..machine.config.clone() }));
    std::assert_matches!(create("pvc-4"), Err(BackendError::Full { .. }));
    assert_eq!(pool.volumes().unwrap().len(), 3);
    assert!(storage_server::standing_findings(&pool)[0].detail.contains("the change of directory"));
}
