//! The async loop around the reaper: receives events and runs effects.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use replica::Replica;
use state_machine::Command;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{About, Answer, Effect, Event, Evidence, Reaper, Report, View};
use crate::platform::{Platform, timer};

/// Answers that can wait. There is one running proposal, and perhaps one from an earlier term.
const ANSWER_QUEUE_SIZE: usize = 16;

pub(crate) struct Shell<P: Platform, E> {
    pub(crate) replica: Replica<P>,
    pub(crate) evidence: Arc<E>,
    /// How long a side has to be stale before it is reaped.
    pub(crate) reap_after: Duration,
}

impl<P: Platform, E: Evidence> Shell<P, E> {
    /// Runs until `stop`. Does nothing while another replica is leader.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let (sender, mut answers) = mpsc::channel(ANSWER_QUEUE_SIZE);
        let mut leadership = self.replica.watch_leadership();
        let mut applied = self.replica.watch_applied();
        let mut reports = self.evidence.watch();
        let (mut reaper, started) = (Reaper::new(self.reap_after), P::now());
        leadership.mark_changed();
        loop {
            let wake_at = reaper.wake_at().map(|at| started + at);
            let event = tokio::select! {
            biased;
                           () = stop.cancelled() => return,
                           changed = leadership.changed() => {
                               if changed.is_err() { return }
                               match *leadership.borrow_and_update() {
                                   Some(leadership) => Event::BecameLeader { term: leadership.term },
                                   None => Event::LostLeadership,
                               }
                           }
                           Some(event) = answers.recv() => event,
                           changed = applied.changed() => {
                               if changed.is_err() { return }
                               Event::Changed
                           }
                           changed = reports.changed(), if reaper.needs_reports() => {
                               if changed.is_err() { return }
                               Event::ReportReceived
                           }
                           () = timer::<P>(wake_at) => Event::Timer,
                       };
            self.handle(&mut reaper, event, P::since(started), &sender);
        }
    }

    /// Handles an event, and the events that follow from its effects.
    fn handle(&self, reaper: &mut Reaper, event: Event, now: Duration, sender: &mpsc::Sender<Event>) {
        let mut queue = VecDeque::from([event]);
        while let Some(event) = queue.pop_front() {
            let evidence = self.evidence.as_ref();
            let effects = self.replica.read_local(|state| reaper.step(event, now, View { state, evidence }));
            for effect in effects {
                match effect {
                    Effect::RequestReports { nodes } => {
                        queue.push_back(Event::ReportsRequested {
                            number: self.evidence.request_reports(&nodes),
                        });
                    }
                    Effect::Propose { term, command } => {
                        P::spawn(propose(self.replica.clone(), term, command, sender.clone()));
                    }
                    Effect::Report(report) => log(&report),
                }
            }
        }
    }
}

async fn propose<P: Platform>(replica: Replica<P>, term: u64, command: Command, sender: mpsc::Sender<Event>) {
    let answer = match replica.propose_as_leader(term, command).await {
        Ok(response) => Answer::from(response),
        Err(error) => {
            tracing::info!(term, %error, "reaper proposal not committed");
            Answer::NotDecided
        }
    };
    // This fails only after the reaper has stopped, and then the answer is not needed.
    let _ = sender.send(Event::Proposed { term, answer }).await;
}

fn log(report: &Report) {
    let (term, what) = (report.term, report.what.as_str());
    match (&report.about, report.is_warning) {
        (About::Migration { volume, migration }, true) => {
            tracing::warn!(%volume, %migration, term, what, "overdue migration");
        }
        (About::Migration { volume, migration }, false) => {
            tracing::info!(%volume, %migration, term, what, "overdue migration");
        }
        (About::Node(node), true) => tracing::warn!(%node, term, what, "node that may be off"),
        (About::Node(node), false) => tracing::info!(%node, term, what, "node that may be off"),
    }
}
