//! A server: its power, and the process that runs the real [`Member`], as in `src/storage-server/src/pair/service.rs`.

use appliance::pair::{Disk, Facts, Maintenance, Member, Note, Reading};
use state_machine::Side;

use crate::drbd::{Drbd, Kernel};
use crate::machine::Process;
use crate::world::{SECOND, World};

pub(crate) const PAIR_ID: u32 = 1;

#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) drbd: Drbd,
    pub(crate) note: Note,
    /// That of the last store that has succeeded. One that fails may reach the disk, but the member does not act on it.
    pub(crate) confirmed_fence: u64,
    /// That of its last report.
    pub(crate) problem: Option<String>,
    pub(crate) is_exporting: bool,
    pub(crate) is_bypassing: bool,
    pub(crate) is_mounted_past_drbd: bool,
    pub(crate) maintenance: Maintenance,
    pub(crate) maintained_until: u64,
    /// Nodes reach the port.
    pub(crate) is_reachable: bool,
    /// What the process knows about that.
    pub(crate) is_open: Option<bool>,
    /// `None` while no process runs, and during a call of the member.
    member: Option<Member>,
    pub(crate) is_running: bool,
    /// A call of the member is in progress, possibly that of a process that has ended.
    is_busy: bool,
    pub(crate) must_leave: bool,
    next_look: u64,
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
    pub(crate) fn facts(&self) -> Facts {
        let Self { is_exporting, is_open, is_bypassing, maintenance, .. } = *self;
        let reading = if self.drbd.kernel.is_read { Reading::Readable } else { Reading::Unproven };
        Facts { is_exporting, is_open, is_bypassing, maintenance, reading, ..self.drbd.facts() }
    }

    pub(crate) fn unmount(&mut self) {
        (self.is_exporting, self.is_mounted_past_drbd, self.drbd.kernel.is_shut_down) = (false, false, false);
    }

    /// Only the kernel knows that the primary's disk has failed.
    pub(crate) fn has_unnoted_failure(&self) -> bool {
        let facts = self.drbd.facts();
        facts.is_primary && facts.disk == Disk::Failed && !self.note.is_behind
    }
}

impl World {
    pub(crate) fn is_awake(&self, at: usize) -> bool {
        self.now >= self.servers[at].off_until.max(self.servers[at].frozen_until)
    }

    pub(crate) fn kill(&mut self, at: usize) {
        let server = &mut self.servers[at];
        (server.member, server.is_open, server.is_running, server.must_leave) = (None, None, false, false);
        server.starts_at = self.now + self.rng.duration();
    }

    pub(crate) fn power_off(&mut self, at: usize) {
        self.kill(at);
        self.wire.is_established = false;
        let server = &mut self.servers[at];
        server.drbd.kernel = Kernel::default();
        server.unmount();
        (server.is_bypassing, server.is_reachable) = (false, false);
        (server.frozen_until, server.starts_at, server.maintained_until) = (0, 0, 0);
        server.off_until = server.off_until.max(self.now + SECOND + self.rng.duration());
        self.tell(format_args!("server {at} is off"));
        if self.servers[at].drbd.blocks.lose_power(&mut self.rng) {
            self.count("cached writes lost");
        }
    }

    /// Time passes during a call of the member, so this function is entered again for the other server.
    pub(crate) fn step_server(&mut self, at: usize) {
        if !self.is_awake(at) || self.servers[at].is_busy {
            return;
        }
        let server = &mut self.servers[at];
        if self.rng.one_in(30 * SECOND) {
            server.drbd.blocks.flush();
        }
        if self.now >= server.maintained_until {
            server.maintenance = Maintenance::Off;
        }
        if !server.is_running && self.now >= server.starts_at {
            server.member = Some(Member::new(PAIR_ID, Side::BOTH[at], server.note.clone()));
            (server.is_running, server.next_look) = (true, 0);
        }
        let Some(mut member) = server.member.take() else { return self.refuse_calls(at) };
        server.is_busy = true;
        if server.must_leave {
            self.leave(at, member);
        } else {
            self.follow(at, &mut member);
            self.servers[at].member = self.servers[at].is_running.then_some(member);
        }
        self.servers[at].is_busy = false;
    }

    fn follow(&mut self, at: usize, member: &mut Member) {
        let mut call = self.take_call(at);
        while call.is_some() || self.now >= self.servers[at].next_look {
            let order = call.as_ref().and_then(|call| call.order.as_ref());
            let report = member.follow(&mut Process { world: self, at }, order);
            if !self.servers[at].is_running {
                return;
            }
            self.servers[at].next_look = self.now + if report.problem.is_some() { SECOND } else { 1 };
            if member.needs_reading(&report.facts) && self.rng.one_in(3 * SECOND) {
                self.servers[at].drbd.kernel.is_read = true;
            }
            self.servers[at].problem.clone_from(&report.problem);
            if let Some(call) = call {
                self.answer(&call, Some(report));
            }
            call = self.take_call(at);
        }
    }

    fn leave(&mut self, at: usize, mut member: Member) {
        let left = member.leave(&mut Process { world: self, at });
        self.tell(format_args!("server {at} has left: {left:?}"));
        if self.servers[at].is_running {
            self.kill(at);
            if self.rng.one_in(2) {
                self.cut_power(at);
            }
        }
    }
}
