//! Commands and responses, in the log and between replicas.
//!
//! The frozen variants are those of 0.2.0; 0.1.0 has those up to `AdoptVolume` and `VersionTooLow`. Nothing here changes
//! its order. Every other value is in the last variant, `Named`, which those two releases cannot decode.

use std::collections::BTreeSet;
use std::fmt;

use rmp_serde::{decode, encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use types::{BootId, ByteSize, Generation, NodeId, Nqn, SnapshotId, VolumeId, VolumeName};

use super::frozen::{Frozen, frozen, live};
use super::named::{Message, Named};
use super::state::Released;
use super::v2::{AttachmentMode, NodeMoment, Problem, ReapDecision, Volume, VolumeParameters};
use super::v6::{SnapshotContent, Source};
use super::v7;
use crate::version::{NAMED_ONLY_VERSION, check_version};
use crate::{Entry, MigrationId, State};

/// How a command or a response is written. Every replica of this program reads both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// As the oldest release that knows the value wrote it. A value outside of an [`InLayout`] is written like this.
    Oldest,
    Named,
}

impl State {
    /// The layout to write. A stale state errs towards the oldest one, which is always safe.
    pub fn layout(&self) -> Layout {
        if self.cluster_version >= NAMED_ONLY_VERSION { Layout::Named } else { Layout::Oldest }
    }
}

/// An entry, a command or a response with its layout. An entry that was read is written again as the same bytes.
#[derive(Debug, Clone)]
pub struct InLayout<T>(pub T, pub Layout);

/// Ignores the layout: a reader cannot tell it where both layouts give the same bytes.
impl<T: PartialEq> PartialEq for InLayout<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T: Eq> Eq for InLayout<T> {}

impl From<Entry> for InLayout<Entry> {
    fn from(entry: Entry) -> Self {
        Self(entry, Layout::Oldest)
    }
}

impl fmt::Display for InLayout<Entry> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:?}", self.0.command, self.0.at)
    }
}

impl Serialize for InLayout<Entry> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.0.at, InLayout(&self.0.command, self.1)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for InLayout<Entry> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (at, InLayout::<live::Command>(command, layout)) = Deserialize::deserialize(deserializer)?;
        Ok(Self(Entry { at, command }, layout))
    }
}

impl Serialize for InLayout<&live::Command> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let named = |command| Command::Named(Named(Box::new(command)));
        let older = match self.1 {
            Layout::Oldest => {
                released(self.0).or_else(|| v7::Command::freeze(self.0).map(NamedCommand::V7).map(named))
            }
            Layout::Named => None,
        };
        older.unwrap_or_else(|| named(NamedCommand::Live(self.0.clone()))).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for InLayout<live::Command> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let read = Command::deserialize(deserializer)?;
        let is_named = matches!(&read, Command::Named(named) if matches!(*named.0, NamedCommand::Live(_)));
        let command = read.thaw();
        if let live::Command::SetClusterVersion { version } = command {
            check_version(version).map_err(de::Error::custom)?;
        }
        Ok(Self(command, if is_named { Layout::Named } else { Layout::Oldest }))
    }
}

impl Serialize for InLayout<&live::Response> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let older = if self.1 == Layout::Oldest { Response::freeze(self.0) } else { None };
        older.unwrap_or_else(|| Response::Named(Named(Box::new(self.0.clone())))).serialize(serializer)
    }
}

impl Serialize for live::Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        InLayout(self, Layout::Oldest).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for live::Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        InLayout::<Self>::deserialize(deserializer).map(|read| read.0)
    }
}

impl Serialize for live::Response {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        InLayout(self, Layout::Oldest).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for live::Response {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Response::deserialize(deserializer).map(Response::thaw)
    }
}

/// A command with named fields, under its name in 0.3.0 or under its own.
pub(super) enum NamedCommand {
    V7(v7::Command),
    Live(live::Command),
}

impl Message for NamedCommand {
    fn encode(&self) -> Result<Vec<u8>, encode::Error> {
        match self {
            Self::V7(command) => command.encode(),
            Self::Live(command) => command.encode(),
        }
    }

    fn decode(bytes: &[u8]) -> Result<Self, decode::Error> {
        let or_v7 = |error| v7::Command::decode(bytes).map(Self::V7).map_err(|_| error);
        live::Command::decode(bytes).map(Self::Live).or_else(or_v7)
    }
}

impl From<NamedCommand> for live::Command {
    fn from(named: NamedCommand) -> Self {
        match named {
            NamedCommand::V7(command) => command.thaw(),
            NamedCommand::Live(command) => command,
        }
    }
}

/// Whether the layout of 0.2.0 holds all of the command.
pub(crate) fn has_released_layout(command: &live::Command) -> bool {
    released(command).is_some()
}

fn released(command: &live::Command) -> Option<Command> {
    // 0.1.0 must not decode a version above its own: it would apply later entries by other rules.
    if let live::Command::SetClusterVersion { version: version @ 3.. } = *command {
        return Some(Command::RaiseClusterVersion { version });
    }
    // The leader applies the command itself, and the followers what they decode: both must be the same.
    let has_derived_fields =
        matches!(command, live::Command::Restore { .. } | live::Command::AdoptVolume { .. });
    if has_derived_fields && Command::freeze(command)?.thaw() != *command {
        return None;
    }
    Command::freeze(command)
}

/// A volume outside a state.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Adopted(Volume);

impl Frozen for Adopted {
    type Live = live::Volume;

    fn freeze(live: &live::Volume) -> Option<Self> {
        Volume::freeze(live).map(Self)
    }

    fn thaw(self) -> live::Volume {
        self.0.into_live()
    }
}

frozen! {
    enum Command {
        Tick,
        SetClusterVersion { version: u32 },
        CreateVolume {
            id: VolumeId,
            name: VolumeName,
            required: ByteSize,
            limit_bytes: Option<u64>,
            parameters: VolumeParameters,
        } added { source, appliance, tenant },
        SlotWasFree { volume: VolumeId, generation: Generation },
        VolumeCreated { volume: VolumeId, generation: Generation },
        ExpandVolume { volume: VolumeId, required: ByteSize, limit_bytes: Option<u64> },
        VolumeExpanded { volume: VolumeId, generation: Generation },
        DeleteVolume { volume: VolumeId } added { claim },
        VolumeDeleted { volume: VolumeId, generation: Generation },
        OperationFailed { volume: VolumeId, generation: Generation, problem: Problem },
        OperationAbandoned { volume: VolumeId, generation: Generation, problem: Problem },
        Publish { volume: VolumeId, node: NodeId, mode: AttachmentMode, observed: Observed }
            added { exported, is_returning },
        ExportConfirmed { volume: VolumeId, node: NodeId, generation: Generation },
        GrantFailed { volume: VolumeId, node: NodeId, generation: Generation, problem: Problem },
        Unpublish { volume: VolumeId, node: Option<NodeId>, require_proof: bool } added { only_if_disconnected },
        RegisterNode { node: NodeId, boot: BootId, replaces: Option<BootId>, host_nqn: Nqn, max_volumes: u32 },
        PermitConnect { volume: VolumeId, node: NodeId, generation: Generation, moment: NodeMoment },
        ReportDisconnected { volume: VolumeId, node: NodeId, moment: NodeMoment },
        Reap { volume: VolumeId, migration: MigrationId, decision: ReapDecision },
        NodeIsOff {
            node: NodeId,
            volume: Option<VolumeId>,
            up_to: Generation,
            message_count: u64,
            proof: OffProof,
        },
        Restore { backup: String, piece: Box<Released>, volumes: Option<u64> },
        RaiseEpoch { epoch: u32 },
        AdoptVolume { volume: Box<Adopted>, from: String },
        RaiseClusterVersion { version: u32 } as { SetClusterVersion { version } },
        DuplicateNodeSeen { node: NodeId, boot: BootId },
        SetApplianceCuts { enabled: bool } added { appliance },
        Cut { volume: VolumeId, node: NodeId, generation: Generation, reason: CutReason },
        CutConfirmed { volume: VolumeId, node: NodeId, generation: Generation },
        CutFailed { volume: VolumeId, node: NodeId, generation: Generation, problem: Problem },
        CloneVolume {
            id: VolumeId,
            name: VolumeName,
            required: ByteSize,
            limit_bytes: Option<u64>,
            parameters: VolumeParameters,
            source: Source,
        } added { appliance, tenant }
            as { CreateVolume { id, name, required, limit_bytes, parameters, source: Some(source), appliance, tenant } },
        CreateSnapshot { id: SnapshotId, volumes: BTreeSet<VolumeId> } added { reserved_percent },
        SnapshotTaken { id: SnapshotId, generation: Generation, content: SnapshotContent },
        DeleteSnapshot { id: SnapshotId },
        SnapshotDeleted { id: SnapshotId, generation: Generation },
        SnapshotFailed { id: SnapshotId, generation: Generation, problem: Problem },
        SnapshotAbandoned { id: SnapshotId, generation: Generation, problem: Problem },
        AdoptSnapshot { id: SnapshotId, content: SnapshotContent } added { appliance },
        PublishExported { volume: VolumeId, node: NodeId, mode: AttachmentMode, observed: Observed, exported: Generation }
            as { Publish { volume, node, mode, observed, exported: Some(exported), is_returning: false } },
        UnpublishDisconnected { volume: VolumeId, node: Option<NodeId> }
            as { Unpublish { volume, node, require_proof: true, only_if_disconnected: true } },
    } or Named(NamedCommand);

    struct Observed {
        vmi: VmiObservation,
        other_users: Option<String>,
        vm: Option<String>,
        one_publish_per_vm: bool,
        least_timeout_seconds: Option<u32>,
    } added { migrating };

    enum VmiObservation {
        NotJudged,
        Migrating,
        NotMigrating,
    };

    enum OffProof { OutOfService, NodeDeleted, Operator { name: String } };

    enum CutReason { NoAnswer, Operator { name: String } };

    enum Response {
        Done,
        Pending { generation: Generation },
        Exists { size: ByteSize },
        Attached { generation: Generation },
        Revoking { nodes: Vec<NodeId> },
        Refused(refusal: Refusal),
    } or Named(live::Response);

    enum Refusal {
        VolumeNotFound { volume: VolumeId },
        NodeNotFound { node: NodeId },
        VolumeBusy { volume: VolumeId, phase: String },
        VolumeDiffers { volume: VolumeId, difference: String },
        LimitExceeded { volume: VolumeId, size: ByteSize, limit_bytes: u64 },
        StillAttached { volume: VolumeId, nodes: Vec<NodeId> },
        FilesystemOnManyNodes { volume: VolumeId },
        BeingRevoked { volume: VolumeId, node: NodeId },
        OtherMode { volume: VolumeId, node: NodeId, existing: String, requested: String },
        ForceDetached { volume: VolumeId, node: NodeId },
        NodeFull { node: NodeId, max_volumes: u32 },
        AttachedElsewhere { volume: VolumeId, node: NodeId, mode: String },
        NotMigrating { volume: VolumeId, node: NodeId },
        SeveralVms { volume: VolumeId, node: NodeId, users: String },
        VmBusy { volume: VolumeId, vm: String, other: VolumeId },
        TwoNodesAlready { volume: VolumeId, holders: String, migration_age_ms: u64 },
        AttachmentGone { volume: VolumeId, node: NodeId, generation: Generation, reason: String },
        StaleReport { node: NodeId },
        NodeStillReports { node: NodeId },
        OtherBoot { node: NodeId, present: BootId },
        OtherMachine { node: NodeId, host_nqn: Nqn },
        NothingToReap { volume: VolumeId, reason: String },
        StaleOperation { volume: VolumeId, generation: Generation },
        Restoring,
        Unsound { reason: String },
        VersionTooLow { needed: u32, current: u32 },
        TwoMachines { node: NodeId, boots: Vec<BootId> },
        OnOtherMachine { volume: VolumeId, node: NodeId },
        OtherAppliance { volume: VolumeId },
        CannotCut,
        SnapshotNotFound { snapshot: SnapshotId },
        SnapshotBusy { snapshot: SnapshotId, phase: String },
        SnapshotDiffers { snapshot: SnapshotId },
        InGroup { snapshot: SnapshotId, group: SnapshotId },
        BeingCopied { of: Source, to: String },
        SourceTooLarge { of: Source, size: ByteSize, limit_bytes: u64 },
        StaleSnapshotResult { snapshot: SnapshotId, generation: Generation },
        MayBeConnected { volume: VolumeId },
    };
}
