//! Changes that are committed together.

use std::fs::File;
use std::sync::Arc;

use super::helpers::*;
use super::*;

/// With the volumes pvc-1 and up.
fn open_with(machine: &Machine, volumes: u64) -> Arc<Pool> {
    let pool = machine.open();
    (1..=volumes).for_each(|index| make(&pool, &Change::Create(spec(&format!("pvc-{index}"), MIB))).unwrap());
    Arc::new(pool)
}

#[test]
fn each_change_of_a_group_is_fenced_and_has_its_own_result() {
    let machine = Machine::new();
    let pool = open_with(&machine, 3);
    pool.raise_fence(number(2, 0)).unwrap();
    let being_copied = File::open(file_of(&machine, "pvc-3")).unwrap();
    being_copied.lock().unwrap();
    let changes = [
        (number(1, 9), attach("pvc-2", "a", 1)),
        (number(2, 1), attach("pvc-3", "a", 2)),
        (number(2, 2), attach("pvc-missing", "a", 3)),
        (number(2, 4), attach("pvc-1", "a", 4)),
        (number(2, 3), cut("pvc-1", "a", 4)),
    ];
    let results = pool.change_group(None, &changes).unwrap();
    let [deposed, busy, failed, made, overtaken] = &results[..] else { panic!("{results:?}") };
    let refused = &Ok(Some(number(2, 4)));
    assert_eq!([deposed, made, overtaken], [refused, &Ok(None), refused]);
    assert!(
        matches!((busy, failed), (Err(BackendError::Busy { .. }), Err(BackendError::Conflict { .. }))),
        "{results:?}"
    );
    assert_eq!(
        [1, 2, 3, 4].map(|generation| machine.subsystem(generation).exists()),
        [false, false, false, true]
    );
    assert!(pool.change_group(None, &changes[2..]).unwrap().iter().all(|duplicate| duplicate == refused));
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn a_group_survives_a_power_cut_and_its_cuts_share_their_flushes() {
    let OnDisk { machine, .. } = &OnDisk::new("xfs");
    let commit = |pool: Arc<Pool>, term, count, change: fn(&str, &str, u64) -> Change| {
        let changes = Vec::from_iter(
            (1..=count).map(|index| (number(term, index), change(&format!("pvc-{index}"), "a", index))),
        );
        let before = flushes(machine);
        assert!(pool.change_group(None, &changes).unwrap().iter().all(|result| *result == Ok(None)));
        let (needed, pool) = (flushes(machine) - before, cut_power(machine));
        assert_eq!(pool.fence(), Ok(number(term, count)));
        (pool.restore().unwrap().exports, needed)
    };
    assert_eq!(commit(open_with(machine, 20), 1, 20, attach).0, 20);
    // One export stays, because the removal of its host would sync the others.
    let (exports, needed) = commit(Arc::new(machine.open()), 2, 19, cut);
    assert_eq!(exports, 1);
    assert!(needed < 19, "{needed} flushes");
}
