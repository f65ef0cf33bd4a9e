//! A server's machine, as the shipped code gets it: the disk, the network and the mount. `drbdsetup` and `files` have the rest.
//! Time passes and faults strike between any two changes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use storage_server::pair::{BlockOwner, DrbdDriver, LocalDisk, Mount, Network, PoolService};
use tasks::block_for;
use tokio::time::Instant;

use crate::cluster::{TICK, duration_of};
use crate::faults::Fault;
use crate::server::Server;
use crate::threads::instant_of;
use crate::world::{SECOND, World};

const BETWEEN_STEPS: [Fault; 6] =
    [Fault::PowerCut, Fault::PowerCutOfBoth, Fault::Kill, Fault::Freeze, Fault::LinkCut, Fault::DiskFailure];
const EIO: i32 = 5;
/// How long arping waits for an answer.
const ARP_TIMEOUT: Duration = Duration::from_secs(2);

/// Only for the server's threads.
pub(crate) struct Machine {
    pub(crate) world: Arc<Mutex<World>>,
    pub(crate) at: usize,
}

pub(crate) fn require(holds: bool, otherwise: &'static str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(otherwise)) }
}

impl Machine {
    /// All threads of a run are one thread of the system, so a wait for the lock would never end.
    pub(crate) fn world(&self) -> MutexGuard<'_, World> {
        self.world.try_lock().expect("nothing else has the world")
    }

    pub(crate) fn server(&self) -> MappedMutexGuard<'_, Server> {
        MutexGuard::map(self.world(), |world| &mut world.servers[self.at])
    }

    pub(crate) fn wait_while(&self, condition: impl Fn(&World) -> bool) {
        while condition(&self.world()) {
            block_for(TICK);
        }
    }

    /// The thread does not return from a fault that ends its process.
    pub(crate) fn risk_fault(&self) {
        let mut world = self.world();
        let steps = world.profile.steps_per_fault;
        if !(world.has_faults() && world.rng.one_in(steps)) {
            return;
        }
        let fault = world.rng.pick(&BETWEEN_STEPS);
        if world.inject(fault, self.at) {
            world.count("fault between two steps");
            drop(world);
            block_for(TICK);
        }
    }

    fn pause(&self) {
        self.risk_fault();
        if self.world().rng.one_in(16) {
            let ticks = self.world().rng.between(1, SECOND / 2);
            block_for(duration_of(ticks));
        }
    }

    /// A change that fails may have taken effect.
    pub(crate) fn change(&self, name: &str, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.pause();
        let mut world = self.world();
        let fails = world.now < world.servers[self.at].failing_until && world.rng.one_in(3);
        require(!fails || world.rng.one_in(2), "failed without an effect")?;
        world.tell(format_args!("server {}: {name}", self.at));
        drop(world);
        work()?;
        self.pause();
        require(!fails, "failed after its effect")
    }

    fn set(&self, name: &str, work: impl FnOnce(&mut Server)) -> io::Result<()> {
        self.change(name, || {
            work(&mut self.server());
            Ok(())
        })
    }

    /// A synchronous write of the file system, which flushes both disks.
    pub(crate) fn write_file_system(&self) -> io::Result<()> {
        let at = self.at;
        self.wait_while(|world| world.holds_writes(at) || world.servers[at].drbd.kernel.write.is_some());
        let mut world = self.world();
        let drbd = &mut world.servers[at].drbd;
        require(drbd.has_data(), "no disk takes the write")?;
        if drbd.has_disk() {
            drbd.blocks.flush();
        }
        if drbd.kernel.link.is_up() {
            world.acknowledge_barrier(at);
        }
        Ok(())
    }

    /// Fails unless this server can have DRBD's device for one user.
    pub(crate) fn open_device(&self) -> io::Result<()> {
        require(self.server().drbd.kernel.is_primary, "only a primary's device can be opened")?;
        require(!self.is_device_in_use(), "the device is busy")
    }

    pub(crate) fn await_disk(&self) {
        self.wait_while(|world| world.is_disk_hung(self.at));
    }

    fn is_disk_broken(&self) -> bool {
        let world = self.world();
        world.now < world.servers[self.at].disk_broken_until
    }

    /// The end of an export, and an unmount, wait for a stuck flush for ever.
    fn await_requests(&self) {
        self.wait_while(|world| {
            let kernel = &world.servers[self.at].drbd.kernel;
            kernel.write.is_some() || kernel.has_stuck_flush
        });
    }
}

impl LocalDisk for Machine {
    fn check(&self) -> io::Result<()> {
        require(!self.is_disk_broken(), "the disk is broken")
    }

    fn has_cache(&self) -> bool {
        self.server().drbd.blocks.has_cache
    }

    /// A disk with a cache is one that 0.3.0 has set up.
    fn has_refused_cache(&self) -> bool {
        false
    }

    fn flush(&self) -> io::Result<()> {
        self.change("flush", || {
            self.check()?;
            self.await_disk();
            self.server().drbd.blocks.flush();
            Ok(())
        })
    }

    fn read(&self, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let ticks = self.world().profile.ticks_to_read(bytes as u64);
        if ticks > 0 {
            block_for(duration_of(ticks));
        }
        self.await_disk();
        if self.is_disk_broken() {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        Ok(self.server().drbd.blocks.content(offset, bytes))
    }
}

impl Network for Machine {
    fn prepare_closing(&self) -> io::Result<()> {
        self.server().has_closing_script = true;
        Ok(())
    }

    fn open_port(&self) -> io::Result<()> {
        self.set("open the port", |server| server.is_port_closed = false)
    }

    fn close_port(&self) -> io::Result<()> {
        self.set("close the port", |server| server.is_port_closed = true)
    }

    fn has_address(&self) -> bool {
        self.server().has_address
    }

    fn take_address(&self) -> io::Result<()> {
        self.set("take the address", |server| server.has_address = true)
    }

    fn give_up_address(&self) -> io::Result<()> {
        if !self.has_address() {
            return Ok(());
        }
        self.set("give up the address", |server| server.has_address = false)
    }

    /// The node reaches each server that has the address.
    fn announce_address(&self) {}

    fn is_address_answered(&self) -> io::Result<bool> {
        let other = 1 - self.at;
        let is_answered = |world: &World| world.servers[other].has_address && world.is_awake(other);
        let deadline = tasks::now() + ARP_TIMEOUT;
        self.wait_while(|world| !is_answered(world) && tasks::now() < deadline);
        Ok(is_answered(&self.world()))
    }

    /// The link has no other host.
    fn admit_only_peer(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Mount for Machine {
    fn obstacle(&self) -> Option<String> {
        None
    }

    fn is_mounted(&self) -> bool {
        self.server().is_mounted
    }

    /// Nobody mounts a disk by hand.
    fn is_disk_mounted(&self) -> io::Result<bool> {
        Ok(false)
    }

    fn is_shut_down(&self) -> bool {
        self.server().drbd.kernel.is_shut_down
    }

    fn mount(&self, _: &str, _: bool) -> io::Result<()> {
        if self.is_mounted() {
            return Ok(());
        }
        self.change("mount", || {
            self.open_device()?;
            self.write_file_system()?;
            self.server().is_mounted = true;
            Ok(())
        })
    }

    fn mount_past_drbd(&self) -> io::Result<()> {
        self.change("mount past DRBD", || {
            self.await_disk();
            let mut world = self.world();
            world.servers[self.at].is_mounted = true;
            world.servers[self.at].is_mounted_past_drbd = true;
            world.count("pool mounted past DRBD");
            Ok(())
        })
    }

    fn loop_device(&self) -> io::Result<Option<String>> {
        Ok(self.server().is_mounted_past_drbd.then(|| "/dev/loop0".to_owned()))
    }

    /// Nobody freezes the file system.
    fn thaw(&self) {}

    /// Only the service opens the pool.
    fn kill_users(&self) -> io::Result<()> {
        Ok(())
    }

    fn unmount(&self) -> io::Result<()> {
        if !self.is_mounted() {
            return Ok(());
        }
        self.change("unmount", || {
            require(!self.server().has_exports, "the exports have the pool open")?;
            self.await_requests();
            // A file system that cannot write is unmounted all the same.
            let _ = self.write_file_system();
            self.server().unmount();
            Ok(())
        })
    }

    fn distrust_exports(&self) -> io::Result<()> {
        self.change("distrust the exports", || {
            self.world().node.lacks_cuts[self.at] = None;
            Ok(())
        })
    }

    fn restore_exports(&self) -> io::Result<()> {
        self.change("restore the exports", || {
            self.write_file_system()?;
            let mut world = self.world();
            let server = &mut world.servers[self.at];
            require(server.is_mounted, "the pool is not mounted")?;
            server.has_exports = true;
            server.is_exporting = true;
            world.check_export(self.at);
            Ok(())
        })
    }

    fn is_listening(&self) -> io::Result<bool> {
        Ok(self.server().is_exporting)
    }

    fn withdraw_exports(&self, go_on: &mut dyn FnMut(usize) -> io::Result<()>) -> io::Result<()> {
        if !self.server().has_exports {
            return go_on(0);
        }
        self.set("disconnect the hosts", |server| server.is_exporting = false)?;
        go_on(1)?;
        self.change("end the exports", || {
            self.await_requests();
            let mut server = self.server();
            server.has_exports = false;
            server.is_exporting = false;
            Ok(())
        })
    }

    /// No process of an earlier release runs.
    fn note_stop(&self) {}

    /// The pool has no files.
    fn owners(
        &self,
        blocks: &[u64],
        go_on: &dyn Fn() -> io::Result<()>,
    ) -> io::Result<BTreeMap<u64, Vec<BlockOwner>>> {
        go_on().map(|()| blocks.iter().map(|start| (*start, Vec::new())).collect())
    }
}

impl PoolService for Machine {
    fn allow(&self) {
        self.server().is_pool_open = true;
    }

    fn close(&self) {
        self.server().is_pool_open = false;
    }

    /// The pool has no changes.
    fn await_closed(&self, _: Duration) -> io::Result<()> {
        Ok(())
    }

    fn probing_since(&self) -> Option<Instant> {
        let server = self.server();
        if server.is_pool_open { server.probing_since.map(instant_of) } else { None }
    }
}
