//! The connection to Kubernetes: watches, events and the check of node tokens.
//!
//! The driver also works without it: then every lookup returns "unknown", and no events are posted.

pub(crate) mod event_poster;
pub(crate) mod hotplug;
pub(crate) mod observe;

use std::sync::Arc;

use observer::recovery::{Cluster, Orchestrator};
use observer::{Client, ConnectError, EventOutcome, Events, Observer, Settings};
use tokio_util::sync::CancellationToken;

use crate::config::KubernetesConfig;
use crate::metrics::Metrics;
use crate::nodes::callers::NodeCallers;

/// Clones share the connection.
#[derive(Clone)]
pub(crate) struct Kubernetes {
    pub(crate) observer: Observer,
    pub(crate) events: Events,
    pub(crate) node_callers: NodeCallers,
    /// `None`: `kubernetes.enabled` is off.
    pub(crate) client: Option<Client>,
}

impl Kubernetes {
    /// Starts the watches, which run until `stop`, if Kubernetes is enabled.
    pub(crate) fn start(
        config: &KubernetesConfig,
        has_linux_pool: bool,
        metrics: Metrics,
        stop: &CancellationToken,
    ) -> Result<Self, ConnectError> {
        let Some(client) = client(config)? else {
            tracing::info!("Kubernetes is not watched: VMs and pods are unknown, and no events are posted");
            let node_callers = NodeCallers::default();
            return Ok(Self {
                observer: Observer::none(),
                events: Events::none(),
                node_callers,
                client: None,
            });
        };
        let node_callers = match &config.node_tokens {
            Some(tokens) => NodeCallers::with_tokens(client.clone(), tokens),
            None => NodeCallers::default(),
        };
        let schedules_namespace = config.schedules_namespace.clone();
        let settings =
            Settings { schedules_namespace, has_linux_pool, ..Settings::of_driver(csi::DRIVER_NAME) };
        let observer = Observer::start(&client, &settings, stop);
        let count = move |reason: observer::EventReason, outcome| match outcome {
            EventOutcome::Posted => metrics.event_posted(reason.name()),
            EventOutcome::AlreadyThere | EventOutcome::Failed | EventOutcome::Dropped => {}
        };
        let events = Events::start(client.clone(), csi::DRIVER_NAME, stop.clone(), count);
        Ok(Self { observer, events, node_callers, client: Some(client) })
    }

    /// Starts what the recovery of dead nodes needs besides the watches.
    pub(crate) fn orchestrator(&self, stop: &CancellationToken) -> Option<Arc<dyn Orchestrator>> {
        Some(Arc::new(Cluster::start(self.client.clone()?, self.observer.clone(), csi::DRIVER_NAME, stop)))
    }
}

fn client(config: &KubernetesConfig) -> Result<Option<Client>, ConnectError> {
    match &config.simulated_api_server {
        _ if !config.enabled => Ok(None),
        Some(url) => observer::connect_anonymously(url).map(Some),
        None => observer::connect().map(Some),
    }
}
