//! What the pair and the cluster around it exchange in each tick.

use std::fmt::Debug;
use std::time::Duration;

use appliance::pair::{Order, Report, Request};
use types::{Pair, PairChange};

use crate::bare_arbiter::BareArbiter;
use crate::faults::{FAULTS, Pace};
use crate::network::Caller;
use crate::run::Run;
use crate::world::{SECOND, Violation, World};

pub const TICK: Duration = Duration::from_millis(1_000 / SECOND);

pub(crate) fn duration_of(ticks: u64) -> Duration {
    Duration::from_millis(ticks * (1_000 / SECOND))
}

/// All that is around the pair.
pub trait Cluster: Debug + Send {
    /// Returns after a [`TICK`].
    fn pass_tick(&mut self, output: Output) -> Input;
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ServerState {
    /// Its process runs.
    pub is_running: bool,
    pub is_exporting: bool,
    /// It has the floating address.
    pub is_reachable: bool,
    pub can_write: bool,
}

#[derive(Debug, Default)]
pub struct Output {
    pub servers: [ServerState; 2],
    pub is_mirrored: bool,
    /// The faults are over, and the copies were compared.
    pub has_recovered: bool,
    /// By the numbers of their calls. `None` if the server's process does not run.
    pub answers: Vec<(usize, Option<Report>)>,
    /// An operator's, each for this epoch of the record.
    pub requests: Vec<(Request, u64)>,
    pub events: Vec<String>,
    pub situations: Vec<&'static str>,
    /// The run ends with it.
    pub violation: Option<Violation>,
}

#[derive(Debug, Default)]
pub struct Input {
    /// How often the ledger was replaced.
    pub lost_ledgers: usize,
    /// The ledger's.
    pub record: Option<Pair>,
    /// Each with its number and its server.
    pub calls: Vec<(usize, usize, Option<Order>)>,
    pub has_faults: bool,
}

/// What the faults lead to.
pub(crate) const CONSEQUENCES: [&str; 12] = [
    "cached writes lost",
    "fault between two steps",
    "flush stuck",
    "full resynchronization",
    "late order",
    "lost cluster goes on",
    "partial resynchronization",
    "pool mounted past DRBD",
    "reconnection without a copy",
    "reset for a stuck flush",
    "verification ended",
    "verification resumed by the other server",
];

const CHANGES: [&str; 10] = [
    "BeginAdoption",
    "Adopt",
    "GoAlone",
    "AdmitStandby",
    "Mirror",
    "ConfirmStandby",
    "BeginSwitchOver",
    "BeginTakeover",
    "Promote",
    "Force",
];

/// What has to occur in a long run: each fault, its consequences, and each change of the record.
pub fn situations() -> impl Iterator<Item = &'static str> {
    FAULTS.iter().map(|(_, name, _)| *name).chain(CONSEQUENCES).chain(CHANGES)
}

/// Its name among the [`situations`].
pub fn name_of(change: PairChange) -> &'static str {
    let text = format!("{change:?}");
    CHANGES.into_iter().find(|name| text.starts_with(name)).expect("each change has a name")
}

/// Returns only after a violation.
pub fn run_in(cluster: Box<dyn Cluster>, seed: u64, pace: Pace) {
    let mut run = Run::new(World::new(cluster, seed, pace));
    run.play();
    while !run.world().is_over() {
        run.tick();
    }
    run.world().exchange();
}

impl World {
    pub(crate) fn exchange(&mut self) {
        let mut output = Output {
            servers: [0, 1].map(|at| self.state_of(at)),
            is_mirrored: self.is_mirrored(),
            has_recovered: self.has_recovered,
            violation: self.violation.clone(),
            ..std::mem::take(&mut self.output)
        };
        let mut to_lost = Output::default();
        while let Some(answer) = self.take_answer() {
            match answer.caller {
                Caller::Present(number) => output.answers.push((number, answer.report)),
                Caller::Lost(number) => to_lost.answers.push((number, answer.report)),
            }
        }
        self.step_lost_cluster(to_lost);
        let mut input = self.cluster.pass_tick(output);
        if std::mem::replace(&mut self.lost_ledgers, input.lost_ledgers) != input.lost_ledgers {
            self.replace_ledger();
            input.calls.clear();
        }
        (self.record, self.has_cluster_faults) = (input.record, input.has_faults);
        self.notice_force();
        for (number, server, order) in input.calls {
            order.iter().for_each(|order| self.cluster_id = Some(order.cluster.clone()));
            self.call(Caller::Present(number), server, order);
        }
    }

    fn step_lost_cluster(&mut self, output: Output) {
        self.lost_cluster.take_if(|(_, ends_at)| self.now >= *ends_at);
        let Some((arbiter, _)) = &mut self.lost_cluster else { return };
        for (number, server, order) in arbiter.step(output).calls {
            self.call(Caller::Lost(number), server, order);
        }
    }

    /// The old cluster may go on for a while, but not with a forced promotion that the operator has given up.
    fn replace_ledger(&mut self) {
        let (cluster, lasts) = (self.cluster_id.take(), self.rng.pick(&[0, 10, 120]) * SECOND);
        (self.lost_cluster, self.overruled) = (None, None);
        if self.forcing.take().is_some() || self.is_force_on_its_way() {
            self.network.calls.clear();
        } else if let (Some(cluster), 1..) = (cluster, lasts) {
            self.lost_cluster = Some((BareArbiter::new(cluster, self.record, self.now), self.now + lasts));
            self.count("lost cluster goes on");
        }
    }

    fn state_of(&self, at: usize) -> ServerState {
        let server = &self.servers[at];
        ServerState {
            is_running: server.is_running,
            is_exporting: server.is_exporting,
            is_reachable: server.is_reachable() && self.is_awake(at),
            can_write: self.is_awake(at) && server.drbd.has_data() && !self.holds_writes(at),
        }
    }
}
