//! The replicas, which run the real [`Situation`] as `src/controller/src/pair/mod.rs` does.

use std::time::Duration;

use appliance::pair::{Order, Report, Seen, Situation};
use state_machine::{Pair, PairChange};

use crate::ledger::{Ledger, Proposal};
use crate::world::{SECOND, World};

const LEADER_INTERVAL: u64 = 3;
const ANSWER_DUE: u64 = SECOND;
const CALL_TIMEOUT: u64 = 5 * SECOND;
const COMMIT_TIMEOUT: u64 = 3 * SECOND;

/// What a replica has last heard from a server.
#[derive(Debug, Default)]
struct Heard {
    report: Option<Report>,
    asking_since: Option<u64>,
    /// When the open request was sent.
    asked_at: Option<u64>,
    next_call: u64,
}

/// A cluster has two here: a third one would only vote.
#[derive(Debug, Default)]
pub(crate) struct Replica {
    pub(crate) ledger: usize,
    pub(crate) is_leader: bool,
    /// Until then it acts as the leader, with the record that it had when it was deposed.
    pub(crate) deposed_until: u64,
    pub(crate) paused_until: u64,
    pair: Option<Pair>,
    heard: [Heard; 2],
    next_decision: u64,
}

impl World {
    pub(crate) fn start_cluster(&mut self) {
        let ledger = self.ledgers.len();
        self.ledgers.push(Ledger::new(ledger));
        self.replicas.extend([true, false].map(|is_leader| Replica {
            ledger,
            is_leader,
            ..Replica::default()
        }));
    }

    /// That of the newest cluster.
    pub(crate) fn leader(&self) -> usize {
        self.replicas.iter().rposition(|replica| replica.is_leader).unwrap_or_default()
    }

    /// That of the newest cluster.
    pub(crate) fn record(&self) -> Option<Pair> {
        self.ledgers.last()?.pair
    }

    pub(crate) fn situation(&self, index: usize) -> Situation<'_> {
        let replica = &self.replicas[index];
        let servers = replica.heard.each_ref().map(|heard| {
            let silence = heard.asking_since.map_or(0, |since| self.now - since);
            let report = heard.report.as_ref().filter(|_| silence < ANSWER_DUE);
            report
                .map_or_else(|| Seen::SilentFor(Duration::from_millis(silence * 1000 / SECOND)), Seen::Answer)
        });
        Situation {
            cluster: &self.ledgers[replica.ledger].cluster,
            pair: replica.pair,
            servers,
            owns_pool: true,
            takes_over_automatically: self.profile.takes_over_automatically,
        }
    }

    pub(crate) fn step_controllers(&mut self) {
        while let Some(answer) = self.take_answer() {
            let replica = &mut self.replicas[answer.caller.0];
            let heard = &mut replica.heard[answer.server];
            if heard.asked_at == Some(answer.caller.1) {
                let is_urgent = replica.is_leader && answer.report.is_some();
                *heard = Heard {
                    asking_since: heard.asking_since.filter(|_| answer.report.is_none()),
                    report: answer.report,
                    asked_at: None,
                    next_call: self.now + if is_urgent { LEADER_INTERVAL } else { SECOND },
                };
            }
        }
        for index in 0..self.replicas.len() {
            let replica = &self.replicas[index];
            if self.now < self.ledgers[replica.ledger].ends_at && self.now >= replica.paused_until {
                self.step_replica(index);
            }
        }
    }

    fn step_replica(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        let ledger = &self.ledgers[replica.ledger];
        let is_deposed = self.now < replica.deposed_until;
        if !is_deposed && replica.pair != ledger.pair {
            (replica.pair, replica.next_decision) = (ledger.pair, 0);
            replica.heard.iter_mut().for_each(|heard| heard.next_call = 0);
        }
        let leads = is_deposed || replica.is_leader && self.now >= ledger.no_quorum_until;
        if leads
            && self.now >= replica.next_decision
            && let Some(change) = self.situation(index).decide()
        {
            self.propose(index, change);
        }
        for server in 0..2 {
            let replica = &mut self.replicas[index];
            let heard = &mut replica.heard[server];
            if heard.asked_at.is_some_and(|then| self.now >= then + CALL_TIMEOUT) {
                (heard.report, heard.asked_at) = (None, None);
            }
            if heard.asked_at.is_none() && self.now >= heard.next_call {
                heard.asked_at = Some(self.now);
                heard.asking_since.get_or_insert(self.now);
                let cluster = &self.ledgers[replica.ledger].cluster;
                let order =
                    replica.pair.filter(|_| leads).map(|pair| Order { cluster: cluster.clone(), pair });
                self.call(index, server, order);
            }
        }
    }

    pub(crate) fn propose(&mut self, index: usize, change: PairChange) {
        let replica = &mut self.replicas[index];
        replica.next_decision = self.now + COMMIT_TIMEOUT;
        let is_troubled = self.now < replica.deposed_until.max(self.network.unreliable_until);
        if is_troubled && self.rng.one_in(3) {
            return;
        }
        let due = self.now + if is_troubled { self.rng.duration() } else { self.rng.between(0, 1) };
        let epoch = replica.pair.map_or(0, |pair| pair.epoch);
        self.ledgers[replica.ledger].proposals.push(Proposal { epoch, change, due });
    }
}
