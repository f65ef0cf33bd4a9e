//! The reaper's evidence: reports from the node sessions and the Kubernetes watches.
//!
//! Lock order: the ledger before the sessions. So each method gets the ledger's state as an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use observer::{Answer, MigrationSeen, UnknownReason};
use parking_lot::Mutex;
use state_machine::{Migration, MigrationId, NodeId, State, VolumeId};
use tokio::sync::watch;

use crate::platform::{Observe, Platform};
use crate::reaper::{Evidence, KubeVirt, NodeStatus, Side};
use crate::sessions::{NodeSessions, Observation};

/// The maximum age of Kubernetes objects that count as evidence.
const MAX_KUBERNETES_AGE: Duration = Duration::from_secs(60);
/// The next listing has to be complete before the last one is too old: any gap in the evidence restarts the reaper's wait.
const LISTING_INTERVAL: Duration = Duration::from_secs(30);
/// A migration that has not been looked up for this long is removed from the map.
const MIGRATION_EXPIRY: Duration = Duration::from_secs(600);

pub(crate) struct LeaderEvidence<P: Platform> {
    sessions: NodeSessions<P>,
    observer: P::Observer,
    listings: Mutex<Listings>,
}

/// When listings of Kubernetes objects were requested for each overdue migration.
#[derive(Default)]
struct Listings(BTreeMap<MigrationId, Requested>);

struct Requested {
    first: Instant,
    last: Instant,
}

impl Listings {
    /// Objects that were listed after the returned time are recent enough. Calls `refresh` if a new listing is due.
    fn recent_since(&mut self, migration: MigrationId, now: Instant, refresh: impl FnOnce()) -> Instant {
        let known = self.0.get(&migration);
        let first = known.map_or(now, |requested| requested.first);
        if known.is_none_or(|requested| now.duration_since(requested.last) >= LISTING_INTERVAL) {
            self.0.retain(|_, requested| now.duration_since(requested.last) < MIGRATION_EXPIRY);
            self.0.insert(migration, Requested { first, last: now });
            refresh();
        }
        now - now.duration_since(first).min(MAX_KUBERNETES_AGE)
    }
}

impl<P: Platform> LeaderEvidence<P> {
    pub(crate) fn new(sessions: NodeSessions<P>, observer: P::Observer) -> Self {
        Self { sessions, observer, listings: Mutex::default() }
    }
}

impl<P: Platform> Evidence for LeaderEvidence<P> {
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

    fn kubevirt(&self, volume: &VolumeId, migration: &Migration) -> KubeVirt {
        let newer_than =
            self.listings.lock().recent_since(migration.id, P::now(), || self.observer.refresh());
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
    fn the_evidence_has_no_gap_while_listings_succeed_and_expires_when_they_fail() {
        const LISTING_TAKES: Duration = Duration::from_secs(10);
        const FAILS_FROM: u64 = 900;
        let before_deadline = Instant::now();
        let mut listings = Listings::default();
        let mut listed = before_deadline;
        let mut running: Option<Instant> = None;
        for second in 1..1_000 {
            let now = before_deadline + Duration::from_secs(second);
            if second < FAILS_FROM {
                listed = running.take_if(|begun| now >= *begun + LISTING_TAKES).unwrap_or(listed);
            }
            let counts = listed >= listings.recent_since(MigrationId(1), now, || running = Some(now));
            if listed == before_deadline || now - listed > MAX_KUBERNETES_AGE {
                assert!(!counts, "an old listing counts at {second} s");
            }
            if (LISTING_TAKES.as_secs() + 1..FAILS_FROM).contains(&second) {
                assert!(counts, "the reaper's wait restarts at {second} s");
            }
        }
    }

    #[test]
    fn the_reaper_waits_for_an_unread_vm() {
        let unread = Answer::Unknown(UnknownReason::TooLarge(observer::Kind::Vmi, "vms/web".to_owned()));
        assert!(matches!(kubevirt_of(unread, &NodeId::parse("a").unwrap()), KubeVirt::Awaited { .. }));
    }
}
