//! One seed: all simulated parts.

use std::fmt;
use std::time::Duration;

use appliance::pair::Note;
use types::{ClusterId, Pair, PairPhase, Side};

use crate::bare_arbiter::BareArbiter;
use crate::cluster::{Cluster, Output, duration_of};
use crate::faults::{Pace, Profile};
use crate::files::{self, Directory};
use crate::link::Wire;
use crate::network::Network;
use crate::node::Node;
use crate::rng::Rng;
use crate::server::{PAIR_ID, Server};
use crate::verification::Verifications;

/// In ticks. A member looks at its kernel once in a tick.
pub(crate) const SECOND: u64 = 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub what: String,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: u64,
    /// How far the time of day has jumped ahead.
    pub(crate) skipped: Duration,
    pub(crate) rng: Rng,
    pub(crate) profile: Profile,
    pub(crate) servers: [Server; 2],
    pub(crate) in_pool: Directory,
    pub(crate) wire: Wire,
    pub(crate) network: Network,
    pub(crate) cluster: Box<dyn Cluster>,
    /// What the cluster gets in the next tick.
    pub(crate) output: Output,
    /// What the cluster has last said.
    pub(crate) record: Option<Pair>,
    pub(crate) cluster_id: Option<ClusterId>,
    pub(crate) lost_ledgers: usize,
    pub(crate) has_cluster_faults: bool,
    /// The cluster before it, and when that is stopped for good.
    pub(crate) lost_cluster: Option<(BareArbiter, u64)>,
    pub(crate) node: Node,
    pub(crate) faults_end_at: u64,
    pub(crate) burst_until: u64,
    /// DRBD's verification has found a bad block that is not repaired yet.
    pub(crate) is_damaged: bool,
    pub(crate) verifications: Verifications,
    /// The record of the last forced promotion.
    pub(crate) forced: Option<Pair>,
    /// The server that an operator asks to force, and the record's epoch then.
    pub(crate) forcing: Option<(usize, u64)>,
    /// The server that this cluster has forced out, and in which epoch.
    pub(crate) overruled: Option<(usize, u64)>,
    pub(crate) has_recovered: bool,
    pub(crate) violation: Option<Violation>,
}

impl World {
    pub(crate) fn new(cluster: Box<dyn Cluster>, seed: u64, pace: Pace) -> Self {
        let mut rng = Rng(Rng(seed).number());
        let mut servers = <[Server; 2]>::default();
        for server in &mut servers {
            server.drbd.blocks.has_cache = rng.one_in(2);
            server.kept = files::set_up();
        }
        let has_bad_block = !rng.one_in(3);
        servers[0].drbd.blocks.has_bad_block = has_bad_block;
        let verifications = Verifications::new(has_bad_block);
        let founder = rng.pick(&Side::BOTH);
        servers[founder as usize].note = Note::of_founder(PAIR_ID, founder);
        Self {
            now: 0,
            skipped: Duration::ZERO,
            profile: Profile::draw(&mut rng, pace),
            rng,
            servers,
            in_pool: Directory::new(),
            wire: Wire::default(),
            network: Network::default(),
            cluster,
            output: Output::default(),
            record: None,
            cluster_id: None,
            lost_ledgers: 0,
            has_cluster_faults: true,
            lost_cluster: None,
            node: Node::default(),
            faults_end_at: u64::MAX,
            burst_until: 0,
            is_damaged: false,
            verifications,
            forced: None,
            forcing: None,
            overruled: None,
            has_recovered: false,
            violation: None,
        }
    }

    /// All but the servers' programs.
    pub(crate) fn tick(&mut self) {
        self.now += 1;
        self.step_faults();
        self.step_operator();
        self.step_link();
        self.step_node();
        self.check_standby();
        self.exchange();
        self.check_takeover();
    }

    pub(crate) fn since_1970(&self) -> Duration {
        duration_of(self.now) + self.skipped
    }

    pub(crate) fn is_mirrored(&self) -> bool {
        self.record.is_some_and(|pair| {
            let standby = &self.servers[pair.primary.other() as usize];
            pair.phase == PairPhase::Mirrored
                && pair.standby == standby.drbd.kernel.incarnation
                && self.serves(pair.primary as usize)
                && self.servers.iter().all(|it| it.note.pair == Some(pair) && it.facts().is_mirroring())
                && !self.is_damaged
        })
    }

    pub(crate) fn has_faults(&self) -> bool {
        self.now < self.faults_end_at
    }

    pub(crate) fn is_over(&self) -> bool {
        self.violation.is_some()
    }

    pub(crate) fn violate(&mut self, invariant: &'static str, what: String) {
        self.violation.get_or_insert(Violation { invariant, what });
    }

    pub(crate) fn count(&mut self, event: &'static str) {
        self.output.situations.push(event);
        self.tell(format_args!("{event}"));
    }

    pub(crate) fn tell(&mut self, event: fmt::Arguments<'_>) {
        self.output.events.push(event.to_string());
    }
}
