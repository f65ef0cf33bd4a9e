//! Where DRBD 8.4 does not do what one would expect, the model does the same. Each test names the function of Linux 6.12.

mod seeds;
mod stories;

use std::io;
use std::sync::{Arc, mpsc};

use appliance::pair::{Disk, Link};
use storage_server::pair::DrbdDriver;
use types::Incarnation;

use crate::blocks::BLOCKS;
use crate::drbd::Kernel;
use crate::generations::Generations;
use crate::machine::Machine;
use crate::run::Run;
use crate::world::{SECOND, World};
use crate::writes::{Stage, Write};

const BLOCK: usize = BLOCKS - 1;
const NUMBER: u32 = u32::MAX;

/// An idle, mirrored pair on disks with a cache, whose processes are then killed. Returns the primary and the standby too.
fn mirrored() -> (World, usize, usize) {
    let (mut world, _) = seeds::world(1);
    (world.faults_end_at, world.node.idle_until) = (0, u64::MAX);
    world.servers.iter_mut().for_each(|server| server.drbd.blocks.has_cache = true);
    let mut run = Run::new(world);
    while !(run.world().is_mirrored() && run.world().is_node_quiet()) {
        run.tick();
    }
    let mut world = stop(run);
    for at in 0..2 {
        world.kill(at);
        world.servers[at].starts_at = u64::MAX;
    }
    let primary = world.record.unwrap().primary as usize;
    (world, primary, 1 - primary)
}

fn stop(run: Run) -> World {
    let world = run.world.clone();
    drop(run);
    Arc::into_inner(world).unwrap().into_inner()
}

/// Returns when the write is on both disks, and the primary's has the flush.
fn write_until_flush(world: &mut World, at: usize) {
    world.submit(at, BLOCK, NUMBER);
    while world.servers[at].drbd.kernel.write.unwrap().stage != Stage::Flushing {
        world.step_write(at);
    }
}

/// The write, if the server completes it.
fn finish(world: &mut World, at: usize) -> Option<Write> {
    (0..100 * SECOND).find_map(|_| world.step_write(at))
}

/// Runs a command on the server, while time passes.
fn on<T: Send + 'static>(world: World, at: usize, work: fn(&Machine) -> T) -> (World, T) {
    let (sender, result) = mpsc::channel();
    let process = world.servers[at].command();
    let mut run = Run::new(world);
    run.start(at, process, move |machine| sender.send(work(&machine)).unwrap());
    loop {
        run.tick();
        if let Ok(result) = result.try_recv() {
            return (stop(run), result);
        }
    }
}

fn drbdsetup(machine: &Machine, line: &str) -> io::Result<()> {
    machine.setup(&Vec::from_iter(line.split(' ')))
}

/// The standby reboots, and both servers wait for a connection.
fn reboot(world: &mut World, primary: usize, standby: usize) {
    world.wire.is_established = false;
    world.servers[primary].drbd.lose_link(Link::Waiting, &mut world.rng);
    let drbd = &mut world.servers[standby].drbd;
    drbd.attach(Incarnation(world.rng.number()));
    drbd.kernel.link = Link::Waiting;
}

/// `receive_Barrier`
#[test]
fn a_write_leaves_the_transfer_log_before_the_standby_has_flushed_it() {
    let (mut world, primary, standby) = mirrored();
    write_until_flush(&mut world, primary);
    while world.servers[primary].drbd.kernel.transfer_log != 0 {
        world.step_link();
    }
    assert!(finish(&mut world, primary).is_some());
    world.disconnect(primary);
    world.servers[primary].drbd.resume(&mut world.rng);
    assert_eq!(world.servers[standby].drbd.blocks.durable[BLOCK], 0);
    assert_eq!(world.servers[primary].drbd.metadata.bitmap, 0);
}

/// `mod_rq_state`, `drbd_send_and_submit` and `drbd_suspend_io`
#[test]
fn a_flush_that_ends_during_a_suspension_is_never_released_and_freezes_a_connection() {
    let (mut world, primary, standby) = mirrored();
    write_until_flush(&mut world, primary);
    world.disconnect(primary);
    assert!(finish(&mut world, primary).is_none());
    world.servers[primary].drbd.resume(&mut world.rng);
    assert!(finish(&mut world, primary).is_none());
    let (mut world, listing) = on(world, primary, Machine::oldest_requests);
    assert!(listing.unwrap().contains("local: suspended completed"));
    reboot(&mut world, primary, standby);
    world.shake_hands();
    assert_eq!(world.violation.unwrap().invariant, "freeze");
}

/// `drbd_req_complete`
#[test]
fn a_failing_disk_loses_its_cache_and_with_a_peer_its_flush_succeeds() {
    let (mut world, primary, _) = mirrored();
    write_until_flush(&mut world, primary);
    let drbd = &mut world.servers[primary].drbd;
    (0..BLOCKS).for_each(|block| drbd.blocks.write(block, NUMBER));
    drbd.fail_disk(&mut world.rng);
    assert!(finish(&mut world, primary).is_some());
    assert!(world.servers[primary].drbd.blocks.durable.contains(&0));
}

/// `drbd_sync_handshake`
#[test]
fn unrelated_copies_are_refused_whatever_their_states() {
    for disk in [Disk::Incomplete, Disk::UpToDate] {
        let (mut world, primary, standby) = mirrored();
        reboot(&mut world, primary, standby);
        world.servers[primary].drbd.metadata.generations =
            Generations { current: 1, base: 0, history: [2, 3] };
        let drbd = &mut world.servers[standby].drbd;
        drbd.metadata.generations = Generations { current: 4, base: 0, history: [5, 6] };
        (drbd.kernel.disk, drbd.kernel.gives_way) = (disk, true);
        world.shake_hands();
        assert!(world.servers.iter().all(|server| server.drbd.kernel.link == Link::Off));
    }
}

/// `receive_state`
#[test]
fn a_rebooted_standby_makes_a_suspended_primary_go_on_alone() {
    let (mut world, primary, standby) = mirrored();
    reboot(&mut world, primary, standby);
    world.submit(primary, BLOCK, NUMBER);
    assert!(finish(&mut world, primary).is_none());
    world.shake_hands();
    assert_eq!(world.servers[primary].drbd.kernel.link, Link::Waiting);
    assert!(!finish(&mut world, primary).unwrap().is_remote);
}

/// `conn_disconnect` and `drbd_request_endio`
#[test]
fn a_hung_disk_delays_a_disconnection_and_must_not_be_detached() {
    let (mut world, _, standby) = mirrored();
    let until = world.now + 60 * SECOND;
    world.servers[standby].disk_hung_until = until;
    let (world, result) = on(world, standby, |machine| drbdsetup(machine, "disconnect own peer --force"));
    assert!(result.is_ok() && world.now >= until);

    let (mut world, primary, _) = mirrored();
    write_until_flush(&mut world, primary);
    world.servers[primary].disk_hung_until = u64::MAX;
    // The server starts as one that is deposed.
    let server = &mut world.servers[primary];
    let pair = server.note.pair.as_mut().unwrap();
    pair.primary = pair.primary.other();
    server.note.fence += 1;
    server.starts_at = 0;
    let mut run = Run::new(world);
    (0..60 * SECOND).for_each(|_| run.tick());
    let mut world = stop(run);
    assert!(world.servers[primary].problem.as_ref().unwrap().contains("does not complete its requests"));
    assert!(world.violation.is_none());
    world.kill(primary);
    world.servers[primary].starts_at = u64::MAX;
    let (world, _) = on(world, primary, |machine| drbdsetup(machine, "detach 4420 --force"));
    assert_eq!(world.violation.unwrap().invariant, "panic");
}

/// `iomap_dio_iter`
#[test]
fn a_suspended_server_answers_the_read_of_a_hole() {
    let (mut world, primary, standby) = mirrored();
    world.disconnect(primary);
    let pair = world.record.as_mut().unwrap();
    pair.primary = pair.primary.other();
    (world.servers[standby].drbd.kernel, world.node.acknowledged[BLOCK]) = (Kernel::default(), NUMBER);
    world.check_holes(primary);
    assert!(world.output.situations.contains(&"stale hole") && world.violation.is_none());
    world.servers[primary].note.pair = world.record;
    world.check_holes(primary);
    assert_eq!(world.violation.unwrap().invariant, "loss");
}
