//! The node's session with the leader (`docs/design.md`, "Node sessions"): the node reports its volumes, and
//! the leader orders disconnects.
//!
//! Only the leader accepts a session, so the node tries the replicas in turn. It sends a report after each
//! operation, order and change of a connection, and when the last report is as old as the interval. No state
//! is kept from one session to the next.

mod disconnect;
mod observation;
mod probe;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use proto::node::v1::{LeaderOrder, NodeReport};
use tasks::{randomly_shortened, sleep, sleep_until, timeout};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use types::{ApplianceName, Generation, VolumeId};

use crate::gateway::Client;
use crate::monitoring::volume_io;
use crate::service::operations::Operations;
use crate::service::volumes::NodeVolumes;
use disconnect::OrderOutcome;
use observation::{ConnectionStates, Observation, Observer, ReportContent};
use probe::Probes;

/// Time limit for a controller to accept the session, and for a report to be queued, in ms.
const ANSWER_LIMIT_MS: u64 = 5_000;
/// Time limit for registering again, in ms.
const REGISTER_LIMIT_MS: u64 = 10_000;
/// First and longest pause after no replica accepted a session. Each is randomly shortened by up to a
/// half.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// How often the connections are checked for changes, in ms.
const POLL_MS: u64 = 2_000;
/// The shortest time between the starts of two observations, in ms, so that one covers simultaneous changes.
const OBSERVATION_PAUSE_MS: u64 = 50;
/// When an incomplete observation is repeated, in ms.
const INCOMPLETE_RETRY_MS: u64 = 1_000;
/// Reports waiting to be sent. Few, so that a slow connection does not delay new reports behind outdated
/// ones.
const REPORTS_QUEUED: usize = 2;
/// Holders found by ordered disconnects, waiting for the next report. If the queue is full, the disconnects
/// wait.
const HOLDERS_QUEUED: usize = 64;

pub(crate) struct Session {
    observer: Observer,
    probes: Probes,
    interval: Duration,
}

/// Who prevented a disconnect since the last observation, by volume.
type Holders = BTreeMap<VolumeId, Vec<String>>;

/// A session that the leader has accepted.
struct Accepted {
    reports: mpsc::Sender<NodeReport>,
    orders: Streaming<LeaderOrder>,
    last_report: ReportContent,
    /// The connections at the last report.
    connections: Option<ConnectionStates>,
    /// The number of the newest order, which reports repeat.
    echo: u64,
    holders: Holders,
    found_holders: (HoldersSender, mpsc::Receiver<(VolumeId, Vec<String>)>),
}

/// Takes the holders that an ordered disconnect has found.
type HoldersSender = mpsc::Sender<(VolumeId, Vec<String>)>;

impl Session {
    pub(crate) fn new(
        volumes: NodeVolumes,
        operations: Arc<Operations>,
        kubelet_directory: PathBuf,
        interval: Duration,
        may_end_pods: bool,
    ) -> Self {
        let probes = Probes::new(volumes.clone(), may_end_pods);
        Self { probes, observer: Observer { volumes, operations, kubelet_directory }, interval }
    }

    /// Keeps a session. Never returns.
    pub(crate) async fn run(self) {
        let gateway = &self.observer.volumes.gateway;
        let (mut backoff, mut logged) = (PAUSE, String::new());
        loop {
            gateway.wait_until_registered().await;
            // One observation serves until a replica accepts it. After a session it is outdated.
            let mut first = None;
            for (address, client) in gateway.clients() {
                let observation = match first.take() {
                    Some(observation) => observation,
                    None => self.observer.observe(&Holders::new()).await,
                };
                let ended = match self.open(client, observation.clone()).await {
                    Ok(session) => {
                        tracing::info!(
                            node = %self.observer.volumes.identity.node, address,
                            "session started"
                        );
                        (backoff, logged) = (PAUSE, String::new());
                        self.observer.volumes.metrics.session_connected(true);
                        let ended = self.serve(session, &address).await;
                        self.observer.volumes.metrics.session_connected(false);
                        tracing::info!(address, reason = ended.message(), "session ended");
                        ended
                    }
                    Err(refused) => {
                        first = Some(observation);
                        refused
                    }
                };
                let (code, reason) = (ended.code(), format!("{address}: {}", ended.message()));
                if matches!(code, Code::NotFound | Code::Aborted) {
                    self.register_again(reason).await;
                } else if code == Code::Unavailable {
                    tracing::debug!(reason, "no session with this controller");
                } else if reason != logged {
                    // Only the last reason is compared, so two that alternate are logged each time. That is
                    // rare.
                    tracing::warn!(?code, reason, "no session with this controller");
                    logged = reason;
                }
            }
            sleep(backoff.pause_with_jitter()).await;
        }
    }

    /// The controllers have another boot of this node, or none. The answer to a registration gives the
    /// reason.
    async fn register_again(&self, reason: String) {
        tracing::warn!(reason, "no session; registering again");
        let until = tasks::now() + Duration::from_millis(REGISTER_LIMIT_MS);
        if let Err(error) = self.observer.volumes.gateway.register(until).await {
            tracing::warn!(%error, "cannot register again");
        }
    }

    /// Opens a session with a controller, by sending a first report.
    async fn open(&self, mut client: Client, observation: Observation) -> Result<Accepted, Status> {
        let Observation { since_boot_ns, content, connections } = observation;
        let (reports, outgoing) = mpsc::channel(REPORTS_QUEUED);
        let host_nqn = self.observer.volumes.identity.host_nqn.to_string();
        let version = proto::version::own().to_owned();
        let first = NodeReport { host_nqn, version, ..self.report(since_boot_ns, 0, Some(content.clone())) };
        let limit = Duration::from_millis(ANSWER_LIMIT_MS);
        let request = async {
            // This cannot fail: the queue is empty.
            reports.send(first).await.ok();
            client.session(ReceiverStream::new(outgoing)).await
        };
        let answer = timeout(limit, request).await;
        let orders = answer.map_err(|_| Status::unavailable("no answer in time"))??.into_inner();
        Ok(Accepted {
            reports,
            orders,
            last_report: content,
            connections,
            echo: 0,
            holders: Holders::new(),
            found_holders: mpsc::channel(HOLDERS_QUEUED),
        })
    }

    /// Sends reports and carries out orders until the session ends. Returns the reason for the end.
    async fn serve(&self, mut session: Accepted, leader: &str) -> Status {
        let operations = &self.observer.operations;
        let mut observing = None;
        let (mut wanted, mut not_before) = (false, tasks::now());
        // Shortened only once: it spreads the reports of nodes that connected together, and the interval
        // keeps them apart.
        let mut due = tasks::now() + randomly_shortened(self.until_next(&session.last_report));
        let mut poll_at = tasks::now() + Duration::from_millis(POLL_MS);
        loop {
            if wanted && observing.is_none() && tasks::now() >= not_before {
                wanted = false;
                not_before = tasks::now() + Duration::from_millis(OBSERVATION_PAUSE_MS);
                let (observer, echo) = (self.observer.clone(), session.echo);
                let holders = std::mem::take(&mut session.holders);
                observing = Some(Box::pin(async move { (echo, observer.observe(&holders).await) }));
            }
            tokio::select! {
                biased;
                order = session.orders.message() => match order {
                    Ok(Some(LeaderOrder { probe: Some(probe), .. })) => {
                        // The stage of a recovered pod must not wait for the replica that has died with its node.
                        self.observer.volumes.gateway.prefer(leader);
                        self.probes.answer(probe, &session.reports);
                    }
                    Ok(Some(order)) if order.has_new_limits => self.observer.volumes.limits_outdated.notify_one(),
                    Ok(Some(order)) if order.wants_io => self.send_io(&session).await,
                    Ok(Some(order)) if !order.changing_pair.is_empty() => self.follow(&order.changing_pair),
                    Ok(Some(order)) => {
                        self.carry_out(&mut session, order);
                        wanted = true;
                    }
                    Ok(None) => return Status::unavailable("the controller ended the session"),
                    Err(status) => return status,
                },
                (echo, observation) = finished(&mut observing) => {
                    observing = None;
                    if let Err(lost) = self.send(&mut session, echo, observation).await {
                        return lost;
                    }
                    due = tasks::now() + self.until_next(&session.last_report);
                }
                Some((volume, holders)) = session.found_holders.1.recv() => {
                    session.holders.insert(volume, holders);
                    wanted = true;
                }
                () = operations.ended() => wanted = true,
                () = sleep_until(not_before), if wanted && observing.is_none() => {}
                () = sleep_until(due), if !wanted && observing.is_none() => wanted = true,
                () = sleep_until(poll_at), if observing.is_none() => {
                    wanted |= self.observer.connection_states().await != session.connections;
                    poll_at = tasks::now() + Duration::from_millis(POLL_MS);
                }
            }
        }
    }

    /// The longest time until the next report.
    fn until_next(&self, last_report: &ReportContent) -> Duration {
        if last_report.is_complete() {
            self.interval
        } else {
            Duration::from_millis(INCOMPLETE_RETRY_MS).min(self.interval)
        }
    }

    async fn send(&self, session: &mut Accepted, echo: u64, observation: Observation) -> Result<(), Status> {
        let Observation { since_boot_ns, content, connections } = observation;
        let changed = (content != session.last_report).then(|| content.clone());
        let report = self.report(since_boot_ns, echo, changed);
        let queued = timeout(Duration::from_millis(ANSWER_LIMIT_MS), session.reports.send(report)).await;
        if !matches!(queued, Ok(Ok(()))) {
            return Err(Status::unavailable("the controller does not receive reports"));
        }
        (session.last_report, session.connections) = (content, connections);
        Ok(())
    }

    /// A report. Without `changed`, its content is that of the report before.
    fn report(&self, since_boot_ns: u64, echo: u64, changed: Option<ReportContent>) -> NodeReport {
        let identity = &self.observer.volumes.identity;
        let ports = self.observer.volumes.gateway.storage_ports.lock().clone();
        let unchanged = changed.is_none();
        let ReportContent { incomplete, volumes } = changed.unwrap_or_default();
        NodeReport {
            node_id: identity.node.to_string(),
            boot_id: identity.boot.to_string(),
            host_nqn: String::new(),
            processors: identity.processors,
            route_sources: ports.sources,
            paths: Some(proto::node::v1::Paths {
                open_port: ports.problem,
                lacks: self.observer.volumes.gateway.lacks.lock().clone(),
                ..self.observer.volumes.progress.to_message()
            }),
            since_boot_ns,
            echo,
            unchanged,
            incomplete,
            volumes,
            ..NodeReport::default()
        }
    }

    /// Sends nothing if the connections cannot be read or a report is waiting: the caller then shows no figures.
    async fn send_io(&self, session: &Accepted) {
        let NodeVolumes { fabric, identity, .. } = &self.observer.volumes;
        let Ok(connections) = fabric.connections().await else { return };
        let counters = volume_io::of_connections(&**fabric, &connections);
        let since_boot_ns = identity.moment().since_boot_ns;
        let io =
            Some(volume_io::to_message(since_boot_ns, counters, volume_io::limits(&**fabric, &connections)));
        let node_id = identity.node.to_string();
        let _ =
            session.reports.try_send(NodeReport { node_id, is_receipt: true, io, ..NodeReport::default() });
    }

    fn follow(&self, pair: &str) {
        let Ok(pair) = ApplianceName::parse(pair) else {
            return tracing::warn!(pair, "invalid notice of a pair's change");
        };
        // During a renewal of the key, a quick reconnect would come with the old one, and be refused for good.
        if let Ok(_no_renewal) = self.observer.volumes.key_lock(&pair).try_read() {
            self.observer.volumes.fabric.expect_new_primary(&pair);
        }
    }

    fn carry_out(&self, session: &mut Accepted, order: LeaderOrder) {
        session.echo = session.echo.max(order.number);
        if order.wants_receipt {
            let node_id = self.observer.volumes.identity.node.to_string();
            // If the queue is full, what is in it is an answer, too.
            let _ =
                session.reports.try_send(NodeReport { node_id, is_receipt: true, ..NodeReport::default() });
        }
        for cut in order.cuts {
            match VolumeId::parse(&cut.volume_id) {
                Ok(volume) => {
                    self.start_disconnect(
                        volume,
                        Generation(cut.generation),
                        session.found_holders.0.clone(),
                    );
                }
                Err(error) => tracing::warn!(volume = cut.volume_id, %error, "invalid disconnect order"),
            }
        }
    }

    /// Disconnects in the background. Holders that prevent it go to `found_holders`; the next observation
    /// shows any other outcome.
    fn start_disconnect(&self, volume: VolumeId, generation: Generation, found_holders: HoldersSender) {
        let (operations, volumes) = (self.observer.operations.clone(), self.observer.volumes.clone());
        let kubelet = self.observer.kubelet_directory.clone();
        tasks::spawn(async move {
            let id = volume.clone();
            let work = async move { volumes.disconnect_as_ordered(&id, generation, &kubelet).await };
            match operations.run("cut", &volume, work).await {
                Ok(OrderOutcome::Disconnected) => {
                    tracing::info!(%volume, %generation, "disconnected as ordered");
                }
                Ok(OrderOutcome::Outdated { state }) => {
                    tracing::info!(
                        %volume, %generation, standing = ?state,
                        "ignored an outdated disconnect order"
                    );
                }
                Ok(OrderOutcome::InUse { holders }) => {
                    tracing::warn!(
                        %volume, %generation, by = ?holders,
                        "disconnect ordered, but the volume is in use"
                    );
                    found_holders.send((volume, holders)).await.ok();
                }
                // The operation has logged the error, and the leader repeats the order.
                Err(error) => tracing::debug!(%volume, %generation, %error, "ordered disconnect failed"),
            }
        });
    }
}

/// The result of the running observation. Never returns if there is none.
async fn finished<T>(observing: &mut Option<impl Future<Output = T> + Unpin>) -> T {
    match observing {
        Some(observing) => observing.await,
        None => std::future::pending().await,
    }
}
