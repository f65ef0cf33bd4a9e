//! The shipped verification and repair, on slow disks and beside a writing node.

use std::sync::mpsc::Receiver;

use appliance::pair::Request;
use types::Side;

use super::seeds::calm_world;
use crate::faults::Fault;
use crate::programs::Command;
use crate::run::Run;
use crate::verification::Verifications;
use crate::world::{SECOND, World};

const LIMIT: u64 = 300 * SECOND;

/// A mirrored pair with a bad block, whose verification is due. A disk needs longer to read the pool than a write may wait.
fn due() -> (Run, Receiver<String>) {
    let (mut world, events) = calm_world();
    world.profile.ticks_per_read_mib = 4 * SECOND;
    world.verifications = Verifications::new(true);
    for (at, server) in world.servers.iter_mut().enumerate() {
        server.drbd.blocks.has_cache = false;
        server.drbd.blocks.has_bad_block = at == 0;
    }
    let mut run = Run::new(world);
    tick_until(&mut run, World::is_mirrored);
    run.world().inject(Fault::MonthPasses, 0);
    (run, events)
}

fn tick_until(run: &mut Run, holds: impl Fn(&World) -> bool) {
    let deadline = run.world().now + LIMIT;
    while !holds(&run.world()) {
        run.tick();
        let world = run.world();
        assert_eq!(world.violation, None);
        assert!(world.now < deadline);
    }
}

fn await_event(run: &mut Run, events: &Receiver<String>, name: &str) {
    tick_until(run, |_| events.try_iter().any(|event| event == name));
}

#[test]
fn a_slow_verification_finds_the_bad_block_and_changes_no_role() {
    let (mut run, events) = due();
    let record = run.world().record;
    await_event(&mut run, &events, "verification ended");
    let world = run.world();
    assert!(world.verifications.lists_bad_block);
    assert_eq!(world.record, record);
}

#[test]
fn a_new_primary_resumes_the_verification() {
    let (mut run, events) = due();
    tick_until(&mut run, |world| !world.in_pool.is_empty());
    run.world().request(Request::SwitchOver);
    await_event(&mut run, &events, "verification resumed by the other server");
    assert!(run.world().verifications.lists_bad_block);
}

#[test]
fn a_repair_keeps_the_chosen_version_and_begins_a_verification() {
    for keep in Side::BOTH {
        let (mut run, events) = due();
        await_event(&mut run, &events, "verification ended");
        let primary = run.world().record.unwrap().primary as usize;
        run.world().servers[primary].next_command = Some(Command::Repair { keep });
        await_event(&mut run, &events, "block repaired");
        await_event(&mut run, &events, "verification ended");
        let world = run.world();
        assert!(world.is_mirrored() && !world.verifications.lists_bad_block);
        assert!(world.servers.iter().all(|it| it.drbd.blocks.has_bad_block == (keep == Side::First)));
    }
}
