//! The reaper's evidence: reports from the node sessions and the Kubernetes watches.
//!
//! Lock order: the ledger before the sessions. So each method gets the ledger's state as an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use observer::{Answer, MigrationSeen, UnknownReason};
use parking_lot::Mutex;
use state_machine::{Migration, MigrationId, NodeId, State, VolumeId};
use tasks::Instant;
use tokio::sync::watch;

use crate::kubernetes::observe::Observe;
use crate::migrations::reaper::{Evidence, KubeVirt, Listed, NodeStatus, Side};
use crate::nodes::sessions::{NodeSessions, Observation};

/// The maximum age of the listing that confirms a reaping, and the time between two listings while migrations are overdue.
const MAX_KUBERNETES_AGE: Duration = Duration::from_secs(60);
/// A migration that has not been looked up for this long is removed from the map.
const MIGRATION_EXPIRY: Duration = Duration::from_secs(600);

pub(crate) struct LeaderEvidence {
    sessions: NodeSessions,
    observer: Arc<dyn Observe>,
    listings: Mutex<Listings>,
}

/// Schedules the listings of KubeVirt's objects. All overdue migrations share them, because a listing interrupts the watch.
#[derive(Default)]
struct Listings {
    requested: Option<Instant>,
    lookups: BTreeMap<MigrationId, Lookups>,
}

struct Lookups {
    first: Instant,
    last: Instant,
}

impl Listings {
    /// The earliest start of a listing that counts. Calls `refresh` if a new listing is due.
    fn oldest(
        &mut self,
        migration: MigrationId,
        listed: Listed,
        now: Instant,
        refresh: impl FnOnce(),
    ) -> Instant {
        let known = self.lookups.get(&migration).map(|lookups| lookups.first);
        let first = known.unwrap_or(now);
        self.lookups.insert(migration, Lookups { first, last: now });
        if known.is_none() || self.requested.is_none_or(|at| now.duration_since(at) >= MAX_KUBERNETES_AGE) {
            self.lookups.retain(|_, lookups| now.duration_since(lookups.last) < MIGRATION_EXPIRY);
            self.requested = Some(now);
            refresh();
        }
        match listed {
            Listed::AfterDeadline => first,
            Listed::Recently => now - now.duration_since(first).min(MAX_KUBERNETES_AGE),
        }
    }
}

impl LeaderEvidence {
    pub(crate) fn new(sessions: NodeSessions, observer: Arc<dyn Observe>) -> Self {
        Self { sessions, observer, listings: Mutex::default() }
    }
}

impl Evidence for LeaderEvidence {
    fn connection(&self, state: &State, volume: &VolumeId, node: &NodeId) -> Observation {
        self.sessions.connection_in(state, volume, node)
    }

    fn silent_for(&self, node: &NodeId) -> Option<Duration> {
        self.sessions.silent_for(node)
    }

    fn listening(&self) -> Option<Duration> {
        let since = self.sessions.accepted_since()?;
        Some(self.sessions.now().saturating_sub(since))
    }

    fn kubevirt(&self, volume: &VolumeId, migration: &Migration, listed: Listed) -> KubeVirt {
        let newer_than =
            self.listings.lock().oldest(migration.id, listed, tasks::now(), || self.observer.refresh());
        kubevirt_of(self.observer.migration(volume, migration, newer_than), &migration.source)
    }

    fn standing(&self, node: &NodeId) -> NodeStatus {
        match self.observer.node(node) {
            Answer::Known(seen) if seen.out_of_service => NodeStatus::OutOfService,
            Answer::Known(_) => NodeStatus::Present,
            Answer::Absent => NodeStatus::Missing,
            Answer::Unknown(_) => NodeStatus::Unknown,
        }
    }

    fn request_reports(&self, nodes: &BTreeSet<NodeId>) -> u64 {
        self.sessions.ask(nodes)
    }

    fn watch(&self) -> watch::Receiver<u64> {
        // Changes in Kubernetes need no notification: the reaper checks them every second.
        self.sessions.watch_reports()
    }
}

fn kubevirt_of(answer: Answer<MigrationSeen>, source: &NodeId) -> KubeVirt {
    match answer {
        Answer::Absent => KubeVirt::NoVm,
        Answer::Unknown(
            why @ (UnknownReason::NoKubernetes | UnknownReason::NotInstalled(_) | UnknownReason::Unclear(_)),
        ) => KubeVirt::Unknown { why: why.to_string() },
        Answer::Unknown(
            why @ (UnknownReason::NotListed(_)
            | UnknownReason::Broken { .. }
            | UnknownReason::TooOld(_)
            | UnknownReason::TooLarge(..)),
        ) => KubeVirt::Awaited { why: why.to_string() },
        Answer::Known(MigrationSeen::Running { uid }) => {
            KubeVirt::Unfinished { phase: format!("running, {uid}") }
        }
        Answer::Known(MigrationSeen::Ended { completed, lost, .. }) => {
            let lost = if lost == *source { Side::Source } else { Side::Target };
            // Not a result: the VM may have returned, or have been restarted.
            let how = if completed { "VM on target" } else { "VM on source" };
            KubeVirt::Ended { lost, how: how.to_owned() }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_listings_leave_no_gap_in_the_wait_and_only_a_recent_one_confirms() {
        const FAILS_FROM: u64 = 900;
        for takes in [1, 10, 35, 55] {
            let before_deadline = tasks::now();
            let mut listings = Listings::default();
            let mut listed = before_deadline;
            let mut running: Option<Instant> = None;
            let mut confirmed = 0;
            for second in 1..1_000 {
                let now = before_deadline + Duration::from_secs(second);
                if second < FAILS_FROM {
                    listed = running.take_if(|begun| (now - *begun).as_secs() >= takes).unwrap_or(listed);
                }
                let mut counts =
                    |how| listed >= listings.oldest(MigrationId(1), how, now, || running = Some(now));
                assert_eq!(counts(Listed::AfterDeadline), second > takes, "at {second} s");
                if counts(Listed::Recently) {
                    assert!(second > takes && now - listed <= MAX_KUBERNETES_AGE, "too old at {second} s");
                    confirmed = second;
                }
                assert!(second >= FAILS_FROM || second - confirmed <= takes, "no confirmation at {second} s");
            }
        }
    }

    #[test]
    fn overdue_migrations_share_their_listings() {
        let (begun, mut listings, mut requests) = (tasks::now(), Listings::default(), 0);
        for second in 1..=630 {
            let now = begun + Duration::from_secs(second);
            for id in 0..second.min(30) {
                listings.oldest(MigrationId(id), Listed::AfterDeadline, now, || requests += 1);
            }
        }
        assert_eq!(requests, 30 + 10, "one after each deadline, and then one each minute");
    }

    #[test]
    fn the_reaper_waits_for_an_unread_vm() {
        let unread = Answer::Unknown(UnknownReason::TooLarge(observer::Kind::Vmi, "vms/web".to_owned()));
        std::assert_matches!(kubevirt_of(unread, &NodeId::parse("a").unwrap()), KubeVirt::Awaited { .. });
    }
}
