//! The plugin without its sockets and settings files: the Node service and its tasks, on any machine.

use std::sync::Arc;
use std::time::Duration;

use csi::Topology;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use prometheus::Registry;
use tokio_util::sync::CancellationToken;

use crate::config::NodeConfig;
use crate::fabric::Fabric;
use crate::gateway::Gateway;
use crate::gateway::identity::NodeIdentity;
use crate::gateway::labels::NodeLabels;
use crate::kubelet::files::KubeletFiles;
use crate::monitoring::metrics::Metrics;
use crate::mounts::Mounts;
use crate::reconcile::Reconciler;
use crate::service::NodeService;
use crate::service::operations::Operations;
use crate::service::steps::{Step, Steps};
use crate::service::volumes::NodeVolumes;
use crate::session::Session;

/// How often the settings of all devices are checked, also while the controllers are away.
const QUEUE_INTERVAL: Duration = Duration::from_secs(10);

/// All that the plugin needs of its machine.
pub struct Machine {
    pub fabric: Arc<dyn Fabric>,
    pub mounts: Arc<dyn Mounts>,
    pub kubelet: Arc<dyn KubeletFiles>,
    /// False if several nodes share the machine's devices: they would repair and report each other's.
    pub has_own_connections: bool,
}

/// The settings that had to be parsed.
pub(crate) struct PluginSettings {
    pub(crate) identity: NodeIdentity,
    pub(crate) topology: Topology,
    pub(crate) labels: Option<NodeLabels>,
    pub(crate) die_after_step: Option<Step>,
}

pub struct Plugin {
    pub service: NodeService,
    /// The work besides the service. It ends after `stop`, and cancels `stop` if a part of it ends before.
    pub tasks: BoxFuture<'static, ()>,
}

impl Plugin {
    /// For the simulator: without a topology. `channels` has each controller's address, and the way to it.
    pub fn on(
        machine: Machine,
        config: &NodeConfig,
        identity: NodeIdentity,
        channels: Vec<(String, proto::Channel)>,
    ) -> Result<Self, prometheus::Error> {
        let settings =
            PluginSettings { identity, topology: Topology::default(), labels: None, die_after_step: None };
        Self::new(machine, config, settings, channels, &CancellationToken::new())
    }

    pub(crate) fn new(
        Machine { fabric, mounts, kubelet, has_own_connections }: Machine,
        config: &NodeConfig,
        settings: PluginSettings,
        channels: Vec<(String, proto::Channel)>,
        stop: &CancellationToken,
    ) -> Result<Self, prometheus::Error> {
        let gateway = Gateway::new(settings.identity.clone(), channels, config.tls.token_file.clone());
        let (metrics, gateway) = (Metrics::new(&Registry::new())?, Arc::new(gateway));
        let operations = Arc::new(Operations::new(settings.identity.node.clone(), metrics.clone()));
        let volumes = NodeVolumes {
            identity: settings.identity.clone(),
            fabric: fabric.clone(),
            mounts,
            kubelet,
            gateway: gateway.clone(),
            steps: Steps::new(metrics.clone(), settings.die_after_step),
            metrics,
            progress: Arc::default(),
            key_locks: Arc::default(),
            limits_outdated: Arc::default(),
        };
        let (directory, interval) =
            (&config.kubelet_directory, Duration::from_secs(config.reconcile_interval_seconds));
        let mut parts = vec![
            async move { gateway.keep_registered().await }.boxed(),
            volumes.clone().maintain_exports(interval).boxed(),
            maintain_queues(fabric).boxed(),
        ];
        if has_own_connections {
            let reconciler =
                Reconciler::new(volumes.clone(), operations.clone(), directory.clone(), interval);
            let session = Session::new(
                volumes.clone(),
                operations.clone(),
                directory.clone(),
                Duration::from_secs(config.session_interval_seconds),
                config.recovery,
            );
            parts.extend([reconciler.run().boxed(), session.run().boxed()]);
        }
        let stop = stop.clone();
        let start = move |part: BoxFuture<'static, ()>| {
            let stop = stop.clone();
            tasks::spawn(async move {
                let _stop_the_others = stop.clone().drop_guard();
                stop.run_until_cancelled(part).await
            })
        };
        let service = NodeService {
            volumes,
            operations,
            controllers_limit: Duration::from_millis(config.deadlines.controllers_ms),
            topology: settings.topology,
            labels: settings.labels,
        };
        // A panic in one has been logged.
        let tasks = async move { drop(join_all(Vec::from_iter(parts.into_iter().map(start))).await) };
        Ok(Self { service, tasks: tasks.boxed() })
    }
}

/// Runs for ever. Its first round reaches the volumes that an earlier release has staged.
async fn maintain_queues(fabric: Arc<dyn Fabric>) {
    loop {
        fabric.restore_queue_settings().await;
        tasks::sleep(QUEUE_INTERVAL).await;
    }
}
