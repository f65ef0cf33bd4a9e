//! The pair inside the cluster's simulator, whose shipped controllers take the place of the models in `controllers` and `ledger`.
//!
//! No disk fails there, and nobody forces a promotion: both can lose data, which the pool's files would have to follow.

use std::fmt::Debug;
use std::time::Duration;

use appliance::pair::{Order, Report};
use state_machine::Pair;

use crate::world::{SECOND, Violation, World};

pub const TICK: Duration = Duration::from_millis(1_000 / SECOND);

/// All that is around the pair.
pub trait Cluster: Debug {
    /// Returns after a [`TICK`].
    fn pass_tick(&mut self, output: Output) -> Input;
}

#[derive(Debug, Clone, Copy)]
pub struct ServerState {
    /// Its process runs.
    pub is_running: bool,
    pub is_exporting: bool,
    /// It has the floating address.
    pub is_reachable: bool,
    pub can_write: bool,
}

#[derive(Debug)]
pub struct Output {
    pub servers: [ServerState; 2],
    pub is_mirrored: bool,
    /// By the numbers of their calls. `None` if the server's process does not run.
    pub answers: Vec<(usize, Option<Report>)>,
    pub events: Vec<String>,
    /// The run ends with it.
    pub violation: Option<Violation>,
}

#[derive(Debug)]
pub struct Input {
    /// The ledger's.
    pub record: Option<Pair>,
    /// Each with its number and its server.
    pub calls: Vec<(usize, usize, Option<Order>)>,
    pub has_faults: bool,
}

/// Returns only after a violation.
pub fn run_in(cluster: Box<dyn Cluster>, seed: u64) {
    let mut world = World::new(seed, true);
    world.profile.leave_to_cluster();
    (world.cluster, world.faults_end_at) = (Some(cluster), u64::MAX);
    while !world.is_over() {
        world.tick();
    }
    world.exchange();
}

impl World {
    pub(crate) fn exchange(&mut self) {
        let output = Output {
            servers: [0, 1].map(|at| self.state_of(at)),
            is_mirrored: self.is_mirrored(),
            answers: std::iter::from_fn(|| self.take_answer()).map(|it| (it.caller.0, it.report)).collect(),
            events: self.story.replace(Vec::new()).unwrap_or_default(),
            violation: self.violation.clone(),
        };
        let Some(input) = self.cluster.as_mut().map(|cluster| cluster.pass_tick(output)) else { return };
        self.ledgers[0].pair = input.record;
        for (number, server, order) in input.calls {
            order.iter().for_each(|order| self.ledgers[0].cluster = order.cluster.clone());
            self.call(number, server, order);
        }
        if !input.has_faults {
            self.end_faults();
        }
    }

    fn state_of(&self, at: usize) -> ServerState {
        let server = &self.servers[at];
        let has_hung_disk =
            self.is_disk_hung(at) || server.drbd.kernel.link.is_up() && self.is_disk_hung(1 - at);
        ServerState {
            is_running: server.is_running,
            is_exporting: server.is_exporting,
            is_reachable: server.is_reachable && self.is_awake(at),
            can_write: self.is_awake(at)
                && !server.drbd.is_suspended()
                && !self.is_unaware(at)
                && !has_hung_disk,
        }
    }
}
