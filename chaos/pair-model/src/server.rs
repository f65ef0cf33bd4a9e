//! A server: its power, its processes, and what its kernel keeps beside DRBD.

use appliance::pair::{Disk, Facts, Note};
use storage_server::pair::Mark;

use crate::drbd::{Drbd, Kernel};
use crate::files::{Directory, Transient};
use crate::programs::Command;
use crate::world::{SECOND, World};

pub(crate) const PAIR_ID: u32 = 1;

/// What a thread belongs to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Process {
    /// The service that began after so many had ended.
    Service(u64),
    /// An operator's command in this boot.
    Command(u64),
}

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) drbd: Drbd,
    pub(crate) note: Note,
    /// That of the last store that has succeeded. One that fails may reach the disk, but the member does not act on it.
    pub(crate) confirmed_fence: u64,
    /// That of its last report.
    pub(crate) problem: Option<String>,
    /// Its last report was that of a stall, long after its last trouble.
    pub(crate) stalls_without_cause: bool,
    /// When it last had a reason not to complete a write.
    pub(crate) troubled_at: u64,
    pub(crate) kept: Directory,
    pub(crate) transient: Transient,
    pub(crate) has_closing_script: bool,
    pub(crate) is_port_closed: bool,
    pub(crate) has_address: bool,
    pub(crate) is_mounted: bool,
    pub(crate) is_mounted_past_drbd: bool,
    pub(crate) has_exports: bool,
    /// Hosts can connect to those.
    pub(crate) is_exporting: bool,
    /// The service has the pool open.
    pub(crate) is_pool_open: bool,
    /// Since when the pool's own write waits.
    pub(crate) probing_since: Option<u64>,
    pub(crate) next_command: Option<Command>,
    /// A repair has DRBD's device for itself.
    pub(crate) is_repairing: bool,
    boots: u64,
    ended_services: u64,
    pub(crate) is_running: bool,
    pub(crate) must_leave: bool,
    pub(crate) starts_at: u64,
    pub(crate) off_until: u64,
    pub(crate) frozen_until: u64,
    pub(crate) disk_broken_until: u64,
    /// The disk completes no request until then.
    pub(crate) disk_hung_until: u64,
    /// Actions and stores fail often until then.
    pub(crate) failing_until: u64,
}

impl Server {
    /// Those of DRBD, unless the server is giving it up.
    pub(crate) fn facts(&self) -> Facts {
        if self.transient.is_marked(Mark::Abandoning) { Facts::default() } else { self.drbd.facts() }
    }

    /// Nodes reach the port.
    pub(crate) fn is_reachable(&self) -> bool {
        self.has_address && !self.is_port_closed
    }

    pub(crate) fn command(&self) -> Process {
        Process::Command(self.boots)
    }

    pub(crate) fn has_ended(&self, process: Process) -> bool {
        match process {
            Process::Service(ended_before) => self.ended_services > ended_before,
            Process::Command(boot) => self.boots > boot,
        }
    }

    pub(crate) fn unmount(&mut self) {
        self.is_mounted = false;
        self.is_mounted_past_drbd = false;
        self.drbd.kernel.is_shut_down = false;
    }

    /// Only the kernel knows that the primary's disk has failed.
    pub(crate) fn has_unnoted_failure(&self) -> bool {
        let facts = self.facts();
        facts.is_primary && facts.disk == Disk::Failed && !self.note.is_behind
    }
}

impl World {
    pub(crate) fn is_awake(&self, at: usize) -> bool {
        self.now >= self.servers[at].off_until.max(self.servers[at].frozen_until)
    }

    pub(crate) fn kill(&mut self, at: usize) {
        let server = &mut self.servers[at];
        server.ended_services += 1;
        server.is_running = false;
        server.must_leave = false;
        server.is_pool_open = false;
        server.stalls_without_cause = false;
        server.starts_at = self.now + self.rng.duration();
    }

    pub(crate) fn power_off(&mut self, at: usize) {
        self.kill(at);
        self.wire.is_established = false;
        let server = &mut self.servers[at];
        server.drbd.kernel = Kernel::default();
        server.unmount();
        server.boots += 1;
        server.transient = Transient::default();
        (server.has_closing_script, server.is_port_closed, server.has_address) = (false, false, false);
        (server.has_exports, server.is_exporting, server.is_repairing) = (false, false, false);
        (server.frozen_until, server.starts_at, server.next_command) = (0, 0, None);
        server.off_until = server.off_until.max(self.now + SECOND + self.rng.duration());
        self.tell(format_args!("server {at} is off"));
        if self.servers[at].drbd.blocks.lose_power(&mut self.rng) {
            self.count("cached writes lost");
        }
    }

    /// What the server does beside its threads. Returns the service if that begins now.
    pub(crate) fn step_server(&mut self, at: usize) -> Option<Process> {
        if !self.is_awake(at) {
            return None;
        }
        let holds_writes = self.holds_writes(at);
        let server = &mut self.servers[at];
        let is_probing = server.is_pool_open && holds_writes;
        server.probing_since = if is_probing { server.probing_since.or(Some(self.now)) } else { None };
        if self.rng.one_in(30 * SECOND) {
            server.drbd.blocks.flush();
        }
        // DRBD's handler, which takes a while.
        if server.drbd.kernel.is_fenced
            && server.has_closing_script
            && server.has_address
            && self.rng.one_in(SECOND)
        {
            server.is_port_closed = true;
            server.has_address = false;
            server.transient.set_mark(Mark::Closed, true);
        }
        if server.is_running {
            return None;
        }
        if self.now < server.starts_at {
            self.refuse_calls(at);
            return None;
        }
        server.is_running = true;
        Some(Process::Service(server.ended_services))
    }
}
