//! The simulated network.
//!
//! A message arrives even if its sender has ended. Faults lose, delay and duplicate messages. The sender of a
//! lost message is not informed, so each call has a time limit. A host without a replica refuses connections.

pub(crate) mod grpc;

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::replica::Replica;
use super::runtime::{WORLD, random, sleep, sleep_ms, spawn_in, timeout};
use super::world::World;

/// Usual delay of a message, in microseconds.
const DELAY_US: (u64, u64) = (100, 900);
/// Maximum delay of a duplicate, in ms.
const DUPLICATE_LATER_MS: u64 = 3_000;
/// Maximum time for which a connection hangs, in ms: longer than any caller waits.
pub(crate) const STUCK_MS: u64 = 20_000;
/// Maximum time until a refused connection is reported, in ms.
const REFUSED_MS: u64 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    /// The replica on this host.
    Replica(usize),
    Node(usize),
    Appliance(usize),
    /// The leader of another cluster with the same settings.
    SecondCluster,
}

/// The active network faults.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Blocked links, each in one direction.
    pub(crate) blocked: BTreeSet<(Endpoint, Endpoint)>,
    /// Lost messages, of a thousand.
    pub(crate) lost_per_mille: u64,
    /// Duplicated messages, of a thousand.
    pub(crate) twice_per_mille: u64,
    /// Delayed messages, of a thousand, and their maximum delay in ms.
    pub(crate) late: (u64, u64),
    /// Requests on a connection that hangs, of a thousand. They arrive after the caller gave up or ended.
    pub(crate) stuck_per_mille: u64,
    /// Number of messages so far.
    pub(crate) transmitted: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallFailure {
    /// No replica runs there, or it ended before it answered.
    Refused,
    /// No answer within the time limit.
    Timeout,
}

impl World {
    /// Transmits one message; false if it is lost.
    pub(crate) async fn transmit(&self, from: Endpoint, to: Endpoint) -> bool {
        let (lost_per_mille, (late_per_mille, late_ms)) = {
            let mut network = self.network();
            network.transmitted += 1;
            (network.lost_per_mille, network.late)
        };
        let (delay_us, is_lost) = random(|rng| {
            let mut delay_us = rng.between(DELAY_US.0, DELAY_US.1);
            if rng.per_mille(late_per_mille) {
                delay_us += rng.below(late_ms * 1000);
            }
            (delay_us, rng.per_mille(lost_per_mille))
        });
        sleep(Duration::from_micros(delay_us)).await;
        !is_lost && !self.network().blocked.contains(&(from, to))
    }

    /// Calls the replica on host `to`. The network may duplicate the request.
    pub(crate) async fn call<R, F>(
        self: &Arc<Self>,
        from: Endpoint,
        to: usize,
        limit: Duration,
        serve: impl Fn(Arc<Replica>) -> F + Clone + Send + 'static,
    ) -> Result<R, CallFailure>
    where
        R: Send + 'static,
        F: Future<Output = R> + Send,
    {
        let per_mille = self.network().twice_per_mille;
        if random(|rng| rng.per_mille(per_mille)) {
            let (world, serve) = (self.clone(), serve.clone());
            spawn_in(WORLD, async move {
                sleep_ms(random(|rng| rng.below(DUPLICATE_LATER_MS))).await;
                if world.transmit(from, Endpoint::Replica(to)).await
                    && let Some(replica) = world.replica(to)
                {
                    let served = replica.clone();
                    spawn_in(replica.process, async move { drop(serve(served).await) });
                }
            });
        }
        self.exchange(from, to, limit, serve).await
    }

    /// The same over one connection, which delivers a request only once, but may hang.
    pub(crate) async fn call_on_connection<R, F>(
        self: &Arc<Self>,
        from: Endpoint,
        to: usize,
        limit: Duration,
        serve: impl Fn(Arc<Replica>) -> F + Send + 'static,
    ) -> Result<R, CallFailure>
    where
        R: Send + 'static,
        F: Future<Output = R> + Send,
    {
        let per_mille = self.network().stuck_per_mille;
        let stuck_ms = random(|rng| if rng.per_mille(per_mille) { rng.below(STUCK_MS) } else { 0 });
        let (world, (sender, answer)) = (self.clone(), oneshot::channel());
        let boot = self.boot_of(from);
        spawn_in(WORLD, async move {
            sleep_ms(stuck_ms).await;
            // The sender's kernel holds the request meanwhile, which outlasts a process but not a reboot.
            if world.boot_of(from) != boot {
                return world.log_event(|| format!("a hung request of {from:?} is lost in its reboot"));
            }
            let _ = sender.send(world.exchange(from, to, limit, serve).await);
        });
        match timeout(limit, answer).await {
            Some(Ok(answer)) => answer,
            Some(Err(_)) | None => Err(CallFailure::Timeout),
        }
    }

    fn boot_of(&self, end: Endpoint) -> Option<state_machine::BootId> {
        if let Endpoint::Node(node) = end { Some(self.nodes[node].boot()) } else { None }
    }

    async fn exchange<R, F>(
        self: &Arc<Self>,
        from: Endpoint,
        to: usize,
        limit: Duration,
        serve: impl Fn(Arc<Replica>) -> F + Send + 'static,
    ) -> Result<R, CallFailure>
    where
        R: Send + 'static,
        F: Future<Output = R> + Send,
    {
        let (sender, answer) = oneshot::channel();
        let world = self.clone();
        spawn_in(WORLD, async move {
            if !world.transmit(from, Endpoint::Replica(to)).await {
                return hold(sender, limit).await;
            }
            let Some(replica) = world.replica(to) else {
                sleep_ms(random(|rng| rng.below(REFUSED_MS + 1))).await;
                let _ = sender.send(Err(CallFailure::Refused));
                return;
            };
            let served = replica.clone();
            spawn_in(replica.process, async move {
                let reply = serve(served).await;
                spawn_in(WORLD, async move {
                    if world.transmit(Endpoint::Replica(to), from).await {
                        let _ = sender.send(Ok(reply));
                    } else {
                        hold(sender, limit).await;
                    }
                });
            });
        });
        match timeout(limit, answer).await {
            Some(Ok(answer)) => answer,
            // The receiver ended before it answered: its connections are closed.
            Some(Err(_)) => Err(CallFailure::Refused),
            None => Err(CallFailure::Timeout),
        }
    }
}

/// Leaves the caller without an answer until its time limit.
async fn hold<T>(sender: oneshot::Sender<T>, limit: Duration) {
    sleep(limit).await;
    drop(sender);
}
