//! Starts the controller's tasks, and stops them in order.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use csi::{CsiServer, PluginIdentity, Socket, SocketPath, Topology};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use observer::Webhook;
use proto::leader::v1::leader_server::LeaderServer;
use proto::node::v1::node_gateway_server::NodeGatewayServer;
use proto::operator::v1::operator_server::OperatorServer;
use replica::{
    DEFAULT_SNAPSHOT_EVERY, Finalization, PeerAddress, Replica, ReplicaConfig, RequireRole, RoleKind,
    Started, TlsFiles,
};
use thiserror::Error;
use tls::{ClientCertificates, Tls};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::config::{ControllerConfig, LimitsConfig, count};
use crate::core::{Core, Surroundings};
use crate::csi_service::ControllerService;
use crate::kubernetes::Kubernetes;
use crate::kubernetes::hotplug;
use crate::leading::{Panicked, Runner};
use crate::metrics::Metrics;
use crate::nodes::callers::AdmitNodes;
use crate::operator::view::View;
use crate::operator::{CsiCaller, OperatorService};
use crate::pools::Appliances;
use crate::pools::admission::Admission;
use crate::pools::descriptions::Describer;
use crate::ports::grpc::Port;
use crate::ports::http::Http;
use crate::restore::order;
use crate::status_page;

/// How long to wait for open connections at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a controller could not start, or failed.
#[derive(Debug, Error)]
pub enum RunError {
    #[error("appliance: {0}")]
    Appliance(#[from] backend::ConfigErrors),
    #[error("topology: {}", .0.join("; "))]
    Topology(Vec<String>),
    #[error(transparent)]
    Start(#[from] replica::StartError),
    /// A fatal error of the storage or of Raft. The replica recovers when the process is restarted.
    #[error("the replica failed: {0}")]
    Replica(#[from] replica::Failure),
    #[error("a task of the controller failed: {0}")]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Panicked(#[from] Panicked),
    #[error("CSI socket: {0}")]
    Socket(#[from] csi::SocketError),
    #[error(transparent)]
    Csi(#[from] csi::ServeError),
    #[error("certificates: {0}")]
    Tls(#[from] replica::TlsError),
    #[error("cannot serve peers, nodes and operators on {address} (setting listen): {reason}")]
    Peers { address: String, reason: String },
    #[error("cannot serve metrics and health on {address} (setting metrics_address): {reason}")]
    Metrics { address: String, reason: String },
    #[error("cannot serve the hotplug webhook on {address} (setting hotplug.listen): {reason}")]
    Hotplug { address: String, reason: String },
    #[error("cannot serve the status page (setting status_page_address): {0}")]
    StatusPage(io::Error),
    #[error("the order of a recovery: {0}")]
    Order(String),
    #[error("kubernetes: {0}")]
    Kubernetes(#[from] observer::ConnectError),
    #[error("metrics: {0}")]
    Registry(#[from] prometheus::Error),
}

/// Runs a controller until `shutdown` is cancelled or a fatal error occurs.
pub fn run(
    config: ControllerConfig,
    shutdown: CancellationToken,
) -> BoxFuture<'static, Result<(), RunError>> {
    // Without the box, each package that awaits it would compile the controller again.
    Box::pin(serve(config, shutdown))
}

async fn serve(config: ControllerConfig, shutdown: CancellationToken) -> Result<(), RunError> {
    let metrics = Metrics::new(config.shows_appliance_names())?;
    let appliances = Appliances::open(&config, &metrics, |_, settings, metrics| {
        let counted = metrics.clone();
        let backend = backend::open(settings.login.clone(), move |ok, took| counted.connect(ok, took))?;
        Ok::<_, RunError>((backend, Topology::parse(&settings.topology).map_err(RunError::Topology)?))
    })?;
    let socket_path = SocketPath::parse(&config.csi_socket)?;
    let socket = Socket::bind(&socket_path).await?;
    let csi = CsiCaller::new(&socket_path).map_err(csi::ServeError::from)?;
    let http_listener =
        bounded_http::listen(config.metrics_address).await.map_err(|error| metrics_error(&config, error))?;
    let listener = bounded_http::listen(config.listen)
        .await
        .map_err(|error| RunError::Peers { address: config.listen.to_string(), reason: error.to_string() })?;
    let obeyed = config.recovery_order.as_ref().map(|path| order::obey(path, &config.data_dir));
    let started_with_order = obeyed.transpose().map_err(RunError::Order)?.flatten();
    let finalization = Finalization::after(config.finalize_after);
    let Started { replica, routes, tls } =
        Replica::start(replica_config(&config, finalization.clone())).await?;

    let mut tasks = Tasks::default();
    let stop = tasks.stop.clone();
    let has_linux_pool = appliances.iter().any(|one| one.backend().copies.is_some());
    let kubernetes = Kubernetes::start(&config.kubernetes, has_linux_pool, metrics.clone(), &stop)?;
    let surroundings = Surroundings {
        appliances: appliances.clone(),
        observer: Arc::new(kubernetes.observer.clone()),
        events: kubernetes.events.clone(),
        orchestrator: config.recovery.and_then(|_| kubernetes.orchestrator(&stop)),
        callers: kubernetes.node_callers.clone(),
        kubernetes: kubernetes.client.clone(),
        metrics: metrics.clone(),
    };
    let core = Core::new(&config, replica.clone(), surroundings);
    let hold = core.service.hold.clone();
    hold.set(started_with_order.clone());
    let webhook = match &config.hotplug {
        Some(hotplug) => {
            let webhook = hotplug::webhook(hotplug, &kubernetes, &metrics);
            let serving = serve_webhook(webhook.clone(), hotplug.listen, config.limits, &tls, stop.clone());
            let serving = serving.await?;
            tasks.running.spawn(serving);
            Some(webhook)
        }
        None => None,
    };
    let view = View {
        replica: core.service.replica.clone(),
        observer: kubernetes.observer.clone(),
        sessions: core.leader.sessions.clone(),
        appliances: appliances.clone(),
        dead_nodes: core.dead_nodes.as_ref().map(|on| on.board.clone()),
        recovery: config.recovery.map(|recovery| recovery.mode),
        hold,
    };
    let mut runner = runner_of(&core, &config, &kubernetes);
    let operator = OperatorService {
        replica: replica.clone(),
        orphans: core.orphans.clone(),
        webhook: webhook.clone(),
        restorer: core.restorer.clone(),
        dead_nodes: core.dead_nodes.clone(),
        csi,
        volumes: core.service.clone(),
        view: view.clone(),
        started_with_order,
        finalization,
    };
    tasks.running.spawn(serve_peers(&config, listener, tls.clone(), routes, operator, &core, stop.clone())?);
    let http = Http {
        replica: replica.clone(),
        tls,
        metrics: metrics.clone(),
        data_dir: config.data_dir.clone(),
        appliances: appliances.clone(),
        webhook,
        view,
    };
    tasks.serve_http(&config, http, http_listener, &mut runner).await?;

    tasks.running.spawn(runner.run(stop.clone()).err_into());
    let service = core.service;
    let has_topology = appliances.iter().any(|one| !one.topology.is_unrestricted());
    let server = CsiServer::with_identity(PluginIdentity { has_topology, has_snapshots: service.can_copy() });
    let server =
        server.controller(service.clone()).group_controller(service.clone()).snapshot_metadata(service);
    tasks.running.spawn(async move { Ok(server.serve(socket, stop).await?) });
    tasks.run_until_shutdown(&replica, &shutdown).await
}

/// With the core's loops, and those that the simulator does not have.
fn runner_of(core: &Core, config: &ControllerConfig, kubernetes: &Kubernetes) -> Runner {
    let ControllerService { replica, appliances, hold, .. } = &core.service;
    let mut runner = core.runner();
    for appliance in appliances.iter() {
        let admission = Admission { replica: replica.clone(), sessions: core.leader.sessions.clone() };
        runner.on_appliance("admission", appliance, admission);
    }
    if let Some(path) = config.recovery_order.clone() {
        runner.always("order of a recovery", hold.clone().follow(path));
    }
    let linux_pools = Vec::from_iter(appliances.iter().filter(|one| one.backend().copies.is_some()));
    if let Some(client) = kubernetes.client.clone().filter(|_| !linux_pools.is_empty()) {
        let (observer, replica) = (kubernetes.observer.clone(), replica.clone());
        for pool in linux_pools {
            let describer =
                Describer { replica: replica.clone(), observer: observer.clone(), hold: hold.clone() };
            runner.on_appliance("descriptions", pool, describer);
        }
        runner.always("notes on volumes", async move {
            observer.keep_notes(&client, || replica.status().leads()).await
        });
    }
    runner
}

/// The controller's tasks, and the token that stops them.
#[derive(Default)]
struct Tasks {
    running: JoinSet<Result<(), RunError>>,
    stop: CancellationToken,
}

impl Tasks {
    /// Starts a task that runs until it is stopped, and cannot fail.
    fn run<Work>(&mut self, work: impl FnOnce(CancellationToken) -> Work)
    where
        Work: Future<Output = ()> + Send + 'static,
    {
        let work = work(self.stop.clone());
        self.running.spawn(async move {
            work.await;
            Ok(())
        });
    }

    /// Serves metrics, health and the status page.
    async fn serve_http(
        &mut self,
        config: &ControllerConfig,
        http: Http,
        listener: TcpListener,
        runner: &mut Runner,
    ) -> Result<(), RunError> {
        let connections = count(config.limits.http_connections);
        if let Some(address) = config.status_page_address {
            let listener = TcpListener::bind(address).await.map_err(RunError::StatusPage)?;
            let page = Arc::new(status_page::Page::new(http.replica.clone(), http.view.clone()));
            let router = status_page::router(page.clone());
            self.run(|stop| bounded_http::serve(listener, router, connections, stop));
            runner.always("traffic", async move { page.record_traffic().await });
        }
        self.run(|stop| http.serve(listener, connections, stop));
        Ok(())
    }

    /// Waits for `shutdown`, or until a task ends or the replica fails. Then stops all tasks.
    async fn run_until_shutdown(
        mut self,
        replica: &Replica,
        shutdown: &CancellationToken,
    ) -> Result<(), RunError> {
        let outcome = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            failure = replica.failed() => Err(failure.into()),
            Some(ended) = self.running.join_next() => ended.unwrap_or_else(|error| Err(error.into())),
        };
        // First transfer leadership, while this replica can still tell callers who leads.
        replica.shutdown().await;
        self.stop.cancel();
        // After a failure, open requests would never get a response, so exit at once: a restart recovers the
        // replica.
        outcome?;
        let drain = async { while self.running.join_next().await.is_some() {} };
        if tasks::timeout(DRAIN_TIMEOUT, drain).await.is_err() {
            tracing::warn!("stopping although connections are still open");
        }
        Ok(())
    }
}

fn replica_config(config: &ControllerConfig, finalization: Finalization) -> ReplicaConfig {
    let peers = config
        .peers
        .iter()
        .map(|peer| PeerAddress { name: peer.name.clone(), address: peer.address.clone() });
    ReplicaConfig {
        data_dir: config.data_dir.clone(),
        name: config.name.clone(),
        peers: peers.collect(),
        tls: tls_files(config),
        timing: config.timing.into(),
        snapshot_every: DEFAULT_SNAPSHOT_EVERY,
        finalization,
    }
}

pub(crate) fn tls_files(config: &ControllerConfig) -> TlsFiles {
    TlsFiles { ca: config.tls.ca.clone(), cert: config.tls.cert.clone(), key: config.tls.key.clone() }
}

/// Serves peers, nodes and operators.
fn serve_peers(
    config: &ControllerConfig,
    listener: TcpListener,
    tls: Tls,
    peer_routes: Routes,
    operator: OperatorService,
    core: &Core,
    stop: CancellationToken,
) -> Result<impl Future<Output = Result<(), RunError>> + use<>, RunError> {
    let (gateway, leader) = (core.gateway.clone(), core.leader.clone());
    let callers = gateway.callers.clone();
    let port = Port {
        tls,
        tokens_accepted: callers.tokens_accepted(),
        limits: config.limits,
        routes: peer_routes
            .add_service(AdmitNodes { callers, service: NodeGatewayServer::new(gateway) })
            .add_service(LeaderServer::with_interceptor(leader, RequireRole(RoleKind::Replica)))
            .add_service(OperatorServer::with_interceptor(operator, RequireRole(RoleKind::Operator))),
    };
    let address = config.listen.to_string();
    let serving = port.serve(listener, stop)?;
    Ok(async move { serving.await.map_err(|error| RunError::Peers { address, reason: error.to_string() }) })
}

/// Serves the webhook on a separate port, because API servers send no client certificate.
async fn serve_webhook(
    webhook: Webhook,
    address: SocketAddr,
    limits: LimitsConfig,
    tls: &Tls,
    stop: CancellationToken,
) -> Result<impl Future<Output = Result<(), RunError>> + use<>, RunError> {
    let failed =
        |error: io::Error| RunError::Hotplug { address: address.to_string(), reason: error.to_string() };
    let listener = bounded_http::listen(address).await.map_err(failed)?;
    tracing::info!(address = ?listener.local_addr(), "the hotplug webhook is served");
    let incoming = tls.incoming(listener, ClientCertificates::NotRequested, count(limits.unknown_callers))?;
    Ok(async move {
        webhook.serve(incoming, tls::client_address, count(limits.http_connections), stop).await;
        Ok(())
    })
}

fn metrics_error(config: &ControllerConfig, error: std::io::Error) -> RunError {
    RunError::Metrics { address: config.metrics_address.to_string(), reason: error.to_string() }
}
