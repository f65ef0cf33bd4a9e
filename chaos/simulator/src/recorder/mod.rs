//! Records a run: the history that is checked against the invariants, and an event log for people.
//!
//! The first replica that applies an entry provides the changes of the ledger.

pub(crate) mod features;
pub(crate) mod lost_ledger;
pub(crate) mod situations;
pub(crate) mod statistics;
pub(crate) mod story;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use bincode::Options;
use state_machine::{
    ApplianceName, AttachmentPhase, Command, CutReason, Generation, Migration, MigrationId, MigrationOutcome,
    MigrationPhase, NodeId, Pair, Response, State, Volume, VolumeId, VolumePhase,
};
use storage::LogId;

use super::runtime::now_micros;
use super::world::REPLICAS;
use crate::clients::rollbacks::Awaited;
use invariants::history::{CommittedEntry, History, LedgerFact, StateHash, Transition};
use lost_ledger::LostLedger;
use situations::Situation;

/// Number of events that are kept.
const EVENT_LINES: usize = 400;
/// The state is hashed once in this number of entries: a difference between replicas lasts.
const HASHED_EVERY: u64 = 8;

/// Interval between the recorded entries of a term, in microseconds.
const DECIDED_EVERY_MICROS: u64 = 250_000;

/// Whether events are printed immediately.
static IS_PRINTED: AtomicBool = AtomicBool::new(false);

pub(crate) fn print_events() {
    IS_PRINTED.store(true, Ordering::Relaxed);
}

/// A violation of an invariant, or another failure of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name, or the kind of failure.
    pub invariant: String,
    pub what: String,
}

/// An FNV-1a hash, as a writer.
#[derive(Debug, Clone)]
pub(crate) struct Digest(u64);

impl Default for Digest {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Digest {
    #[must_use]
    pub(crate) const fn value(&self) -> u64 {
        self.0
    }
}

impl io::Write for Digest {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct KnownVolume {
    attachments: BTreeMap<NodeId, (Generation, bool)>,
    migration: Option<Migration>,
}

impl KnownVolume {
    fn of(volume: &Volume) -> Self {
        let held = volume.attachments.iter();
        let attachments = held
            .map(|(node, held)| (node.clone(), (held.generation, held.phase == AttachmentPhase::Revoking)))
            .collect();
        Self { attachments, migration: volume.migration.as_deref().cloned() }
    }

    fn matches(&self, volume: &Volume) -> bool {
        self.migration.as_ref() == volume.migration.as_deref()
            && self.attachments.len() == volume.attachments.len()
            && volume.attachments.iter().all(|(node, held)| {
                let is_leaving = held.phase == AttachmentPhase::Revoking;
                self.attachments.get(node) == Some(&(held.generation, is_leaving))
            })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    pub(crate) history: History,
    pub(crate) violations: Vec<Violation>,
    pub(crate) situations: BTreeMap<&'static str, u64>,
    /// The publishes that were answered before their grants, with the leader's term.
    awaited_grants: BTreeMap<Generation, u64>,
    /// The appliance of each volume that the ledger has, or had.
    pub(crate) places: BTreeMap<VolumeId, ApplianceName>,
    /// What the ledger has: the records of pairs, a dead node's recovery, an unfinished restore or rebuild.
    pub(crate) pairs: BTreeMap<ApplianceName, Pair>,
    pub(crate) has_recovery: bool,
    pub(crate) is_importing: bool,
    /// Also of the ledger: its version, and whether it has a rollback of volumes.
    pub(crate) cluster_version: u32,
    pub(crate) is_replacing: bool,
    pub(crate) awaited_rollback: Option<Awaited>,
    /// The attachments that any ledger has revoked.
    pub(crate) revoked: BTreeSet<Generation>,
    /// The expendable snapshots of a volume that is not written.
    pub(crate) idle_snapshots: BTreeSet<String>,
    /// The newest cluster version that each host's replica knows.
    pub(crate) offered_versions: [u32; REPLICAS],
    pub(crate) lost_ledger: Option<LostLedger>,
    events: VecDeque<String>,
    digest: Digest,
    ledger: BTreeMap<VolumeId, KnownVolume>,
    applied: u64,
    hashes: BTreeMap<u64, (u64, u64)>,
    reaped: u64,
    /// Number of migrations in progress.
    migrations: usize,
}

impl Recorder {
    /// Adds an event to the log.
    pub(crate) fn log_event(&mut self, line: &str) {
        let micros = now_micros();
        let line = format!("{:>5}.{:06} {line}", micros / 1_000_000, micros % 1_000_000);
        if IS_PRINTED.load(Ordering::Relaxed) {
            println!("{line}");
        }
        // Writing to the hash cannot fail.
        let _ = io::Write::write_all(&mut self.digest, line.as_bytes());
        if self.events.len() == EVENT_LINES {
            self.events.pop_front();
        }
        self.events.push_back(line);
    }

    /// The last events.
    pub(crate) fn events(&mut self) -> Vec<String> {
        std::mem::take(&mut self.events).into()
    }

    /// The hash of all events.
    pub(crate) fn digest(&self) -> u64 {
        self.digest.value()
    }

    pub(crate) fn add_violation(&mut self, invariant: &str, what: String) {
        self.log_event(&format!("VIOLATION {invariant}: {what}"));
        self.violations.push(Violation { invariant: invariant.to_owned(), what });
        self.violations.dedup();
    }

    pub(crate) fn answered_before_grant(&mut self, attachment: Generation, term: u64) {
        self.count(Situation::PublishBeforeGrant);
        self.awaited_grants.insert(attachment, term);
    }

    pub(crate) fn count(&mut self, situation: Situation) {
        self.count_named(situation.name());
    }

    pub(crate) fn count_named(&mut self, situation: &'static str) {
        *self.situations.entry(situation).or_default() += 1;
    }

    /// Whether a migration is in progress, according to the last applied entry.
    pub(crate) fn is_migrating(&self) -> bool {
        self.migrations > 0
    }

    /// The volumes that are attached to a node and not being revoked.
    pub(crate) fn attached_to(&self, node: &NodeId) -> BTreeMap<VolumeId, Generation> {
        let attached = self.ledger.iter().filter_map(|(volume, seen)| {
            let (generation, is_leaving) = seen.attachments.get(node)?;
            (!is_leaving).then(|| (volume.clone(), *generation))
        });
        attached.collect()
    }

    pub(crate) fn reaped(&self) -> u64 {
        self.reaped
    }

    /// All replicas have lost their disks.
    pub(crate) fn lose_ledger(&mut self) {
        self.log_event("THE LEDGER IS LOST");
        self.lost_ledger =
            Some(LostLedger { before: self.history.clone(), at: now_micros(), left_alone: BTreeSet::new() });
        (self.applied, self.migrations, self.has_recovery) = (0, 0, false);
        (self.ledger, self.hashes, self.awaited_grants, self.pairs) = Default::default();
    }

    /// Records that a replica applied an entry.
    pub(crate) fn applied(
        &mut self,
        replica: u64,
        id: LogId,
        command: &Command,
        response: &Response,
        state: &State,
    ) {
        if id.index.is_multiple_of(HASHED_EVERY) {
            self.hash(replica, id.index, state);
        }
        if id.index <= self.applied {
            return;
        }
        self.applied = id.index;
        self.record_committed(id.leader_id.term);
        if !matches!(command, Command::Tick) {
            let term = id.leader_id.term;
            self.log_event(&format!("{term}/{} {} -> {response:?}", id.index, describe(command)));
        }
        match (command, response) {
            (_, Response::Refused(_)) => {}
            (Command::Cut { reason: CutReason::NoAnswer, .. }, _) => self.count(Situation::CutForSilence),
            (Command::ChangePair { change, .. }, _) => self.count_named(pair_model::name_of(*change)),
            (Command::CutFailed { .. }, _) => self.count(Situation::CutFailed),
            (Command::ExportConfirmed { generation, .. }, _) => {
                let answered_in = self.awaited_grants.remove(generation);
                if answered_in.is_some_and(|term| term < id.leader_id.term) {
                    self.count(Situation::GrantOfLaterLeader);
                }
            }
            _ => {}
        }
        for violation in state.violations() {
            self.add_violation("state", violation);
        }
        if self.offered_versions.iter().any(|offered| (1..state.cluster_version()).contains(offered)) {
            let what = format!("the cluster version is above one of {:?}", self.offered_versions);
            self.add_violation("version", what);
        }
        self.pairs = state.appliances().filter_map(|(name, one)| Some((name.clone(), one.pair?))).collect();
        (self.has_recovery, self.is_importing) =
            (!state.dead_nodes().recoveries.is_empty(), state.is_importing());
        self.cluster_version = state.cluster_version();
        self.observe_rollbacks(state);
        self.observe(state);
    }

    /// I26: the ledger has no attachment of a volume that is being rolled back. The server would refuse one of the two.
    fn observe_rollbacks(&mut self, state: &State) {
        self.is_replacing = false;
        for volume in state.volumes().values().filter(|it| matches!(it.phase, VolumePhase::Replacing { .. }))
        {
            self.is_replacing = true;
            if !volume.attachments.is_empty() {
                self.add_violation("I26", format!("{} is attached during its rollback", volume.id));
            }
        }
    }

    fn record_committed(&mut self, term: u64) {
        let at = now_micros();
        let last = self.history.decided.last();
        let is_new = |last: &CommittedEntry| last.term != term || at >= last.at + DECIDED_EVERY_MICROS;
        if last.is_none_or(is_new) {
            self.history.decided.push(CommittedEntry { at, term });
        }
    }

    /// Records the hash of a replica's state. All replicas have the same one at the same index.
    pub(crate) fn hash(&mut self, replica: u64, index: u64, state: &State) {
        let mut digest = Digest::default();
        let encoded =
            bincode::DefaultOptions::new().with_fixint_encoding().serialize_into(&mut digest, state);
        if let Err(error) = encoded {
            self.add_violation("I8", format!("cannot encode the state of replica {replica}: {error}"));
        }
        let hash = digest.value();
        self.history.hashes.push(StateHash { replica, index, hash: format!("{hash:016x}") });
        match self.hashes.get(&index) {
            None => drop(self.hashes.insert(index, (hash, replica))),
            Some((known, other)) if *known != hash => {
                let what = format!("replicas {other} and {replica} differ after entry {index}");
                self.add_violation("I8", what);
            }
            Some(_) => {}
        }
    }

    fn observe(&mut self, state: &State) {
        let mut facts = Vec::new();
        for (id, seen) in &self.ledger {
            if !state.volumes().contains_key(id) {
                volume_facts(id, Some(seen), None, state, &mut facts);
            }
        }
        self.ledger.retain(|id, _| state.volumes().contains_key(id));
        for (id, volume) in state.volumes() {
            if self.places.get(id) != Some(&volume.appliance) {
                self.places.insert(id.clone(), volume.appliance.clone());
            }
            let before = self.ledger.get(id);
            if before.is_some_and(|seen| seen.matches(volume)) {
                continue;
            }
            let after = KnownVolume::of(volume);
            volume_facts(id, before, Some(&after), state, &mut facts);
            self.ledger.insert(id.clone(), after);
        }
        self.migrations = self.ledger.values().filter(|seen| seen.migration.is_some()).count();
        let (at, ledger_ms) = (now_micros(), state.clock().0);
        for (volume, fact) in facts {
            if let LedgerFact::Revoking { generation, .. } | LedgerFact::Detached { generation, .. } = fact {
                self.revoked.insert(Generation(generation));
            }
            self.reaped += u64::from(matches!(fact, LedgerFact::Reaping { .. }));
            self.history.ledger.push(Transition {
                at,
                delay: 0,
                ledger_ms,
                volume: volume.to_string(),
                fact,
            });
        }
    }
}

fn describe(command: &Command) -> String {
    if let Command::CreateVolume { id, appliance, .. } = command {
        format!("CreateVolume {id} on {appliance}")
    } else if let Command::Restore { piece, .. } = command {
        format!(
            "Restore {:?}",
            Vec::from_iter(piece.volumes().values().map(|volume| (&volume.id, volume.phase)))
        )
    } else {
        format!("{command:?}")
    }
}

type Facts = Vec<(VolumeId, LedgerFact)>;

/// What one entry changed of a volume, in this order: deadlines, reaps, revocations and detachments, ended
/// migrations, attachments, new migrations.
fn volume_facts(
    id: &VolumeId,
    before: Option<&KnownVolume>,
    after: Option<&KnownVolume>,
    state: &State,
    facts: &mut Facts,
) {
    let mut add = |fact| facts.push((id.clone(), fact));
    let none = BTreeMap::new();
    let held_before = before.map_or(&none, |seen| &seen.attachments);
    let held_after = after.map_or(&none, |seen| &seen.attachments);
    let migration_before = before.and_then(|seen| seen.migration.as_ref());
    let migration_after = after.and_then(|seen| seen.migration.as_ref());
    let same = migration_after.filter(|now| migration_before.is_some_and(|then| then.id == now.id));
    let ended = migration_before.filter(|_| same.is_none()).and_then(|then| end_of(state, then.id));
    if let Some(then) = migration_before {
        let was_active = then.phase == MigrationPhase::Active;
        let is_active = same.is_some_and(|now| now.phase == MigrationPhase::Active);
        let reaped = ended.is_some_and(|(_, is_reaped)| is_reaped);
        if was_active && !is_active && (same.is_some() || reaped) {
            add(LedgerFact::MigrationOverdue { migration: then.id.0 });
        }
        if let Some(node) = stale_side(then, same, reaped, held_after) {
            add(LedgerFact::Reaping { migration: then.id.0, node });
        }
    }
    for (node, (generation, was_leaving)) in held_before {
        let now = held_after.get(node).filter(|(now, _)| now == generation);
        if now.is_some_and(|(_, is_leaving)| *is_leaving && !was_leaving) {
            add(LedgerFact::Revoking { node: node.to_string(), generation: generation.0 });
        }
        if now.is_none() {
            add(LedgerFact::Detached { node: node.to_string(), generation: generation.0 });
        }
    }
    if let (Some(then), None) = (migration_before, same) {
        let outcome = ended.map_or("unknown", |(outcome, _)| outcome.name());
        add(LedgerFact::MigrationEnded { migration: then.id.0, outcome: outcome.to_owned() });
    }
    for (node, (generation, _)) in held_after {
        if held_before.get(node).is_none_or(|(before, _)| before != generation) {
            add(LedgerFact::Attached { node: node.to_string(), generation: generation.0 });
        }
    }
    if let Some(now) = migration_after.filter(|_| same.is_none()) {
        add(LedgerFact::MigrationStarted {
            migration: now.id.0,
            source: now.source.to_string(),
            target: now.target.to_string(),
            timeout_ms: now.deadline.millis_since(now.started_at),
        });
    }
}

/// The outcome, and whether the migration was reaped.
fn end_of(state: &State, id: MigrationId) -> Option<(MigrationOutcome, bool)> {
    let ended = state.ended_migrations().iter().rev().find(|ended| ended.id == id)?;
    Some((ended.outcome, ended.is_reaped || ended.outcome == MigrationOutcome::Timeout))
}

/// The side of the migration that the leader has just begun to reap.
fn stale_side(
    then: &Migration,
    now: Option<&Migration>,
    reaped: bool,
    held_after: &BTreeMap<NodeId, (Generation, bool)>,
) -> Option<String> {
    if matches!(then.phase, MigrationPhase::Reaping(_)) {
        return None;
    }
    match now.map(|now| &now.phase) {
        Some(MigrationPhase::Reaping(decision)) => Some(decision.stale.to_string()),
        Some(MigrationPhase::Active | MigrationPhase::Overdue) => None,
        None if reaped => {
            let gone = [&then.source, &then.target].into_iter().find(|side| !held_after.contains_key(*side));
            gone.map(ToString::to_string)
        }
        None => None,
    }
}
