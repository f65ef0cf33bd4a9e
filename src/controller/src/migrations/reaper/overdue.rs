//! What the reaper remembers about overdue migrations and suspected nodes while this replica is leader.

use std::time::Duration;

use backoff::Backoff;
use state_machine::{MigrationPhase, NodeId};

use super::decide::Verdict;
use super::{About, Effect, Report};

/// Between two requests for reports.
const REQUEST_PAUSE: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
/// The pause after a proposal that failed.
const PROPOSAL_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// A migration past its deadline.
#[derive(Debug)]
pub(super) struct OverdueMigration {
    nodes: [NodeId; 2],
    reports: UsableReports,
    next_request_at: Duration,
    requests: u32,
    /// The side that is stale, and since when without interruption.
    stale: Option<(NodeId, Duration)>,
    pub(super) report_state: ReportState,
}

/// Which node reports can be used as evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UsableReports {
    /// None: they have not been requested yet.
    NotRequested,
    /// None: the request was sent, and its order number is not known yet.
    Requested,
    /// Reports that answer this order or a later one: they are newer than the deadline.
    Since(u64),
    /// All: the stale side has been decided, and reports are only used in log messages.
    Any,
}

impl OverdueMigration {
    pub(super) fn new(now: Duration, source: &NodeId, target: &NodeId) -> Self {
        Self {
            nodes: [source.clone(), target.clone()],
            reports: UsableReports::NotRequested,
            next_request_at: now,
            requests: 0,
            stale: None,
            report_state: ReportState::default(),
        }
    }

    pub(super) fn update_phase(&mut self, phase: &MigrationPhase) {
        match phase {
            MigrationPhase::Active | MigrationPhase::Overdue => {}
            MigrationPhase::Reaping(_) => self.reports = UsableReports::Any,
        }
    }

    /// The order that a usable report has to answer; `None` if no report is usable.
    pub(super) fn required_order(&self) -> Option<u64> {
        match self.reports {
            UsableReports::NotRequested | UsableReports::Requested => None,
            UsableReports::Since(number) => Some(number),
            UsableReports::Any => Some(0),
        }
    }

    pub(super) fn is_request_due(&self, now: Duration) -> bool {
        self.reports != UsableReports::Any && now >= self.next_request_at
    }

    pub(super) fn next_request_at(&self) -> Duration {
        self.next_request_at
    }

    /// Schedules the next request, and returns the nodes for this one.
    pub(super) fn request(&mut self, now: Duration) -> [NodeId; 2] {
        self.next_request_at = now + REQUEST_PAUSE.after(self.requests);
        self.requests = self.requests.saturating_add(1);
        if self.reports == UsableReports::NotRequested {
            self.reports = UsableReports::Requested;
        }
        self.nodes.clone()
    }

    pub(super) fn requested(&mut self, number: u64) {
        if self.reports == UsableReports::Requested {
            self.reports = UsableReports::Since(number);
        }
    }

    /// For how long the verdicts have named the same side as stale.
    pub(super) fn stale_for(&mut self, now: Duration, verdict: &Verdict) -> Duration {
        let Verdict::Reap { decision, .. } = verdict else {
            self.stale = None;
            return Duration::ZERO;
        };
        if self.stale.as_ref().is_none_or(|(node, _)| *node != decision.stale) {
            self.stale = Some((decision.stale.clone(), now));
        }
        self.stale.as_ref().map_or(Duration::ZERO, |(_, since)| now.saturating_sub(*since))
    }

    /// Restarts the stale time, because the side may have changed while the process was paused.
    pub(super) fn reset_stale_time(&mut self) {
        self.stale = None;
    }
}

/// The last report about a subject, and until when no proposal is made about it.
#[derive(Debug, Default)]
pub(super) struct ReportState {
    last: Option<(String, bool)>,
    paused_until: Option<Duration>,
}

impl ReportState {
    pub(super) fn may_propose(&self, now: Duration) -> bool {
        self.paused_until.is_none_or(|until| now >= until)
    }

    pub(super) fn pause_proposals(&mut self, now: Duration) {
        self.paused_until = Some(now + PROPOSAL_RETRY_PAUSE);
    }

    /// `None` if the last report was the same.
    pub(super) fn report(
        &mut self,
        term: u64,
        about: About,
        what: String,
        is_warning: bool,
    ) -> Option<Effect> {
        if self.last.as_ref().is_some_and(|(last, was_warning)| *last == what && *was_warning == is_warning) {
            return None;
        }
        self.last = Some((what.clone(), is_warning));
        Some(Effect::Report(Report { term, about, what, is_warning }))
    }
}
