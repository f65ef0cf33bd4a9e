//! The faults, and how often a seed has them.

use std::time::Duration;

use appliance::pair::{Link, Request};
use types::PairPhase;

use crate::blocks::{BLOCKS, SPACING_BYTES};
use crate::programs::Command;
use crate::rng::Rng;
use crate::server::Server;
use crate::world::{SECOND, World};
use crate::writes::Stage;

/// Longer than the time between two verifications.
const MONTH: Duration = Duration::from_secs(31 * 24 * 3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    PowerCut,
    PowerCutOfBoth,
    Kill,
    Leave,
    Freeze,
    FailingSteps,
    DiskFailure,
    DiskHang,
    ShutDown,
    Maintenance,
    Damage,
    MonthPasses,
    LinkCut,
    Partition,
    UnreliableNetwork,
    SwitchOver,
    TakeOver,
    Adopt,
    Force,
}

/// Each fault with its name and its weight.
pub(crate) const FAULTS: [(Fault, &str, usize); 19] = [
    (Fault::PowerCut, "power cut", 4),
    (Fault::PowerCutOfBoth, "power cut of both", 1),
    (Fault::Kill, "process killed", 3),
    (Fault::Leave, "clean stop", 2),
    (Fault::Freeze, "server frozen", 3),
    (Fault::FailingSteps, "failing actions and stores", 2),
    (Fault::DiskFailure, "disk failure", 1),
    (Fault::DiskHang, "disk hung", 2),
    (Fault::ShutDown, "file system shut down", 1),
    (Fault::Maintenance, "maintenance", 1),
    (Fault::Damage, "verification finds a difference", 2),
    (Fault::MonthPasses, "verification due", 3),
    (Fault::LinkCut, "link cut", 4),
    (Fault::Partition, "server cut off from the controllers", 4),
    (Fault::UnreliableNetwork, "messages lost, late and twice", 3),
    (Fault::SwitchOver, "request to switch over", 6),
    (Fault::TakeOver, "request to take over", 8),
    (Fault::Adopt, "request to adopt", 1),
    (Fault::Force, "request to force", 2),
];

/// How often the pair has faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// The pool serves most of the time, so that the cluster's own faults meet its volumes.
    Calm,
    /// Every few seconds.
    Busy,
}

/// What differs between seeds. Each has only some of the faults, so that rare combinations are not drowned by the rest.
#[derive(Debug)]
pub(crate) struct Profile {
    faults: Vec<Fault>,
    ticks_per_fault: u64,
    pub(crate) steps_per_fault: u64,
    pub(crate) ticks_per_copied_block: u64,
    pub(crate) ticks_per_flush: u64,
    pub(crate) ticks_per_read_mib: u64,
    pub(crate) writes_per_pause: u64,
}

impl Profile {
    pub(crate) fn draw(rng: &mut Rng, pace: Pace) -> Self {
        let (ticks, steps) = if pace == Pace::Calm { (6, 4) } else { (1, 1) };
        let chosen = FAULTS.iter().filter(|(fault, ..)| *fault == Fault::PowerCut || !rng.one_in(3));
        Self {
            faults: chosen.flat_map(|&(fault, _, weight)| vec![fault; weight]).collect(),
            ticks_per_fault: rng.pick(&[2, 5, 15]) * SECOND * ticks,
            steps_per_fault: rng.pick(&[80, 400, 2000]) * steps,
            ticks_per_copied_block: rng.pick(&[1, 1, 5]),
            ticks_per_flush: rng.pick(&[1, 5, 30]),
            ticks_per_read_mib: rng.pick(&[0, 0, 2, 40]),
            writes_per_pause: rng.pick(&[3, 30, 1000]),
        }
    }

    pub(crate) fn ticks_to_read(&self, bytes: u64) -> u64 {
        (bytes * self.ticks_per_read_mib) >> 20
    }
}

impl World {
    pub(crate) fn step_faults(&mut self) {
        if let Some(at) = self.servers.iter().position(|server| server.has_unnoted_failure())
            && self.has_faults()
            && self.rng.one_in(3)
        {
            self.inject(Fault::PowerCut, at);
        }
        // The moment between a barrier's acknowledgement and its flush is too short for the other faults.
        if let Some(at) =
            self.servers.iter().position(|it| it.drbd.kernel.owes_flush && it.drbd.blocks.has_cache)
            && self.has_faults()
            && self.rng.one_in(10 * SECOND)
        {
            self.inject(Fault::PowerCut, at);
        }
        // And a flush sticks only if it outlasts the link.
        let is_flushing = |it: &Server| it.drbd.kernel.write.is_some_and(|it| it.stage == Stage::Flushing);
        if let Some(at) = self.servers.iter().position(is_flushing)
            && self.has_faults()
            && self.is_link_working()
            && self.rng.one_in(4 * self.profile.ticks_per_fault)
        {
            self.servers[at].disk_hung_until = self.now + self.rng.between(2 * SECOND, 3 * SECOND);
            self.inject(Fault::LinkCut, at);
        }
        // Faults come in bursts.
        let is_burst = self.now < self.burst_until && self.rng.one_in(SECOND / 2);
        if self.has_faults() && (is_burst || self.rng.one_in(self.profile.ticks_per_fault)) {
            let (fault, at) = (self.rng.pick(&self.profile.faults), self.rng.index(2));
            if self.inject(fault, at) && self.rng.one_in(6) {
                self.burst_until = self.now + 2 * SECOND;
            }
        }
    }

    /// Returns false if the fault is not possible now.
    pub(crate) fn inject(&mut self, fault: Fault, at: usize) -> bool {
        let ticks = self.rng.duration();
        let is_injected = self.try_inject(fault, at, self.now + ticks);
        if let Some((_, name, _)) = FAULTS.iter().find(|(known, ..)| is_injected && *known == fault) {
            self.output.situations.push(name);
            self.tell(format_args!("FAULT {name} (server {at}, for {ticks} ticks)"));
        }
        is_injected
    }

    fn try_inject(&mut self, fault: Fault, at: usize, until: u64) -> bool {
        let is_running = self.is_awake(at) && self.servers[at].is_running;
        match fault {
            Fault::PowerCut => return self.cut_power(at),
            Fault::PowerCutOfBoth if !self.servers.iter().any(|server| server.has_unnoted_failure()) => {
                (0..2).for_each(|at| self.power_off(at));
            }
            Fault::Kill if is_running => self.kill(at),
            Fault::Leave if is_running => self.servers[at].must_leave = true,
            Fault::Freeze if self.is_awake(at) => self.servers[at].frozen_until = until,
            Fault::PowerCutOfBoth | Fault::Kill | Fault::Leave | Fault::Freeze => return false,
            Fault::FailingSteps => self.servers[at].failing_until = until,
            Fault::DiskFailure => return self.fail_disk(at, until),
            Fault::DiskHang => self.servers[at].disk_hung_until = until,
            Fault::ShutDown | Fault::Maintenance if !self.serves(at) => return false,
            Fault::ShutDown => self.servers[at].drbd.kernel.is_shut_down = true,
            Fault::Maintenance => self.servers[at].next_command = Some(Command::Maintain { until }),
            Fault::MonthPasses => self.skipped += MONTH,
            Fault::Damage => return self.damage_standby(),
            Fault::LinkCut => self.wire.cut_until = until,
            Fault::Partition => self.network.partitioned_until[at] = until,
            Fault::UnreliableNetwork => self.network.unreliable_until = until,
            Fault::SwitchOver => self.request(Request::SwitchOver),
            Fault::TakeOver => self.request(Request::TakeOver),
            Fault::Adopt => self.request(Request::Adopt),
            Fault::Force => return self.begin_force(at),
        }
        true
    }

    /// Leaves out the known limit (`chaos/README.md`): a primary loses an unnoted failure of its disk only if the standby has
    /// noted that failure, and goes on answering.
    pub(crate) fn cut_power(&mut self, at: usize) -> bool {
        if self.now < self.servers[at].off_until {
            return false;
        }
        if self.servers[at].has_unnoted_failure() {
            let standby = &self.servers[1 - at];
            let is_noted = standby.note.is_ahead
                && standby.note.pair == self.record
                && self.record.is_some_and(|pair| {
                    pair.standby.is_some() && pair.standby == standby.drbd.kernel.incarnation
                })
                && standby.drbd.has_disk();
            if !(is_noted && standby.is_running && self.is_awake(1 - at)) {
                return false;
            }
            self.count("only the standby knows of a disk failure");
            self.end_faults();
        }
        self.power_off(at);
        true
    }

    /// A damaged standby and a failed primary would leave no good copy.
    fn fail_disk(&mut self, at: usize, until: u64) -> bool {
        // The loss of the only current copy can stop the pair for the rest of the seed, so it is rare.
        let is_possible = self.is_awake(at)
            && self.servers[at].drbd.has_disk()
            && !self.is_damaged
            && (self.servers[at].facts().is_mirroring() || self.rng.one_in(3));
        if is_possible {
            self.servers[at].drbd.fail_disk(&mut self.rng);
            (self.servers[at].disk_broken_until, self.burst_until) = (until, self.now + 2 * SECOND);
            // A second fault races with the servers' notes of the failure.
            let next = self.rng.pick(&[Fault::Kill, Fault::Leave, Fault::LinkCut, Fault::Partition]);
            let target = self.rng.index(2);
            self.inject(next, target);
            if self.is_link_working() {
                self.exchange_states();
            }
        }
        is_possible
    }

    /// A block goes bad just as DRBD's verification, which 0.4.0 runs, reads it. Nothing protects against damage that is not found yet.
    fn damage_standby(&mut self) -> bool {
        let Some(pair) = self.record.filter(|pair| pair.phase == PairPhase::Mirrored) else { return false };
        let is_settled = self.servers.iter().all(|it| {
            it.note.pair == Some(pair) && it.facts().is_mirroring() && !it.drbd.kernel.has_stuck_flush
        });
        let is_alone = self.lost_cluster.is_none();
        if !(is_settled && is_alone && self.is_link_working() && self.serves(pair.primary as usize)) {
            return false;
        }
        let block = self.rng.index(BLOCKS);
        let blocks = &mut self.servers[pair.primary.other() as usize].drbd.blocks;
        (blocks.visible[block], blocks.durable[block]) = (0, 0);
        for drbd in self.servers.iter_mut().map(|server| &mut server.drbd) {
            drbd.kernel.link = Link::Verifying;
            drbd.metadata.bitmap |= 1 << block;
        }
        self.is_damaged = true;
        self.verifications.may_list.insert(block as u64 * SPACING_BYTES);
        true
    }

    pub(crate) fn end_faults(&mut self) {
        self.faults_end_at = self.faults_end_at.min(self.now);
        (self.wire.cut_until, self.network.partitioned_until, self.network.unreliable_until) = (0, [0; 2], 0);
        for server in &mut self.servers {
            (server.failing_until, server.must_leave) = (0, false);
        }
    }
}
