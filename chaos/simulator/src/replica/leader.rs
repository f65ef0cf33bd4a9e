//! The leader's async loops around the cores of the executor, the sessions and the reaper.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use backend::BackendError;
use controller::cores::executor::{Effect, Event, Executor, StepRunner, key_of};
use controller::cores::reaper::{self, Answer, Evidence, KubeVirt, NodeStatus, Reaper, View};
use controller::cores::sessions::{Event as SessionEvent, Observation};
use openraft::AsyncRuntime;
use openraft::async_runtime::{WatchReceiver, WatchSender};
use replica::MonotonicClock;
use state_machine::{Migration, NodeId, State, VolumeId, plan};
use tokio::sync::{mpsc, oneshot};

use super::{NodeSessions, Replica};
use crate::REAP_AFTER_SECONDS;
use crate::faults::CrashPoint;
use crate::platform::SimClock;
use crate::runtime::{SimInstant, SimRuntime, exit_process, sleep_ms, spawn};
use crate::world::{World, nqn_prefix};

/// Interval of the check whether a quorum follows, in ms.
const QUORUM_CHECK_MS: u64 = 500;
/// After this number of checks without a quorum, the node sessions end.
const CHECKS_WITHOUT_QUORUM: u32 = 4;

enum Input {
    Executor(Event),
    Reaper(reaper::Event),
}

struct Leader {
    replica: Arc<Replica>,
    runner: StepRunner,
    executor: Executor,
    reaper: Reaper,
    evidence: SimEvidence,
    inputs: mpsc::UnboundedSender<Input>,
    checks_without_quorum: u32,
    /// The comparison with a Linux server runs until this is dropped.
    comparison: Option<oneshot::Sender<()>>,
}

/// Runs as long as the process.
pub(crate) async fn run(replica: Arc<Replica>) {
    let (sender, mut inputs) = mpsc::unbounded_channel();
    let backend = replica.world.backend(replica.host);
    let evidence = SimEvidence { sessions: replica.sessions.clone(), world: replica.world.clone() };
    let mut leader = Leader {
        runner: StepRunner { backend, nqn_prefix: nqn_prefix() },
        executor: Executor::default(),
        reaper: Reaper::new(Duration::from_secs(REAP_AFTER_SECONDS.into())),
        evidence,
        inputs: sender,
        checks_without_quorum: 0,
        comparison: None,
        replica,
    };
    let mut leadership = leader.replica.core.watch_leadership();
    let mut applied = leader.replica.core.watch_applied();
    let mut report_count = leader.replica.report_count.subscribe();
    let mut term = None;
    let mut quorum_check = SimInstant::now();
    loop {
        let wake = leader.wake_at(term.is_some().then_some(quorum_check));
        let wait = async {
            match wake {
                Some(at) => SimRuntime::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = leadership.changed() => {
                if changed.is_err() { return }
                term = leadership.borrow_and_update().map(|leader| leader.term);
                leader.leadership_changed(term);
            }
            Some(input) = inputs.recv() => leader.handle(input, term),
            changed = applied.changed() => {
                if changed.is_err() { return }
                if term.is_some() { leader.ledger_changed(); }
            }
            changed = report_count.changed() => {
                if changed.is_err() { return }
                leader.step_reaper(reaper::Event::ReportReceived);
            }
            () = wait => {
                leader.timer();
                if quorum_check <= SimInstant::now() {
                    quorum_check = SimInstant::now() + Duration::from_millis(QUORUM_CHECK_MS);
                    leader.check_quorum(term);
                }
            }
        }
    }
}

fn millis() -> u64 {
    u64::try_from(SimClock.elapsed().as_millis()).unwrap_or(u64::MAX)
}

impl Leader {
    fn wake_at(&self, quorum_check: Option<SimInstant>) -> Option<SimInstant> {
        let executor = self.executor.wake_at_ms().map(Duration::from_millis);
        let now = (SimInstant::now(), SimClock.elapsed());
        let instant = |at: Duration| now.0 + at.saturating_sub(now.1);
        [executor, self.reaper.wake_at()].into_iter().flatten().map(instant).chain(quorum_check).min()
    }

    fn leadership_changed(&mut self, term: Option<u64>) {
        self.comparison = None;
        match term {
            Some(term) => {
                self.replica.world.record_leader(self.replica.host, term);
                self.runner = self.runner.for_another_term();
                self.step_executor(Event::Leading { term });
                self.checks_without_quorum = 0;
                self.replica.step_sessions(SessionEvent::BecameLeader { term });
                self.step_reaper(reaper::Event::BecameLeader { term });
            }
            None => {
                self.step_executor(Event::LostLeadership);
                self.replica.step_sessions(SessionEvent::LostLeadership);
                self.step_reaper(reaper::Event::LostLeadership);
            }
        }
    }

    fn ledger_changed(&mut self) {
        let planned = self.planned();
        self.step_executor(planned);
        if self.replica.sessions.leader_since().is_some() {
            self.replica.step_sessions(SessionEvent::LedgerChanged);
        }
        self.step_reaper(reaper::Event::Changed);
    }

    fn timer(&mut self) {
        if self.executor.wake_at_ms().is_some_and(|at| at <= millis()) {
            let planned = self.planned();
            self.step_executor(planned);
        }
        if self.reaper.wake_at().is_some_and(|at| at <= SimClock.elapsed()) {
            self.step_reaper(reaper::Event::Timer);
        }
    }

    fn check_quorum(&mut self, term: Option<u64>) {
        let has_quorum = self.replica.core.status().quorum_ok;
        self.checks_without_quorum = if has_quorum { 0 } else { self.checks_without_quorum + 1 };
        let has_sessions = self.replica.sessions.leader_since().is_some();
        match term {
            Some(_) if has_sessions && self.checks_without_quorum >= CHECKS_WITHOUT_QUORUM => {
                self.replica.step_sessions(SessionEvent::LostLeadership);
            }
            Some(term) if !has_sessions && self.checks_without_quorum == 0 => {
                self.replica.step_sessions(SessionEvent::BecameLeader { term });
            }
            Some(_) => self.replica.step_sessions(SessionEvent::Tick),
            None => {}
        }
    }

    fn start_comparison(&mut self, term: u64, begun: Result<(), BackendError>) {
        let (guard, dropped) = oneshot::channel();
        self.comparison = Some(guard);
        let comparison = self.replica.clone().compare(self.runner.clone(), term, begun);
        spawn(async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = comparison => {}
            }
        });
    }

    fn handle(&mut self, input: Input, leads_in: Option<u64>) {
        if let Input::Executor(Event::TermBegun { term, result, .. }) = &input
            && leads_in == Some(*term)
            && self.replica.world.appliance.is_linux()
        {
            self.start_comparison(*term, result.clone());
        }
        match input {
            Input::Executor(event) => self.step_executor(event),
            Input::Reaper(event) => self.step_reaper(event),
        }
    }

    fn planned(&self) -> Event {
        Event::Planned { now_ms: millis(), steps: self.replica.read_local(plan) }
    }

    fn step_executor(&mut self, event: Event) {
        let mut queue = VecDeque::from([event]);
        while let Some(event) = queue.pop_front() {
            let is_outcome = !matches!(event, Event::Planned { .. });
            for effect in self.executor.step(event) {
                spawn(perform(self.replica.clone(), self.runner.clone(), effect, self.inputs.clone()));
            }
            if is_outcome {
                queue.push_back(self.planned());
            }
        }
    }

    fn step_reaper(&mut self, event: reaper::Event) {
        let mut queue = VecDeque::from([event]);
        while let Some(event) = queue.pop_front() {
            let (replica, evidence) = (self.replica.clone(), &self.evidence);
            let now = SimClock.elapsed();
            let effects = replica.read_local(|state| self.reaper.step(event, now, View { state, evidence }));
            for effect in effects {
                match effect {
                    reaper::Effect::RequestReports { nodes } => {
                        queue.push_back(reaper::Event::ReportsRequested {
                            number: replica.request_reports(&nodes),
                        });
                    }
                    reaper::Effect::Propose { term, command } => {
                        let (replica, inputs) = (replica.clone(), self.inputs.clone());
                        replica.world.log_event(|| format!("replica {} proposes {command:?}", replica.id));
                        spawn(async move {
                            let answer = replica.propose_as_leader(term, command).await;
                            let answer = answer.map_or(Answer::NotDecided, Answer::from);
                            let _ = inputs.send(Input::Reaper(reaper::Event::Proposed { term, answer }));
                        });
                    }
                    reaper::Effect::Report(report) => {
                        replica.world.log_event(|| format!("reaper of {}: {}", replica.id, report.what));
                    }
                }
            }
        }
    }
}

async fn perform(
    replica: Arc<Replica>,
    runner: StepRunner,
    effect: Effect,
    inputs: mpsc::UnboundedSender<Input>,
) {
    let event = match effect {
        Effect::BeginTerm { term } => {
            let result = if replica.world.appliance.is_linux() {
                replica.begin_owned_term(&runner, term).await
            } else {
                runner.begin_term(term).await
            };
            Event::TermBegun { now_ms: millis(), term, result }
        }
        Effect::Perform { term, step, action } => {
            if replica.world.reaches(replica.host, CrashPoint::BeforeStep) {
                exit_process().await;
            }
            let outcome = runner.run(&step, &action).await;
            if replica.world.reaches(replica.host, CrashPoint::AfterStep) {
                exit_process().await;
            }
            replica.world.log_event(|| {
                format!("replica {} did {:?} of {}: {outcome:?}", replica.id, step.kind(), step.subject())
            });
            Event::Performed { term, key: key_of(&step), outcome }
        }
        Effect::Propose { term, key, command } => {
            let proposed = replica.propose_as_leader(term, command).await;
            // The executor retries until the state shows the result. Without a pause, simulated time would
            // stand still.
            sleep_ms(1).await;
            Event::Proposed { now_ms: millis(), term, key, committed: proposed.is_some() }
        }
    };
    // Separates the event in time from the one that caused it.
    sleep_ms(0).await;
    let _ = inputs.send(Input::Executor(event));
}

/// The reaper's view of the nodes.
struct SimEvidence {
    sessions: NodeSessions,
    world: Arc<World>,
}

impl Evidence for SimEvidence {
    fn connection(&self, state: &State, volume: &VolumeId, node: &NodeId) -> Observation {
        self.sessions.connection(volume, node, state)
    }

    fn silent_for(&self, node: &NodeId) -> Option<Duration> {
        self.sessions.silent_for(node)
    }

    fn listening(&self) -> Option<Duration> {
        Some(SimClock.elapsed().saturating_sub(self.sessions.leader_since()?))
    }

    fn kubevirt(&self, _: &VolumeId, _: &Migration) -> KubeVirt {
        KubeVirt::Unknown { why: "the simulator has no evidence from KubeVirt".to_owned() }
    }

    fn standing(&self, node: &NodeId) -> NodeStatus {
        self.world.node_status(node)
    }

    fn request_reports(&self, _: &BTreeSet<NodeId>) -> u64 {
        // `step_reaper` requests them.
        0
    }

    fn watch(&self) -> tokio::sync::watch::Receiver<u64> {
        tokio::sync::watch::channel(0).1
    }
}
