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

/// The maximum age of Kubernetes objects that count as evidence. After that they are listed again.
const MAX_KUBERNETES_AGE: Duration = Duration::from_secs(60);
/// A migration that has not been looked up for this long is removed from the map.
const MIGRATION_EXPIRY: Duration = Duration::from_secs(600);

pub(crate) struct LeaderEvidence<P: Platform> {
    sessions: NodeSessions<P>,
    observer: P::Observer,
    /// For each overdue migration: Kubernetes objects count as evidence if they were listed after this time.
    listed_since: Mutex<BTreeMap<MigrationId, Instant>>,
}

impl<P: Platform> LeaderEvidence<P> {
    pub(crate) fn new(sessions: NodeSessions<P>, observer: P::Observer) -> Self {
        Self { sessions, observer, listed_since: Mutex::default() }
    }

    /// Objects that were listed after the returned time are recent enough. Starts a new list for the first
    /// lookup of a migration, and after [`MAX_KUBERNETES_AGE`].
    fn listed_since(&self, migration: MigrationId) -> Instant {
        let mut listed = self.listed_since.lock();
        let now = P::now();
        if let Some(since) =
            listed.get(&migration).filter(|since| now.duration_since(**since) < MAX_KUBERNETES_AGE)
        {
            return *since;
        }
        listed.retain(|_, since| now.duration_since(*since) < MIGRATION_EXPIRY);
        listed.insert(migration, now);
        self.observer.refresh();
        now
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
        let newer_than = self.listed_since(migration.id);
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
    fn the_reaper_waits_for_an_unread_vm() {
        let unread = Answer::Unknown(UnknownReason::TooLarge(observer::Kind::Vmi, "vms/web".to_owned()));
        assert!(matches!(kubevirt_of(unread, &NodeId::parse("a").unwrap()), KubeVirt::Awaited { .. }));
    }
}
