//! The shipped decisions without Raft or a controller. They play the cluster whose ledger was replaced but that still runs, and they
//! are the cluster of this package's tests.

use appliance::pair::{Order, Report, Seen, Situation};
use types::{ClusterId, Pair};

use crate::cluster::{Input, Output, TICK};
use crate::world::SECOND;

/// In ticks.
const CALL_INTERVAL: usize = 3;

#[derive(Debug)]
pub(crate) struct BareArbiter {
    cluster: ClusterId,
    pair: Option<Pair>,
    now: usize,
    changed_at: usize,
    /// Each server's last report, with the time of its request.
    reports: [(Option<Report>, usize); 2],
}

impl BareArbiter {
    pub(crate) fn new(cluster: ClusterId, pair: Option<Pair>, now: u64) -> Self {
        let now = now as usize;
        Self { cluster, pair, now, changed_at: now, reports: [(None, now), (None, now)] }
    }

    /// A call's number has its time and its server.
    pub(crate) fn step(&mut self, output: Output) -> Input {
        self.now += 1;
        for (call, report) in output.answers {
            if report.is_some() && call / 2 > self.reports[call % 2].1 {
                self.reports[call % 2] = (report, call / 2);
            }
        }
        let servers = self.reports.each_ref().map(|(report, at)| match (report, self.now - at) {
            (Some(report), age) if age < SECOND as usize => Seen::Answer(report),
            (_, age) => Seen::SilentFor(TICK * age as u32),
        });
        let (cluster, pair) = (&self.cluster, self.pair);
        let situation = Situation {
            cluster,
            pair,
            servers,
            owns_pool: true,
            takes_over_automatically: true,
            unchanged_for: TICK * (self.now - self.changed_at) as u32,
            misses_pool: false,
        };
        let granted = output.requests.into_iter().find_map(|(request, _)| situation.grant(request).ok());
        if let Some(change) = granted.or_else(|| situation.decide()) {
            (self.pair, self.changed_at) = (Pair::after(pair, change).or(pair), self.now);
        }
        let mut input = Input { record: self.pair, ..Input::default() };
        if self.now.is_multiple_of(CALL_INTERVAL) {
            let advice = Situation { pair: self.pair, ..situation }.advice();
            for server in 0..2 {
                let letter =
                    servers[1 - server].report().map(|it| it.checks.letter.clone()).unwrap_or_default();
                let order = self.pair.map(|pair| Order { cluster: cluster.clone(), pair, advice, letter });
                input.calls.push((2 * self.now + server, server, order));
            }
        }
        input
    }
}
