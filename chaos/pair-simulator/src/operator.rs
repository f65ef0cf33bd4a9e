//! An operator's requests.

use appliance::pair::{Disk, Request, STUCK_REQUEST};
use state_machine::{PairPhase, Side};

use crate::world::{SECOND, World};

impl World {
    /// Returns whether the leader has granted the request.
    pub(crate) fn request(&mut self, request: Request) -> bool {
        let leader = self.leader();
        let Ok(change) = self.situation(leader).grant(request) else { return false };
        self.propose(leader, change);
        true
    }

    /// The other server is off. The operator starts it only when no controller can send it an older record any more: that
    /// server has no other way to learn that it was overruled.
    pub(crate) fn force(&mut self, at: usize) -> bool {
        let (leader, newest) = (self.leader(), self.ledgers.len() - 1);
        let situation = self.situation(leader);
        let is_allowed = self.now < self.servers[1 - at].off_until && situation.pair == self.record();
        let Some(change) = situation.grant(Request::Force(Side::BOTH[at])).ok().filter(|_| is_allowed) else {
            return false;
        };
        self.ledgers[..newest].iter_mut().for_each(|ledger| ledger.ends_at = 0);
        self.replicas.iter_mut().for_each(|replica| replica.deposed_until = 0);
        self.network.calls.retain(|call| call.server == at);
        self.commit(newest, self.record().map_or(0, |pair| pair.epoch), change);
        // The pods are stopped first, so a write in flight, which may end up only on the other server, is never acknowledged.
        self.node.pending = None;
        let server = &self.servers[at];
        for (acknowledged, kept) in self.node.acknowledged.iter_mut().zip(server.drbd.blocks.durable) {
            *acknowledged = kept.min(*acknowledged);
        }
        if !server.drbd.kernel.is_primary
            && server.note.pair.is_none_or(|pair| pair.primary != Side::BOTH[at])
        {
            self.node.lacks_cuts[at] = self.record().map(|pair| pair.lineage);
        }
        self.forced = self.record();
        true
    }

    /// Sooner or later, the operator resets a server whose report asks for that.
    pub(crate) fn step_operator(&mut self) {
        for at in 0..2 {
            if self.servers[at].drbd.kernel.has_stuck_flush && self.rng.one_in(5 * SECOND) {
                let report = self.situation(self.leader()).seen(Side::BOTH[at]).report();
                let is_asked = report.is_some_and(|it| it.problem.as_deref() == Some(STUCK_REQUEST));
                if (is_asked || self.cluster.is_some()) && self.cut_power(at) {
                    self.count("reset for a stuck flush");
                }
            }
        }
    }

    /// Whether the forced server has not got its record yet.
    pub(crate) fn is_force_on_its_way(&self) -> bool {
        self.forced.is_some_and(|pair| self.servers[pair.primary as usize].note.fence < pair.epoch)
    }

    /// What the manual asks for if the pair does not recover alone. Returns the server that has to be forced.
    pub(crate) fn attend(&mut self) -> Option<usize> {
        if self.situation(self.leader()).other_cluster().is_some() {
            self.request(Request::Adopt);
            return None;
        }
        let pair = self.record()?;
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
