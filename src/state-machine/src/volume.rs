//! Volumes and their attachments.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use types::{
    ApplianceName, AttachmentMode, ByteSize, FormerClaim, Generation, NodeId, NodeMoment, Source, VolumeId,
    VolumeName, VolumeParameters, is_default,
};

use crate::departures::Departures;
use crate::history::{Detachment, Record};
use crate::migration::Migration;
use crate::replacement::{Replacement, ReplacementStage};

/// The ledger's time: milliseconds since the ledger was created. Only log entries advance it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LedgerTime(pub u64);

impl LedgerTime {
    pub fn plus_seconds(self, seconds: u32) -> Self {
        Self(self.0.saturating_add(u64::from(seconds) * 1000))
    }

    /// 0 if `earlier` is not earlier.
    pub fn millis_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The cause of a failed operation, which determines the gRPC code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProblemKind {
    /// The appliance has no space.
    Full,
    /// The appliance was unreachable or did not answer in time. The outcome is unknown, and the operation is retried.
    Unavailable,
    /// The appliance has something at that place that the driver does not own, or that differs from the ledger.
    Conflict,
    /// The appliance refused.
    Rejected,
    /// A later request replaced the operation.
    Superseded,
    /// The volume is being restored from a backup, and not in effect yet: see [`crate::State::is_restoring`]. Of an attachment: it
    /// is out of a backup, and is not granted before its publish is repeated.
    Restoring,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Problem {
    pub kind: ProblemKind,
    /// One sentence, without secrets.
    pub message: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum VolumePhase {
    Creating {
        /// The slot was empty after the operation was recorded, so the driver owns what is there from now on.
        slot_was_free: bool,
    },
    Ready,
    Expanding {
        to: ByteSize,
    },
    Deleting,
    /// See [`Volume::replacement`].
    Replacing {
        stage: ReplacementStage,
    },
}

impl VolumePhase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Creating { .. } => "Creating",
            Self::Ready => "Ready",
            Self::Expanding { .. } => "Expanding",
            Self::Deleting => "Deleting",
            Self::Replacing { .. } => "RollingBack",
        }
    }
}

/// Who has requested a volume. It decides only what the trash gives way to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tenant {
    pub namespace: String,
    /// A running VM may be waiting for the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_urgent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Volume {
    pub id: VolumeId,
    /// The name in the `CreateVolume` request.
    pub name: VolumeName,
    #[serde(default, skip_serializing_if = "is_default")]
    pub appliance: ApplianceName,
    /// The size on the appliance; while `Creating`, the requested one.
    pub size: ByteSize,
    pub parameters: VolumeParameters,
    pub phase: VolumePhase,
    /// The generation of the last creation, expansion, replacement or deletion.
    pub generation: Generation,
    /// The last failure of the running operation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub problem: Option<Problem>,
    /// At most one in single-node modes, and two for RWX block.
    #[serde(default, skip_serializing_if = "is_default")]
    pub attachments: BTreeMap<NodeId, Attachment>,
    /// Present exactly while there are two attachments. Boxed, as most volumes have none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub migration: Option<Box<Migration>>,
    /// Nodes from which the volume was detached without a request of Kubernetes (by the reaper, because the
    /// node was off, or because the volume moved), until Kubernetes detaches it there, too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub force_detached: BTreeMap<NodeId, ForceDetachCause>,
    pub created_at: LedgerTime,
    /// Oldest first.
    pub history: VecDeque<Record>,
    /// What it began as a copy of.
    #[serde(default, skip_serializing_if = "is_default")]
    pub source: Option<Source>,
    /// This ledger created it, and has never granted it to a node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_pristine: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub departures: Departures,
    /// The last VM that it was published for, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last_vm: Option<String>,
    /// Set by its deletion.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_claim: Option<Box<FormerClaim>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenant: Option<Box<Tenant>>,
    /// The IDs that its data had before it was undeleted, oldest first. Their snapshots are its own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_ids: Vec<VolumeId>,
    /// Present exactly while it is `Replacing`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replacement: Option<Box<Replacement>>,
    /// The last complete one that this ledger has made.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last_replacement: Option<Box<Replacement>>,
    /// Its file system may be smaller than the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_replaced: bool,
}

impl Volume {
    pub fn has_io_limits(&self) -> bool {
        !self.parameters.io_limits.is_empty()
    }

    /// A ready volume on the default appliance, without an attachment, a generation or a history.
    pub fn new(id: VolumeId, name: VolumeName, size: ByteSize, parameters: VolumeParameters) -> Self {
        Self {
            id,
            name,
            appliance: ApplianceName::default(),
            size,
            parameters,
            phase: VolumePhase::Ready,
            generation: Generation::default(),
            problem: None,
            attachments: BTreeMap::new(),
            migration: None,
            force_detached: BTreeMap::new(),
            created_at: LedgerTime::default(),
            history: VecDeque::new(),
            source: None,
            is_pristine: false,
            departures: Departures::default(),
            last_vm: None,
            former_claim: None,
            tenant: None,
            former_ids: Vec::new(),
            replacement: None,
            last_replacement: None,
            was_replaced: false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForceDetachCause {
    /// The node had finished with the volume, and another node got it. A pod may bring it back.
    Moved,
    /// The node was off, was the stale side of a migration, or was cut.
    Fault,
}

/// An attachment is removed when the node is proven to be disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachmentPhase {
    /// The appliance's export is not confirmed yet.
    Granting,
    /// The node may connect.
    Granted,
    /// Still counts as attached.
    Revoking,
}

impl AttachmentPhase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Granting => "Granting",
            Self::Granted => "Granted",
            Self::Revoking => "Revoking",
        }
    }
}

/// Whether the node may be connected to the volume.
///
/// A node needs a permission for each connect, and the permission is a log entry. So `Disconnected` is a proof: the next
/// connect would need another permission, which is refused once the attachment is revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Connection {
    /// The node never had a permission, or has reported since that it is neither connected nor connecting.
    Disconnected,
    /// The node may be connected.
    Permitted,
    /// Two machines with the node's name may be connected, so a report of one is no proof: both have to be off. From cluster
    /// version 6 on.
    Contested,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attachment {
    pub mode: AttachmentMode,
    /// Part of the publish context.
    pub generation: Generation,
    pub phase: AttachmentPhase,
    pub connection: Connection,
    /// The time of the node's last report about this attachment, in its present boot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub last_report: Option<NodeMoment>,
    /// The last failure to confirm the export or the cut.
    #[serde(default, skip_serializing_if = "is_default")]
    pub problem: Option<Problem>,
    pub since: LedgerTime,
    /// The VM that it was published for, if known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub vm: Option<String>,
    /// A cut that is decided, and that the appliance has not confirmed yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cut: Option<Box<Detachment>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub republish: Republish,
}

impl Attachment {
    /// An attachment that is being granted.
    pub fn new(mode: AttachmentMode, generation: Generation, since: LedgerTime) -> Self {
        Self {
            mode,
            generation,
            phase: AttachmentPhase::Granting,
            connection: Connection::Disconnected,
            last_report: None,
            problem: None,
            since,
            vm: None,
            cut: None,
            republish: Republish::NotNeeded,
        }
    }
}

/// Whether Kubernetes has to publish an imported attachment again, because it has no publish context of this ledger.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Republish {
    #[default]
    NotNeeded,
    Needed,
    /// The first publish succeeded at this time. Its response may have been lost.
    Answered {
        at: LedgerTime,
    },
}
