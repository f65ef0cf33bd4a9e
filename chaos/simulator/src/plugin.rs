//! The process of a node plugin: registers the node, and keeps a session with the leader, as in
//! `src/node/src/session`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use proto::node::v1::{CleanUp, CleanUpResult, LeaderOrder, NodeReport, Probe, VolumeReport};
use state_machine::{Generation, VolumeId};
use tonic::Code;

use super::network::Endpoint;
use super::replica::Replica;
use super::runtime::{SimInstant, random, sleep_ms, spawn, spawn_in, timeout};
use super::streams::StreamId;
use super::world::World;

/// Time limit for delivering a report, in ms.
const REPORT_LIMIT_MS: u64 = 5_000;
/// Maximum interval between two reports, in ms.
const INTERVAL_MS: u64 = 10_000;
/// First and longest pause between two rounds of connecting to all replicas, in ms.
const PAUSE_MS: (u64, u64) = (200, 5_000);
/// Pause before the connections are read again after a change, in ms.
const READ_PAUSE_MS: u64 = 50;

pub(crate) async fn run(world: Arc<World>, node: usize) {
    while !world.register(node).await {
        sleep_ms(random(|rng| rng.between(PAUSE_MS.0, PAUSE_MS.1))).await;
    }
    if world.kind.has_linux() {
        spawn(world.clone().end_cut_connections(node));
    }
    let mut pause_ms = PAUSE_MS.0;
    loop {
        for host in 0..world.hosts.len() {
            match run_session(&world, node, host).await {
                SessionEnd::Rejected => {}
                SessionEnd::Closed => pause_ms = PAUSE_MS.0,
                SessionEnd::Reregister => drop(world.register(node).await),
            }
        }
        sleep_ms(random(|rng| rng.between(pause_ms / 2, pause_ms))).await;
        pause_ms = (pause_ms * 2).min(PAUSE_MS.1);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionEnd {
    Rejected,
    Closed,
    Reregister,
}

struct Session<'a> {
    world: &'a Arc<World>,
    node: usize,
    host: usize,
    stream: u64,
    sequence: u64,
    echo: u64,
    last_report: Option<Vec<VolumeReport>>,
}

/// Runs a session with the replica on a host until it ends.
async fn run_session(world: &Arc<World>, node: usize, host: usize) -> SessionEnd {
    let machine = &world.nodes[node];
    let mut changes = machine.changes();
    let stream = machine.open_stream();
    let mut session = Session { world, node, host, stream, sequence: 0, echo: 0, last_report: None };
    if !session.report().await {
        return SessionEnd::Rejected;
    }
    let mut due = SimInstant::now() + Duration::from_millis(INTERVAL_MS);
    let mut answered = false;
    loop {
        let woken = timeout(due.remaining(), changes.changed()).await.is_some();
        let mut is_ordered = false;
        while let Some(message) = machine.next_message() {
            match message {
                Err(status) if matches!(status.code(), Code::NotFound | Code::Aborted) => {
                    return SessionEnd::Reregister;
                }
                Err(_) if answered => return SessionEnd::Closed,
                Err(_) => return SessionEnd::Rejected,
                Ok(LeaderOrder { probe: Some(probe), .. }) => {
                    if !session.answer(probe).await {
                        session.close();
                        return SessionEnd::Closed;
                    }
                }
                Ok(order) => {
                    session.execute(order);
                    is_ordered = true;
                }
            }
        }
        if woken {
            sleep_ms(READ_PAUSE_MS).await;
        }
        let is_due = due.remaining().is_zero();
        if is_ordered || is_due || session.last_report.as_ref() != Some(&session.volumes()) {
            if !session.report().await {
                session.close();
                return SessionEnd::Closed;
            }
            answered = true;
            due = SimInstant::now() + Duration::from_millis(INTERVAL_MS);
        }
    }
}

impl Session<'_> {
    /// Reads the running operations before the connections, so that the result of an operation that just
    /// ended is included.
    fn volumes(&self) -> Vec<VolumeReport> {
        let machine = &self.world.nodes[self.node];
        let busy = machine.busy();
        let connected = machine.connected();
        let mut volumes: BTreeSet<_> = connected.keys().cloned().collect();
        volumes.extend(busy.iter().cloned());
        let report = |volume: VolumeId| {
            let used = connected.get(&volume);
            let mut held_by = Vec::new();
            if used.is_some_and(|used| used.vm.is_some()) {
                held_by.push("process 7 (qemu-kvm)".to_owned());
            }
            if used.is_some_and(|used| used.held) {
                held_by.push("device mapper".to_owned());
            }
            VolumeReport {
                volume_id: volume.to_string(),
                connected: used.is_some(),
                busy: busy.contains(&volume),
                held_by,
                unseen: String::new(),
            }
        };
        volumes.into_iter().map(report).collect()
    }

    /// Sends a report; false if it was not delivered.
    async fn report(&mut self) -> bool {
        let machine = &self.world.nodes[self.node];
        let moment = machine.moment();
        let content = self.volumes();
        let is_first = self.last_report.is_none();
        let unchanged = self.last_report.as_ref() == Some(&content);
        let message = NodeReport {
            node_id: machine.id.to_string(),
            boot_id: moment.boot.to_string(),
            host_nqn: if is_first { machine.host_nqn.to_string() } else { String::new() },
            since_boot_ns: moment.since_boot_ns,
            echo: self.echo,
            unchanged,
            incomplete: String::new(),
            volumes: if unchanged { Vec::new() } else { content.clone() },
            ..NodeReport::default()
        };
        self.last_report = Some(content);
        self.send(message).await
    }

    async fn answer(&mut self, probe: Probe) -> bool {
        let clean_up = |order: CleanUp| {
            for cut in order.cuts {
                let volume = VolumeId::parse(&cut.volume_id).expect("the leader's order is valid");
                self.world.end_connection(self.node, &volume, Generation(cut.generation));
            }
            CleanUpResult { generation: order.generation, problem: String::new() }
        };
        let (node_id, cleaned_up) =
            (self.world.nodes[self.node].id.to_string(), probe.clean_up.map(clean_up));
        let storage_addresses = Vec::from_iter(probe.wants_addresses.then(|| node_id.clone()));
        self.send(NodeReport {
            node_id,
            is_receipt: true,
            storage_addresses,
            cleaned_up,
            ..NodeReport::default()
        })
        .await
    }

    async fn send(&mut self, message: NodeReport) -> bool {
        self.sequence += 1;
        let stream = StreamId { node: self.node, number: self.stream };
        let sequence = self.sequence;
        let serve = move |replica: Arc<Replica>| {
            let message = message.clone();
            async move { replica.receive_report(stream, sequence, message) }
        };
        let limit = Duration::from_millis(REPORT_LIMIT_MS);
        self.world.call(Endpoint::Node(self.node), self.host, limit, serve).await.is_ok()
    }

    fn execute(&mut self, order: LeaderOrder) {
        self.echo = self.echo.max(order.number);
        for cut in order.cuts {
            let volume = VolumeId::parse(&cut.volume_id).expect("the leader's order is valid");
            let generation = Generation(cut.generation);
            let (world, node) = (self.world.clone(), self.node);
            spawn(async move {
                let result = world.disconnect_revoked(node, &volume, generation).await;
                world.log_event(|| format!("{} disconnects {volume}: {result:?}", world.nodes[node].name()));
            });
        }
    }

    /// Ends the session.
    fn close(&self) {
        let (node, host, number) = (self.node, self.host, self.stream);
        self.world.send(Endpoint::Node(node), Endpoint::Replica(host), move |world| async move {
            if let Some(replica) = world.replica(host) {
                let stream = StreamId { node, number };
                spawn_in(replica.process, async move { replica.close_stream(stream) });
            }
        });
    }
}
