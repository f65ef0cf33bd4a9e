//! Snapshots of volumes, and volumes that begin as a copy. A complete copy does not depend on its source.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use types::{
    ApplianceName, ByteSize, CopySource, Generation, MAX_GROUP_VOLUMES, SnapshotContent, SnapshotId, Source,
    VolumeId, is_default,
};

use crate::replacement::NewData;
use crate::snapshots::Snapshots;
use crate::state::{OperationStatus, State};
use crate::volume::{Problem, VolumePhase};

/// The content of one volume, or of a group of volumes, at one moment. It is taken as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Snapshot {
    pub id: SnapshotId,
    #[serde(default, skip_serializing_if = "is_default")]
    pub appliance: ApplianceName,
    pub content: SnapshotContent,
    pub phase: SnapshotPhase,
    /// The generation of its creation or deletion. The deletion of a member, which never comes back, needs no new one.
    pub generation: Generation,
    /// The last failure of the running operation.
    pub problem: Option<Problem>,
    /// Makes it *expendable*: the appliance reserves only this share of its data, and gives it up when space runs short. Only
    /// the creation reads this; afterwards the appliance knows.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reserved_percent: Option<u8>,
    /// For how long the trash keeps it, by the classes of its volumes, which may be deleted first. `None` means the default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trash_seconds: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum SnapshotPhase {
    Creating,
    Ready,
    Deleting,
    /// A group that has lost members, or is losing them, and has at least one that is ready. From cluster version 7 on.
    Partial {
        deleting: Positions,
        deleted: Positions,
    },
}

/// A set of a group's members, one bit for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Positions(u32);

const _: () = assert!(MAX_GROUP_VOLUMES <= u32::BITS as usize);

impl Positions {
    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    fn contains(self, position: usize) -> bool {
        self.0 & Self::bit(position) != 0
    }

    pub(crate) fn with(self, position: usize) -> Self {
        Self(self.0 | Self::bit(position))
    }

    pub(crate) fn without(self, position: usize) -> Self {
        Self(self.0 & !Self::bit(position))
    }

    /// A backup that was edited may have a larger group.
    fn bit(position: usize) -> u32 {
        if position < MAX_GROUP_VOLUMES { 1 << position } else { 0 }
    }
}

impl SnapshotPhase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Creating => "Creating",
            Self::Ready => "Ready",
            Self::Deleting => "Deleting",
            Self::Partial { .. } => "Partial",
        }
    }

    /// `None` if the member is deleted.
    fn of_member(self, position: usize) -> Option<Self> {
        match self {
            Self::Partial { deleted, .. } if deleted.contains(position) => None,
            Self::Partial { deleting, .. } if deleting.contains(position) => Some(Self::Deleting),
            Self::Partial { .. } => Some(Self::Ready),
            Self::Creating | Self::Ready | Self::Deleting => Some(self),
        }
    }
}

/// One volume in a snapshot: what CSI calls a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotMember<'a> {
    pub id: SnapshotId,
    pub snapshot: &'a Snapshot,
    pub volume: &'a VolumeId,
    pub size: ByteSize,
    /// Never [`SnapshotPhase::Partial`].
    pub phase: SnapshotPhase,
    pub position: usize,
}

impl Snapshot {
    /// Those that are not deleted, in the order of their IDs.
    pub fn members(&self) -> impl Iterator<Item = SnapshotMember<'_>> {
        self.content.sizes.iter().enumerate().filter_map(|(position, (volume, size))| {
            let (id, phase) = (self.id.member(position), self.phase.of_member(position)?);
            Some(SnapshotMember { id, snapshot: self, volume, size: *size, phase, position })
        })
    }

    pub fn has_ready_members(&self) -> bool {
        self.members().any(|member| member.phase == SnapshotPhase::Ready)
    }
}

/// Empty below cluster version 6.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Copies {
    pub(crate) snapshots: Snapshots,
    /// The last abandoned snapshots, for the callers that wait for them.
    pub(crate) failures: VecDeque<(Generation, Problem)>,
}

impl State {
    pub fn snapshots(&self) -> &Snapshots {
        &self.copies.snapshots
    }

    pub fn snapshot_member(&self, id: &SnapshotId) -> Option<SnapshotMember<'_>> {
        self.snapshots().get(&id.whole())?.members().find(|member| member.id == *id)
    }

    pub fn source_of(&self, volume: &VolumeId) -> Option<&Source> {
        self.volume(volume)?.source.as_ref()
    }

    pub fn snapshot_operation(&self, id: &SnapshotId, generation: Generation) -> OperationStatus {
        if let Some((_, problem)) = self.copies.failures.iter().find(|(failed, _)| *failed == generation) {
            return OperationStatus::Abandoned(problem.clone());
        }
        let running = |found: &Snapshot| {
            found.problem.clone().map_or(OperationStatus::Running, OperationStatus::Retrying)
        };
        if id.is_member() {
            // A member's only operation is its deletion, which that of its group may complete.
            return match self.snapshot_member(id) {
                None => OperationStatus::Gone,
                Some(member) if member.phase == SnapshotPhase::Deleting => running(member.snapshot),
                Some(_) => OperationStatus::Overtaken,
            };
        }
        match self.snapshots().get(id) {
            None => OperationStatus::Gone,
            Some(found) if found.generation != generation => OperationStatus::Overtaken,
            Some(found) if found.has_ready_members() => OperationStatus::Succeeded,
            Some(found) => running(found),
        }
    }

    pub fn image_of(&self, source: &Source) -> Option<CopySource> {
        Some(match source {
            Source::Volume(id) => CopySource { volume: id.clone(), snapshot: None },
            Source::Snapshot(id) => {
                CopySource { volume: self.snapshot_member(id)?.volume.clone(), snapshot: Some(id.whole()) }
            }
        })
    }

    /// The copies that are not complete yet, each with its source.
    pub(crate) fn pending_copies(&self) -> impl Iterator<Item = (&str, Source)> {
        let creating =
            self.volumes.unsettled().filter(|volume| matches!(volume.phase, VolumePhase::Creating { .. }));
        let clones = creating.filter_map(|volume| Some((&volume.id, volume.source.as_ref()?)));
        let snapshots =
            self.snapshots().unsettled().filter(|snapshot| snapshot.phase == SnapshotPhase::Creating);
        let members = snapshots.flat_map(Snapshot::members);
        let replacements = self.volumes.unsettled().filter_map(|volume| {
            let running = volume.replacement.as_ref().filter(|running| running.failure.is_none())?;
            let NewData::Snapshot(id) = &running.wanted.source else { return None };
            Some((volume.id.as_str(), Source::Snapshot(id.clone())))
        });
        clones
            .map(|(id, source)| (id.as_str(), source.clone()))
            .chain(replacements)
            .chain(members.map(|member| (member.snapshot.id.as_str(), Source::Volume(member.volume.clone()))))
    }
}
