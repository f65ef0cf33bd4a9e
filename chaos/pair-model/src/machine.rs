//! The member's actions, as in `src/storage-server/src/pair/machine.rs`. Time passes and faults strike between any two.

use std::io;

use appliance::pair::{Action, Disk, Facts, Link, Machine, Maintenance, Note, STUCK_REQUEST};

use crate::blocks::BlockSet;
use crate::drbd::{Kernel, Metadata};
use crate::faults::Fault;
use crate::world::{SECOND, World};

const BETWEEN_STEPS: [Fault; 6] =
    [Fault::PowerCut, Fault::PowerCutOfBoth, Fault::Kill, Fault::Freeze, Fault::LinkCut, Fault::DiskFailure];

const DISK_TIMEOUT: u64 = 20 * SECOND;

/// The member's process on one server. After it has ended, each call fails without an effect.
pub(crate) struct Process<'a> {
    pub(crate) world: &'a mut World,
    pub(crate) at: usize,
}

fn require(holds: bool, otherwise: &'static str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(otherwise)) }
}

impl Process<'_> {
    /// Also waits for the end of a freeze.
    fn wait_while(&mut self, condition: impl Fn(&World) -> bool) -> io::Result<()> {
        let (world, at) = (&mut *self.world, self.at);
        while world.servers[at].is_running && !world.is_over() && (!world.is_awake(at) || condition(world)) {
            world.tick();
        }
        require(world.servers[at].is_running && !world.is_over(), "the process has ended")
    }

    /// Before and after each change.
    fn pause(&mut self) -> io::Result<()> {
        let (world, at) = (&mut *self.world, self.at);
        if world.servers[at].is_running
            && world.has_faults()
            && world.rng.one_in(world.profile.steps_per_fault)
        {
            let fault = world.rng.pick(&BETWEEN_STEPS);
            if world.inject(fault, at) {
                world.count("fault between two steps");
            }
        }
        let until = world.now + if world.rng.one_in(8) { world.rng.between(1, SECOND / 2) } else { 0 };
        self.wait_while(|world| world.now < until)
    }

    /// A change that fails may have taken effect.
    fn change(&mut self, work: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        self.pause()?;
        let fails = self.world.now < self.world.servers[self.at].failing_until && self.world.rng.one_in(2);
        require(!fails || self.world.rng.one_in(2), "failed without an effect")?;
        work(self)?;
        self.pause()?;
        require(!fails, "failed after its effect")
    }

    /// Mounting and unmounting write to both disks, and flush them. Returns false if I/O is suspended.
    fn write_file_system(&mut self) -> io::Result<bool> {
        let at = self.at;
        self.wait_while(|world| {
            let drbd = &world.servers[at].drbd;
            !drbd.is_suspended()
                && (drbd.kernel.write.is_some() || world.is_unaware(at) || world.is_disk_hung(at))
        })?;
        let drbd = &mut self.world.servers[at].drbd;
        if drbd.is_suspended() {
            return Ok(false);
        }
        drbd.blocks.flush();
        if drbd.kernel.link.is_up() {
            self.world.acknowledge_barrier(at);
        }
        Ok(true)
    }

    /// Returns false if I/O is suspended.
    fn unexport(&mut self) -> io::Result<bool> {
        self.world.servers[self.at].is_exporting = false;
        if !self.write_file_system()? {
            return Ok(false);
        }
        let server = &mut self.world.servers[self.at];
        require(!server.drbd.kernel.has_stuck_flush, STUCK_REQUEST)?;
        server.unmount();
        server.is_bypassing = false;
        if server.maintenance == Maintenance::Asked {
            server.maintenance = Maintenance::Reached;
        }
        Ok(true)
    }

    fn await_disk(&mut self) -> io::Result<()> {
        let at = self.at;
        self.wait_while(|world| world.is_disk_hung(at))
    }

    /// The link ends at once, but a standby's command waits for the writes that it has received.
    fn disconnect(&mut self) -> io::Result<()> {
        let is_receiving = self.world.servers[self.at].drbd.kernel.peer_is_primary;
        self.world.disconnect(self.at);
        if is_receiving { self.await_disk() } else { Ok(()) }
    }

    /// A primary's disk is detached by force, once it is idle.
    fn abandon(&mut self) -> io::Result<()> {
        let at = self.at;
        self.disconnect()?;
        if self.world.servers[at].drbd.kernel.is_primary {
            self.world.servers[at].drbd.kernel.is_abandoning = true;
            let deadline = self.world.now + DISK_TIMEOUT;
            self.wait_while(|world| world.servers[at].drbd.is_disk_busy() && world.now < deadline)?;
            let drbd = &self.world.servers[at].drbd;
            require(!drbd.is_disk_busy(), "the disk does not complete its requests")?;
            require(!drbd.kernel.has_stuck_flush, STUCK_REQUEST)?;
        }
        self.down();
        Ok(())
    }

    pub(crate) fn down(&mut self) {
        if self.world.servers[self.at].drbd.is_disk_busy() {
            self.world.violate("panic", format!("server {} detaches a disk that has a request", self.at));
        }
        let server = &mut self.world.servers[self.at];
        if server.drbd.has_disk() {
            server.drbd.metadata.bitmap |= server.drbd.kernel.transfer_log;
        }
        let was_reachable = server.is_reachable;
        server.unmount();
        if std::mem::take::<Kernel>(&mut server.drbd.kernel).write.is_some() && was_reachable {
            self.world.violate("error", format!("server {} fails a write while its port is open", self.at));
        }
    }

    fn promote(&mut self, is_alone: bool, is_forced: bool) -> io::Result<()> {
        let at = self.at;
        // A connected peer has to agree.
        self.wait_while(|world| world.is_unaware(at))?;
        let is_promoted = self.world.servers[at].drbd.promote(is_alone, is_forced, &mut self.world.rng);
        require(is_promoted, "DRBD refuses the promotion")
    }

    pub(crate) fn perform(&mut self, action: Action) -> io::Result<()> {
        let at = self.at;
        self.world.tell(format_args!("server {at}: {action:?}"));
        let server = &mut self.world.servers[at];
        let has_disk = self.world.now >= server.disk_broken_until;
        match action {
            Action::Attach => {
                if server.drbd.kernel.is_abandoning {
                    self.abandon()?;
                }
                require(has_disk, "the disk is broken")?;
                self.world.servers[at].drbd.attach(&mut self.world.rng);
            }
            Action::Forget => {
                self.abandon()?;
                self.world.servers[at].drbd.metadata = Metadata::default();
                self.world.node.lacks_cuts[at] = None;
            }
            Action::Connect { gives_way } => {
                require(server.drbd.kernel.link == Link::Off, "the link is configured")?;
                (server.drbd.kernel.link, server.drbd.kernel.gives_way) = (Link::Waiting, gives_way);
            }
            Action::Disconnect => self.disconnect()?,
            Action::Flush => {
                require(has_disk, "the disk is broken")?;
                self.await_disk()?;
                self.world.servers[at].drbd.blocks.flush();
            }
            Action::Promote { is_alone, is_forced } => self.promote(is_alone, is_forced)?,
            Action::Distrust => self.world.node.lacks_cuts[at] = None,
            Action::Resume => {
                server.drbd.resume(&mut self.world.rng);
                server.drbd.kernel.is_unattended = false;
            }
            Action::Export => {
                if server.is_bypassing {
                    server.is_mounted_past_drbd = true;
                    (server.drbd.metadata.bitmap, server.drbd.kernel.peer_disk) =
                        (BlockSet::MAX, Disk::Incomplete);
                    self.world.count("pool mounted past DRBD");
                }
                self.world.servers[at].is_exporting = self.write_file_system()?;
                self.world.check_export(at);
            }
            Action::Open | Action::Close => {
                server.is_reachable = action == Action::Open;
                server.is_open = Some(server.is_reachable);
            }
            Action::Unexport => drop(self.unexport()?),
            Action::Retire => {
                if self.unexport()? {
                    let drbd = &mut self.world.servers[at].drbd;
                    drbd.kernel.is_primary = false;
                    drbd.save();
                }
            }
            Action::Abandon | Action::Bypass => {
                self.abandon()?;
                self.world.servers[at].is_bypassing = action == Action::Bypass;
            }
        }
        if self.world.is_link_working() {
            self.world.exchange_states();
        }
        Ok(())
    }
}

impl Machine for Process<'_> {
    fn facts(&mut self) -> io::Result<Facts> {
        self.wait_while(|_| false)?;
        Ok(self.world.servers[self.at].facts())
    }

    fn act(&mut self, action: Action) -> io::Result<()> {
        let result = self.change(|process| process.perform(action));
        if result.is_err() && matches!(action, Action::Open | Action::Close) {
            self.world.servers[self.at].is_open = None;
        }
        result
    }

    fn store(&mut self, note: &Note) -> io::Result<()> {
        self.change(|Process { world, at }| {
            world.tell(format_args!("server {at} stores {note:?}"));
            world.servers[*at].note = note.clone();
            let before = world.servers[*at].confirmed_fence;
            if note.fence < before {
                world.violate("fence", format!("server {at} follows epoch {} after {before}", note.fence));
            }
            Ok(())
        })?;
        self.world.servers[self.at].confirmed_fence = note.fence;
        Ok(())
    }
}
