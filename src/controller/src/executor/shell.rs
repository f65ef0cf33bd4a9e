//! Async loop of the executor: receives events and runs effects.

use std::time::{Duration, Instant};

use backend::{Backend, BackendError};
use replica::Replica;
use state_machine::{Command, POOL_VERSION, Response, State, Step, Subject, plan};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::runner::StepRunner;
use super::{Action, Effect, Event, Executor, Outcome, key_of};
use crate::appliance::record_capabilities;
use crate::comparison::Term;
use crate::metrics::Metrics;
use crate::ownership::{Member, Standing};
use crate::platform::{Platform, timer};

/// Capacity of the event queue. Each volume has at most one running action, so senders rarely have to wait.
const EVENT_QUEUE_LENGTH: usize = 1024;

#[derive(Clone)]
pub(crate) struct Shell<P: Platform> {
    pub(crate) replica: Replica<P>,
    pub(crate) runner: StepRunner,
    pub(crate) metrics: Metrics,
    /// The backend while this replica leads. Other writers to the appliance must use it too, because it
    /// numbers the commands of the term.
    pub(crate) leader_backend: watch::Sender<Option<Backend>>,
    /// For the comparison, which needs a term that has begun.
    pub(crate) term: watch::Sender<Option<Term>>,
}

impl<P: Platform> Shell<P> {
    /// Runs until `shutdown`. Idle while another replica leads.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) {
        let (sender, mut events) = mpsc::channel(EVENT_QUEUE_LENGTH);
        let mut leadership = self.replica.watch_leadership();
        let mut applied = self.replica.watch_applied();
        let (mut executor, begun) = (Executor::default(), P::now());
        let mut epoch = self.replica.read_local(State::epoch);
        leadership.mark_changed();
        loop {
            self.replica
                .confirm_exports_itself(self.runner.backend.restricts_hosts() || executor.has_term_failed());
            let wake_at = executor.wake_at_ms().map(|at| begun + Duration::from_millis(at));
            let event = tokio::select! {
            biased;
                           () = shutdown.cancelled() => return,
                           changed = leadership.changed() => {
                               if changed.is_err() { return }
                               match *leadership.borrow_and_update() {
                                   Some(leadership) => self.lead(leadership.term),
                                   None => {
                                       self.leader_backend.send_replace(None);
                                       self.term.send_replace(None);
                                       Event::LostLeadership
                                   }
                               }
                           }
                           Some(event) = events.recv() => event,
                           changed = applied.changed(), if executor.is_leading() => {
                               if changed.is_err() { return }
                               let before = std::mem::replace(&mut epoch, self.replica.read_local(State::epoch));
                               match *leadership.borrow() {
                                   // The epoch is part of the fence, so the term has to be written to the appliance
                                   // again.
                                   Some(leadership) if epoch != before => self.lead(leadership.term),
                                   Some(_) | None => self.planned(begun),
                               }
                           }
                           () = timer::<P>(wake_at) => self.planned(begun),
                       };
            let mut needs_plan = !matches!(event, Event::Planned { .. });
            self.handle(&mut executor, event, begun, &sender);
            while let Ok(event) = events.try_recv() {
                self.handle(&mut executor, event, begun, &sender);
                needs_plan = true;
            }
            // The end of a step, or a new term, may allow the next step. One plan serves all events that were waiting.
            if needs_plan {
                self.handle(&mut executor, self.planned(begun), begun, &sender);
            }
        }
    }

    /// Starts a term with its own client of the appliance.
    fn lead(&mut self, term: u64) -> Event {
        self.runner = self.runner.for_another_term();
        self.leader_backend.send_replace(Some(self.runner.backend.clone()));
        self.term.send_replace(None);
        Event::Leading { term }
    }

    async fn begin_term(&self, term: u64) -> Result<(), BackendError> {
        record_capabilities(&self.replica, &self.runner.backend).await?;
        // After a restore or rebuild, the epoch puts this cluster's terms above those of the lost cluster.
        let member = Member::of(&self.replica, term)?;
        let ledger = self.replica.read_local(State::clone);
        if let Standing::Owner(pool) = member.establish(&self.runner.backend, &ledger).await?
            && ledger.pool_id().is_none()
            && ledger.cluster_version() >= POOL_VERSION
        {
            let recorded =
                self.replica.propose_as_leader(term, Command::RecordPool { pool, replaces: None }).await;
            let refused =
                |why: String| BackendError::Unavailable { reason: format!("cannot record its pool: {why}") };
            let recorded = recorded.map(Response::into_result).map_err(|error| refused(error.to_string()))?;
            recorded.map_err(|refusal| refused(refusal.to_string()))?;
        }
        self.runner.begin_term(member.term).await
    }

    /// Tells the comparison, unless another term has begun since this attempt did.
    fn report_term(&self, number: u64, result: &Result<(), BackendError>) {
        let present = self.leader_backend.borrow();
        if present.as_ref().is_some_and(|backend| backend.is_same_client(&self.runner.backend)) {
            self.term.send_replace(Some(Term {
                number,
                runner: self.runner.clone(),
                result: result.clone(),
            }));
        }
    }

    fn handle(&self, executor: &mut Executor, event: Event, begun: Instant, sender: &mpsc::Sender<Event>) {
        for effect in executor.step(event) {
            P::spawn(self.clone().perform(effect, begun, sender.clone()));
        }
    }

    fn planned(&self, begun: Instant) -> Event {
        Event::Planned { now_ms: millis(P::since(begun)), steps: self.replica.read_local(plan) }
    }

    async fn perform(self, effect: Effect, begun: Instant, sender: mpsc::Sender<Event>) {
        let event = match effect {
            Effect::BeginTerm { term } => {
                let result = self.begin_term(term).await;
                self.report_term(term, &result);
                self.metrics.appliance_reached(!matches!(result, Err(BackendError::Unavailable { .. })));
                match &result {
                    Ok(()) => tracing::info!(term, "leading; wrote the term to the appliance"),
                    Err(error) => {
                        tracing::warn!(term, %error, "leading, but cannot write the term to the appliance")
                    }
                }
                Event::TermBegun { now_ms: millis(P::since(begun)), term, result }
            }
            Effect::Perform { term, step, action } => {
                let outcome = self.runner.run(&step, &action).await;
                self.metrics.appliance_reached(!outcome.is_unreached());
                log_outcome(term, &step, &action, &outcome);
                Event::Performed { term, key: key_of(&step), outcome }
            }
            Effect::Propose { term, key, command } => {
                let proposed = self.replica.propose_as_leader(term, command).await;
                if let Err(error) = &proposed {
                    let ((volume, snapshot), generation) = (log_fields(&key.0), key.1.0);
                    tracing::info!(volume, snapshot, generation, term, %error, "cannot record the outcome of a step");
                }
                Event::Proposed { now_ms: millis(P::since(begun)), term, key, committed: proposed.is_ok() }
            }
        };
        // Fails only after the executor has stopped.
        let _ = sender.send(event).await;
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
    let subject = step.subject();
    let ((volume, snapshot), generation) = (log_fields(&subject), step.generation().0);
    let doing = match action {
        Action::Step => format!("{:?}", step.kind()),
        Action::UndoCreate { .. } => "UndoCreate".to_owned(),
    };
    match outcome {
        Outcome::Done | Outcome::Taken(_) => {
            tracing::info!(volume, snapshot, generation, term, doing, "appliance step completed")
        }
        Outcome::Failed(BackendError::Unfinished { progress }) => {
            tracing::info!(volume, generation, term, doing, progress, "appliance step in progress");
        }
        Outcome::SlotTaken(_) | Outcome::Failed(_) => {
            tracing::warn!(volume, snapshot, generation, term, doing, ?outcome, "appliance step failed");
        }
    }
}
