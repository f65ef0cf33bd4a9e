//! Commands and responses, in the log and between replicas.
//!
//! The frozen variants are those of 0.2.0; 0.1.0 has those up to `AdoptVolume` and `VersionTooLow`. Nothing here changes
//! its order. Every other value is in the last variant, `Named`, which the releases cannot decode.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::frozen::{Frozen, frozen, live};
use super::named::Named;
use super::state::Released;
use super::v2::{AttachmentMode, NodeMoment, Problem, ReapDecision, Volume, VolumeParameters};
use super::v6::{SnapshotContent, Source};
use crate::version::check_version;
use crate::{BootId, ByteSize, Generation, MigrationId, NodeId, Nqn, SnapshotId, VolumeId, VolumeName};

impl Serialize for live::Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        released(self).unwrap_or_else(|| Command::Named(Named(Box::new(self.clone())))).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for live::Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let command = Command::deserialize(deserializer)?.thaw();
        if let Self::SetClusterVersion { version } | Self::RaiseClusterVersion { version } = command {
            check_version(version).map_err(de::Error::custom)?;
        }
        Ok(command)
    }
}

impl Serialize for live::Response {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Response::freeze(self)
            .unwrap_or_else(|| Response::Named(Named(Box::new(self.clone()))))
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for live::Response {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Response::deserialize(deserializer).map(Response::thaw)
    }
}

/// Whether the layout of 0.2.0 holds all of the command.
pub(crate) fn has_released_layout(command: &live::Command) -> bool {
    released(command).is_some()
}

fn released(command: &live::Command) -> Option<Command> {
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
        } added { appliance },
        SlotWasFree { volume: VolumeId, generation: Generation },
        VolumeCreated { volume: VolumeId, generation: Generation },
        ExpandVolume { volume: VolumeId, required: ByteSize, limit_bytes: Option<u64> },
        VolumeExpanded { volume: VolumeId, generation: Generation },
        DeleteVolume { volume: VolumeId },
        VolumeDeleted { volume: VolumeId, generation: Generation },
        OperationFailed { volume: VolumeId, generation: Generation, problem: Problem },
        OperationAbandoned { volume: VolumeId, generation: Generation, problem: Problem },
        Publish { volume: VolumeId, node: NodeId, mode: AttachmentMode, observed: Observed },
        ExportConfirmed { volume: VolumeId, node: NodeId, generation: Generation },
        GrantFailed { volume: VolumeId, node: NodeId, generation: Generation, problem: Problem },
        Unpublish { volume: VolumeId, node: Option<NodeId>, require_proof: bool },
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
        RaiseClusterVersion { version: u32 },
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
        } added { appliance },
        CreateSnapshot { id: SnapshotId, volumes: BTreeSet<VolumeId> },
        SnapshotTaken { id: SnapshotId, generation: Generation, content: SnapshotContent },
        DeleteSnapshot { id: SnapshotId },
        SnapshotDeleted { id: SnapshotId, generation: Generation },
        SnapshotFailed { id: SnapshotId, generation: Generation, problem: Problem },
        SnapshotAbandoned { id: SnapshotId, generation: Generation, problem: Problem },
        AdoptSnapshot { id: SnapshotId, content: SnapshotContent } added { appliance },
        PublishExported {
            volume: VolumeId,
            node: NodeId,
            mode: AttachmentMode,
            observed: Observed,
            exported: Generation,
        },
        UnpublishDisconnected { volume: VolumeId, node: Option<NodeId> },
    } or Named;

    struct Observed {
        vmi: VmiObservation,
        other_users: Option<String>,
        vm: Option<String>,
        one_publish_per_vm: bool,
        least_timeout_seconds: Option<u32>,
    };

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
    } or Named;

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
