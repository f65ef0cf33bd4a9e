//! The history of each volume: its last records, numbered over the whole ledger.
//!
//! The leader turns them into events, and `ctl` shows them. They are deleted with the volume. No rule of the ledger reads
//! them. Their texts are part of the state, so a text changes only with the cluster version.

use serde::{Deserialize, Serialize};
use types::{ByteSize, Generation, NodeId, VolumeId};

use crate::migration::{MigrationId, MigrationOutcome};
use crate::replacement::NewData;
use crate::state::State;
use crate::volume::LedgerTime;

/// Records that are kept of a volume.
pub const HISTORY_KEPT: usize = 32;

/// `by` of a detachment that Kubernetes requested, also by publishing the volume to another node.
pub(crate) const BY_UNPUBLISH: &str = "unpublish";
/// The evidence of a detachment that the node itself has reported.
pub(crate) const PROVEN_OFF: &str = "its node is neither connected nor connecting";
/// The start of the reason for revoking an attachment when the volume moves.
pub(crate) const MOVED_TO: &str = "the volume is published to";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DetachCause {
    /// Kubernetes requested it, and the node's own report freed the attachment.
    Reported,
    /// Kubernetes requested it, and a cut freed the attachment, or no proof was required.
    Unpublished,
    /// An operator ordered it, or the node was declared off.
    #[default]
    Forced,
}

/// Why an attachment is freed: the content of its [`Fact::Detached`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Detachment {
    pub cause: DetachCause,
    pub by: String,
    pub evidence: String,
}

impl Detachment {
    pub(crate) fn new(cause: DetachCause, by: &str, evidence: &str) -> Self {
        Self { cause, by: by.to_owned(), evidence: evidence.to_owned() }
    }

    /// The node is proven to be disconnected by its own report.
    pub(crate) fn reported() -> Self {
        Self::new(DetachCause::Reported, BY_UNPUBLISH, PROVEN_OFF)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    /// Greater than those of all earlier records, of any volume.
    pub number: u64,
    pub at: LedgerTime,
    pub fact: Fact,
}

/// An event in a volume's life.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Fact {
    /// The volume became ready.
    Created {
        size: ByteSize,
    },
    Expanded {
        size: ByteSize,
    },
    /// An attachment was granted.
    Attached {
        node: NodeId,
        generation: Generation,
    },
    /// An attachment is being revoked; it still counts.
    Revoked {
        node: NodeId,
        why: String,
    },
    /// An attachment was freed, because its node was proven to be disconnected.
    Detached {
        node: NodeId,
        cause: DetachCause,
        /// "unpublish", or the source of the proof.
        by: String,
        evidence: String,
    },
    /// A second node was admitted.
    MigrationStarted {
        id: MigrationId,
        source: NodeId,
        target: NodeId,
        timeout_seconds: u32,
    },
    MigrationOverdue {
        id: MigrationId,
    },
    /// The stale side of an overdue migration is being revoked.
    ReapDecided {
        id: MigrationId,
        stale: NodeId,
        decided_by: String,
        evidence: String,
    },
    /// One side of a migration was detached.
    MigrationEnded {
        id: MigrationId,
        outcome: MigrationOutcome,
        decided_by: String,
        evidence: String,
        started_at: LedgerTime,
    },
    /// The volume was imported from the appliance or a backup.
    Imported {
        from: String,
    },
    /// A node seemed to have rebooted, but its old boot reports again and may still be connected.
    BootReturned {
        node: NodeId,
        /// Whether the volume was attached to another node meanwhile, so that two machines may write to it.
        reassigned: bool,
    },
    /// KubeVirt's result of a migration that had ended with an unknown outcome.
    MigrationJudged {
        id: MigrationId,
        outcome: MigrationOutcome,
        decided_by: String,
        evidence: String,
    },
    /// The volume got other data, and this entry of the trash its previous data.
    Replaced {
        source: NewData,
        kept: VolumeId,
    },
    /// The volume keeps its data.
    ReplacementAbandoned {
        source: NewData,
        why: String,
    },
}

impl State {
    /// The number of the latest record; 0 if there is none.
    pub fn last_record(&self) -> u64 {
        self.last_record
    }

    /// The records with greater numbers, in order, without those that were deleted with their volume or dropped by the
    /// limit.
    pub fn records_after(&self, number: u64) -> impl Iterator<Item = (&VolumeId, &Record)> {
        let newer = self.volumes.with_records_after(number).flat_map(|volume| {
            let id = &volume.id;
            volume.history.iter().rev().take_while(move |record| record.number > number).map(move |r| (id, r))
        });
        let mut newer: Vec<_> = newer.collect();
        newer.sort_unstable_by_key(|(_, record)| record.number);
        newer.into_iter()
    }

    pub(crate) fn record(&mut self, id: &VolumeId, fact: Fact) {
        let Some(volume) = self.volumes.get_mut(id) else { return };
        self.last_record += 1;
        while volume.history.len() >= HISTORY_KEPT {
            volume.history.pop_front();
        }
        volume.departures.note(&fact);
        // Spare capacity would be a large part of the ledger's memory.
        volume.history.reserve_exact(1);
        volume.history.push_back(Record { number: self.last_record, at: self.clock, fact });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::migration::ReapDecision;
    use crate::testing::*;

    fn story(ledger: &Ledger) -> Vec<String> {
        let records = ledger.state.records_after(0);
        let word = |fact: &Fact| format!("{fact:?}").split(' ').next().unwrap_or_default().to_owned();
        records.map(|(_, r)| format!("{} {} {}", r.number, r.at.0, word(&r.fact))).collect()
    }

    #[test]
    fn a_reaped_migration_is_recorded_step_by_step() {
        let mut ledger = Ledger::with_volume();
        ledger.connect("a", BLOCK_RWX);
        ledger.connect("b", BLOCK_RWX);
        ledger.pass_seconds(300);
        let decision =
            ReapDecision { stale: node("b"), decided_by: "x".to_owned(), evidence: "y".repeat(5_000) };
        ledger.apply(Command::Reap { volume: volume(V), migration: MigrationId(1), decision });
        ledger.pass_seconds(4);
        let moment = ledger.moment("boot-1");
        ledger.report_off("b", moment);
        let expected = [
            "1 0 Created",
            "2 0 Attached",
            "3 0 MigrationStarted",
            "4 0 Attached",
            "5 300000 MigrationOverdue",
            "6 300000 ReapDecided",
            "7 300000 Revoked",
            "8 304000 Detached",
            "9 304000 MigrationEnded",
        ];
        assert_eq!(story(&ledger), expected);
        let last = &ledger.volume().history.back().unwrap().fact;
        let Fact::MigrationEnded { outcome, started_at, evidence, .. } = last else { panic!("{last:?}") };
        assert_eq!((*outcome, *started_at), (MigrationOutcome::Timeout, LedgerTime(0)));
        assert_eq!(evidence.len(), crate::MAX_TEXT_CHARS, "texts are cut");
        assert_eq!(ledger.state.last_record(), 9);
    }

    #[test]
    fn repeated_commands_are_not_recorded() {
        let mut ledger = Ledger::with_volume();
        let generation = ledger.connect("a", BLOCK_RWX);
        let confirmed = Command::ExportConfirmed { volume: volume(V), node: node("a"), generation };
        ledger.apply(confirmed);
        ledger.publish("a", BLOCK_RWX);
        ledger.unpublish("a");
        ledger.unpublish("a");
        assert_eq!(story(&ledger), ["1 0 Created", "2 0 Attached", "3 0 Revoked"]);
    }

    #[test]
    fn records_after_a_number_are_in_order() {
        let mut ledger = Ledger::with_volume();
        let other = "pvc-00000000-0000-4000-8000-000000000000";
        ledger.grant("a", EXT4_RWO);
        let generation = ledger.create(other, 1).generation();
        ledger.created(other, generation);
        ledger.unpublish("a");
        let numbers = |after| ledger.state.records_after(after).map(|(_, r)| r.number).collect::<Vec<_>>();
        assert_eq!(numbers(0), [1, 2, 3, 4, 5]);
        assert_eq!(numbers(2), [3, 4, 5]);
        assert_eq!(numbers(5), [0; 0]);
        let volumes: Vec<_> = ledger.state.records_after(2).map(|(id, _)| id.as_str()).collect();
        assert_eq!(volumes, [other, V, V]);
    }

    #[test]
    fn a_volume_keeps_its_last_records() {
        let mut ledger = Ledger::with_volume();
        for _ in 0..HISTORY_KEPT {
            ledger.grant("a", EXT4_RWO);
            ledger.unpublish("a");
        }
        assert_eq!(ledger.volume().history.len(), HISTORY_KEPT);
        assert_eq!(ledger.volume().history.back().map(|r| r.number), Some(ledger.state.last_record()));
        assert_eq!(ledger.state.last_record(), 1 + 3 * HISTORY_KEPT as u64);
    }

    #[test]
    fn sizes_are_recorded() {
        let mut ledger = Ledger::with_volume();
        let grow = Command::ExpandVolume { volume: volume(V), required: size(2), limit_bytes: None };
        let generation = ledger.apply(grow).generation();
        ledger.apply(Command::VolumeExpanded { volume: volume(V), generation });
        let facts: Vec<_> = ledger.volume().history.iter().map(|r| r.fact.clone()).collect();
        assert_eq!(facts, [Fact::Created { size: size(1) }, Fact::Expanded { size: size(2) }]);
    }
}
