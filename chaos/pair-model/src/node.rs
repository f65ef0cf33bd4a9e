//! A node that writes numbered blocks, and the invariants about what it reads.

use appliance::pair::Disk;

use crate::blocks::BLOCKS;
use crate::world::{SECOND, World};

/// The node uses one more block after each such time, so that some are still holes during the faults.
const TICKS_PER_NEW_BLOCK: u64 = 15 * SECOND;

#[derive(Debug, Default)]
pub(crate) struct Node {
    /// For each block, the last acknowledged write.
    pub(crate) acknowledged: [u32; BLOCKS],
    pub(crate) acknowledged_at: u64,
    /// The node repeats a write until a server acknowledges it.
    pub(crate) pending: Option<(usize, u32)>,
    last_number: u32,
    pub(crate) idle_until: u64,
    /// For each server, the lineage for which it was forced to take over with a copy that may lack cuts.
    pub(crate) lacks_cuts: [Option<u64>; 2],
}

impl World {
    fn takes_io(&self, at: usize) -> bool {
        self.is_awake(at) && self.servers[at].is_reachable() && self.servers[at].is_exporting
    }

    /// A deposed primary acknowledges no write. It answers all reads until DRBD notices that the link is gone, and then those of holes.
    pub(crate) fn serves(&self, at: usize) -> bool {
        self.takes_io(at) && !self.servers[at].drbd.is_suspended() && !self.is_unaware(at)
    }

    pub(crate) fn step_node(&mut self) {
        if self.node.pending.is_none() && self.now >= self.node.idle_until {
            self.node.last_number += 1;
            let blocks = BLOCKS.min(4 + (self.now / TICKS_PER_NEW_BLOCK) as usize);
            self.node.pending = Some((self.rng.index(blocks), self.node.last_number));
        }
        // If both servers have the address, a write may go to either.
        for at in 0..2 {
            if let Some((block, number)) = self.node.pending
                && self.takes_io(at)
                && self.servers[at].drbd.kernel.write.is_none()
            {
                self.submit(at, block, number);
            }
            let Some(write) = self.step_write(at).filter(|_| self.takes_io(at)) else { continue };
            if !write.is_local && !write.is_remote {
                self.violate("error", format!("server {at} fails write {}", write.number));
            } else if self.node.pending == Some((write.block, write.number)) {
                (self.node.acknowledged[write.block], self.node.acknowledged_at) = (write.number, self.now);
                self.node.pending = None;
                if self.rng.one_in(self.profile.writes_per_pause) {
                    self.node.idle_until = self.now + self.rng.between(SECOND, 30 * SECOND);
                }
            }
        }
        self.check_reads();
        (0..2).for_each(|at| self.check_holes(at));
    }

    /// Reads every block from each server that serves.
    fn check_reads(&mut self) {
        let serves = [self.serves(0), self.serves(1)];
        if serves == [true; 2] {
            self.violate("primaries", "both servers acknowledge writes".to_owned());
        }
        for at in (0..2).filter(|&at| serves[at]) {
            let holder = if self.servers[at].drbd.kernel.disk == Disk::UpToDate { at } else { 1 - at };
            self.check_copy(holder, self.servers[holder].drbd.blocks.visible);
        }
    }

    /// The file system reads a hole without DRBD, so only the closed port keeps zeros from a node. That is a known limit
    /// (`chaos/README.md`) until the server has learned that it is deposed.
    pub(crate) fn check_holes(&mut self, at: usize) {
        let server = &self.servers[at];
        let is_stale =
            |block: usize| server.drbd.blocks.visible[block] == 0 && self.node.acknowledged[block] != 0;
        let is_deposed = self.record.is_some_and(|pair| pair.primary as usize != at);
        if !(self.takes_io(at) && server.drbd.is_suspended() && is_deposed && (0..BLOCKS).any(is_stale)) {
            return;
        }
        if server.note.pair.is_some_and(|pair| pair.primary as usize == at) {
            self.output.situations.push("stale hole");
        } else {
            self.violate("loss", format!("the deposed server {at} answers a read with zeros"));
        }
    }

    fn check_copy(&mut self, at: usize, copy: [u32; BLOCKS]) {
        if let Some(block) = (0..BLOCKS).find(|&block| copy[block] < self.node.acknowledged[block]) {
            let (found, acknowledged) = (copy[block], self.node.acknowledged[block]);
            self.violate(
                "loss",
                format!("server {at} has write {found} in block {block}, not {acknowledged}"),
            );
        }
    }

    /// A standby that the ledger would promote has every acknowledged write, unless DRBD knows better.
    pub(crate) fn check_standby(&mut self) {
        let Some(pair) = self.record.filter(|pair| pair.standby.is_some()) else { return };
        let at = pair.primary.other() as usize;
        let drbd = &self.servers[at].drbd;
        let is_present = self.servers.iter().all(|server| server.note.fence <= pair.epoch)
            && self.servers[at].note.cluster == self.cluster_id;
        if is_present
            && drbd.kernel.incarnation == pair.standby
            && drbd.has_disk()
            && drbd.metadata.bitmap == 0
        {
            self.check_copy(at, drbd.blocks.visible);
        }
    }

    pub(crate) fn check_export(&mut self, at: usize) {
        let lineage = self.servers[at].note.pair.map(|pair| pair.lineage);
        // Under an earlier record, the server is the primary in its own right.
        if self.node.lacks_cuts[at].take().is_some_and(|forced| Some(forced) == lineage) {
            self.violate("cuts", format!("server {at} trusts its exports after a forced promotion"));
        }
    }

    /// Whether no write is in progress, or waits for its flush.
    pub(crate) fn is_node_quiet(&self) -> bool {
        let mut kernels = self.servers.iter().map(|server| &server.drbd.kernel);
        self.node.pending.is_none()
            && kernels.all(|it| it.write.is_none() && it.transfer_log == 0 && !it.owes_flush)
    }

    pub(crate) fn check_disks(&mut self) {
        let copies = self.servers.each_ref().map(|server| server.drbd.blocks.durable);
        (0..2).for_each(|at| self.check_copy(at, copies[at]));
        if copies[0] != copies[1] {
            self.violate("loss", format!("the copies differ: {copies:?}"));
        }
    }
}
