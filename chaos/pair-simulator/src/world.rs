//! One seed: all simulated parts, and the course of a run.

use std::fmt;

use appliance::pair::Note;
use state_machine::{Pair, PairPhase, Side};

use crate::controllers::Replica;
use crate::embedded::Cluster;
use crate::faults::Profile;
use crate::ledger::Ledger;
use crate::link::Wire;
use crate::network::Network;
use crate::node::Node;
use crate::rng::Rng;
use crate::server::{PAIR_ID, Server};
use crate::statistics::Statistics;

/// In ticks. A member looks at its kernel once in a tick.
pub(crate) const SECOND: u64 = 10;
const FAULTS_FOR: u64 = 300 * SECOND;
/// Longer than any fault lasts, and than any message is delayed.
const RECOVERY_LIMIT: u64 = 400 * SECOND;
/// How long an operator watches a pair that does not recover.
const PATIENCE: u64 = 130 * SECOND;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub what: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    pub statistics: Statistics,
    pub violation: Option<Violation>,
    /// The events, if they were asked for.
    pub story: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) rng: Rng,
    pub(crate) profile: Profile,
    pub(crate) servers: [Server; 2],
    pub(crate) wire: Wire,
    pub(crate) network: Network,
    /// The last one is the operator's; the others were replaced.
    pub(crate) ledgers: Vec<Ledger>,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) node: Node,
    pub(crate) faults_end_at: u64,
    pub(crate) burst_until: u64,
    /// A verification has found a bad block that is not repaired yet.
    pub(crate) is_damaged: bool,
    /// The record of the last forced promotion.
    pub(crate) forced: Option<Pair>,
    pub(crate) statistics: Statistics,
    pub(crate) violation: Option<Violation>,
    pub(crate) story: Option<Vec<String>>,
    /// The shipped controllers, in place of `replicas`. The only ledger then follows theirs.
    pub(crate) cluster: Option<Box<dyn Cluster>>,
}

/// Plays five minutes of faults, and then the recovery. The same seed has the same outcome.
pub fn run(seed: u64, tells_story: bool) -> Outcome {
    let mut world = World::new(seed, tells_story);
    while world.has_faults() && !world.is_over() {
        world.tick();
    }
    world.end_faults();
    world.recover();
    (world.statistics.seeds, world.statistics.ticks) = (1, world.now);
    Outcome {
        statistics: world.statistics,
        violation: world.violation,
        story: world.story.unwrap_or_default(),
    }
}

impl World {
    pub(crate) fn new(seed: u64, tells_story: bool) -> Self {
        let mut rng = Rng(Rng(seed).number());
        let mut servers = <[Server; 2]>::default();
        servers.iter_mut().for_each(|server| server.drbd.blocks.has_cache = rng.one_in(2));
        let founder = rng.pick(&Side::BOTH);
        servers[founder as usize].note = Note::of_founder(PAIR_ID, founder);
        let mut world = Self {
            now: 0,
            profile: Profile::draw(&mut rng),
            rng,
            servers,
            wire: Wire::default(),
            network: Network::default(),
            ledgers: Vec::new(),
            replicas: Vec::new(),
            node: Node::default(),
            faults_end_at: FAULTS_FOR,
            burst_until: 0,
            is_damaged: false,
            forced: None,
            statistics: Statistics::default(),
            violation: None,
            story: tells_story.then(Vec::new),
            cluster: None,
        };
        world.start_cluster();
        world
    }

    pub(crate) fn tick(&mut self) {
        self.now += 1;
        self.step_faults();
        self.step_operator();
        self.step_link();
        self.step_node();
        self.check_standby();
        if self.cluster.is_some() {
            self.exchange();
        } else {
            self.step_ledgers();
            self.step_controllers();
        }
        let first = self.rng.index(2);
        self.step_server(first);
        self.step_server(1 - first);
    }

    fn recover(&mut self) {
        let (mut deadline, mut attends_at) = (self.now + RECOVERY_LIMIT, self.now + PATIENCE);
        let mut to_force = None;
        while !self.is_over() {
            self.tick();
            if self.node.acknowledged_at > self.faults_end_at && self.is_mirrored() {
                self.node.idle_until = u64::MAX;
                if self.is_node_quiet() {
                    return self.check_disks();
                }
            } else if let Some(at) = to_force {
                self.power_off(1 - at);
                if self.force(at) {
                    self.count("waited for an operator");
                    (to_force, deadline, attends_at) = (None, self.now + RECOVERY_LIMIT, u64::MAX);
                }
            } else if self.now >= attends_at {
                (to_force, attends_at) = (self.attend(), self.now + PATIENCE / 2);
            }
            if self.now >= deadline {
                let servers = self.servers.each_ref().map(|server| (server.facts(), &server.note));
                self.violate("liveness", format!("no recovery from {:?} with {servers:?}", self.record()));
            }
        }
    }

    pub(crate) fn is_mirrored(&self) -> bool {
        self.record().is_some_and(|pair| {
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
        self.statistics.add(event, 1);
        self.tell(format_args!("{event}"));
    }

    pub(crate) fn tell(&mut self, event: fmt::Arguments<'_>) {
        if let Some(story) = &mut self.story {
            story.push(format!("{:>5} {event}", self.now));
        }
    }
}
