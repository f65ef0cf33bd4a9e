//! The reconnect barrier's settings in a simulated target. `tests/vm` shows their effect on real kernels.

use std::collections::BTreeSet;

use super::helpers::*;
use super::*;

fn only_id(machine: &Machine, generation: u64) -> String {
    let [lowest, highest] =
        ["attr_cntlid_min", "attr_cntlid_max"].map(|name| read(&machine.subsystem(generation).join(name)));
    assert_eq!(lowest, highest);
    lowest
}

#[test]
fn each_export_has_one_id_that_no_other_subsystem_of_the_machine_has() {
    let machine = Machine::new();
    machine.open_attached();
    let first = only_id(&machine, 1);
    assert_found(&machine, "reconnects", Verdict::Ok, "no export lacks");

    // After a reboot, another pool has been faster.
    let pool = machine.reboot();
    fs::create_dir_all(machine.subsystem(9)).unwrap();
    fs::write(machine.subsystem(9).join("attr_cntlid_max"), &first).unwrap();
    pool.restore().unwrap();
    make(&pool, &attach("pvc-1", "b", 2)).unwrap();
    assert_eq!(BTreeSet::from([first, only_id(&machine, 1), only_id(&machine, 2)]).len(), 3);
}

#[test]
fn the_check_names_exports_without_a_barrier_until_they_are_made_again() {
    let mut machine = Machine::new();
    machine.config.reconnect_barrier = false;
    machine.open_attached();
    assert_found(&machine, "reconnects", Verdict::Warning, "reconnect_barrier is off");
    machine.config.reconnect_barrier = true;
    assert_found(&machine, "reconnects", Verdict::Warning, "1 exports have no barrier");
    let pool = machine.open();
    pool.stop().unwrap();
    pool.restore().unwrap();
    assert_found(&machine, "reconnects", Verdict::Ok, "no export lacks");
}

#[test]
fn an_attachment_reads_no_id_that_the_patrol_has_read() {
    let machine = Machine::new();
    drop(machine.open_attached());
    let pool = machine.open();
    pool.capacity().unwrap();
    let unreadable = machine.subsystem(1).join("attr_cntlid_max");
    fs::remove_file(&unreadable).and_then(|()| fs::create_dir(&unreadable)).unwrap();
    make(&pool, &attach("pvc-1", "b", 2)).unwrap();
    assert!(machine.subsystem(2).join("attr_cntlid_min").exists());
}

#[test]
fn an_attachment_reads_no_id_that_this_process_has_given_out() {
    let machine = Machine::new();
    let pool = machine.open_attached();
    let unreadable = machine.subsystem(1).join("attr_cntlid_max");
    fs::remove_file(&unreadable).and_then(|()| fs::create_dir(&unreadable)).unwrap();
    make(&pool, &attach("pvc-1", "b", 2)).unwrap();
    assert!(machine.subsystem(2).join("attr_cntlid_min").exists());
}
