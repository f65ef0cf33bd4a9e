//! The leader crashes at every point of a create, expand and delete: before and after each effect. The next
//! leader has to complete the operation, and a late effect of the crashed one must change nothing.

use backend::{Disk, MemoryAppliance, Volumes};
use state_machine::{
    AppliancePath, ByteSize, Entry, HostAddress, LedgerTime, Nqn, Response, State, StepKind, VolumeId,
    VolumeName, VolumeParameters, VolumeStep, plan,
};

use super::*;

const GIB: u64 = 1 << 30;

/// The ledger, the appliance and the present leader.
struct World {
    ledger: State,
    appliance: MemoryAppliance,
    term: u64,
    executor: Executor,
    runner: StepRunner,
    /// Points at which the leader could have crashed so far. It does at `crash_at`.
    points: usize,
    crash_at: usize,
    /// The effect that was running when the leader crashed.
    late: Option<(StepRunner, Effect)>,
}

fn runner(appliance: &MemoryAppliance) -> StepRunner {
    StepRunner {
        backend: appliance.connect().into(),
        nqn_prefix: Nqn::parse("nqn.2000-02.com.mikrotik").unwrap(),
    }
}

fn id() -> VolumeId {
    VolumeId::parse("pvc-00000000-0000-4000-8000-000000000001").unwrap()
}

fn parameters() -> VolumeParameters {
    VolumeParameters::with_defaults(
        AppliancePath::parse("/pool/csi").unwrap(),
        HostAddress::parse("127.0.0.1").unwrap(),
        4420,
    )
}

fn create() -> Command {
    Command::CreateVolume {
        id: id(),
        name: VolumeName::parse(id().as_str()).unwrap(),
        required: ByteSize::exactly(GIB).unwrap(),
        limit_bytes: None,
        parameters: parameters(),
        source: None,
        appliance: Default::default(),
        tenant: None,
    }
}

fn expand() -> Command {
    Command::ExpandVolume { volume: id(), required: ByteSize::exactly(2 * GIB).unwrap(), limit_bytes: None }
}

fn delete() -> Command {
    Command::DeleteVolume { volume: id(), claim: None }
}

impl World {
    fn new(pool_bytes: u64, crash_at: usize) -> Self {
        let appliance = MemoryAppliance::new(pool_bytes);
        let runner = runner(&appliance);
        let (ledger, executor) = (State::default(), Executor::begin(1).0);
        Self { ledger, appliance, term: 1, executor, runner, points: 0, crash_at, late: None }
    }

    fn commit(&mut self, command: Command) -> Response {
        let response = self.ledger.apply(Entry { at: LedgerTime(0), command });
        assert_eq!(self.ledger.violations(), Vec::<String>::new());
        response
    }

    /// A point at which the leader may crash; returns whether it did.
    fn crashes(&mut self, running: &Effect) -> bool {
        self.points += 1;
        if self.points != self.crash_at {
            return false;
        }
        self.late = Some((self.runner.clone(), running.clone()));
        self.runner = runner(&self.appliance);
        self.term += 1;
        true
    }

    fn begin_term(&mut self) -> Vec<Effect> {
        let (executor, first) = Executor::begin(self.term);
        self.executor = executor;
        vec![first]
    }

    /// Runs the executor until nothing is left to do.
    async fn settle(&mut self) {
        let mut effects = self.begin_term();
        for _ in 0..100 {
            let Some(effect) = effects.pop() else { return };
            if self.crashes(&effect) {
                effects = self.begin_term();
                continue;
            }
            let event = self.perform(&self.runner.clone(), effect.clone()).await;
            if self.crashes(&effect) {
                effects = self.begin_term();
                continue;
            }
            effects.extend(self.executor.step(event));
            // A time far ahead ends all delays: they are not tested here.
            effects.extend(
                self.executor.step(Event::Planned { now_ms: u64::MAX / 2, steps: plan(&self.ledger) }),
            );
        }
        panic!("the executor does not finish");
    }

    async fn perform(&mut self, runner: &StepRunner, effect: Effect) -> Event {
        match effect {
            Effect::BeginTerm { term } => {
                Event::TermBegun { now_ms: 0, result: runner.begin_term(term).await }
            }
            Effect::Perform { step, action, .. } => Event::Performed {
                key: key_of(&step),
                outcome: runner.run(&step, &action, &Wishes::default()).await,
            },
            Effect::Propose { term, key, command } => {
                // Raft commits only in the present term.
                let committed = term == self.term;
                if committed {
                    self.commit(command);
                }
                Event::Proposed { now_ms: 0, key, committed }
            }
        }
    }

    async fn disks(&self) -> Vec<Disk> {
        self.appliance.connect().list().await.unwrap()
    }

    /// The ledger and the appliance have the same volumes, and no step is left.
    async fn expect_agreement(&self) {
        assert_eq!(plan(&self.ledger), []);
        let recorded: Vec<_> =
            self.ledger.volumes().values().map(|v| (v.id.clone(), v.size.bytes(), true)).collect();
        let disks = self.disks().await;
        let existing: Vec<_> =
            disks.iter().map(|disk| (disk.volume.clone(), disk.size_bytes, disk.exported)).collect();
        assert_eq!(recorded, existing, "the leader crashed at point {}", self.crash_at);
        for volume in self.ledger.volumes().values() {
            assert_eq!(volume.problem, None);
        }
    }
}

/// Runs the commands once for each point at which the leader can crash, and returns the number of points.
async fn crash_at_every_point(commands: &[Command], pool_bytes: u64) -> usize {
    let mut crash_at = 1;
    loop {
        let mut world = World::new(pool_bytes, crash_at);
        for command in commands {
            world.commit(command.clone());
            world.settle().await;
        }
        world.expect_agreement().await;
        let Some((crashed, effect)) = world.late.take() else { return crash_at - 1 };
        let before = (world.disks().await, world.ledger.clone());
        world.perform(&crashed, effect).await;
        assert_eq!(
            (world.disks().await, world.ledger.clone()),
            before,
            "a late effect of the crashed leader changed something"
        );
        crash_at += 1;
    }
}

#[tokio::test]
async fn an_operation_completes_wherever_the_leader_crashes() {
    // Each effect has two points. The least number of effects is the term, the steps and their outcomes.
    assert!(crash_at_every_point(&[create()], 10 * GIB).await >= 10);
    assert!(crash_at_every_point(&[create(), expand()], 10 * GIB).await >= 14);
    assert!(crash_at_every_point(&[create(), delete()], 10 * GIB).await >= 14);
    assert!(crash_at_every_point(&[create(), expand(), delete(), create()], 10 * GIB).await >= 28);
}

#[tokio::test]
async fn a_crash_while_the_appliance_is_full_leaves_nothing_behind() {
    assert!(crash_at_every_point(&[create()], GIB / 2).await >= 12);
    assert!(crash_at_every_point(&[create(), expand()], GIB).await >= 14);
}

#[tokio::test]
async fn a_backing_file_of_an_earlier_attempt_does_not_prevent_the_creation() {
    let mut world = World::new(10 * GIB, 0);
    let Response::Pending { generation } = world.commit(create()) else { panic!("creation not started") };
    world.commit(Command::SlotWasFree { volume: id(), generation });
    world.appliance.plant_file(&format!("/pool/csi/{}.img", id()));
    world.settle().await;
    world.expect_agreement().await;
    assert_eq!(world.ledger.volumes().len(), 1);
}

#[tokio::test]
async fn a_missing_disk_is_reported_and_not_recreated() {
    let mut world = World::new(10 * GIB, 0);
    world.commit(create());
    world.settle().await;
    world.perform(&world.runner.clone(), Effect::BeginTerm { term: 1 }).await;
    let (runner, volume) = (world.runner.clone(), world.ledger.volumes()[&id()].clone());
    runner.backend.volumes.remove(&id(), &volume.parameters.volume_path).await.unwrap();
    let confirm = VolumeStep {
        label: None,
        tenant: None,
        volume: id(),
        has_legacy_name: false,
        generation: volume.generation,
        parameters: volume.parameters,
        size: volume.size,
        problem: None,
        kind: StepKind::ConfirmExport {
            node: state_machine::NodeId::parse("a").unwrap(),
            hosts: std::collections::BTreeSet::new(),
        },
        appliance: Default::default(),
    };
    let outcome = runner.run(&confirm.into(), &Action::Step, &Wishes::default()).await;
    assert!(matches!(outcome, Outcome::Failed(BackendError::Conflict { .. })), "{outcome:?}");
    assert_eq!(world.disks().await, []);
}
