//! The ledger's backups in the pool.

use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use super::helpers::{OnDisk, cut_power};
use super::*;

const KEEP: NonZeroU32 = NonZeroU32::new(3).unwrap();

fn path(machine: &Machine, name: &str) -> PathBuf {
    machine.config.directory.join(".rds-csi/ledger").join(name)
}

fn names(machine: &Machine) -> Vec<String> {
    let entries = fs::read_dir(path(machine, "")).unwrap();
    let mut names = Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

#[test]
fn the_last_ones_are_kept_whatever_the_clock_said_and_other_files_stay() {
    let machine = Machine::new();
    let pool = machine.open();
    assert_eq!(pool.ledger_backup_age(), Ok(None));
    pool.store_ledger_backup(None, b"1", KEEP).unwrap();
    assert!(pool.ledger_backup_age().unwrap().is_some());
    let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
    fs::File::open(path(&machine, "latest")).unwrap().set_modified(tomorrow).unwrap();
    assert_eq!(pool.ledger_backup_age(), Ok(None), "no backup would be due until tomorrow");
    fs::write(path(&machine, "before-upgrade.backup"), "").unwrap();
    fs::write(path(&machine, ".next"), "of a killed process").unwrap();

    [b"2", b"3", b"4"].into_iter().for_each(|content| pool.store_ledger_backup(None, content, KEEP).unwrap());
    assert_eq!(
        names(&machine),
        ["000002.backup", "000003.backup", "000004.backup", "before-upgrade.backup", "latest"]
    );
    assert_eq!(read(&path(&machine, "latest")), "4");
}

#[test]
#[ignore = "needs root or file system tools: tests/all runs it"]
fn they_take_at_most_a_hundredth_of_the_file_system_and_survive_a_power_cut() {
    let disk = OnDisk::new("xfs");
    let (machine, pool) = (&disk.machine, disk.machine.open());
    let hundredth = pool.capacity().unwrap().total_bytes as usize / 100;
    (1..=3).for_each(|byte| pool.store_ledger_backup(None, &vec![byte; hundredth * 2 / 5], KEEP).unwrap());
    let too_large = pool.store_ledger_backup(None, &vec![4; hundredth + 1], KEEP);
    assert!(matches!(too_large, Err(BackendError::Full { .. })), "{too_large:?}");
    assert_eq!(names(machine), ["000002.backup", "000003.backup", "latest"]);
    pool.store_ledger_backup(None, b"last", KEEP).unwrap();
    drop(pool);
    cut_power(machine);
    assert_eq!(read(&path(machine, "latest")), "last");
}
