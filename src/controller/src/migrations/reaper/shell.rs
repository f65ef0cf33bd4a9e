//! The async loop around the reaper: receives events and runs effects.

use std::collections::VecDeque;
use std::time::Duration;

use replica::Replica;
use state_machine::Command;
use tokio::sync::mpsc;

use super::{About, Answer, Effect, Event, Evidence, Reaper, Report, View};
use crate::leading::{Duty, Supervisor};

pub(crate) struct Shell<E> {
    pub(crate) replica: Replica,
    pub(crate) evidence: E,
    /// How long a side has to be stale before it is reaped.
    pub(crate) reap_after: Duration,
    pub(crate) supervisor: Supervisor,
}

#[tonic::async_trait]
impl<E: Evidence + Send + Sync + 'static> Duty<u64> for Shell<E> {
    async fn run(&self, term: u64) {
        // There is one proposal at a time.
        let (sender, mut answers) = mpsc::channel(1);
        let (mut applied, mut reports) = (self.replica.watch_applied(), self.evidence.watch());
        let (mut reaper, started) = (Reaper::new(term, self.reap_after, Duration::ZERO), tasks::now());
        loop {
            let event = tokio::select! {
                biased;
                Some(event) = answers.recv() => event,
                Ok(()) = applied.changed() => Event::Changed,
                Ok(()) = reports.changed(), if reaper.needs_reports() => Event::ReportReceived,
                () = tasks::sleep_until(started + reaper.wake_at()) => Event::Timer,
            };
            self.handle(&mut reaper, event, tasks::since(started), &sender);
        }
    }
}

impl<E: Evidence> Shell<E> {
    /// Handles an event, and the events that follow from its effects.
    fn handle(&self, reaper: &mut Reaper, event: Event, now: Duration, sender: &mpsc::Sender<Event>) {
        let mut queue = VecDeque::from([event]);
        while let Some(event) = queue.pop_front() {
            let evidence = &self.evidence;
            let effects = self.replica.read_local(|state| reaper.step(event, now, View { state, evidence }));
            for effect in effects {
                match effect {
                    Effect::RequestReports { nodes } => {
                        queue.push_back(Event::ReportsRequested {
                            number: self.evidence.request_reports(&nodes),
                        });
                    }
                    Effect::Propose { term, command } => {
                        let proposal = propose(self.replica.clone(), term, command, sender.clone());
                        self.supervisor.spawn("proposal of the reaper", proposal);
                    }
                    Effect::Report(report) => log(&report),
                }
            }
        }
    }
}

async fn propose(replica: Replica, term: u64, command: Command, sender: mpsc::Sender<Event>) {
    let answer = match replica.propose_as_leader(term, command).await {
        Ok(response) => Answer::from(response),
        Err(error) => {
            tracing::info!(term, %error, "reaper proposal not committed");
            Answer::NotDecided
        }
    };
    // Fails once the term is over.
    let _ = sender.send(Event::Proposed { answer }).await;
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
