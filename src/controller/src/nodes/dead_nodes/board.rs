//! What operators see of dead nodes: events, log lines, metrics, and a sentence for each node. Nothing here decides anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use observer::recovery::Choice;
use observer::{Event, EventReason, Events, RECOVERY_TAINT, Subject};
use parking_lot::{Mutex, MutexGuard};
use state_machine::{Generation, HostAddress, NodeId, Recovery, State, Workload};

use crate::metrics::Metrics;

/// Clones share it.
#[derive(Clone)]
pub(crate) struct Board {
    events: Events,
    metrics: Metrics,
    notes: Arc<Mutex<BTreeMap<NodeId, Notes>>>,
}

/// Kept while the node is a suspect or has a recovery.
#[derive(Default)]
struct Notes {
    /// Why it keeps volumes although it is silent.
    held_back: Option<String>,
    /// Why the next step of its recovery has failed.
    delay: Option<String>,
    /// The events that were posted. Each round would repeat them.
    posted: BTreeSet<String>,
}

impl Board {
    pub(crate) fn new(events: Events, metrics: Metrics) -> Self {
        Self { events, metrics, notes: Arc::default() }
    }

    fn notes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Notes>> {
        self.notes.lock()
    }

    /// Empty for a healthy node.
    pub(crate) fn describe(&self, ledger: &State, node: &NodeId) -> String {
        let progress = ledger.recovery(node).map(|recovery| match recovery.awaited_clean_up() {
            Some(_) => "recovered; it gets pods again once it has returned and cleaned up",
            None if ledger.cut_off_workloads(node).is_empty() => {
                "found dead; the server has to confirm the cuts"
            }
            None => "found dead and cut off; its pods are being deleted",
        });
        let notes = self.notes();
        let (delay, held_back) =
            notes.get(node).map(|notes| (notes.delay.clone(), notes.held_back.clone())).unwrap_or_default();
        let parts = [
            progress.map(str::to_owned),
            delay,
            held_back.map(|why| format!("recovery is held back: {why}")),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join("; ")
    }

    /// Forgets the nodes that are well again, and counts the others.
    pub(super) fn update(
        &self,
        ledger: &State,
        is_suspect: impl Fn(&NodeId) -> bool,
        is_retired: impl Fn(&NodeId) -> bool,
    ) {
        let mut all = self.notes();
        all.retain(|node, notes| {
            notes.held_back.take_if(|_| !is_suspect(node));
            is_suspect(node) || ledger.recovery(node).is_some()
        });
        let recoveries =
            Vec::from_iter(ledger.dead_nodes().recoveries.iter().filter(|(node, _)| !is_retired(node)));
        let recovered = recoveries.iter().filter(|(_, recovery)| recovery.pending.is_empty()).count();
        let held_back = all.values().filter(|notes| notes.held_back.is_some()).count();
        self.metrics.dead_nodes([held_back, recoveries.len() - recovered, recovered]);
    }

    /// Only the leader shows anything.
    pub(super) fn clear(&self) {
        self.update(&State::default(), |_| false, |_| false);
        self.show_stranger(None);
    }

    pub(super) fn show_stranger(&self, stranger: Option<&HostAddress>) {
        let was_blocked = self.metrics.set_recovery_blocked(stranger.is_some());
        if let Some(address) = stranger.filter(|_| !was_blocked) {
            tracing::warn!(%address, "no node can be recovered: the server has a connection from an address that is no node's");
        }
    }

    pub(super) fn hold_back(&self, node: &NodeId, why: Option<String>) {
        if let Some(why) = &why {
            let message = format!("The node is silent, and keeps volumes: {why}");
            self.post(node, Subject::Node(node.clone()), EventReason::RecoveryHeldBack, why, message);
        }
        self.notes().entry(node.clone()).or_default().held_back = why;
    }

    pub(super) fn delay(&self, node: &NodeId, why: Option<String>) {
        let before = std::mem::replace(&mut self.notes().entry(node.clone()).or_default().delay, why.clone());
        if why.is_some() && why != before {
            tracing::warn!(%node, why, "a step of the recovery is repeated");
        }
    }

    /// The pods are cut off, and cannot be deleted yet.
    pub(super) fn kept(&self, node: &NodeId, workload: &Workload, why: &str) {
        for pod in &workload.pods {
            let message = format!("Node {node} is dead and cut off, but this pod is not deleted yet: {why}");
            self.post(node, Subject::Pod(pod.clone()), EventReason::PodNotRecovered, why, message);
        }
    }

    pub(crate) fn leave_alone(&self, node: &NodeId, choices: &[Choice]) {
        for (choice, why) in choices.iter().filter_map(|choice| Some((choice, choice.obstacle.as_ref()?))) {
            for pod in &choice.workload.pods {
                let message = format!("Node {node} is dead, and this pod is left alone: {why}");
                self.post(node, Subject::Pod(pod.clone()), EventReason::PodNotRecovered, why, message);
            }
        }
    }

    pub(super) fn found_dead(&self, node: &NodeId, recovery: &Recovery) {
        let Some(first) = recovery.workloads.keys().next() else { return };
        let message = format!(
            "The node counts as dead, and its pods are recovered. It has the taint {RECOVERY_TAINT} until it has returned"
        );
        self.post(node, Subject::Node(node.clone()), EventReason::NodeFoundDead, &first.to_string(), message);
    }

    pub(super) fn released(&self, node: &NodeId, workload: &Workload) {
        for pod in &workload.pods {
            let message = format!(
                "Deleted, because node {node} is dead. The server has cut the node off from the pod's volumes"
            );
            self.post(node, Subject::Pod(pod.clone()), EventReason::PodRecovered, "", message);
        }
    }

    pub(super) fn returned(&self, node: &NodeId, generation: Generation) {
        let message =
            "The node has no process and no connection of its recovered pods left, and gets pods again";
        self.post(
            node,
            Subject::Node(node.clone()),
            EventReason::NodeReturned,
            &generation.to_string(),
            message.to_owned(),
        );
    }

    fn post(&self, node: &NodeId, about: Subject, reason: EventReason, key: &str, message: String) {
        if self.notes().entry(node.clone()).or_default().posted.insert(format!("{about:?} {reason:?} {key}"))
        {
            tracing::warn!(%about, reason = reason.name(), what = message, "recovery of a dead node");
            self.events.post(Event { about, reason, message, key: key.to_owned() });
        }
    }
}

/// Without a [`Board`], which exists only while recovery is on.
pub(super) fn abandoned(events: &Events, node: &NodeId, generation: Generation) {
    let message = format!(
        "Recovery was turned off before this node returned. Reboot the node, and then run `kubectl taint node {node} {RECOVERY_TAINT}-`"
    );
    tracing::warn!(%node, what = message, "recovery of a dead node");
    let (about, key) = (Subject::Node(node.clone()), generation.to_string());
    events.post(Event { about, reason: EventReason::RecoveryAbandoned, message, key });
}
