//! Replacements: volumes get the data of snapshots or of entries of the trash, and keep their IDs. Users know them as rollbacks.
//!
//! The volumes of one replacement share its generation. Each is [`VolumePhase::Replacing`] until all have their new data, or
//! until it is certain to keep its old data.

use std::fmt;

use serde::{Deserialize, Serialize};
use types::{Generation, RollbackMark, SnapshotId, VolumeId, is_default};

use crate::history::Fact;
use crate::state::{OperationStatus, State};
use crate::volume::{Problem, Volume, VolumePhase};

/// The most volumes of one replacement. With the driver's own IDs, they fit into a log entry.
pub const MAX_REPLACED_VOLUMES: usize = 32;
/// The newest ones are kept.
pub const MAX_FORMER_IDS: usize = 4;

/// Where the new data comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewData {
    /// A single snapshot, or a member of a group.
    Snapshot(SnapshotId),
    /// An entry of the trash in the volume's pool. Only the server knows whether it exists.
    Entry(VolumeId),
}

impl fmt::Display for NewData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Snapshot(id) => write!(f, "snapshot {id}"),
            Self::Entry(id) => write!(f, "entry {id}"),
        }
    }
}

/// What is requested for one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WantedData {
    pub source: NewData,
    /// The source is what the volume had before its last replacement.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_undo: bool,
    /// A snapshot of another volume will do.
    #[serde(default, skip_serializing_if = "is_default")]
    pub of_any_volume: bool,
    /// The IDs under which the source was a volume. Their snapshots become this volume's own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_ids: Vec<VolumeId>,
    /// The pool has no trace of the complete replacement with this generation, so the volume may not have its data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub doubted: Option<Generation>,
}

impl From<NewData> for WantedData {
    fn from(source: NewData) -> Self {
        Self { source, is_undo: false, of_any_volume: false, former_ids: Vec::new(), doubted: None }
    }
}

/// One volume's part of a replacement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replacement {
    pub wanted: WantedData,
    pub generation: Generation,
    /// The entry of the trash that gets the volume's previous data.
    pub kept: VolumeId,
    /// For that entry's label.
    pub mark: RollbackMark,
    /// The seed of the last request that has begun or joined it.
    pub request: u64,
    /// Why it is being abandoned.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failure: Option<Problem>,
    /// Of a complete one: the volume was attached since, so it may differ from the source.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_attached: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplacementStage {
    /// The server makes the copy, and may still refuse it.
    Preparing,
    /// It waits until all volumes are prepared.
    Prepared,
    /// All were prepared, so the server swaps the copy in.
    Finishing,
    /// It waits until all volumes are finished.
    Finished,
    /// The server drops the copy.
    Abandoning,
}

/// The outcome of a step on the appliance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplacementResult {
    Prepared,
    /// The preparation has failed for good.
    Refused(Problem),
    /// The volume has the new data.
    Finished,
    /// The volume keeps its data.
    Abandoned,
}

/// What a request means for one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplacementNeed {
    New,
    /// The same replacement is running under this generation.
    Running(Generation),
    /// The volume has this data already. A second replacement would take the place of the first one in an undo.
    Met,
}

impl State {
    /// The volumes that are held by the replacement with this generation.
    pub fn replaced_together(&self, generation: Generation) -> impl Iterator<Item = &Volume> {
        let replacing = self.volumes.unsettled().filter(|volume| volume.replacement.is_some());
        replacing.filter(move |volume| volume.generation == generation)
    }

    /// The volume whose running replacement reads or makes this entry of the trash.
    pub fn replacement_with(&self, entry: &VolumeId) -> Option<&Volume> {
        let source = NewData::Entry(entry.clone());
        let uses = |running: &Replacement| running.kept == *entry || running.wanted.source == source;
        self.volumes.unsettled().find(|volume| volume.replacement.as_deref().is_some_and(uses))
    }

    /// As [`State::operation`]. It never takes a forgotten failure for a success, nor a later operation for a failure.
    pub fn replacement_status(&self, id: &VolumeId, generation: Generation) -> OperationStatus {
        let last = self.volume(id).and_then(|volume| volume.last_replacement.as_deref());
        if last.is_some_and(|last| last.generation == generation) {
            return OperationStatus::Succeeded;
        }
        let status = self.operation(id, generation);
        if status == OperationStatus::Succeeded { OperationStatus::Overtaken } else { status }
    }
}

impl Volume {
    pub fn replacement_stage(&self) -> Option<ReplacementStage> {
        let VolumePhase::Replacing { stage } = self.phase else { return None };
        Some(stage)
    }

    pub fn add_former_ids(&mut self, ids: impl IntoIterator<Item = VolumeId>) {
        for id in ids {
            if id != self.id && !self.former_ids.contains(&id) {
                self.former_ids.push(id);
            }
        }
        self.former_ids.drain(..self.former_ids.len().saturating_sub(MAX_FORMER_IDS));
    }

    /// A node may write to the volume from now on.
    pub(crate) fn note_attachment(&mut self) {
        if let Some(last) = &mut self.last_replacement {
            last.was_attached = true;
        }
    }

    /// For a backup: the pool goes on after it, so neither replacement can be trusted. A server that still has one prepared
    /// refuses attachments by itself.
    pub(crate) fn forget_replacements(&mut self) {
        if self.replacement_stage().is_some() {
            (self.phase, self.problem, self.was_replaced) = (VolumePhase::Ready, None, true);
        }
        (self.replacement, self.last_replacement) = (None, None);
    }

    /// Whether it needs [`crate::REPLACEMENT_VERSION`].
    pub(crate) fn has_replacement_fields(&self) -> bool {
        let is_new = |fact: &Fact| matches!(fact, Fact::Replaced { .. } | Fact::ReplacementAbandoned { .. });
        self.tenant.is_some()
            || !self.former_ids.is_empty()
            || self.was_replaced
            || self.replacement_stage().is_some()
            || self.replacement.is_some()
            || self.last_replacement.is_some()
            || self.history.iter().any(|record| is_new(&record.fact))
    }
}
