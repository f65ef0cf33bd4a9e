//! An operator's requests.

use appliance::pair::{Disk, Order, Request, STUCK_REQUEST};
use types::{PairPhase, Side};

use crate::programs::Command;
use crate::world::{SECOND, World};

impl World {
    fn epoch(&self) -> u64 {
        self.record.map_or(0, |pair| pair.epoch)
    }

    pub(crate) fn request(&mut self, request: Request) {
        self.output.requests.push((request, self.epoch()));
    }

    /// Possible while the other server is off. That server stays off, and the request is repeated, until the record changes.
    pub(crate) fn begin_force(&mut self, at: usize) -> bool {
        let note = &self.servers[at].note;
        let is_possible = self.now < self.servers[1 - at].off_until
            && self.forcing.is_none()
            && note.cluster.is_some()
            && note.pair.is_some();
        if is_possible {
            (self.forcing, self.lost_cluster) = (Some((at, self.epoch())), None);
            self.step_force();
        }
        is_possible
    }

    /// The operator repairs the bad block soon after a verification has listed it.
    fn step_repair(&mut self) {
        let is_possible = self.verifications.lists_bad_block && self.has_faults() && self.is_mirrored();
        if let Some(pair) = self.record
            && is_possible
            && self.rng.one_in(2 * SECOND)
        {
            let keep = self.rng.pick(&Side::BOTH);
            self.servers[pair.primary as usize].next_command = Some(Command::Repair { keep });
        }
    }

    fn step_force(&mut self) {
        let Some((at, _)) = self.forcing else { return };
        let other = &mut self.servers[1 - at];
        other.off_until = other.off_until.max(self.now + SECOND);
        if self.now.is_multiple_of(SECOND) {
            self.request(Request::Force(Side::BOTH[at]));
        }
    }

    /// The operator starts the other server only when no controller can send it an older record any more: that server has no other
    /// way to learn that it was overruled.
    pub(crate) fn is_overruled(&self, at: usize, order: &Order) -> bool {
        self.overruled.is_some_and(|(server, epoch)| server == at && order.pair.epoch < epoch)
    }

    /// Accepts the loss of writes, if the record is that of the forced promotion.
    pub(crate) fn notice_force(&mut self) {
        let epoch = self.epoch();
        let Some((at, _)) = self.forcing.take_if(|(_, asked_in)| *asked_in != epoch) else { return };
        if self.record.is_none_or(|pair| pair.lineage != epoch) {
            return;
        }
        self.overruled = Some((1 - at, epoch));
        self.network.calls.retain(|call| call.server == at);
        // The pods are stopped first, so a write in flight, which may end up only on the other server, is never acknowledged.
        self.node.pending = None;
        let server = &self.servers[at];
        for (acknowledged, kept) in self.node.acknowledged.iter_mut().zip(server.drbd.blocks.durable) {
            *acknowledged = kept.min(*acknowledged);
        }
        if !server.drbd.kernel.is_primary
            && server.note.pair.is_none_or(|pair| pair.primary != Side::BOTH[at])
        {
            self.node.lacks_cuts[at] = self.record.map(|pair| pair.lineage);
        }
        self.forced = self.record;
    }

    /// Sooner or later, the operator resets a server whose report asks for that.
    pub(crate) fn step_operator(&mut self) {
        self.step_force();
        self.step_repair();
        for at in 0..2 {
            let server = &self.servers[at];
            let is_asked =
                server.drbd.kernel.has_stuck_flush && server.problem.as_deref() == Some(STUCK_REQUEST);
            if is_asked && self.rng.one_in(5 * SECOND) && self.cut_power(at) {
                self.count("reset for a stuck flush");
            }
        }
    }

    /// Whether the forced server has not got its record yet.
    pub(crate) fn is_force_on_its_way(&self) -> bool {
        self.forced.is_some_and(|pair| self.servers[pair.primary as usize].note.fence < pair.epoch)
    }

    /// What the manual asks for if the pair does not recover alone. Returns the server that has to be forced.
    pub(crate) fn attend(&mut self) -> Option<usize> {
        let mut notes = self.servers.iter().map(|server| &server.note);
        if notes.any(|note| note.fence >= self.epoch() && note.cluster != self.cluster_id) {
            self.request(Request::Adopt);
            return None;
        }
        let pair = self.record?;
        if pair.phase == PairPhase::Adopting {
            let ahead = self.servers.iter().position(|server| server.note.is_ahead);
            return ahead.or(self.forced.map(|forced| forced.primary as usize));
        }
        let at = pair.primary as usize;
        let (primary, standby) = (&self.servers[at], &self.servers[1 - at]);
        if standby.note.is_ahead {
            return Some(1 - at);
        }
        // An adoption ends the permission of a forced promotion that has not happened yet.
        let is_force_void = pair.lineage != primary.note.lineage && pair.lineage != pair.epoch;
        (primary.note.is_behind || primary.drbd.kernel.disk == Disk::Failed || is_force_void).then_some(at)
    }
}
