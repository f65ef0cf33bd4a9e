//! A pool that is served answers from its index.

use std::sync::Arc;

use backend::{Capacity, Inventory, StoredSnapshot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::expendable::{read_only, restore, take};
use super::helpers::*;
use super::order::{finish, make_hang, start};
use super::*;

fn served(machine: &Machine) -> Arc<Pool> {
    serve(machine.open())
}

fn serve(pool: Pool) -> Arc<Pool> {
    let pool = Arc::new(pool);
    pool.start_background().unwrap();
    pool.capacity().unwrap();
    pool
}

fn summary(pool: &Pool) -> (u64, u64, Vec<backend::ExportStatus>, Vec<StoredSnapshot>) {
    let Capacity { free_bytes, snapshot_bytes, .. } = pool.capacity().unwrap();
    (free_bytes, snapshot_bytes, pool.exports(None).unwrap(), pool.snapshots(None).unwrap())
}

#[test]
fn after_any_changes_the_index_is_what_a_new_process_reads() {
    let (machine, mut random, mut made) = (Machine::new(), StdRng::seed_from_u64(60), [0; 9]);
    let pool = served(&machine);
    for generation in 1..=300 {
        let [volume, other] = [(); 2].map(|()| format!("pvc-{}", random.random_range(0..4)));
        let (snapshot, node, kind) =
            (format!("s-{volume}"), ["a", "b"][random.random_range(0..2)], random.random_range(0..9));
        let result = match kind {
            0 => make(&pool, &Change::Create(spec(&volume, MIB)))
                .inspect(|()| drop(write_all(&machine, &volume))),
            1 => make(&pool, &Change::Resize(spec(&volume, 2 * MIB))),
            2 => make(&pool, &removal(&volume)),
            3 => make(&pool, &attach(&volume, node, generation)),
            4 => ["a", "b"].iter().try_for_each(|node| make(&pool, &cut(&volume, node, 0))),
            5 => take(&pool, &snapshot, &volume, random.random_bool(0.5).then_some(10)),
            6 => make(&pool, &Change::RemoveSnapshot(snapshot_spec(&snapshot, &volume))),
            7 => restore(&pool, &snapshot, &volume, read_only(&other, 2 * MIB)),
            _ => restore(&pool, &snapshot, &volume, spec(&other, 2 * MIB)),
        };
        made[kind] += usize::from(result.is_ok());
        let (known, mut read) = (summary(&pool), summary(&machine.open()));
        // What a snapshot frees is left out until the patrol has read all images.
        for (known, read) in known.3.iter().zip(&mut read.3) {
            read.frees_bytes.retain(|volume, _| known.frees_bytes.contains_key(volume));
        }
        // A file's extent map takes blocks when it is written, which only the patrol sees.
        assert!(known.0.abs_diff(read.0) < MIB / 8, "step {generation}: {known:?}, {read:?}");
        assert_eq!((known.1, known.2, known.3), (read.1, read.2, read.3), "step {generation}");
    }
    assert!(made.iter().all(|count| *count > 0), "{made:?}");
}

#[test]
fn no_request_about_one_volume_reads_another_and_neither_does_the_capacity() {
    let machine = Machine::new();
    let pool = serve(machine.open_unaudited());
    for change in [Change::Create(spec("pvc-2", MIB)), attach("pvc-2", "c", 9)] {
        make(&pool, &change).unwrap();
    }
    take_snapshot(&pool, "other", "pvc-2").unwrap();
    for name in ["volumes/pvc-2", "exports/pvc-2/9", "snapshots/other/snapshot"] {
        make_hang(&record(&machine, name));
    }
    let requests = |pool: &Arc<Pool>| {
        let attachment = Attachment("a", 1);
        make(pool, &Change::Create(spec("pvc-1", MIB)))?;
        make(pool, &attachment.attach())?;
        pool.host_login(&host("a"))?;
        make(pool, &Change::Key(host("a"), KeyChange::Remove))?;
        make(pool, &Change::Resize(spec("pvc-1", 2 * MIB)))?;
        take_snapshot(pool, "s", "pvc-1")?;
        make(pool, &attachment.cut())?;
        make(pool, &Change::RemoveSnapshot(snapshot_spec("s", "pvc-1")))?;
        make(pool, &removal("pvc-1"))?;
        pool.capacity()
    };
    assert_eq!(finish(&start(&pool, requests)).unwrap().free_bytes, 99 * MIB);
    assert!(!machine.host("a").exists());
}

#[test]
fn each_comparison_reads_a_part_of_a_large_pool_and_finds_changes_by_hand_within_a_round() {
    const VOLUMES: usize = 5_000;
    let mut machine = Machine::new();
    machine.config.capacity_bytes = Some(1 << 40);
    make(&machine.open(), &Change::Create(spec("pvc-0", MIB))).unwrap();
    let like = read(&record(&machine, "volumes/pvc-0"));
    let names = || (1..VOLUMES).map(|number| format!("pvc-{number}"));
    for name in names() {
        fs::write(record(&machine, &format!("volumes/{name}")), like.replace("pvc-0", &name)).unwrap();
        fs::File::create(file_of(&machine, &name)).unwrap().set_len(MIB).unwrap();
    }
    let pool = machine.open();
    let missing = |inventory: Inventory| inventory.volumes.values().filter(|file| file.is_err()).count();
    assert_eq!(pool.inventory().unwrap().volumes.len(), VOLUMES);
    names().for_each(|name| fs::remove_file(file_of(&machine, &name)).unwrap());
    assert!((1..VOLUMES - 1).contains(&missing(pool.inventory().unwrap())));
    assert_eq!(missing(pool.inventory().unwrap()), VOLUMES - 1);
}

#[test]
fn what_another_process_has_done_shows_at_once() {
    let machine = Machine::new();
    let (pool, other) = (served(&machine), machine.open_attached());
    assert_eq!((pool.capacity().unwrap().free_bytes, pool.exports(None).unwrap().len()), (99 * MIB, 1));
    other.cut_all_by_operator().unwrap();
    assert_eq!(pool.exports(None).unwrap(), []);
}

#[test]
fn a_pool_that_was_away_is_not_taken_for_empty() {
    let machine = Machine::new();
    machine.open_attached();
    let (pool, here, away) =
        (served(&machine), machine.root.path().join(".rds-csi"), machine.root.path().join(".away"));
    fs::rename(&here, &away).unwrap();
    assert!(pool.inventory().unwrap_err().to_string().contains("is not a pool"));
    fs::rename(&away, &here).unwrap();
    assert_eq!(pool.capacity().unwrap().free_bytes, 99 * MIB);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn the_space_of_a_removed_file_can_be_promised_before_the_next_round() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let empty_bytes = machine.open().capacity().unwrap().free_bytes;
    shell(&machine.config.directory, &format!("fallocate -l {} backup.tar", empty_bytes / 2));
    let (pool, large) = (served(machine), Change::Create(spec("pvc-1", empty_bytes / MIB * 3 / 4 * MIB)));
    assert_refused(&pool, &large, "are left");
    // XFS frees the blocks of a removed file in the background, and those of a truncated one at once.
    shell(&machine.config.directory, ": >backup.tar; rm backup.tar");
    make(&pool, &large).unwrap();
}

#[test]
fn a_host_goes_soon_after_its_last_export_even_if_the_service_has_ended_in_between() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    for change in [Change::Create(spec("pvc-2", MIB)), attach("pvc-2", "b", 2)] {
        make(&pool, &change).unwrap();
    }
    // What a cut leaves until the patrol comes.
    let export = record(&machine, "exports/pvc-1/1");
    fs::rename(&export, export.with_extension("cut")).unwrap();
    fs::remove_dir_all(machine.subsystem(1)).unwrap();
    let await_removal = |node: &str| {
        let paths = [machine.host(node), record(&machine, &format!("hosts/{}", nqn(node)))];
        finish(&start(&Arc::new(machine.open()), move |_| {
            while paths.iter().any(|path| path.exists()) {
                thread::sleep(std::time::Duration::from_millis(10));
            }
        }));
    };
    let pool = served(&machine);
    await_removal("a");
    assert!(machine.host("b").exists());
    make(&pool, &cut("pvc-2", "b", 2)).unwrap();
    // A pair's other server could remove only the record.
    assert!(!machine.host("b").exists());
    await_removal("b");
}
