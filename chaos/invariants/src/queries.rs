//! Queries on a history that several invariants share.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{
    Answer, ApplianceChange, FaultRecord, History, Installed, LedgerFact, Micros, Operation, Request,
};

/// How late a ledger transition may be recorded: the recorder polls, and waits for an answer while a leader
/// is elected. The simulator records without a delay.
pub(super) const OBSERVER_LAG_MICROS: Micros = 2_000_000;
/// How early a ledger transition may be recorded: the recorder uses the time of its request, and the answer
/// may have taken this long.
pub(super) const OBSERVER_LEAD_MICROS: Micros = 1_000_000;

/// A time for messages.
pub(super) fn time(at: Micros) -> String {
    format!("{}.{:06} s", at / 1_000_000, at % 1_000_000)
}

/// Volumes that two nodes may attach: created as shared, or migrated if their creation is not in the history.
pub(super) fn shared_volumes(history: &History) -> BTreeSet<&str> {
    let mut made: BTreeMap<&str, bool> = BTreeMap::new();
    for operation in &history.operations {
        if let Request::Create { volume, shared, .. } = &operation.request {
            *made.entry(volume).or_default() |= *shared;
        }
    }
    let migration_ended = history.ledger.iter().filter(|seen| {
        matches!(seen.fact, LedgerFact::MigrationStarted { .. }) && !made.contains_key(seen.volume.as_str())
    });
    let migration_ended: BTreeSet<&str> = migration_ended.map(|seen| seen.volume.as_str()).collect();
    let shared = made.iter().filter(|(_, shared)| **shared).map(|(volume, _)| *volume);
    shared.chain(migration_ended).collect()
}

impl History {
    /// Whether a rollback of the pool has undone a creation or removal of this volume or snapshot. No repair brings
    /// back what was lost, and none deletes what returned.
    #[must_use]
    pub fn was_rolled_back(&self, name: &str) -> bool {
        self.rollbacks.iter().any(|rollback| {
            self.appliance.iter().any(|mutation| {
                (rollback.copied_at..=rollback.at).contains(&mutation.at)
                    && matches!(mutation.change, ApplianceChange::Created | ApplianceChange::Removed)
                    && (mutation.on, mutation.volume.as_str()) == (rollback.on, name)
            })
        })
    }
}

impl Request {
    pub fn volume(&self) -> &str {
        match self {
            Self::Create { volume, .. }
            | Self::Delete { volume }
            | Self::Publish { volume, .. }
            | Self::Unpublish { volume, .. }
            | Self::Expand { volume, .. }
            | Self::Read { volume } => volume,
        }
    }

    /// Whether it unpublishes the volume from `node`. An unpublish without a node applies to all nodes.
    pub(super) fn unpublishes(&self, volume: &str, node: &str) -> bool {
        matches!(self, Self::Unpublish { volume: of, node: from } if of == volume && (from == node || from.is_empty()))
    }

    pub(super) fn publishes(&self, volume: &str, node: &str) -> bool {
        matches!(self, Self::Publish { volume: of, node: to } if of == volume && to == node)
    }

    pub(super) fn deletes(&self, volume: &str) -> bool {
        matches!(self, Self::Delete { volume: of } if of == volume)
    }

    pub(super) fn creates(&self, volume: &str) -> bool {
        matches!(self, Self::Create { volume: of, .. } if of == volume)
    }
}

/// Whether a request took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// It took effect before the answer.
    Done,
    /// It may have taken effect, or may still.
    Maybe,
    /// It did not take effect, and will not.
    None,
}

impl Operation {
    /// A refused publish or unpublish may still take effect: the ledger continues it after an error on the
    /// appliance or the node.
    pub(super) fn effect(&self) -> Effect {
        match (&self.answer, &self.request) {
            (Answer::Ok | Answer::Published(_) | Answer::Read(_), _) if self.ended.is_some() => Effect::Done,
            (Answer::Refused(_), Request::Publish { .. } | Request::Unpublish { .. }) => Effect::Maybe,
            (Answer::Refused(_), _) => Effect::None,
            (Answer::Ok | Answer::Published(_) | Answer::Read(_) | Answer::Unknown(_), _) => Effect::Maybe,
        }
    }

    /// When it was acknowledged; none if it was not.
    pub(super) fn acknowledged(&self) -> Option<Micros> {
        self.ended.filter(|_| self.effect() == Effect::Done)
    }

    /// Whether it may have taken effect after `from` and before `to`.
    pub(super) fn may_fall_between(&self, from: Micros, to: Micros) -> bool {
        let begins_in_time = self.started <= to;
        begins_in_time
            && match self.effect() {
                Effect::Done => self.ended.is_some_and(|ended| ended >= from),
                Effect::Maybe => true,
                Effect::None => false,
            }
    }
}

impl FaultRecord {
    /// Whether the fault was, or may have been, in effect.
    pub(super) fn was_there(&self) -> bool {
        match self.installed {
            Installed::Yes | Installed::Indeterminate => true,
            Installed::Skipped => false,
        }
    }

    /// Whether it hit this node before `at`.
    pub(super) fn hit_node_before(&self, node: &str, at: Micros) -> bool {
        self.was_there() && self.at <= at && self.target.contains(node)
    }
}
