//! The IDs and contents of snapshots, and the sources of copies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{
    ByteSize, IdError, MAX_VOLUME_ID_BYTES, VolumeId, VolumeName, check_name, string_id, uuid_after,
};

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

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnapshotContent {
    /// The volumes with the sizes that they had. They may have been deleted since. A group keeps the entries of its deleted
    /// members, because positions give the IDs.
    pub sizes: BTreeMap<VolumeId, ByteSize>,
    /// By the appliance's clock, in ms since 1970; 0 until it is taken.
    pub taken_at_ms: u64,
}

impl SnapshotContent {
    pub fn is_of(&self, volumes: &BTreeSet<VolumeId>) -> bool {
        self.sizes.keys().eq(volumes)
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
