//! Starts the node plugin, runs its tasks, and shuts it down.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use csi::{CsiServer, ServeError, Socket, SocketError};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use thiserror::Error;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::codegen::BoxFuture;

use crate::config::{FabricSettings, NodeConfig, Settings};
use crate::fabric::{Fabric, LoopFabric, NvmeFabric};
use crate::gateway::channel::{ChannelError, to_controllers};
use crate::gateway::labels::NodeLabels;
use crate::host::{Host, shutdown};
use crate::in_use::Roots;
use crate::kubelet::files::LocalKubelet;
use crate::monitoring::http::{Observable, routes};
use crate::mounts::required_tools::missing_tools;
use crate::mounts::{KernelMounts, Mounts};
use crate::plugin::{Machine, Plugin, PluginSettings};
use crate::service::volumes::NodeVolumes;
#[cfg(feature = "fake")]
use crate::{fabric::FakeFabric, fake_machine::FakeMachine, mounts::FakeMounts};

/// How often the plugin tries to lock while an earlier process has the lock, in ms.
const PREDECESSOR_POLL_MS: u64 = 100;
/// The most connections to the port for metrics and health. Prometheus and kubelet need a few, but the port
/// is open to all.
const HTTP_CONNECTIONS: usize = 64;

/// Why the node plugin could not run.
#[derive(Debug, Error)]
pub enum RunError {
    #[error("invalid configuration: {}", .0.join("; "))]
    Config(Vec<String>),
    #[error("these programs are missing: {}; install them in the node plugin's image", .0.join(", "))]
    Tools(Vec<String>),
    #[error("cannot lock {}: {source}; csi_socket needs an existing and writable directory", path.display())]
    Lock { path: PathBuf, source: io::Error },
    #[error("cannot use the fabric's directory: {0}")]
    Fabric(io::Error),
    #[error(transparent)]
    Guard(io::Error),
    #[error(transparent)]
    Channel(#[from] ChannelError),
    #[error("cannot register metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Serve(#[from] ServeError),
    #[error(
        "cannot listen on {address} for metrics and health: {source}; if another program on this host uses \
         the port, set another one with metrics_address (node.ports.metrics in the chart's values)"
    )]
    Listen { address: SocketAddr, source: io::Error },
}

/// Runs the node plugin until `stop` is cancelled.
pub fn run(config: NodeConfig, stop: CancellationToken) -> BoxFuture<(), RunError> {
    // Without the box, each package that awaits it would compile the plugin again.
    Box::pin(run_plugin(config, stop))
}

/// Runs the process that releases the volumes at the host's shutdown.
pub(crate) fn guard(config: NodeConfig) -> BoxFuture<(), RunError> {
    Box::pin(async move {
        let settings = config.check().map_err(RunError::Config)?;
        let (fabric, mounts) = fabric_and_mounts(&settings).await?;
        shutdown::guard(&config, &settings, &*fabric, &*mounts).await.map_err(RunError::Guard)
    })
}

async fn run_plugin(config: NodeConfig, stop: CancellationToken) -> Result<(), RunError> {
    let settings = config.check().map_err(RunError::Config)?;
    let is_nvme = matches!(settings.fabric, FabricSettings::Nvme(_));
    if is_nvme {
        let missing = missing_tools();
        if !missing.is_empty() {
            return Err(RunError::Tools(missing));
        }
    }
    let Some(_lock) = lock(&settings, &stop).await? else { return Ok(()) };
    let (guard_file, roots) = (settings.guard_file(), nvme_roots(&settings.fabric));
    let host = match &roots {
        Some(roots) => Some(Host::prepare(&config.host, roots, &guard_file).await),
        None => None,
    };
    let (fabric, mounts) = fabric_and_mounts(&settings).await?;
    let (has_own_connections, kubelet) = (has_own_connections(&settings.fabric), Arc::new(LocalKubelet));
    let machine = Machine { fabric, mounts, kubelet, has_own_connections };
    let (tls, channels) = to_controllers(&config)?;
    let Settings { identity, topology, die_after_step, snapshots, metrics_address: address, .. } = settings;
    let labels = (!config.topology_keys.is_empty()).then(|| NodeLabels {
        node: identity.node.clone(),
        keys: config.topology_keys.clone(),
        file: settings.socket.as_path().with_extension("labels"),
    });
    let has_topology = !topology.is_unrestricted() || labels.is_some();
    let server = CsiServer::with_identity(csi::PluginIdentity { has_topology, has_snapshots: snapshots });
    // The first task that ends, stops the others.
    let (ending, parsed) =
        (stop.child_token(), PluginSettings { identity, topology, labels, die_after_step });
    let Plugin { service, tasks } = Plugin::new(machine, &config, parsed, channels, &ending)?;
    let http = bounded_http::listen(address).await.map_err(|source| RunError::Listen { address, source })?;
    let socket = Socket::bind(&settings.socket).await?;

    let (NodeVolumes { metrics, fabric, gateway, progress, identity, .. }, operations) =
        (service.volumes.clone(), service.operations.clone());
    let watched = async {
        if has_own_connections {
            ending.run_until_cancelled(progress.watch(&*fabric, &identity.node)).await;
        }
    };
    let observable =
        Observable { metrics, fabric: fabric.clone(), gateway: gateway.clone(), tls, claims: Arc::default() };
    let guarded = async {
        if is_nvme {
            let file = settings.socket.as_path().with_extension("ports");
            let report = |report| *gateway.storage_ports.lock() = report;
            ending.run_until_cancelled(config.storage_ports.maintain(&file, report)).await;
        }
    };
    let hosted = async {
        if let Some(host) = host {
            ending.run_until_cancelled(host.maintain(|lacks| *gateway.lacks.lock() = lacks)).await;
        }
    };
    let served = async {
        let _stop_the_others = ending.clone().drop_guard();
        server.node(service).serve(socket, ending.clone()).await
    };
    let observed = bounded_http::serve(http, routes(observable), HTTP_CONNECTIONS, ending.clone());
    let (served, ..) = tokio::join!(served, observed, guarded, hosted, watched, tasks);
    operations.drain(settings.drain_limit).await;
    Ok(served?)
}

/// Locks out a new plugin process until this one has ended. While its operations run, no other process may
/// report that a volume is not being connected. `None` if `stop` is cancelled first.
pub(crate) async fn lock(settings: &Settings, stop: &CancellationToken) -> Result<Option<File>, RunError> {
    let path = settings.lock_file();
    let failed = |source: io::Error| RunError::Lock { path: path.clone(), source };
    let file = File::create(&path).map_err(failed)?;
    let mut waited = false;
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(Some(file)),
            Err(Errno::WOULDBLOCK) if !waited => {
                tracing::warn!(
                    lock = %path.display(),
                    "waiting for another node plugin with this socket to end"
                );
                waited = true;
            }
            Err(Errno::WOULDBLOCK) => {}
            Err(errno) => return Err(failed(errno.into())),
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(None),
            () = sleep(Duration::from_millis(PREDECESSOR_POLL_MS)) => {}
        }
    }
}

fn nvme_roots(fabric: &FabricSettings) -> Option<Roots> {
    if let FabricSettings::Nvme(nvme) = fabric { Some(nvme.roots.clone()) } else { None }
}

/// Whether the node sees only its own connections. Several nodes on one machine share its loop devices, and
/// would repair and report each other's.
fn has_own_connections(fabric: &FabricSettings) -> bool {
    match fabric {
        #[cfg(feature = "fake")]
        FabricSettings::Fake(_) => true,
        FabricSettings::Nvme(_) => true,
        FabricSettings::Loop { exclusive, .. } => *exclusive,
    }
}

async fn fabric_and_mounts(settings: &Settings) -> Result<(Arc<dyn Fabric>, Arc<dyn Mounts>), RunError> {
    match &settings.fabric {
        #[cfg(feature = "fake")]
        FabricSettings::Fake(directory) => {
            let machine =
                FakeMachine::boot(directory, &settings.identity.boot).await.map_err(RunError::Fabric)?;
            Ok((Arc::new(FakeFabric::new(machine.clone())), Arc::new(FakeMounts::new(machine))))
        }
        FabricSettings::Loop { directory: backing_directory, .. } => {
            let fabric = LoopFabric::new(backing_directory).map_err(RunError::Fabric)?;
            Ok((Arc::new(fabric), Arc::new(KernelMounts::default())))
        }
        FabricSettings::Nvme(nvme) => {
            let mounts = KernelMounts::new(nvme.roots.clone());
            Ok((Arc::new(NvmeFabric::new(nvme.clone())), Arc::new(mounts)))
        }
    }
}
