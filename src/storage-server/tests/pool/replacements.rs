//! The replacement of a volume's data, on a real XFS.

use std::sync::Arc;

use backend::{EntryKind, ImageSource, Keeping, Replacement};

use super::expendable::{create_written, image, read_only, restore, take};
use super::helpers::*;
use super::trash::{discard, entry, fill_trash, free_mib, labels, undelete};
use super::*;

const VOLUME: &str = "pvc-1";

fn id(name: &str) -> VolumeId {
    VolumeId::parse(name).unwrap()
}

fn snapshot(name: &str) -> ImageSource {
    ImageSource::Live(image(VOLUME, Some(name)))
}

/// The entry gets its ID as its label. Its class keeps nothing.
pub(crate) fn prepare(
    pool: &Pool,
    volume: &str,
    entry: &str,
    source: ImageSource,
) -> Result<(), BackendError> {
    let copy = pool.copy_for_replacement(&spec(volume, MIB), &source)?;
    let keeping = Keeping { seconds: Some(0), label: entry.to_owned(), ..Keeping::default() };
    let replacement = Replacement { id: id(entry), source, keeping };
    make(pool, &Change::PrepareReplacement(spec(volume, MIB), replacement, Some(copy.handle())))
}

pub(crate) fn finish(pool: &Pool, volume: &str, entry: &str) -> Result<(), BackendError> {
    make(pool, &Change::FinishReplacement(spec(volume, MIB), id(entry)))
}

/// The first byte of each MiB.
fn content(machine: &Machine, volume: &str) -> Vec<u8> {
    fs::read(file_of(machine, volume)).unwrap().into_iter().step_by(MIB as usize).collect()
}

/// The snapshot `old` has [7, 7]; the volume has grown since, and has [7, 1, 1].
fn open_with_history(machine: &Machine) -> Arc<Pool> {
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, VOLUME, 2 * MIB);
    take(&pool, "old", VOLUME, None).unwrap();
    make(&pool, &Change::Resize(spec(VOLUME, 3 * MIB))).unwrap();
    write_mib(machine, VOLUME, 1..3, 1).unwrap();
    pool
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_volume_goes_back_through_power_cuts_and_that_can_be_undone() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    prepare(&open_with_history(machine), VOLUME, "pvc-first", snapshot("old")).unwrap();
    let pool = cut_power(machine);
    assert_eq!(
        (content(machine, VOLUME), entry(&pool, "pvc-first").kind),
        (vec![7, 1, 1], EntryKind::Replacing)
    );
    make(&pool, &Change::RemoveSnapshot(snapshot_spec("old", VOLUME))).unwrap();
    finish(&pool, VOLUME, "pvc-first").unwrap();

    let pool = cut_power(machine);
    assert_eq!(content(machine, VOLUME), [7, 7, 0]);
    make(&pool, &attach(VOLUME, "a", 1)).unwrap();
    write_mib(machine, VOLUME, 0..1, 2).unwrap();
    // Repeated steps change nothing.
    let repeated = Replacement { id: id("pvc-first"), source: snapshot("old"), keeping: Keeping::default() };
    make(&pool, &Change::PrepareReplacement(spec(VOLUME, MIB), repeated, None)).unwrap();
    finish(&pool, VOLUME, "pvc-first").unwrap();
    make(&pool, &Change::AbandonReplacement(spec(VOLUME, MIB), id("pvc-first"))).unwrap();
    assert_eq!(content(machine, VOLUME), [2, 7, 0]);
    make(&pool, &cut(VOLUME, "a", 1)).unwrap();
    let kept = entry(&pool, "pvc-first");
    assert!(kept.kind == EntryKind::Replaced && kept.left.unwrap().as_secs() > 23 * 3_600, "{kept:?}");

    prepare(&pool, VOLUME, "pvc-undo", ImageSource::Entry(kept.id)).unwrap();
    finish(&pool, VOLUME, "pvc-undo").unwrap();
    assert_eq!((content(machine, VOLUME), labels(&pool)), (vec![7, 1, 1], vec!["pvc-undo".to_owned()]));
    undelete(&pool, &entry(&pool, "pvc-undo")).unwrap();
    assert_eq!(content(machine, "pvc-undo"), [2, 7, 0]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_volume_that_a_node_can_write_is_not_replaced_and_a_prepared_one_is_not_used() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = open_with_history(machine);
    let copy = pool.copy_for_replacement(&spec(VOLUME, MIB), &snapshot("old")).unwrap();
    make(&pool, &attach(VOLUME, "a", 1)).unwrap();
    let replacement =
        Replacement { id: id("pvc-late"), source: snapshot("old"), keeping: Keeping::default() };
    assert_refused(
        &pool,
        &Change::PrepareReplacement(spec(VOLUME, MIB), replacement, Some(copy.handle())),
        "has an export",
    );
    std::assert_matches!(finish(&pool, VOLUME, "pvc-late"), Err(BackendError::Conflict { .. }));
    make(&pool, &cut(VOLUME, "a", 1)).unwrap();

    prepare(&pool, VOLUME, "pvc-first", snapshot("old")).unwrap();
    prepare(&pool, VOLUME, "pvc-second", snapshot("old")).unwrap();
    assert_eq!(labels(&pool), ["pvc-second"]);
    for change in [attach(VOLUME, "a", 2), Change::Resize(spec(VOLUME, 4 * MIB))] {
        assert_refused(&pool, &change, "kubectl rds purge pvc-second");
    }
    take(&pool, "half", VOLUME, None).unwrap_err();
    undelete(&pool, &entry(&pool, "pvc-second")).unwrap_err();
    pool.purge(None, &id("pvc-second"), false).unwrap();
    make(&pool, &attach(VOLUME, "a", 2)).unwrap();
    assert_eq!(content(machine, VOLUME), [7, 1, 1]);
}

/// The volume's image then has a second name in the trash.
#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_swap_that_was_interrupted_half_way_can_be_finished_abandoned_or_deleted() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    open_with_history(machine);
    let interrupt = |entry: &str| {
        prepare(&machine.open(), VOLUME, entry, snapshot("old")).unwrap();
        shell(&machine.config.directory, &format!("ln csi/{VOLUME}.img .rds-csi/trash/{entry}.img"));
        machine.open()
    };
    let pool = interrupt("pvc-a");
    make(&pool, &Change::AbandonReplacement(spec(VOLUME, MIB), id("pvc-a"))).unwrap();
    assert_eq!((content(machine, VOLUME), labels(&pool).len()), (vec![7, 1, 1], 0));

    let pool = interrupt("pvc-b");
    finish(&pool, VOLUME, "pvc-b").unwrap();
    undelete(&pool, &entry(&pool, "pvc-b")).unwrap();
    assert_eq!([content(machine, VOLUME), content(machine, "pvc-b")], [[7, 7, 0], [7, 1, 1]]);

    let pool = interrupt("pvc-c");
    discard(&pool, VOLUME, None);
    assert_eq!(labels(&pool), [VOLUME, "pvc-b"]);
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_replacement_that_cannot_work_changes_nothing_and_is_foreseen() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let pool = Arc::new(machine.open());
    create_written(machine, &pool, VOLUME, 40 * MIB);
    take(&pool, "old", VOLUME, None).unwrap();
    restore(&pool, "old", VOLUME, read_only("pvc-restore", 40 * MIB)).unwrap();
    fill_trash(machine, &pool, &["pvc-large"], 41);
    make(&pool, &Change::Create(spec("pvc-rest", (free_mib(&pool) - 10) * MIB))).unwrap();
    write_mib(machine, VOLUME, 0..5, 1).unwrap();
    let foresee = |volume, source| pool.foresee_replacements(&[(spec(volume, MIB), source)]);
    foresee(VOLUME, snapshot("old")).unwrap();

    write_mib(machine, VOLUME, 5..20, 1).unwrap();
    for (volume, source, cause) in [
        (VOLUME, snapshot("old"), "20.0 MiB more are needed"),
        (VOLUME, snapshot("lost"), "has no snapshot lost"),
        (VOLUME, ImageSource::Entry(id("pvc-expired")), "has no data under pvc-expired"),
        (VOLUME, ImageSource::Entry(entry(&pool, "pvc-large").id), "expand the claim first"),
        ("pvc-restore", snapshot("old"), "read-only restore"),
    ] {
        for result in [foresee(volume, source.clone()), prepare(&pool, volume, "pvc-entry", source)] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
    assert_eq!((content(machine, VOLUME)[19], labels(&pool)), (1, vec!["pvc-large".to_owned()]));
}
