//! A leader without Raft.

use std::time::Duration;

use csi::parse::ClassDefaults;
use state_machine::*;

use super::history::Kubernetes;
use super::machine::Machine;
use crate::pools::comparison::compare_and_repair;
use crate::pools::executor::{Effect, Event, Executor, StepRunner, Wishes, key_of};
use crate::pools::ownership::{Member, Standing};
use crate::restore::import_plan::Planner;
use crate::restore::import_rules::{Facts, NodeReports};
use crate::restore::objects::Objects;
use crate::restore::{EPOCH_MARGIN, backup};

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];
const PREALLOCATION_POLL: Duration = Duration::from_millis(5);

pub(super) fn parameters() -> VolumeParameters {
    VolumeParameters::with_defaults(
        AppliancePath::parse("/csi").unwrap(),
        HostAddress::parse("192.0.2.1").unwrap(),
        4420,
    )
}

pub(super) fn nqn_prefix() -> Nqn {
    Nqn::parse("nqn.2000-02.com.mikrotik").unwrap()
}

pub(super) struct Cluster {
    pub(super) ledger: State,
    /// The ledger after each entry.
    pub(super) states: Vec<State>,
    member: Member,
    runner: StepRunner,
}

impl Cluster {
    fn new(machine: &Machine, id: &str) -> Self {
        let (cluster, new_pool) = (ClusterId::parse(id).unwrap(), PoolId::parse("unused").unwrap());
        let mut cluster = Self {
            ledger: State::default(),
            states: Vec::new(),
            member: Member { cluster, appliance: ApplianceName::default(), new_pool, term: 1 },
            runner: StepRunner { backend: machine.log_in(), nqn_prefix: nqn_prefix() },
        };
        cluster.commit(Command::SetClusterVersion { version: CLUSTER_VERSION });
        cluster.commit(Command::SetApplianceCuts { enabled: true, appliance: ApplianceName::default() });
        for name in NODES {
            let (node, boot) = (NodeId::parse(name).unwrap(), BootId::parse("boot").unwrap());
            let host_nqn = Nqn::parse(&format!("nqn.2014-08.{name}")).unwrap();
            cluster.commit(Command::RegisterNode { node, boot, replaces: None, host_nqn, max_volumes: 0 });
        }
        cluster
    }

    pub(super) async fn first(machine: &Machine) -> Self {
        let mut cluster = Self::new(machine, "lost");
        cluster.begin_term().await;
        cluster
    }

    pub(super) async fn restored(machine: &Machine, file: &str) -> Self {
        let mut cluster = Self::new(machine, "new");
        let backend = cluster.runner.backend.clone();
        cluster.commit(Command::BeginRestore);
        let epoch = backend.fencing.highest_term().await.unwrap() + EPOCH_MARGIN;
        cluster.commit(Command::RaiseEpoch { epoch: epoch.try_into().unwrap() });
        cluster.member.term += epoch;
        cluster.member.take_over(&backend, backend.identity().await.unwrap().unwrap()).await.unwrap();
        cluster.begin_term().await;
        // The leader's loops run between the commits.
        cluster.compare().await;
        for command in backup::decode(file.into()).unwrap().commands() {
            cluster.commit(command.unwrap());
        }
        cluster.settle().await;
        cluster
    }

    async fn begin_term(&mut self) {
        let standing = self.member.establish(&self.runner.backend, &self.ledger).await.unwrap();
        let Standing::Owner(pool) = standing else { panic!("{standing:?}") };
        self.commit(Command::RecordPool { pool, replaces: None, appliance: ApplianceName::default() });
        self.runner.begin_term(self.member.term).await.unwrap();
    }

    pub(super) fn apply(&mut self, command: Command) -> Response {
        let response = self.ledger.apply(Entry { at: LedgerTime(0), command });
        assert_eq!(self.ledger.violations(), Vec::<String>::new());
        if self.states.last() != Some(&self.ledger) {
            self.states.push(self.ledger.clone());
        }
        response
    }

    fn commit(&mut self, command: Command) {
        self.apply(command).into_result().unwrap();
    }

    /// Runs the executor until each step has succeeded, or failed once.
    async fn execute(&mut self) {
        let (now_ms, (mut executor, _)) = (0, Executor::begin(1));
        executor.step(Event::TermBegun { now_ms, result: Ok(()) });
        let mut effects = executor.step(Event::Planned { now_ms, steps: plan(&self.ledger) });
        while let Some(effect) = effects.pop() {
            let event = match effect {
                Effect::BeginTerm { .. } => panic!("the server has refused the term"),
                Effect::Perform { step, action, .. } => Event::Performed {
                    key: key_of(&step),
                    outcome: self.runner.run(&step, &action, &Wishes::default()).await,
                },
                Effect::Propose { key, command, .. } => {
                    self.apply(command);
                    Event::Proposed { now_ms, key, committed: true }
                }
            };
            effects.extend(executor.step(event));
            effects.extend(executor.step(Event::Planned { now_ms, steps: plan(&self.ledger) }));
        }
    }

    /// Repeats the steps while a preallocation runs.
    pub(super) async fn finish(&mut self) {
        for _ in 0..10_000 {
            self.execute().await;
            if plan(&self.ledger).is_empty() {
                return;
            }
            tasks::sleep(PREALLOCATION_POLL).await;
        }
        panic!("steps are left: {:?}", plan(&self.ledger));
    }

    async fn compare(&mut self) {
        let commands =
            compare_and_repair(&backend::Site::default(), &self.runner, &self.member, || self.ledger.clone())
                .await
                .unwrap();
        commands.into_iter().for_each(|command| drop(self.apply(command)));
    }

    /// The worst that the leader can do by itself: no node answers, so each attachment that is revoked gets cut.
    pub(super) async fn settle(&mut self) {
        for volume in self.ledger.volumes().clone().values() {
            for (node, held) in &volume.attachments {
                let (volume, node) = (volume.id.clone(), node.clone());
                self.apply(Command::Cut {
                    volume,
                    node,
                    generation: held.generation,
                    reason: CutReason::NoAnswer,
                });
            }
        }
        self.execute().await;
        self.compare().await;
    }

    pub(super) async fn rebuild(&mut self, kubernetes: &Kubernetes) {
        let (state, backend, name) =
            (self.ledger.clone(), self.runner.backend.clone(), ApplianceName::default());
        let inventory = backend.require_inspection().unwrap().inventory().await.unwrap();
        let VolumeParameters { volume_path, nvme_address, nvme_port, .. } = parameters();
        let facts = Facts {
            disks: &backend.volumes.list().await.unwrap(),
            exports: Some(&inventory.exports),
            objects: &Objects::parse(kubernetes.objects().as_bytes(), csi::DRIVER_NAME).unwrap(),
            reports: &NodeReports::new(),
            state: &state,
            nqn_prefix: &nqn_prefix(),
            defaults: &ClassDefaults {
                volume_path,
                nvme_address,
                nvme_port,
                allowed_nvme_addresses: Default::default(),
            },
            rebuild: true,
        };
        let planner = Planner {
            facts,
            appliance: &name,
            inventory: Some(&inventory),
            from: "a test",
            drop_deleted: true,
        };
        self.commit(Command::BeginRebuild { appliances: [name.clone()].into() });
        let planned = planner.volumes().into_iter().chain(planner.deleted(&backend).await.unwrap());
        planned.flat_map(|one| one.commands).for_each(|command| self.commit(command));
        self.commit(Command::EndRebuild { appliances: [name.clone()].into() });
        self.settle().await;
    }
}
