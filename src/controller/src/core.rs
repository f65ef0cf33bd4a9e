//! The part of a controller that decides about volumes: the CSI service, the nodes' gateway and sessions, and the leader's
//! loops. It has no server of its own, and runs on any [`Platform`].

use std::sync::Arc;
use std::time::Duration;

use backend::Backend;
use csi::Topology;
use futures::FutureExt;
use futures::future::BoxFuture;
use observer::Events;
use observer::recovery::Orchestrator;
use replica::Replica;
use state_machine::NodeId;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::config::ControllerConfig;
use crate::dead_nodes::{self, Board, DeadNodes};
use crate::evidence::LeaderEvidence;
use crate::executor::StepRunner;
use crate::export_check::ExportCheck;
use crate::metrics::Metrics;
use crate::node_callers::{AdmittedNode, NodeCallers};
use crate::node_gateway::Gateway;
use crate::node_keys::NodeKeys;
use crate::platform::Platform;
use crate::service::ControllerService;
use crate::sessions::{LeaderQueries, LeaderService, NodeSessions, Reports, SessionStream};
use crate::{comparison, executor, reaper};

pub struct Core<P: Platform> {
    /// For the sidecars.
    pub service: ControllerService<P>,
    /// For the node plugins.
    pub gateway: Gateway<P>,
    /// For the other replicas.
    pub leader: LeaderService<P>,
    /// The executor's backend while this replica leads.
    pub(crate) leader_backend: watch::Sender<Option<Backend>>,
    /// `None` if their recovery is off.
    pub(crate) dead_nodes: Option<DeadNodes<P>>,
    reap_after: Duration,
}

/// What a core uses besides its replica.
pub(crate) struct Surroundings<P: Platform> {
    pub(crate) backend: Backend,
    pub(crate) observer: P::Observer,
    pub(crate) events: Events,
    pub(crate) orchestrator: Option<Arc<dyn Orchestrator>>,
    pub(crate) callers: NodeCallers,
    pub(crate) topology: Topology,
    pub(crate) metrics: Metrics,
}

impl<P: Platform> Core<P> {
    pub(crate) fn new(config: &ControllerConfig, replica: Replica<P>, surroundings: Surroundings<P>) -> Self {
        let Surroundings { backend, observer, events, orchestrator, callers, topology, metrics } =
            surroundings;
        let sessions =
            NodeSessions::new(replica.clone(), metrics.clone(), config.reboot_silence(), config.cut_after());
        let leader = LeaderQueries { replica: replica.clone(), sessions: sessions.clone() };
        let leader_backend = watch::Sender::new(None);
        let dead_nodes = config.recovery.zip(orchestrator).map(|(config, orchestrator)| DeadNodes {
            config,
            replica: replica.clone(),
            sessions: sessions.clone(),
            backend: backend.clone(),
            observer: observer.clone(),
            orchestrator,
            board: Board::new(events.clone(), metrics.clone()),
            decided: Arc::default(),
        });
        let gateway = Gateway {
            replica: replica.clone(),
            leader: leader.clone(),
            callers,
            keys: NodeKeys { backend: backend.clone(), leader_backend: leader_backend.subscribe() },
            events: events.clone(),
            observer: observer.clone(),
            metrics: metrics.clone(),
        };
        let runner = StepRunner { backend: backend.clone(), nqn_prefix: config.volumes.nqn_prefix.clone() };
        let service = ControllerService {
            export_check: ExportCheck::new(replica.clone(), runner, metrics.clone()),
            replica,
            leader,
            observer,
            events,
            one_publish_per_vm: config.kubernetes.one_publish_per_vm,
            backend,
            defaults: config.class_defaults(),
            topology,
            nqn_prefix: config.volumes.nqn_prefix.clone(),
            appliance: config.appliance.address.clone(),
            require_detach_proof: config.require_detach_proof,
            call_timeout: config.call_timeout(),
            metrics,
        };
        let leader = LeaderService { sessions };
        Self { service, gateway, leader, leader_backend, dead_nodes, reap_after: config.reap_after() }
    }

    /// A core without events, tokens and topology. Its metrics are not exported.
    pub fn alone(
        config: &ControllerConfig,
        replica: Replica<P>,
        backend: Backend,
        observer: P::Observer,
        orchestrator: Option<Arc<dyn Orchestrator>>,
    ) -> Result<Self, prometheus::Error> {
        let metrics = Metrics::new(config.appliance.address.as_str())?;
        let (events, callers, topology) = (Events::none(), NodeCallers::default(), Topology::default());
        Ok(Self::new(
            config,
            replica,
            Surroundings { backend, observer, events, orchestrator, callers, topology, metrics },
        ))
    }

    /// The tasks that the caller has to run. They end at `stop`. All but the last are idle while another replica leads.
    pub fn tasks(&self, stop: &CancellationToken) -> [BoxFuture<'static, ()>; 6] {
        let ControllerService { replica, observer, backend, metrics, nqn_prefix, export_check, .. } =
            self.service.clone();
        let sessions = self.leader.sessions.clone();
        let term = watch::Sender::new(None);
        let comparison = comparison::Shell { replica: replica.clone(), term: term.subscribe() };
        let evidence = Arc::new(LeaderEvidence::new(sessions.clone(), observer));
        let reaper = reaper::Shell { replica: replica.clone(), evidence, reap_after: self.reap_after };
        let (runner, leader_backend) = (StepRunner { backend, nqn_prefix }, self.leader_backend.clone());
        let dead_nodes =
            dead_nodes::run(replica.clone(), self.service.events.clone(), self.dead_nodes.clone());
        let executor = executor::Shell { term, replica, runner, metrics, leader_backend };
        [
            sessions.run(stop.clone()).boxed(),
            executor.run(stop.clone()).boxed(),
            reaper.run(stop.clone()).boxed(),
            stop.clone().run_until_cancelled_owned(dead_nodes).map(drop).boxed(),
            stop.clone().run_until_cancelled_owned(comparison.run()).map(drop).boxed(),
            stop.clone().run_until_cancelled_owned(export_check.watch_fence()).map(drop).boxed(),
        ]
    }

    /// The gateway's `Session`, for reports that do not come from gRPC.
    pub async fn session<R: Reports>(
        &self,
        caller: AdmittedNode,
        reports: R,
    ) -> Result<SessionStream<P, R>, Status> {
        self.leader.sessions.serve(caller, reports, &self.gateway.callers).await
    }

    /// Time since the node's last report to this leader.
    pub fn silent_for(&self, node: &NodeId) -> Option<Duration> {
        self.leader.sessions.silent_for(node)
    }
}
