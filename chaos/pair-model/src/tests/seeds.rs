//! A few hours of the servers under a bare arbiter. `chaos sim --appliance pair` has the shipped controllers.

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, Sender, channel};

use types::ClusterId;

use crate::bare_arbiter::BareArbiter;
use crate::cluster::{CONSEQUENCES, Cluster, Input, Output};
use crate::faults::{FAULTS, Pace};
use crate::rng::Rng;
use crate::run::Run;
use crate::world::{SECOND, World};

const FAULTS_END_AT: u64 = 300 * SECOND;

/// Has five minutes of faults, and loses its ledger about twice in them.
#[derive(Debug)]
struct BareCluster {
    arbiter: BareArbiter,
    lost_ledgers: usize,
    now: u64,
    rng: Rng,
    events: Sender<String>,
}

fn arbiter(number: usize, now: u64) -> BareArbiter {
    BareArbiter::new(ClusterId::parse(&format!("cluster-{number}")).unwrap(), None, now)
}

impl Cluster for BareCluster {
    fn pass_tick(&mut self, mut output: Output) -> Input {
        self.now += 1;
        let has_faults = self.now < FAULTS_END_AT;
        if has_faults && self.now > 30 * SECOND && self.rng.one_in(150 * SECOND) {
            self.lost_ledgers += 1;
            self.arbiter = arbiter(self.lost_ledgers, self.now);
            output.requests.clear();
        }
        let situations = output.situations.drain(..).map(str::to_owned);
        situations.chain(output.events.drain(..)).for_each(|event| _ = self.events.send(event));
        Input { lost_ledgers: self.lost_ledgers, has_faults, ..self.arbiter.step(output) }
    }
}

pub(super) fn world(seed: u64) -> (World, Receiver<String>) {
    world_from(seed, 0)
}

/// Without a fault.
pub(super) fn calm_world() -> (World, Receiver<String>) {
    let (mut world, story) = world_from(1, FAULTS_END_AT);
    world.end_faults();
    (world, story)
}

fn world_from(seed: u64, now: u64) -> (World, Receiver<String>) {
    let (events, story) = channel();
    let cluster = BareCluster { arbiter: arbiter(0, 0), lost_ledgers: 0, now, rng: Rng(seed), events };
    (World::new(Box::new(cluster), seed, Pace::Busy), story)
}

fn story(seed: u64) -> Vec<String> {
    let (world, story) = world(seed);
    let mut run = Run::new(world);
    run.play();
    let story = Vec::from_iter(story.try_iter());
    assert_eq!(run.world().violation, None, "seed {seed}:\n{}", story.join("\n"));
    story
}

#[test]
fn the_first_seeds_cover_each_fault_and_violate_nothing() {
    let occurred = BTreeSet::from_iter((0..100).flat_map(story));
    for name in FAULTS.iter().map(|(_, name, _)| *name).chain(CONSEQUENCES) {
        assert!(occurred.contains(name), "{name}");
    }
}

#[test]
fn a_seed_repeats_exactly() {
    assert_eq!(story(7), story(7));
}
