//! Posts Kubernetes events for the ledger's records on the volumes' claims, and measures migrations. Leader
//! only.
//!
//! A new leader repeats the events of the last [`REPEAT_WINDOW`], because its predecessor may not have posted
//! them. An event is named after its record, so a repeat does not create a second one. A record whose claim
//! is unknown, as right after a start, waits up to [`CLAIM_TIMEOUT`] without delaying others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use observer::{Answer, Event, EventReason, Events};
use parking_lot::Mutex;
use replica::Replica;
use state_machine::{DetachCause, Fact, LedgerTime, MigrationOutcome, Record, State, VolumeId};
use tasks::Instant;

use crate::kubernetes::observe::Observe;
use crate::leading::Duty;
use crate::metrics::Metrics;

/// The age up to which a new leader repeats events. Must be less than an hour: Kubernetes then deletes
/// events, and a repeat would create a new one.
const REPEAT_WINDOW: Duration = Duration::from_secs(600);
/// How long an event waits for its claim before it is dropped.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);
/// Most records that wait for their claims. Beyond that, the oldest is dropped.
const MAX_WAITING: usize = 1_000;
/// Minimum time between two passes. A pass handles all records since the last one.
const PASS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(crate) struct EventPoster {
    pub(crate) replica: Replica,
    pub(crate) observer: Arc<dyn Observe>,
    pub(crate) events: Events,
    pub(crate) metrics: Metrics,
    pub(crate) ages: Arc<Mutex<RecordAges>>,
}

/// The progress in one term of leadership.
#[derive(Debug)]
struct Progress {
    /// The number of the last record whose event was posted, was dropped, or is waiting.
    events_to: u64,
    /// The number of the last record that was measured. Records from before this term were measured by its
    /// leader.
    measured_to: u64,
    /// Records whose claims are still unknown, and since when.
    waiting: VecDeque<(VolumeId, Record, Instant)>,
}

/// The time at which this replica first saw each record. The ledger's own clock cannot tell their age, because it
/// advances only with new entries.
#[derive(Debug, Default)]
pub(crate) struct RecordAges {
    marks: VecDeque<(Instant, u64)>,
}

impl RecordAges {
    /// Notes that `last_record` is the last record at `now`.
    fn mark(&mut self, last_record: u64, now: Instant) {
        if self.marks.back().is_none_or(|(_, seen)| *seen < last_record) {
            self.marks.push_back((now, last_record));
        }
        // One expired mark stays: all records up to it are old.
        while self.marks.get(1).is_some_and(|(at, _)| now.duration_since(*at) >= REPEAT_WINDOW) {
            self.marks.pop_front();
        }
    }

    /// The last record that is older than [`REPEAT_WINDOW`].
    fn last_old(&self, now: Instant) -> u64 {
        let last = self.marks.iter().rev().find(|(at, _)| now.duration_since(*at) >= REPEAT_WINDOW);
        last.map_or(0, |(_, record)| *record)
    }
}

#[tonic::async_trait]
impl Duty<u64> for EventPoster {
    async fn run(&self, _: u64) {
        let (mut applied, last_old) = (self.replica.watch_applied(), self.ages.lock().last_old(tasks::now()));
        let mut progress = self.replica.read_local(|state| begin(state, last_old));
        loop {
            applied.mark_unchanged();
            self.handle_records(&mut progress);
            if progress.waiting.is_empty() && applied.changed().await.is_err() {
                return;
            }
            tasks::sleep(PASS_INTERVAL).await;
        }
    }
}

impl EventPoster {
    /// For every replica, as any one may become the leader. Returns when the replica has stopped.
    pub(crate) async fn note_ages(self) {
        let mut applied = self.replica.watch_applied();
        applied.mark_changed();
        while applied.changed().await.is_ok() {
            let last_record = self.replica.read_local(State::last_record);
            self.ages.lock().mark(last_record, tasks::now());
            tasks::sleep(PASS_INTERVAL).await;
        }
    }

    fn handle_records(&self, progress: &mut Progress) {
        let records: Vec<(VolumeId, Record)> = self.replica.read_local(|state| {
            let from = progress.events_to.min(progress.measured_to);
            state.records_after(from).map(|(id, record)| (id.clone(), record.clone())).collect()
        });
        let waiting = std::mem::take(&mut progress.waiting);
        progress.waiting = waiting
            .into_iter()
            .filter(|(volume, record, since)| !self.post(volume, record, *since))
            .collect();
        let now = tasks::now();
        for (volume, record) in records {
            if record.number > progress.measured_to {
                self.measure(&record);
                progress.measured_to = record.number;
            }
            if record.number > progress.events_to {
                progress.events_to = record.number;
                if !self.post(&volume, &record, now) {
                    progress.waiting.push_back((volume, record, now));
                }
            }
        }
        while progress.waiting.len() > MAX_WAITING {
            if let Some((volume, record, _)) = progress.waiting.pop_front() {
                tracing::warn!(%volume, record = record.number, "dropped an event: too many are waiting");
            }
        }
    }

    fn measure(&self, record: &Record) {
        match &record.fact {
            Fact::MigrationEnded { started_at, .. } => {
                self.metrics.migration_took(Duration::from_millis(record.at.millis_since(*started_at)));
            }
            Fact::ReapDecided { .. } => self.metrics.reaped(),
            Fact::Detached { cause: DetachCause::Forced, .. } => self.metrics.stale_cleared(),
            Fact::Created { .. }
            | Fact::Expanded { .. }
            | Fact::Attached { .. }
            | Fact::Revoked { .. }
            | Fact::Detached { .. }
            | Fact::MigrationStarted { .. }
            | Fact::MigrationOverdue { .. }
            | Fact::MigrationJudged { .. }
            | Fact::Imported { .. }
            | Fact::Replaced { .. }
            | Fact::ReplacementAbandoned { .. }
            | Fact::BootReturned { .. } => {}
        }
    }

    /// Posts the record's event, if it has one. Returns false if it has to wait longer for its claim; `since`
    /// is when it started to wait.
    fn post(&self, volume: &VolumeId, record: &Record, since: Instant) -> bool {
        let Some((reason, message)) = event_of(&record.fact) else { return true };
        match self.observer.index_of(volume).claim(volume) {
            Answer::Known(claim) => {
                let key = record.number.to_string();
                self.events.post(Event {
                    about: claim.into(),
                    reason,
                    message: format!("{volume}: {message}"),
                    key,
                });
                true
            }
            Answer::Absent | Answer::Unknown(observer::UnknownReason::NoKubernetes) => true,
            Answer::Unknown(why) => {
                let is_dropped = tasks::since(since) >= CLAIM_TIMEOUT;
                if is_dropped {
                    tracing::warn!(%volume, event = reason.name(), %why, "dropped an event: unknown claim");
                }
                is_dropped
            }
        }
    }
}

/// Where a new leader begins: at the first record that is recent by the ledger's clock and by this replica's
/// own.
fn begin(state: &State, last_old: u64) -> Progress {
    let repeated_ms = u64::try_from(REPEAT_WINDOW.as_millis()).unwrap_or(u64::MAX);
    let since = LedgerTime(state.clock().0.saturating_sub(repeated_ms));
    let first_recent = state.records_after(last_old).find(|(_, record)| record.at >= since);
    let events_to = first_recent.map_or(state.last_record(), |(_, record)| record.number.saturating_sub(1));
    Progress { events_to, measured_to: state.last_record(), waiting: VecDeque::new() }
}

/// The event for a fact, with its message, if it has one.
fn event_of(fact: &Fact) -> Option<(EventReason, String)> {
    Some(match fact {
        Fact::Attached { node, .. } => (EventReason::VolumeAttached, format!("attached to {node}")),
        Fact::Detached {
            node, cause: DetachCause::Reported | DetachCause::Unpublished, evidence, ..
        } => (EventReason::VolumeDetached, format!("detached from {node}: {evidence}")),
        Fact::Detached { node, cause: DetachCause::Forced, by, evidence } => {
            (EventReason::StaleAttachmentCleared, format!("force-detached from {node} by {by}: {evidence}"))
        }
        Fact::MigrationStarted { id, source, target, timeout_seconds } => (
            EventReason::MigrationStarted,
            format!("migration {id} from {source} to {target}; overdue after {timeout_seconds} s"),
        ),
        Fact::MigrationOverdue { id } => (
            EventReason::MigrationOverdue,
            format!(
                "migration {id} has timed out, and the volume is still attached to two nodes; it ends once \
                 one side is proven stale"
            ),
        ),
        Fact::MigrationEnded { id, outcome, decided_by, evidence, .. }
        | Fact::MigrationJudged { id, outcome, decided_by, evidence } => {
            let (reason, how) = match outcome {
                MigrationOutcome::Success => (EventReason::MigrationCompleted, "completed"),
                MigrationOutcome::Failed => (EventReason::MigrationFailed, "failed or cancelled"),
                MigrationOutcome::Timeout => (EventReason::MigrationFailed, "timeout, reaped"),
                MigrationOutcome::Unknown => return None,
            };
            (reason, format!("migration {id}: {how}, decided by {decided_by}: {evidence}"))
        }
        Fact::BootReturned { node, reassigned } => (
            EventReason::DuplicateNode,
            format!(
                "node {node} did not reboot: two machines use this name, and the first one may still be \
                 connected; {}",
                if *reassigned {
                    "the volume has been attached to another node since, so check its data"
                } else {
                    "the volume stays attached to it"
                }
            ),
        ),
        Fact::Replaced { source, kept } => (
            EventReason::VolumeRolledBack,
            format!("rolled back to {source}; the trash keeps its previous data as entry {kept}"),
        ),
        Fact::ReplacementAbandoned { source, why } => {
            (EventReason::RollbackAbandoned, format!("not rolled back to {source}, and unchanged: {why}"))
        }
        Fact::Created { .. }
        | Fact::Expanded { .. }
        | Fact::Revoked { .. }
        | Fact::ReapDecided { .. }
        | Fact::Imported { .. } => return None,
    })
}

#[cfg(test)]
mod tests {
    use state_machine::{ByteSize, Generation, MigrationId, NodeId};

    use super::*;

    #[test]
    fn a_record_is_old_ten_minutes_after_this_replica_first_saw_it() {
        let begun = tasks::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut ages = RecordAges::default();
        ages.mark(7, at(0));
        ages.mark(7, at(300));
        ages.mark(9, at(400));
        assert_eq!(ages.last_old(at(599)), 0);
        assert_eq!(ages.last_old(at(600)), 7);
        ages.mark(9, at(36_000));
        assert_eq!(ages.last_old(at(36_000)), 9, "idle for ten hours");
        for second in 0..100 {
            ages.mark(10 + second, at(40_000 + second));
        }
        ages.mark(200, at(50_000));
        assert_eq!(
            (ages.marks.len(), ages.last_old(at(50_000))),
            (2, 109),
            "only the marks that are needed are kept"
        );
    }

    #[test]
    fn only_some_facts_have_an_event() {
        let node = || NodeId::parse("node-a").unwrap();
        let detached =
            |cause| Fact::Detached { node: node(), cause, by: "x".to_owned(), evidence: "e".to_owned() };
        let ended = |outcome| Fact::MigrationEnded {
            id: MigrationId(7),
            outcome,
            decided_by: "x".to_owned(),
            evidence: "e".to_owned(),
            started_at: LedgerTime(0),
        };
        let rows = [
            (Fact::Created { size: ByteSize::at_least(1).unwrap() }, None),
            (Fact::Attached { node: node(), generation: Generation(1) }, Some("VolumeAttached")),
            (Fact::Revoked { node: node(), why: String::new() }, None),
            (detached(DetachCause::Reported), Some("VolumeDetached")),
            (detached(DetachCause::Unpublished), Some("VolumeDetached")),
            (detached(DetachCause::Forced), Some("StaleAttachmentCleared")),
            (Fact::MigrationOverdue { id: MigrationId(7) }, Some("MigrationOverdue")),
            (ended(MigrationOutcome::Unknown), None),
            (ended(MigrationOutcome::Success), Some("MigrationCompleted")),
            (ended(MigrationOutcome::Failed), Some("MigrationFailed")),
            (ended(MigrationOutcome::Timeout), Some("MigrationFailed")),
        ];
        for (fact, expected) in rows {
            let event = event_of(&fact);
            assert_eq!(event.as_ref().map(|(reason, _)| reason.name()), expected, "{fact:?}");
        }
        let (_, message) = event_of(&ended(MigrationOutcome::Timeout)).unwrap();
        assert_eq!(message, "migration 7: timeout, reaped, decided by x: e");
    }
}
