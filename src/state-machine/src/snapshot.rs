//! Snapshots of volumes, and volumes that begin as a copy. A complete copy does not depend on its source.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::appliance::ApplianceName;
use crate::ids::{
    ByteSize, IdError, MAX_VOLUME_ID_BYTES, VolumeId, VolumeName, check_name, string_id, uuid_after,
};
use crate::is_default;
use crate::snapshots::Snapshots;
use crate::state::{OperationStatus, State};
use crate::volume::{Generation, Problem, VolumePhase};

/// The largest group. With the longest volume IDs it still fits into a log entry.
pub const MAX_GROUP_VOLUMES: usize = 32;

/// The prefixes of IDs, as in the names that csi-snapshotter gives.
const SINGLE_PREFIX: &str = "snapshot-";
const GROUP_PREFIX: &str = "groupsnapshot-";

/// Namespace of the version 5 UUIDs for other names.
const NAMESPACE: Uuid = Uuid::from_u128(0x8c41_f0a7_5e2d_5a93_b6c8_17e4_3d09_a2fb);

string_id!(
    /// The ID of a snapshot (`snapshot-<uuid>`), of a group (`groupsnapshot-<uuid>`), or of a group's member (the group's ID,
    /// a dot and two digits). Any other safe string parses, too, and is not in the ledger.
    SnapshotId,
    |text| check_name(text, MAX_VOLUME_ID_BYTES)
);

impl SnapshotId {
    pub fn for_name(name: &VolumeName) -> Self {
        Self::derived(SINGLE_PREFIX, name.as_str())
    }

    pub fn for_group_name(name: &VolumeName) -> Self {
        Self::derived(GROUP_PREFIX, name.as_str())
    }

    fn derived(prefix: &str, name: &str) -> Self {
        let uuid = uuid_after(prefix, name).unwrap_or_else(|| Uuid::new_v5(&NAMESPACE, name.as_bytes()));
        Self(format!("{prefix}{uuid}").into())
    }

    pub fn is_group(&self) -> bool {
        uuid_after(GROUP_PREFIX, &self.0).is_some()
    }

    pub fn is_member(&self) -> bool {
        self.whole() != *self
    }

    /// The group of a member; any other ID is returned as it is.
    pub fn whole(&self) -> Self {
        let group = self.0.rsplit_once('.').map(|(group, _)| Self(group.into()));
        group.filter(Self::is_group).unwrap_or_else(|| self.clone())
    }

    /// The ID of the volume at this position in the snapshot.
    pub fn member(&self, position: usize) -> Self {
        if self.is_group() { Self(format!("{self}.{position:02}").into()) } else { self.clone() }
    }
}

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
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotContent {
    /// The volumes with the sizes that they had. They may have been deleted since. A group keeps the entries of its deleted
    /// members, because positions give the IDs: see [`Snapshot::members`].
    pub sizes: BTreeMap<VolumeId, ByteSize>,
    /// By the appliance's clock, in ms since 1970; 0 until it is taken.
    pub taken_at_ms: u64,
}

impl SnapshotContent {
    pub fn is_of(&self, volumes: &BTreeSet<VolumeId>) -> bool {
        self.sizes.keys().eq(volumes)
    }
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

/// What a new volume is a copy of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    Volume(VolumeId),
    /// A single snapshot, or a member of a group.
    Snapshot(SnapshotId),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(id) => write!(f, "volume {id}"),
            Self::Snapshot(id) => write!(f, "snapshot {id}"),
        }
    }
}

/// Where the appliance has the data of a [`Source`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopySource {
    pub volume: VolumeId,
    /// `None` means the volume as it is now.
    pub snapshot: Option<SnapshotId>,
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
        clones
            .map(|(id, source)| (id.as_str(), source.clone()))
            .chain(members.map(|member| (member.snapshot.id.as_str(), Source::Volume(member.volume.clone()))))
    }
}
