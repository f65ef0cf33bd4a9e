//! The part of a controller that decides about volumes: the CSI service, the nodes' gateway and sessions, and the leader's
//! loops. It has no server of its own, and runs on any [`Platform`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use backend::Backend;
use csi::Topology;
use futures::FutureExt;
use futures::future::BoxFuture;
use observer::Events;
use observer::recovery::Orchestrator;
use replica::Replica;
use state_machine::{ApplianceName, NodeId};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::appliances::{Appliances, room, roster};
use crate::config::ControllerConfig;
use crate::dead_nodes::{self, Board, DeadNodes};
use crate::evidence::LeaderEvidence;

use crate::export_check::ExportCheck;
use crate::metrics::Metrics;
use crate::node_callers::{AdmittedNode, NodeCallers};
use crate::node_gateway::Gateway;

use crate::platform::Platform;
use crate::service::ControllerService;
use crate::sessions::{LeaderQueries, LeaderService, NodeSessions, Reports, SessionStream};
use crate::{comparison, executor, pair, reaper};

pub struct Core<P: Platform> {
    /// For the sidecars.
    pub service: ControllerService<P>,
    /// For the node plugins.
    pub gateway: Gateway<P>,
    /// For the other replicas.
    pub leader: LeaderService<P>,

    /// `None` if their recovery is off.
    pub(crate) dead_nodes: Option<DeadNodes<P>>,
    reap_after: Duration,
}

/// What a core uses besides its replica.
pub(crate) struct Surroundings<P: Platform> {
    pub(crate) appliances: Appliances,
    pub(crate) observer: P::Observer,
    pub(crate) events: Events,
    pub(crate) orchestrator: Option<Arc<dyn Orchestrator>>,
    pub(crate) callers: NodeCallers,
    /// For the labels of nodes.
    pub(crate) kubernetes: Option<observer::Client>,
    pub(crate) metrics: Metrics,
}

impl<P: Platform> Core<P> {
    pub(crate) fn new(config: &ControllerConfig, replica: Replica<P>, surroundings: Surroundings<P>) -> Self {
        let Surroundings { appliances, observer, events, orchestrator, callers, kubernetes, metrics } =
            surroundings;
        let sessions =
            NodeSessions::new(replica.clone(), metrics.clone(), config.reboot_silence(), config.cut_after());
        let leader = LeaderQueries { replica: replica.clone(), sessions: sessions.clone() };

        let dead_nodes = config.recovery.zip(orchestrator).map(|(config, orchestrator)| DeadNodes {
            config,
            replica: replica.clone(),
            sessions: sessions.clone(),
            appliances: appliances.clone(),
            observer: observer.clone(),
            orchestrator,
            board: Board::new(events.clone(), metrics.clone()),
            decided: Arc::default(),
        });
        let gateway = Gateway {
            replica: replica.clone(),
            leader: leader.clone(),
            callers,
            appliances: appliances.clone(),
            kubernetes,
            events: events.clone(),
            observer: observer.clone(),
            metrics: metrics.clone(),
        };

        let service = ControllerService {
            replica,
            leader,
            observer,
            events,
            one_publish_per_vm: config.kubernetes.one_publish_per_vm,
            appliances,
            nqn_prefix: config.nqn_prefix(),
            require_detach_proof: config.require_detach_proof,
            call_timeout: config.call_timeout(),
            metrics,
        };
        let leader = LeaderService { sessions };
        Self { service, gateway, leader, dead_nodes, reap_after: config.reap_after() }
    }

    /// A core without events, tokens and topology. Its metrics are not exported.
    pub fn alone(
        config: &ControllerConfig,
        replica: Replica<P>,
        backend: impl Fn(&ApplianceName) -> Backend,
        observer: P::Observer,
        orchestrator: Option<Arc<dyn Orchestrator>>,
    ) -> Result<Self, prometheus::Error> {
        let metrics = Metrics::new(config.has_named_appliances())?;
        let Ok(appliances) = Appliances::open::<Infallible>(config, &metrics, |name, _, _| {
            Ok((backend(name), Topology::default()))
        });
        let (events, callers, kubernetes) = (Events::none(), NodeCallers::default(), None);
        Ok(Self::new(
            config,
            replica,
            Surroundings { appliances, observer, events, orchestrator, callers, kubernetes, metrics },
        ))
    }

    /// The tasks that the caller has to run. They end at `stop`. Those that change something are idle while another replica leads.
    pub fn tasks(&self, stop: &CancellationToken) -> Vec<BoxFuture<'static, ()>> {
        let ControllerService { replica, observer, appliances, events, .. } = self.service.clone();
        let sessions = self.leader.sessions.clone();
        let evidence = Arc::new(LeaderEvidence::new(sessions.clone(), observer));
        let reaper = reaper::Shell { replica: replica.clone(), evidence, reap_after: self.reap_after };
        let mut executor = executor::Shell::new(replica.clone());
        let mut endless = vec![dead_nodes::run(replica.clone(), events, self.dead_nodes.clone()).boxed()];
        for appliance in appliances.iter() {
            let term = executor.add(appliance);
            endless.push(
                comparison::Shell { replica: replica.clone(), appliance: appliance.clone(), term }
                    .run()
                    .boxed(),
            );
            endless.push(
                ExportCheck { replica: replica.clone(), appliance: appliance.clone() }.watch_fence().boxed(),
            );
            if appliance.pair.is_some() {
                endless.push(pair::run(replica.clone(), appliance.clone()).boxed());
            }
            if appliances.are_several() || appliance.backend().is_thin {
                endless.push(room::measure(replica.clone(), appliance.clone()).boxed());
            }
        }
        endless.push(roster::keep(replica, appliances).boxed());
        let mut tasks = vec![
            sessions.run(stop.clone()).boxed(),
            executor.run(stop.clone()).boxed(),
            reaper.run(stop.clone()).boxed(),
        ];
        tasks.extend(
            endless.into_iter().map(|task| stop.clone().run_until_cancelled_owned(task).map(drop).boxed()),
        );
        tasks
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
