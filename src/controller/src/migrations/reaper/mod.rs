//! The reaper: ends overdue migrations by revoking their stale side, and releases the attachments of nodes
//! that are off.
//!
//! It runs on the leader only. [`Reaper::step`] decides, without IO or a clock, and `shell` runs the effects.
//! For an overdue migration it requests new reports from both nodes, and [`decide()`] judges these reports
//! and the state in KubeVirt. The node sessions then disconnect the stale side, and only the ledger frees its
//! slot. The reaper keeps no state that a new leader would need: that one reads the ledger and requests
//! reports itself.
//!
//! Rules beside the table in `decide`:
//! - A report counts only if it answers a request from after the deadline.
//! - A side whose connection is unknown is reaped only after its node has been silent for the session
//!   timeout, while this leader could receive reports.
//! - A side that is only idle, or that the VM has left, is reaped after a delay: it may be about to be
//!   unpublished, and then the migration has succeeded.
//! - If the process was paused, silence and delay start again.

mod activity;
mod decide;
mod evidence;
mod off;
mod overdue;
mod shell;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use state_machine::{
    Command, Generation, Migration, MigrationId, MigrationPhase, NodeId, Response, State, VolumeId,
};

use activity::{MessageCounts, NodeActivity};
pub(crate) use decide::{KubeVirt, Side};
use decide::{Verdict, decide};
pub(crate) use evidence::{Evidence, Listed, NodeStatus};
use off::OffVerdict;
use overdue::{OverdueMigration, ReportState};
pub(crate) use shell::Shell;

/// The longest time between two evaluations: silence grows without an event.
const MAX_EVALUATION_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two evaluations, however many reports and entries arrive.
const MIN_EVALUATION_INTERVAL: Duration = Duration::from_millis(200);
/// The shortest time between two requests for reports.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Migrations in one request for reports. The others follow in the next ones.
const MAX_MIGRATIONS_PER_REQUEST: usize = 64;
/// A longer gap between two events means that the process was paused.
const MAX_EVENT_GAP: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) enum Event {
    /// The ledger may have changed.
    Changed,
    /// A node reported.
    ReportReceived,
    /// The time of [`Reaper::wake_at`] has come.
    Timer,
    /// Reports were requested with this order.
    ReportsRequested { number: u64 },
    /// A proposal was answered.
    Proposed { answer: Answer },
}

/// The result of a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Committed and applied.
    Accepted,
    /// Committed, and refused by the ledger.
    Refused { why: String },
    /// Not committed in this term.
    NotDecided,
}

impl From<Response> for Answer {
    fn from(response: Response) -> Self {
        match response.into_result() {
            Ok(()) => Self::Accepted,
            Err(refusal) => Self::Refused { why: refusal.to_string() },
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Request new reports from these nodes, and return the order's number in [`Event::ReportsRequested`].
    RequestReports { nodes: BTreeSet<NodeId> },
    /// Propose a command, in this term only.
    Propose { term: u64, command: Command },
    /// Write a log line.
    Report(Report),
}

/// A log line about a migration or a node. It is written again only when it changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) term: u64,
    pub(crate) about: About,
    /// The decision, its reason and the facts.
    pub(crate) what: String,
    /// A person has to look at it.
    pub(crate) is_warning: bool,
}

/// The subject of a report or a proposal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum About {
    /// A migration past its deadline.
    Migration { volume: VolumeId, migration: MigrationId },
    /// A node that may be off.
    Node(NodeId),
}

/// The facts that are available to a step.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) state: &'a State,
    pub(crate) evidence: &'a dyn Evidence,
}

/// The reaper of one term.
#[derive(Debug)]
pub(crate) struct Reaper {
    term: u64,
    reap_after: Duration,
    /// Since when this leader could receive reports.
    receiving_since: Duration,
    last_event_at: Duration,
    evaluated_at: Option<Duration>,
    requested_at: Option<Duration>,
    /// Something has changed since the last evaluation.
    is_outdated: bool,
    migrations: BTreeMap<MigrationId, OverdueMigration>,
    /// Nodes that may be off.
    suspects: BTreeMap<NodeId, ReportState>,
    messages: MessageCounts,
    /// The running proposal. There is only one at a time, so that the next evaluation has its result.
    pending: Option<PendingProposal>,
}

#[derive(Debug)]
struct PendingProposal {
    about: About,
    command: Command,
    /// The log line once it is accepted.
    what: String,
}

impl Reaper {
    /// A side that may be about to be unpublished is reaped after it has been stale for `reap_after`.
    pub(crate) fn new(term: u64, reap_after: Duration, now: Duration) -> Self {
        Self {
            term,
            reap_after,
            receiving_since: now,
            last_event_at: now,
            evaluated_at: None,
            requested_at: None,
            is_outdated: true,
            migrations: BTreeMap::new(),
            suspects: BTreeMap::new(),
            messages: MessageCounts::default(),
            pending: None,
        }
    }

    /// Handles one event. `now` is from a monotonic clock.
    pub(crate) fn step(&mut self, event: Event, now: Duration, view: View<'_>) -> Vec<Effect> {
        self.detect_pause(now);
        let mut effects = Vec::new();
        match event {
            Event::Changed => self.is_outdated = true,
            Event::ReportReceived => self.is_outdated |= self.needs_reports(),
            Event::Timer => {}
            Event::ReportsRequested { number } => self.requested(number),
            Event::Proposed { answer } => effects.extend(self.proposed(now, answer)),
        }
        if now >= self.wake_at() {
            effects.extend(self.evaluate(now, view));
        }
        effects
    }

    /// After a pause of the process, reports that arrived meanwhile may still be unread: silence starts
    /// again.
    fn detect_pause(&mut self, now: Duration) {
        if now.saturating_sub(self.last_event_at) > MAX_EVENT_GAP {
            self.receiving_since = now;
            self.migrations.values_mut().for_each(OverdueMigration::reset_stale_time);
        }
        self.last_event_at = now;
    }

    /// Whether [`Event::ReportReceived`] has to be sent. Thousands of nodes report all the time, and their reports
    /// matter only while there is an overdue migration or a suspected node.
    pub(crate) fn needs_reports(&self) -> bool {
        !self.migrations.is_empty() || !self.suspects.is_empty()
    }

    /// When [`Event::Timer`] has to be sent.
    pub(crate) fn wake_at(&self) -> Duration {
        let interval = if self.is_outdated { MIN_EVALUATION_INTERVAL } else { MAX_EVALUATION_INTERVAL };
        self.evaluated_at.map_or(Duration::ZERO, |at| at + interval)
    }

    fn requested(&mut self, number: u64) {
        for migration in self.migrations.values_mut() {
            migration.requested(number);
        }
    }

    fn proposed(&mut self, now: Duration, answer: Answer) -> Option<Effect> {
        let (term, PendingProposal { about, what, .. }) = (self.term, self.pending.take()?);
        let report_state = match &about {
            About::Migration { migration, .. } => {
                self.migrations.get_mut(migration).map(|migration| &mut migration.report_state)
            }
            About::Node(node) => self.suspects.get_mut(node),
        };
        match answer {
            Answer::Accepted => {
                // Evaluate at once: other proposals may have waited for this one.
                self.evaluated_at = None;
                Some(Effect::Report(Report { term, about, what, is_warning: false }))
            }
            Answer::Refused { why } => {
                let report_state = report_state?;
                report_state.pause_proposals(now);
                report_state.report(term, about, format!("the ledger refused the proposal: {why}"), true)
            }
            Answer::NotDecided => {
                report_state?.pause_proposals(now);
                None
            }
        }
    }

    /// Evaluates all overdue migrations and suspected nodes.
    fn evaluate(&mut self, now: Duration, view: View<'_>) -> Vec<Effect> {
        self.is_outdated = false;
        self.evaluated_at = Some(now);
        self.messages.update(now, view.state);
        let messages = std::mem::take(&mut self.messages);
        let activity = NodeActivity::new(view, &messages, self.receiving_since, now);
        let mut effects = Vec::new();
        let mut proposals = self.evaluate_migrations(now, &activity, &mut effects);
        proposals.extend(self.evaluate_nodes(now, &activity, &mut effects));
        self.messages = messages;
        if self.pending.is_none() {
            // Migrations come first: a side on a node that is off has to be recorded as reaped.
            if let Some(proposal) = proposals.into_iter().next() {
                effects.push(Effect::Propose { term: self.term, command: proposal.command.clone() });
                self.pending = Some(proposal);
            }
        }
        effects.extend(self.request_reports(now));
        effects
    }

    fn evaluate_migrations(
        &mut self,
        now: Duration,
        activity: &NodeActivity<'_>,
        effects: &mut Vec<Effect>,
    ) -> Vec<PendingProposal> {
        let mut before = std::mem::take(&mut self.migrations);
        let mut proposals = Vec::new();
        for (volume, migration) in past_deadline(activity.state) {
            let mut overdue = before
                .remove(&migration.id)
                .unwrap_or_else(|| OverdueMigration::new(now, &migration.source, &migration.target));
            overdue.update_phase(&migration.phase);
            let about = About::Migration { volume: volume.clone(), migration: migration.id };
            let facts = activity.facts(volume, migration, overdue.required_order());
            let verdict = decide(&facts, self.term);
            let stale_for = overdue.stale_for(now, &verdict);
            let report = match activity.wait_for_report(&facts, verdict) {
                Verdict::Wait { why } => overdue.report_state.report(self.term, about, why, false),
                Verdict::LeaveAlone { why } => overdue.report_state.report(self.term, about, why, true),
                Verdict::Reap { decision, ground }
                    if ground.may_be_temporary() && stale_for < self.reap_after =>
                {
                    let why = format!(
                        "node {} will be detached in {} s, unless it is unpublished before: {}",
                        decision.stale,
                        self.reap_after.as_secs(),
                        decision.evidence
                    );
                    overdue.report_state.report(self.term, about, why, false)
                }
                Verdict::Reap { decision, .. } if !activity.is_confirmed(volume, &facts) => {
                    let why = format!(
                        "node {} will be detached once the API server has listed KubeVirt's objects again: {}",
                        decision.stale, decision.evidence
                    );
                    overdue.report_state.report(self.term, about, why, false)
                }
                Verdict::Reap { decision, ground: _ } => {
                    if overdue.report_state.may_propose(now) {
                        let what = format!("node {} loses the volume: {}", decision.stale, decision.evidence);
                        let (volume, migration) = (volume.clone(), migration.id);
                        let command = Command::Reap { volume, migration, decision };
                        proposals.push(PendingProposal { about, command, what });
                    }
                    None
                }
            };
            effects.extend(report);
            self.migrations.insert(migration.id, overdue);
        }
        proposals
    }

    fn evaluate_nodes(
        &mut self,
        now: Duration,
        activity: &NodeActivity<'_>,
        effects: &mut Vec<Effect>,
    ) -> Vec<PendingProposal> {
        let verdicts = activity.suspects.iter().map(|node| (*node, activity.node(node).verdict()));
        let verdicts: BTreeMap<&NodeId, OffVerdict> = verdicts.collect();
        let attached = newest_attachments(activity.state, verdicts.keys().copied());
        self.suspects.retain(|node, _| attached.contains_key(node));
        let mut proposals = Vec::new();
        for (node, up_to) in attached {
            let report_state = self.suspects.entry(node.clone()).or_default();
            let about = About::Node(node.clone());
            let report = match verdicts.get(node) {
                None | Some(OffVerdict::NotOff) => None,
                Some(OffVerdict::Wait { why }) => {
                    report_state.report(self.term, about, (*why).to_owned(), false)
                }
                Some(OffVerdict::LeaveAlone { why }) => {
                    report_state.report(self.term, about, (*why).to_owned(), true)
                }
                Some(OffVerdict::Off(proof)) => {
                    if report_state.may_propose(now) {
                        let what =
                            format!("the node is off, its attachments are released: {}", proof.describe().1);
                        let message_count = activity.message_count(node);
                        let (node, proof) = (node.clone(), proof.clone());
                        let command = Command::NodeIsOff { node, volume: None, up_to, message_count, proof };
                        proposals.push(PendingProposal { about, command, what });
                    }
                    None
                }
            };
            effects.extend(report);
        }
        proposals
    }

    /// Requests reports from the nodes of the migrations that are due, those that have waited longest first.
    fn request_reports(&mut self, now: Duration) -> Option<Effect> {
        if self.requested_at.is_some_and(|at| now < at + MIN_REQUEST_INTERVAL) {
            return None;
        }
        let mut due: Vec<_> =
            self.migrations.values_mut().filter(|migration| migration.is_request_due(now)).collect();
        due.sort_by_key(|migration| migration.next_request_at());
        let due = due.into_iter().take(MAX_MIGRATIONS_PER_REQUEST);
        let nodes: BTreeSet<NodeId> = due.flat_map(|migration| migration.request(now)).collect();
        if nodes.is_empty() {
            return None;
        }
        self.requested_at = Some(now);
        Some(Effect::RequestReports { nodes })
    }
}

/// Migrations that are overdue or being reaped.
fn past_deadline(state: &State) -> impl Iterator<Item = (&VolumeId, &Migration)> {
    let migrations =
        state.volumes().unsettled().filter_map(|volume| Some((&volume.id, volume.migration.as_deref()?)));
    migrations.filter(|(_, migration)| match migration.phase {
        MigrationPhase::Active => false,
        MigrationPhase::Overdue | MigrationPhase::Reaping(_) => true,
    })
}

/// The generation of the newest attachment of each of these nodes that has one. Those that are being cut do not count: their
/// release would be proposed again and again until the appliance answers.
fn newest_attachments<'a>(
    state: &State,
    nodes: impl Iterator<Item = &'a NodeId>,
) -> BTreeMap<&'a NodeId, Generation> {
    let newest = |node: &'a NodeId| {
        let volumes =
            state.volumes().attached_to(node).filter(|volume| !state.is_being_cut(&volume.id, node));
        let attachments = volumes.filter_map(|volume| volume.attachments.get(node));
        Some((node, attachments.map(|attachment| attachment.generation).max()?))
    };
    nodes.filter_map(newest).collect()
}

#[cfg(test)]
mod decision_table;
#[cfg(test)]
mod random_walk;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
