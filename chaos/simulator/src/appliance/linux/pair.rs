//! A mirrored pair: the shipped controllers decide, and the servers' shipped code acts on the model of DRBD (`chaos/pair-model`).
//!
//! That model judges the copies by blocks of its own. The pool's files exist once. They follow the server that exports, and lose
//! what a power cut would when they move. They cannot be written while DRBD holds writes back. A failed disk or a
//! forced promotion costs only the model's blocks.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use backend::pair::{Order, Report};
use backend::{BackendError, PairServer};
use pair_model::{Cluster, Input, Output, Pace, ServerState};
use tokio::sync::oneshot;

use crate::appliance::{ApplianceKind, unavailable};
use crate::network::Endpoint;
use crate::recorder::situations::Situation;
use crate::runtime::{block_for, random, run_thread, sleep, timeout};
use crate::world::{RunPhase, World, lock, spawn_world};

/// Until a broken connection is noticed.
const CALL_LIMIT: Duration = Duration::from_secs(10);

/// What the controllers and the pair's model have for each other.
#[derive(Default)]
pub(crate) struct PairLink(Mutex<Exchange>);

#[derive(Default)]
struct Exchange {
    calls: Vec<(usize, usize, Option<Order>)>,
    callers: BTreeMap<usize, oneshot::Sender<Option<Report>>>,
    last_call: usize,
    is_mirrored: bool,
    was_mirrored: bool,
    has_recovered: bool,
}

impl PairLink {
    pub(crate) fn is_mirrored(&self) -> bool {
        lock(&self.0).is_mirrored
    }

    /// Whether it was mirrored again after the faults, or has violated an invariant.
    pub(crate) fn has_recovered(&self) -> bool {
        lock(&self.0).has_recovered
    }

    /// Whether it recovers from a fault or a request.
    pub(crate) fn is_changing(&self) -> bool {
        let exchange = lock(&self.0);
        exchange.was_mirrored && !exchange.is_mirrored
    }
}

struct Pair {
    world: Arc<World>,
    on: usize,
}

impl fmt::Debug for Pair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "appliance {}", self.on)
    }
}

impl Pair {
    fn link(&self) -> &Mutex<Exchange> {
        &self.world.appliances[self.on].pair.as_ref().expect("the appliance is a pair").0
    }

    fn move_pool(&self, servers: [ServerState; 2]) {
        let Self { world, on } = self;
        let before = Some(world.server(*on)).filter(|server| server.is_on).map(|server| server.side);
        let serving = (0..2).find(|side| servers[*side].is_exporting && servers[*side].can_write);
        let after = serving.or(before.filter(|side| servers[*side].is_exporting));
        if after != before {
            world.stop_server(*on);
        }
        let Some(side) = after else { return };
        if after != before {
            if std::mem::replace(&mut world.server(*on).side, side) != side {
                world.count(Situation::PoolMoved);
            }
            world.boot_server(*on);
        }
        let ServerState { can_write, is_reachable, is_running, .. } = servers[side];
        let mut server = world.server(*on);
        (server.is_suspended, server.is_closed, server.is_held_down) =
            (!can_write, !is_reachable, !is_running);
        drop(server);
        // The member and the pool's service are one process.
        if !is_running {
            world.kill_service(*on);
        }
    }
}

impl Cluster for Pair {
    fn pass_tick(&mut self, output: Output) -> Input {
        let Output { servers, is_mirrored, has_recovered, answers, requests, events, situations, violation } =
            output;
        situations.into_iter().for_each(|name| self.world.records().count_named(name));
        for (request, epoch) in requests {
            let (world, on) = (self.world.clone(), self.on);
            spawn_world(async move { world.ask_pair(on, request, epoch).await });
        }
        events.into_iter().for_each(|event| self.world.log_event(|| format!("pair: {event}")));
        if let Some(found) = violation {
            self.world.records().add_violation(found.invariant, found.what);
        }
        self.move_pool(servers);
        let mut link = lock(self.link());
        (link.is_mirrored, link.was_mirrored) = (is_mirrored, link.was_mirrored || is_mirrored);
        link.has_recovered = has_recovered;
        for (call, report) in answers {
            link.callers.remove(&call).into_iter().for_each(|caller| drop(caller.send(report.clone())));
        }
        link.callers.retain(|_, caller| !caller.is_closed());
        drop(link);
        block_for(pair_model::TICK);
        let record = self.world.records().pairs.get(&self.world.appliances[self.on].name).copied();
        let has_faults = self.world.phase() == RunPhase::Chaos;
        let lost_ledgers = usize::from(self.world.records().lost_ledger.is_some());
        Input { lost_ledgers, record, calls: std::mem::take(&mut lock(self.link()).calls), has_faults }
    }
}

/// A replica's login on one server.
struct Login {
    pair: Pair,
    from: Endpoint,
    server: usize,
}

impl Login {
    async fn ask(&self, order: Option<Order>) -> Option<Report> {
        let (world, to) = (&self.pair.world, Endpoint::Appliance(self.pair.on));
        if world.transmit(self.from, to).await {
            let (caller, answer) = oneshot::channel();
            {
                let link = &mut *lock(self.pair.link());
                link.last_call += 1;
                link.calls.push((link.last_call, self.server, order));
                link.callers.insert(link.last_call, caller);
            }
            let report = answer.await.ok()?;
            if world.transmit(to, self.from).await {
                return report;
            }
        }
        sleep(CALL_LIMIT).await;
        None
    }
}

#[async_trait]
impl PairServer for Login {
    async fn version(&self) -> Result<Option<String>, BackendError> {
        Ok(None)
    }

    async fn follow(&self, order: Option<&Order>) -> Result<Report, BackendError> {
        let report = timeout(CALL_LIMIT, self.ask(order.cloned())).await.flatten();
        report.ok_or_else(|| unavailable("the server does not answer"))
    }
}

impl World {
    pub(super) fn start_pair(self: &Arc<Self>, on: usize) {
        let (pair, seed) = (Pair { world: self.clone(), on }, random(|rng| rng.number()));
        let pace = if self.kind == ApplianceKind::Pair { Pace::Busy } else { Pace::Calm };
        spawn_world(run_thread(move || pair_model::run_in(Box::new(pair), seed, pace)));
    }

    pub(super) fn pair_logins(self: &Arc<Self>, from: Endpoint, on: usize) -> [Arc<dyn PairServer>; 2] {
        [0, 1].map(|server| Arc::new(Login { pair: Pair { world: self.clone(), on }, from, server }) as _)
    }
}
