//! Async loop of the executors: receives events and runs effects. Each appliance has an executor and a term of its own, and all
//! get their steps from one plan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backend::BackendError;
use replica::Replica;
use state_machine::{ApplianceName, Command, POOL_VERSION, Response, State, Step, Subject, plan};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::runner::StepRunner;
use super::{Action, Effect, Event, Executor, Outcome, key_of};
use crate::appliance::record_capabilities;
use crate::appliances::Appliance;
use crate::comparison::Term;
use crate::ownership::{Member, Standing};
use crate::platform::{Platform, timer};

/// Capacity of the event queue. Each volume has at most one running action, so senders rarely have to wait.
const EVENT_QUEUE_LENGTH: usize = 1024;

type LaneEvent = (ApplianceName, Event);

pub(crate) struct Shell<P: Platform> {
    replica: Replica<P>,
    lanes: BTreeMap<ApplianceName, Lane<P>>,
    events: (mpsc::Sender<LaneEvent>, mpsc::Receiver<LaneEvent>),
    begun: Instant,
}

/// The work on one appliance.
struct Lane<P: Platform> {
    executor: Executor,
    performer: Performer<P>,
}

/// Runs the effects of one executor.
#[derive(Clone)]
struct Performer<P: Platform> {
    replica: Replica<P>,
    appliance: Arc<Appliance>,
    runner: StepRunner,
    /// For the comparison, which needs a term that has begun.
    term: watch::Sender<Option<Term>>,
    events: mpsc::Sender<LaneEvent>,
    begun: Instant,
}

impl<P: Platform> Shell<P> {
    pub(crate) fn new(replica: Replica<P>) -> Self {
        Self { replica, lanes: BTreeMap::new(), events: mpsc::channel(EVENT_QUEUE_LENGTH), begun: P::now() }
    }

    /// Returns the attempts to begin a term on the appliance.
    pub(crate) fn add(&mut self, appliance: &Arc<Appliance>) -> watch::Receiver<Option<Term>> {
        let (term, terms) = watch::channel(None);
        let performer = Performer {
            replica: self.replica.clone(),
            appliance: appliance.clone(),
            runner: appliance.reader.clone(),
            term,
            events: self.events.0.clone(),
            begun: self.begun,
        };
        self.lanes.insert(appliance.name.clone(), Lane { executor: Executor::default(), performer });
        terms
    }

    /// Runs until `shutdown`. Idle while another replica leads.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let mut leadership = self.replica.watch_leadership();
        let mut applied = self.replica.watch_applied();
        let (mut term, mut epoch) = (None, self.replica.read_local(State::epoch));
        leadership.mark_changed();
        loop {
            let confirming = self.lanes.iter().filter(|(_, lane)| lane.confirms_exports_itself());
            self.replica.confirm_exports_itself(confirming.map(|(name, _)| name.clone()).collect());
            let wake_at = self.lanes.values().filter_map(|lane| lane.executor.wake_at_ms()).min();
            tokio::select! {
                biased;
                () = shutdown.cancelled() => return,
                changed = leadership.changed() => {
                    if changed.is_err() { return }
                    term = leadership.borrow_and_update().map(|leadership| leadership.term);
                    self.lanes.values_mut().for_each(|lane| lane.lead(term));
                }
                Some((name, event)) = self.events.1.recv() => self.handle(&name, event),
                changed = applied.changed(), if term.is_some() => {
                    if changed.is_err() { return }
                    // The epoch is part of the fence, so the term has to be written to the appliances again.
                    if std::mem::replace(&mut epoch, self.replica.read_local(State::epoch)) != epoch {
                        self.lanes.values_mut().for_each(|lane| lane.lead(term));
                    }
                }
                () = timer::<P>(wake_at.map(|at| self.begun + Duration::from_millis(at))) => {}
            }
            while let Ok((name, event)) = self.events.1.try_recv() {
                self.handle(&name, event);
            }
            // The end of a step, or a new term, may allow the next step. One plan serves all events that were waiting.
            self.hand_out_steps();
        }
    }

    fn handle(&mut self, appliance: &ApplianceName, event: Event) {
        if let Some(lane) = self.lanes.get_mut(appliance) {
            lane.handle(event);
        }
    }

    /// The steps on an appliance that is not in the settings wait for a leader that has it.
    fn hand_out_steps(&mut self) {
        let mut steps = BTreeMap::<ApplianceName, Vec<Step>>::new();
        for step in self.replica.read_local(plan) {
            steps.entry(step.appliance().clone()).or_default().push(step);
        }
        let now_ms = millis(P::since(self.begun));
        for (name, lane) in &mut self.lanes {
            lane.handle(Event::Planned { now_ms, steps: steps.remove(name).unwrap_or_default() });
        }
    }
}

impl<P: Platform> Lane<P> {
    fn confirms_exports_itself(&self) -> bool {
        self.performer.runner.backend.restricts_hosts() || self.executor.has_term_failed()
    }

    /// Starts a term with its own client of the appliance, or ends the leadership.
    fn lead(&mut self, term: Option<u64>) {
        let performer = &mut self.performer;
        if term.is_some() {
            performer.runner = performer.runner.for_another_term();
        }
        performer.appliance.leader_backend.send_replace(term.map(|_| performer.runner.backend.clone()));
        performer.term.send_replace(None);
        self.handle(term.map_or(Event::LostLeadership, |term| Event::Leading { term }));
    }

    fn handle(&mut self, event: Event) {
        for effect in self.executor.step(event) {
            P::spawn(self.performer.clone().perform(effect));
        }
    }
}

impl<P: Platform> Performer<P> {
    async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        let appliance = self.appliance.name.clone();
        record_capabilities(&self.replica, &self.appliance, &self.runner.backend).await?;
        // After a restore or rebuild, the epoch puts this cluster's terms above those of the lost cluster.
        let member = Member::of(&self.replica, &appliance, term)?;
        let ledger = self.replica.read_local(State::clone);
        if let Standing::Owner(pool) = member.establish(&self.runner.backend, &ledger).await?
            && ledger.appliance(&appliance).pool.is_none()
            && ledger.cluster_version() >= POOL_VERSION
        {
            let command = Command::RecordPool { pool, replaces: None, appliance };
            let recorded = self.replica.propose_as_leader(term, command).await;
            let refused =
                |why: String| BackendError::Unavailable { reason: format!("cannot record its pool: {why}") };
            let recorded = recorded.map(Response::into_result).map_err(|error| refused(error.to_string()))?;
            recorded.map_err(|refusal| refused(refusal.to_string()))?;
        }
        self.runner.begin_term(member.term).await
    }

    /// Tells the comparison, unless another term has begun since this attempt did.
    fn report_term(&self, number: u64, result: &Result<(), BackendError>) {
        let present = self.appliance.leader_backend.borrow();
        if present.as_ref().is_some_and(|backend| backend.is_same_client(&self.runner.backend)) {
            self.term.send_replace(Some(Term {
                number,
                runner: self.runner.clone(),
                result: result.clone(),
            }));
        }
    }

    async fn perform(self, effect: Effect) {
        let Appliance { name, metrics, .. } = &*self.appliance;
        let event = match effect {
            Effect::BeginTerm { term } => {
                let result = self.begin_term(term).await;
                self.report_term(term, &result);
                metrics.reached(!matches!(result, Err(BackendError::Unavailable { .. })));
                match &result {
                    Ok(()) => {
                        tracing::info!(term, appliance = %name, "leading; wrote the term to the appliance")
                    }
                    Err(error) => {
                        tracing::warn!(term, appliance = %name, %error, "leading, but cannot write the term to the appliance")
                    }
                }
                let result = result.map_err(|error| self.appliance.named(error));
                Event::TermBegun { now_ms: millis(P::since(self.begun)), term, result }
            }
            Effect::Perform { term, step, action } => {
                let outcome = match self.runner.run(&step, &action).await {
                    Outcome::Failed(error) => Outcome::Failed(self.appliance.named(error)),
                    outcome @ (Outcome::Done
                    | Outcome::Taken(_)
                    | Outcome::SlotTaken(_)
                    | Outcome::Found(_)) => outcome,
                };
                metrics.reached(!outcome.is_unreached());
                log_outcome(term, &step, &action, &outcome);
                Event::Performed { term, key: key_of(&step), outcome }
            }
            Effect::Propose { term, key, command } => {
                if let Command::ExportConfirmed { generation, .. } = command {
                    self.appliance.made_exports.announce(generation);
                }
                let proposed = self.replica.propose_as_leader(term, command).await;
                if let Err(error) = &proposed {
                    let ((volume, snapshot), generation) = (log_fields(&key.0), key.1.0);
                    tracing::info!(volume, snapshot, generation, term, %error, "cannot record the outcome of a step");
                }
                Event::Proposed {
                    now_ms: millis(P::since(self.begun)),
                    term,
                    key,
                    committed: proposed.is_ok(),
                }
            }
        };
        // Fails only after the executor has stopped.
        let _ = self.events.send((name.clone(), event)).await;
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The fields `volume` and `snapshot`.
fn log_fields(subject: &Subject) -> (Option<&str>, Option<&str>) {
    match subject {
        Subject::Volume(id) => (Some(id.as_str()), None),
        Subject::Snapshot(id) => (None, Some(id.as_str())),
    }
}

fn log_outcome(term: u64, step: &Step, action: &Action, outcome: &Outcome) {
    let (subject, appliance) = (step.subject(), step.appliance().as_str());
    let ((volume, snapshot), generation) = (log_fields(&subject), step.generation().0);
    let doing = match action {
        Action::Step => format!("{:?}", step.kind()),
        Action::UndoCreate { .. } => "UndoCreate".to_owned(),
    };
    match outcome {
        Outcome::Done | Outcome::Taken(_) => {
            tracing::info!(volume, snapshot, generation, term, appliance, doing, "appliance step completed")
        }
        Outcome::Found(bytes) => {
            let exists = bytes.is_some();
            tracing::info!(
                volume,
                snapshot,
                generation,
                appliance,
                doing,
                exists,
                "adopted what the appliance has"
            );
        }
        Outcome::Failed(BackendError::Unfinished { progress }) => {
            tracing::info!(
                volume,
                generation,
                term,
                appliance,
                doing,
                progress,
                "appliance step in progress"
            );
        }
        Outcome::SlotTaken(_) | Outcome::Failed(_) => {
            tracing::warn!(
                volume,
                snapshot,
                generation,
                term,
                appliance,
                doing,
                ?outcome,
                "appliance step failed"
            );
        }
    }
}
