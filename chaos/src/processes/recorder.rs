//! Collects the observations of all tasks during the run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use csi_client::{Context, Volume};

use super::clock::Epoch;
use invariants::history::{
    Connection, ConnectionChange, FaultRecord, History, LedgerFact, Micros, Operation, StateHash, Transition,
    VoteGranted,
};

#[derive(Debug)]
pub(super) struct Recorder {
    pub(super) epoch: Epoch,
    recorded: Mutex<Recorded>,
}

#[derive(Debug, Default)]
struct Recorded {
    history: History,
    /// By the number of the ledger's record, which gives their order.
    transitions: BTreeMap<u64, Transition>,
    /// The log index of each replica's last recorded hash, so that an idle replica is recorded once.
    hashes: BTreeMap<u64, u64>,
    /// The current fault, for the progress lines.
    current_fault: &'static str,
    /// Errors of the harness, and failures that no invariant covers. Any of them fails the run.
    problems: BTreeSet<String>,
    /// The volume and the publish context of the last stage of each (node, volume).
    staged: BTreeMap<(String, String), (Volume, Context)>,
    /// Number of clones of each node so far.
    clones: BTreeMap<String, u32>,
}

impl Recorder {
    pub(super) fn begin() -> Self {
        Self { epoch: Epoch::begin(), recorded: Mutex::default() }
    }

    pub(super) fn now(&self) -> Micros {
        self.epoch.now()
    }

    fn recorded(&self) -> MutexGuard<'_, Recorded> {
        self.recorded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn operation(&self, operation: Operation) {
        self.recorded().history.operations.push(operation);
    }

    /// Records that a process on the node opened or closed the device.
    pub(super) fn device_use(&self, node: &str, volume: &str, change: Connection) {
        let (at, node, volume) = (self.now(), node.to_owned(), volume.to_owned());
        let (machine, vm) = (0, None);
        self.recorded().history.connections.push(ConnectionChange { at, node, machine, volume, change, vm });
    }

    /// Records the contexts with which kubelet stages the volume on `node`.
    pub(super) fn staged(&self, node: &str, volume: &Volume, published: &Context) {
        let key = (node.to_owned(), volume.id.clone());
        self.recorded().staged.insert(key, (volume.clone(), published.clone()));
    }

    /// All volumes that were ever staged on the node, with their publish context.
    pub(super) fn staged_on(&self, node: &str) -> Vec<(Volume, Context)> {
        let recorded = self.recorded();
        recorded.staged.iter().filter(|((on, _), _)| on == node).map(|(_, staged)| staged.clone()).collect()
    }

    /// Assigns a number to a new clone of the node.
    pub(super) fn next_clone(&self, node: &str) -> u32 {
        let mut recorded = self.recorded();
        let clones = recorded.clones.entry(node.to_owned()).or_default();
        *clones += 1;
        *clones
    }

    /// All clones so far, by node and number.
    pub(super) fn clones(&self) -> Vec<(String, u32)> {
        let recorded = self.recorded();
        let all =
            recorded.clones.iter().flat_map(|(node, last)| (1..=*last).map(|number| (node.clone(), number)));
        all.collect()
    }

    /// Records that a clone was ended, and its volumes disconnected.
    pub(super) fn clone_ended(&self, node: &str, machine: u32, connected: Vec<String>) {
        let at = self.now();
        for volume in connected {
            let (node, change, vm) = (node.to_owned(), Connection::Disconnected, None);
            let change = ConnectionChange { at, node, machine, volume, change, vm };
            self.recorded().history.connections.push(change);
        }
    }

    /// Adds a ledger record; known ones are ignored.
    pub(super) fn transition(&self, number: u64, transition: Transition) {
        self.recorded().transitions.entry(number).or_insert(transition);
    }

    /// Number of known ledger records.
    pub(super) fn transitions(&self) -> usize {
        self.recorded().transitions.len()
    }

    pub(super) fn hash(&self, hash: StateHash) {
        let mut recorded = self.recorded();
        if recorded.hashes.insert(hash.replica, hash.index) != Some(hash.index) {
            recorded.history.hashes.push(hash);
        }
    }

    pub(super) fn vote(&self, vote: VoteGranted) {
        self.recorded().history.votes.push(vote);
    }

    pub(super) fn fault(&self, fault: FaultRecord) {
        self.recorded().history.faults.push(fault);
    }

    /// Records a problem, which fails the run.
    pub(super) fn problem(&self, what: String) {
        self.recorded().problems.insert(what);
    }

    pub(super) fn problems(&self) -> Vec<String> {
        self.recorded().problems.iter().cloned().collect()
    }

    /// Sets the current fault.
    pub(super) fn begin_fault(&self, name: &'static str) {
        self.recorded().current_fault = name;
    }

    pub(super) fn current_fault(&self) -> &'static str {
        self.recorded().current_fault
    }

    /// Number of operations and of faults.
    pub(super) fn counts(&self) -> (usize, usize) {
        let recorded = self.recorded();
        (recorded.history.operations.len(), recorded.history.faults.len())
    }

    /// Number of matching faults during a migration, as far as the ledger's records are known.
    pub(super) fn hit_in_migration(&self, is_meant: impl Fn(&FaultRecord) -> bool) -> usize {
        let recorded = self.recorded();
        let migrations = migrations(&recorded.transitions);
        let faults = recorded.history.faults.iter().filter(|fault| is_meant(fault));
        faults.filter(|fault| is_in(&migrations, fault)).count()
    }

    /// Completes and sorts the history. `applied_by` returns when a replica had applied everything up to a
    /// ledger time.
    pub(super) fn finish(&self, applied_by: impl Fn(u64) -> Option<Micros>) -> History {
        let mut recorded = self.recorded();
        let mut next = Micros::MAX;
        for transition in recorded.transitions.values_mut().rev() {
            // A record cannot be newer than its successors.
            let applied = applied_by(transition.ledger_ms).unwrap_or(Micros::MAX);
            transition.at = transition.at.min(applied).min(next);
            next = transition.at;
        }
        let migrations = migrations(&recorded.transitions);
        let mut history = std::mem::take(&mut recorded.history);
        for fault in &mut history.faults {
            fault.in_migration = is_in(&migrations, fault);
        }
        history.ledger = std::mem::take(&mut recorded.transitions).into_values().collect();
        history.operations.sort_by_key(|operation| operation.started);
        history.votes.sort_by_key(|vote| vote.at);
        history.faults.sort_by_key(|fault| fault.at);
        history
    }
}

/// Start and end of each migration.
fn migrations(transitions: &BTreeMap<u64, Transition>) -> Vec<(Micros, Micros)> {
    let mut spans: BTreeMap<u64, (Micros, Micros)> = BTreeMap::new();
    for Transition { at, fact, .. } in transitions.values() {
        match fact {
            LedgerFact::MigrationStarted { migration, .. } => {
                spans.insert(*migration, (*at, Micros::MAX));
            }
            LedgerFact::MigrationEnded { migration, .. } => {
                if let Some(span) = spans.get_mut(migration) {
                    span.1 = *at;
                }
            }
            LedgerFact::Attached { .. }
            | LedgerFact::Revoking { .. }
            | LedgerFact::Detached { .. }
            | LedgerFact::MigrationOverdue { .. }
            | LedgerFact::Reaping { .. } => {}
        }
    }
    spans.into_values().collect()
}

/// Whether the fault happened during one of the migrations.
fn is_in(migrations: &[(Micros, Micros)], fault: &FaultRecord) -> bool {
    migrations.iter().any(|(began, ended)| (*began..*ended).contains(&fault.at))
}
