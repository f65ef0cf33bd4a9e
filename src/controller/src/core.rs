//! The part of a controller that decides about volumes: the CSI service, the nodes' gateway and sessions, and the leader's
//! loops. It has no server of its own, and follows the rules of [`tasks`], so that the simulator runs it too.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use backend::Backend;
use csi::Topology;
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use observer::Events;
use observer::recovery::Orchestrator;
use proto::operator::v1::{ChangePairRequest, RestorePart, RestoreReply, TakeInPart, TakeInReply};
use replica::Replica;
use state_machine::{ApplianceName, NodeId};
use tasks::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::config::{ControllerConfig, LedgerBackupsConfig, OrphansConfig};
use crate::csi_service::ControllerService;
use crate::kubernetes::event_poster::EventPoster;
use crate::kubernetes::observe::Observe;
use crate::leading::{Panicked, Runner};
use crate::metrics::Metrics;
use crate::migrations::evidence::LeaderEvidence;
use crate::migrations::reaper;
use crate::migrations::results::MigrationResults;
use crate::nodes::callers::NodeCallers;
use crate::nodes::dead_nodes::{Board, DeadNodes, Recoveries};
use crate::nodes::gateway::Gateway;
use crate::nodes::sessions::{LeaderQueries, LeaderService, NodeSessions};
use crate::pair;
use crate::pools::export_check::ExportCheck;
use crate::pools::orphans::{LeaderLookup, Orphans, Search};
use crate::pools::{Appliance, Appliances, forecast, monitor, roster};
use crate::pools::{comparison, executor};
use crate::restore::order::Hold;
use crate::restore::{RegularBackups, Restorer};

pub struct Core {
    /// For the sidecars.
    pub service: ControllerService,
    /// For the node plugins.
    pub gateway: Gateway,
    /// For the other replicas.
    pub leader: LeaderService,

    /// `None` if their recovery is off.
    pub(crate) dead_nodes: Option<DeadNodes>,
    pub(crate) orphans: Orphans,
    pub(crate) restorer: Restorer,
    backup_settings: LedgerBackupsConfig,
    orphan_settings: OrphansConfig,
    reap_after: Duration,
}

/// What a core uses besides its replica.
pub(crate) struct Surroundings {
    pub(crate) appliances: Appliances,
    pub(crate) observer: Arc<dyn Observe>,
    pub(crate) events: Events,
    pub(crate) orchestrator: Option<Arc<dyn Orchestrator>>,
    pub(crate) callers: NodeCallers,
    /// For the labels of nodes.
    pub(crate) kubernetes: Option<observer::Client>,
    pub(crate) metrics: Metrics,
}

impl Core {
    pub(crate) fn new(config: &ControllerConfig, replica: Replica, surroundings: Surroundings) -> Self {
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
            hold: Hold::default(),
        };
        let leader = LeaderService { sessions };
        let (orphans, orphan_settings) = (Orphans::new(service.appliances.clone()), config.orphans.clone());
        Self {
            restorer: Restorer::new(service.leader.clone(), service.appliances.clone()),
            backup_settings: config.ledger_backups,
            service,
            gateway,
            leader,
            dead_nodes,
            orphans,
            orphan_settings,
            reap_after: config.reap_after(),
        }
    }

    /// A core without events, tokens and topology. Its metrics are not exported.
    pub fn alone(
        config: &ControllerConfig,
        replica: Replica,
        backend: impl Fn(&ApplianceName) -> Backend,
        observer: Arc<dyn Observe>,
        orchestrator: Option<Arc<dyn Orchestrator>>,
    ) -> Result<Self, prometheus::Error> {
        let metrics = Metrics::new(config.shows_appliance_names())?;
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

    /// Runs the core's loops until `stop`. After an error the process has to end.
    pub fn run(&self, stop: CancellationToken) -> BoxFuture<'static, Result<(), Panicked>> {
        self.runner().run(stop).boxed()
    }

    /// With all loops of the core.
    pub(crate) fn runner(&self) -> Runner {
        let ControllerService { replica, observer, appliances, events, metrics, .. } = self.service.clone();
        let (mut runner, sessions) =
            (Runner::new(replica.clone(), appliances.clone()), self.leader.sessions.clone());
        runner.in_each_term("sessions", sessions.clone());
        runner.on_all_appliances(
            "executor",
            executor::Shell::new(replica.clone(), observer.clone(), &appliances, runner.supervisor()),
        );
        let reaper = reaper::Shell {
            replica: replica.clone(),
            evidence: LeaderEvidence::new(sessions, observer.clone()),
            reap_after: self.reap_after,
            supervisor: runner.supervisor(),
        };
        runner.in_each_term("reaper", reaper);
        let results = MigrationResults { replica: replica.clone(), observer: observer.clone() };
        runner.in_each_term("results of migrations", results);
        let recoveries = Recoveries {
            replica: replica.clone(),
            events: events.clone(),
            dead_nodes: self.dead_nodes.clone(),
        };
        runner.in_each_term("dead nodes", recoveries);
        let poster =
            EventPoster { replica: replica.clone(), observer, events, metrics, ages: Arc::default() };
        runner.always("ages of records", poster.clone().note_ages());
        runner.in_each_term("events", poster);
        runner.always("list of appliances", roster::keep_listed(replica.clone(), appliances.clone()));
        runner.in_each_term("other appliances", roster::Strangers { replica, own: appliances.clone() });
        appliances.iter().for_each(|appliance| self.add_loops_of(appliance, &mut runner));
        runner
    }

    fn add_loops_of(&self, one: &Arc<Appliance>, runner: &mut Runner) {
        let (replica, appliance) = (|| self.service.replica.clone(), || one.clone());
        // RouterOS has no health to report, so only a choice between appliances needs its figure.
        let is_regular = one.backend().is_thin || self.service.appliances.are_several();
        runner.always("monitor", monitor::run(replica(), appliance(), is_regular));
        // Otherwise there is no snapshot class, and KubeVirt freezes nothing.
        if self.service.can_copy() {
            runner.always("forecast", forecast::run(replica(), self.service.observer.clone(), appliance()));
        }
        runner.always("fence", ExportCheck { replica: replica(), appliance: appliance() }.watch_fence());
        runner.on_appliance(
            "comparison",
            one,
            comparison::Shell { replica: replica(), appliance: appliance() },
        );
        let lookup = LeaderLookup {
            replica: replica(),
            sessions: self.leader.sessions.clone(),
            observer: self.service.observer.clone(),
            appliance: appliance(),
        };
        let (kubernetes, settings) = (self.gateway.kubernetes.clone(), self.orphan_settings.clone());
        runner.on_appliance(
            "orphans",
            one,
            Search {
                lookup,
                kubernetes,
                settings,
                orphans: self.orphans.clone(),
                hold: self.service.hold.clone(),
            },
        );
        if one.backend().trash.as_ref().is_some_and(|trash| trash.is_optional()) {
            runner.on_appliance(
                "expiry",
                one,
                crate::pools::expiry::Expiry { replica: replica(), observer: self.service.observer.clone() },
            );
        }
        let backups = RegularBackups { restorer: self.restorer.clone(), config: self.backup_settings };
        runner.on_appliance("backups of the ledger", one, backups);
        if one.pair.is_some() {
            runner.always("reports of a pair", pair::ask(replica(), appliance()));
            let sessions = self.leader.sessions.clone();
            runner.in_each_term(
                "arbiter",
                pair::Decisions { replica: replica(), sessions, appliance: appliance() },
            );
        }
    }

    /// `ctl backup`, without the operators' service.
    pub async fn backup(&self, deadline: Instant) -> Result<Vec<u8>, Status> {
        self.restorer.encode(self.restorer.state(deadline).await?).await.map_err(Status::internal)
    }

    /// The same for `ctl restore`.
    pub async fn restore(&self, data: Vec<u8>, deadline: Instant) -> Result<RestoreReply, Status> {
        self.restorer.restore(stream::iter([Ok(RestorePart { apply: true, data })]), deadline).await
    }

    /// The same for `ctl rebuild` and `ctl adopt`.
    pub async fn import(
        &self,
        asked: TakeInPart,
        by: &str,
        deadline: Instant,
    ) -> Result<TakeInReply, Status> {
        self.restorer.import(stream::iter([Ok(asked)]), by, deadline).await
    }

    /// The same for `ctl pair`. Returns the epoch of the first step.
    pub async fn change_pair(&self, name: &ApplianceName, asked: &ChangePairRequest) -> Result<u64, Status> {
        pair::change(&self.service.replica, &self.service.appliances, name, asked).await
    }

    /// Time since the node's last report to this leader.
    pub fn silent_for(&self, node: &NodeId) -> Option<Duration> {
        self.leader.sessions.silent_for(node)
    }
}
