//! What waits for what. A record that is a FIFO stands in for a read that the disk does not answer.

use std::fs::File;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use super::helpers::*;
use super::*;

/// Only ends a test that has failed.
const PATIENCE: Duration = Duration::from_secs(120);

/// Unlike a scope, this does not wait for a thread that hangs.
pub(crate) fn start<T: Send + 'static>(
    pool: &Arc<Pool>,
    work: impl FnOnce(&Arc<Pool>) -> T + Send + 'static,
) -> Receiver<T> {
    let (pool, (sender, result)) = (pool.clone(), mpsc::channel());
    thread::spawn(move || sender.send(work(&pool)));
    result
}

#[track_caller]
pub(crate) fn finish<T>(result: &Receiver<T>) -> T {
    result.recv_timeout(PATIENCE).unwrap()
}

pub(crate) fn make_hang(record: &Path) {
    shell(Path::new("/"), &format!("mkfifo {0}.fifo; mv {0}.fifo {0}", record.display()));
}

/// Returns when a reader waits for the record. It then reads as missing, once the result is dropped.
fn await_reader(record: &Path) -> File {
    let writer = File::options().write(true).open(record).unwrap();
    fs::remove_file(record).unwrap();
    writer
}

/// With the attached volume pvc-1, and pvc-2, whose record hangs.
fn open_with_hanging_volume(machine: &Machine) -> (Arc<Pool>, PathBuf) {
    let pool = machine.open_unaudited();
    for change in
        [Change::Create(spec("pvc-1", MIB)), attach("pvc-1", "a", 1), Change::Create(spec("pvc-2", MIB))]
    {
        make(&pool, &change).unwrap();
    }
    let path = record(machine, "volumes/pvc-2");
    make_hang(&path);
    (Arc::new(pool), path)
}

/// A process that another test has just forked keeps a change's place in the line for the pool's lock, until it
/// runs its own program.
fn await_empty_line(machine: &Machine) {
    let line = File::open(machine.root.path().join(".rds-csi/hosts")).unwrap();
    line.lock().unwrap();
    line.unlock().unwrap();
}

fn await_fence(machine: &Machine, number: FenceNumber) {
    while read(&machine.root.path().join(".rds-csi/fence")).trim() != format!("{:020}", number.raw()) {
        thread::yield_now();
    }
}

#[test]
fn cuts_and_attachments_pass_a_deletion_but_not_one_of_their_volume_and_a_new_term_passes_none() {
    let machine = Machine::new();
    let (pool, path) = open_with_hanging_volume(&machine);
    let deletion = start(&pool, |pool| pool.change(number(1, 1), &removal("pvc-2")));
    let hang = await_reader(&path);
    await_empty_line(&machine);
    for change in [cut("pvc-1", "a", 1), attach("pvc-1", "b", 2)] {
        finish(&start(&pool, move |pool| make(pool, &change))).unwrap();
    }
    let attachment = start(&pool, |pool| pool.change(number(1, 9), &attach("pvc-2", "b", 3)));
    await_fence(&machine, number(1, 9));
    let file = file_of(&machine, "pvc-2");
    let term = start(&pool, move |pool| (pool.raise_fence(number(2, 0)), file.exists()));
    await_fence(&machine, number(2, 0));
    assert_eq!(pool.change(number(1, 10), &cut("pvc-1", "b", 2)), Ok(Some(number(2, 0))));

    drop(hang);
    assert_eq!((finish(&deletion), finish(&term)), (Ok(None), (Ok(number(2, 0)), false)));
    assert!(
        matches!(finish(&attachment), Err(BackendError::Conflict { .. })) && !machine.subsystem(3).exists()
    );
}

#[test]
fn no_change_waits_for_a_scan() {
    let machine = Machine::new();
    let (pool, path) = open_with_hanging_volume(&machine);
    let scan = start(&pool, |pool| pool.inventory());
    let hang = await_reader(&path);
    for change in [cut("pvc-1", "a", 1), removal("pvc-1"), Change::Create(spec("pvc-3", MIB))] {
        finish(&start(&pool, move |pool| make(pool, &change))).unwrap();
    }
    drop(hang);
    // What it had read before is not stored over those changes.
    assert_eq!(Vec::from_iter(finish(&scan).unwrap().volumes.into_keys()), [spec("pvc-3", MIB).volume]);
}

#[test]
fn an_operator_gets_the_lock_before_the_next_change_of_a_busy_service() {
    let machine = Machine::new();
    let (pool, path) = open_with_hanging_volume(&machine);
    let deletion = start(&pool, |pool| pool.change(number(1, 1), &removal("pvc-2")));
    let hang = await_reader(&path);
    await_empty_line(&machine);
    let operator = start(&Arc::new(machine.open_unaudited()), |pool| {
        pool.cut_by_operator(&spec("pvc-1", MIB).volume, &host("a").node)
    });
    while File::open(machine.root.path().join(".rds-csi/hosts")).unwrap().try_lock_shared().is_ok() {
        thread::sleep(Duration::from_millis(1));
    }
    let read = start(&pool, |pool| pool.exports(Some(&spec("pvc-1", MIB).volume)));
    // Without the rule it would not wait at all.
    read.recv_timeout(Duration::from_millis(200)).unwrap_err();
    drop(hang);
    assert!(finish(&operator).unwrap() && finish(&deletion).is_ok() && finish(&read).unwrap().is_empty());
}
