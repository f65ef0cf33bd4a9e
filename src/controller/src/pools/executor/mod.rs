//! The executor: runs the steps of [`state_machine::plan()`] on the appliance, on the leader only.
//!
//! [`Executor::step`] decides without IO or a clock; `shell` runs the effects. The outcome of a step is
//! proposed as a command. Each term starts with an empty executor and repeats unfinished steps: all
//! actions are idempotent.

mod made_exports;
mod outcomes;
mod replacement;
mod runner;
mod shell;
mod wishes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backend::BackendError;
use backoff::Backoff;
use state_machine::{Command, Generation, Problem, ReplacementResult, SnapshotContent, Step, Subject};

use crate::pools::problems::problem_of;
pub(crate) use made_exports::MadeExports;
use outcomes::{Next, next_after, record_problem};
pub(crate) use replacement::image_source;
pub(crate) use runner::StepRunner;
pub(crate) use shell::Shell;
pub(crate) use wishes::{Wishes, once_listed, requester_of};

/// The delay after failed attempts.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// The number of failures after which the delay is the longest one.
const FAILURES_TO_LONGEST: u32 = 6;

/// Identifies a step. Only the volumes of one replacement share a generation.
pub(crate) type Key = (Subject, Generation);

#[derive(Debug)]
pub(crate) enum Event {
    /// The attempt to write the term to the appliance has ended.
    TermBegun { now_ms: u64, result: Result<(), BackendError> },
    /// The steps that the state requires now. Sent after each change, and when a retry is due.
    Planned { now_ms: u64, steps: Vec<Step> },
    /// An action on the appliance has ended.
    Performed { key: Key, outcome: Outcome },
    /// The proposal of an outcome has ended. If it was not committed, the step is repeated later.
    Proposed { now_ms: u64, key: Key, committed: bool },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// The appliance has the snapshot.
    Taken(SnapshotContent),
    /// A replacement has come this far.
    Replaced(ReplacementResult),
    /// The slot of a new volume already contains this.
    SlotTaken(String),
    /// What the appliance has of an inherited operation's volume: its size in bytes, which is 0 if it is unknown, or nothing.
    Found(Option<u64>),
    /// The action failed, or its result is unknown.
    Failed(BackendError),
}

impl From<Result<(), BackendError>> for Outcome {
    fn from(result: Result<(), BackendError>) -> Self {
        result.map_or_else(Self::Failed, |()| Self::Done)
    }
}

impl Outcome {
    /// Whether the appliance could not be reached.
    fn is_unreached(&self) -> bool {
        matches!(self, Self::Failed(BackendError::Unavailable { .. }))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Write the term to the appliance, which then refuses the commands of earlier leaders.
    BeginTerm { term: u64 },
    /// Run the action on the appliance.
    Perform { term: u64, step: Step, action: Action },
    /// Propose the outcome, in this term only.
    Propose { term: u64, key: Key, command: Command },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// The step itself.
    Step,
    /// Remove what an abandoned creation may have left.
    UndoCreate {
        /// Why the creation was abandoned.
        because: Problem,
    },
}

/// The progress of a step.
#[derive(Debug)]
enum Work {
    Performing {
        step: Step,
        action: Action,
        failures: u32,
    },
    /// The outcome is being proposed. `failures` is set if the step has to be retried afterwards.
    Reporting {
        failures: Option<u32>,
    },
    /// `recorded`: the ledger has the problem. If the step is then planned without a problem, a caller has
    /// repeated the request, and the step is retried at once.
    Waiting {
        until_ms: u64,
        failures: u32,
        recorded: bool,
    },
}

/// Why the term is not written to the appliance. Until it is, every step fails with this problem.
#[derive(Debug)]
struct TermFailure {
    problem: Problem,
    failures: u32,
    /// `None` while another attempt is running.
    retry_at_ms: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct Executor {
    term: u64,
    /// The term is written to the appliance.
    begun: bool,
    term_failure: Option<TermFailure>,
    work: BTreeMap<Key, Work>,
}

impl Executor {
    /// The executor of one term, and its first effect.
    pub(crate) fn begin(term: u64) -> (Self, Effect) {
        (Self { term, begun: false, term_failure: None, work: BTreeMap::new() }, Effect::BeginTerm { term })
    }

    /// Handles one event and returns the effects to run.
    pub(crate) fn step(&mut self, event: Event) -> Vec<Effect> {
        match event {
            Event::TermBegun { now_ms, result } => self.term_begun(now_ms, result),
            Event::Planned { now_ms, steps } => self.planned(now_ms, steps),
            Event::Performed { key, outcome } => self.performed(key, outcome).into_iter().collect(),
            Event::Proposed { now_ms, key, committed } => {
                self.proposed(now_ms, key, committed);
                Vec::new()
            }
        }
    }

    /// Whether the appliance has refused this term, or could not be reached.
    pub(crate) fn has_term_failed(&self) -> bool {
        self.term_failure.is_some()
    }

    /// When to send `Planned` again although the state has not changed: when the next retry is due.
    ///
    /// A retry that could not start anyway must not count, or the caller would loop without delay. Before the
    /// term is written to the appliance, only that write can be retried. Later, a step cannot start while
    /// another step of its volume is running, and the end of that one triggers `Planned`.
    pub(crate) fn wake_at_ms(&self) -> Option<u64> {
        if !self.begun {
            return self.term_failure.as_ref().and_then(|failure| failure.retry_at_ms);
        }
        let waits = self.work.iter().filter_map(|((subject, _), work)| match work {
            Work::Waiting { until_ms, .. } if !self.is_busy(subject) => Some(*until_ms),
            Work::Waiting { .. } | Work::Performing { .. } | Work::Reporting { .. } => None,
        });
        waits.min()
    }

    fn term_begun(&mut self, now_ms: u64, result: Result<(), BackendError>) -> Vec<Effect> {
        match result {
            Ok(()) => (self.begun, self.term_failure) = (true, None),
            Err(error) => {
                let failures = match (&error, &self.term_failure) {
                    // Another replica leads in a later term, and Raft will soon report the lost leadership.
                    // If it does not, the fence on the appliance is too high, and quick retries cannot help.
                    (BackendError::StaleTerm { .. }, _) => FAILURES_TO_LONGEST,
                    (_, Some(failure)) => failure.failures,
                    (_, None) => 0,
                };
                let retry_at_ms = Some(now_ms + retry_ms(failures));
                self.term_failure =
                    Some(TermFailure { problem: problem_of(&error), failures: failures + 1, retry_at_ms });
            }
        }
        Vec::new()
    }

    fn planned(&mut self, now_ms: u64, steps: Vec<Step>) -> Vec<Effect> {
        let term = self.term;
        let planned: BTreeSet<Key> = steps.iter().map(key_of).collect();
        self.work.retain(|key, work| work.is_busy() || planned.contains(key));
        if !self.begun {
            return self.planned_without_term(now_ms, term, steps);
        }
        let mut effects = Vec::new();
        for step in steps {
            let key = key_of(&step);
            if self.is_busy(&step.subject()) {
                continue;
            }
            let failures = match self.work.get(&key) {
                None => 0,
                Some(Work::Waiting { failures, recorded: true, .. }) if step.problem().is_none() => *failures,
                Some(Work::Waiting { until_ms, failures, .. }) if now_ms >= *until_ms => *failures,
                Some(Work::Waiting { .. } | Work::Performing { .. } | Work::Reporting { .. }) => continue,
            };
            let action = Action::Step;
            let work = Work::Performing { step: step.clone(), action: action.clone(), failures };
            self.work.insert(key, work);
            effects.push(Effect::Perform { term, step, action });
        }
        effects
    }

    /// No step may run before the term is written to the appliance. The steps get the reason as their
    /// problem, so that callers see it.
    fn planned_without_term(&mut self, now_ms: u64, term: u64, steps: Vec<Step>) -> Vec<Effect> {
        let Some(failure) = &mut self.term_failure else { return Vec::new() };
        let mut effects = Vec::new();
        if failure.retry_at_ms.is_some_and(|retry_at_ms| now_ms >= retry_at_ms) {
            failure.retry_at_ms = None;
            effects.push(Effect::BeginTerm { term });
        }
        let problem = failure.problem.clone();
        for step in steps.iter().filter(|step| step.problem().is_none()) {
            if !self.is_busy(&step.subject()) {
                let key = key_of(step);
                self.work.insert(key.clone(), Work::Reporting { failures: Some(0) });
                effects.push(Effect::Propose { term, key, command: record_problem(step, problem.clone()) });
            }
        }
        effects
    }

    /// Whether a step of the subject is running: only one at a time is allowed.
    fn is_busy(&self, subject: &Subject) -> bool {
        let first = (subject.clone(), Generation(0));
        let last = (subject.clone(), Generation(u64::MAX));
        self.work.range(first..=last).any(|(_, work)| work.is_busy())
    }

    fn performed(&mut self, key: Key, outcome: Outcome) -> Option<Effect> {
        let term = self.term;
        let Some(Work::Performing { step, action, failures }) = self.work.remove(&key) else { return None };
        if let Outcome::Failed(error @ (BackendError::StaleTerm { .. } | BackendError::Foreign { .. })) =
            &outcome
        {
            let problem = problem_of(error);
            // A later leader has fenced off this term, or the pool is another one. Stop until the appliance accepts the term again.
            self.begun = false;
            self.term_failure = Some(TermFailure { problem, failures: 0, retry_at_ms: Some(0) });
            return None;
        }
        match next_after(&step, &action, outcome) {
            Next::Propose(command) => {
                self.work.insert(key.clone(), Work::Reporting { failures: None });
                Some(Effect::Propose { term, key, command })
            }
            Next::Undo(because) => {
                let action = Action::UndoCreate { because };
                let work = Work::Performing { step: step.clone(), action: action.clone(), failures };
                self.work.insert(key, work);
                Some(Effect::Perform { term, step, action })
            }
            Next::Retry(problem) => {
                let command = record_problem(&step, problem);
                self.work.insert(key.clone(), Work::Reporting { failures: Some(failures) });
                Some(Effect::Propose { term, key, command })
            }
        }
    }

    fn proposed(&mut self, now_ms: u64, key: Key, committed: bool) {
        let Some(Work::Reporting { failures }) = self.work.get(&key) else { return };
        match (committed, *failures) {
            (true, None) => {
                self.work.remove(&key);
            }
            // Also after an uncommitted success: without a quorum, the step would otherwise be repeated
            // without delay.
            (recorded, failures) => {
                let failures = failures.unwrap_or(0);
                let until_ms = now_ms + retry_ms(failures);
                self.work.insert(key, Work::Waiting { until_ms, failures: failures + 1, recorded });
            }
        }
    }
}

impl Work {
    fn is_busy(&self) -> bool {
        match self {
            Self::Performing { .. } | Self::Reporting { .. } => true,
            Self::Waiting { .. } => false,
        }
    }
}

pub(crate) fn key_of(step: &Step) -> Key {
    (step.subject(), step.generation())
}

fn retry_ms(failures: u32) -> u64 {
    millis(RETRY.after(failures))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod crash_tests;
#[cfg(test)]
mod tests;
