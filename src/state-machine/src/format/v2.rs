//! The state as release 0.1.0 wrote it, at cluster versions 1 and 2. Nothing here changes: neither an order nor a name.
//!
//! 0.2.0 uses the same types, and has appended `Connection::Contested` and `Fact::BootReturned`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use types::{
    AppliancePath, BootId, ByteSize, Generation, HostAddress, MkfsOptions, NodeId, Nqn, VolumeId, VolumeName,
};

use super::frozen::{Frozen, frozen, live};
use super::state::does_not_fit;
use crate::{LedgerTime, MigrationId};

/// What follows the cluster version.
#[derive(Serialize, Deserialize)]
pub(super) struct State {
    clock: LedgerTime,
    last_generation: Generation,
    last_migration: MigrationId,
    volumes: Volumes,
    nodes: BTreeMap<NodeId, Node>,
    ended_migrations: VecDeque<EndedMigration>,
    failures: VecDeque<Failure>,
    deadlines: BTreeSet<(LedgerTime, VolumeId)>,
    last_record: u64,
    migrations_ended: [u64; 3],
}

impl State {
    /// Replaces the volumes by what a reader gets of them.
    pub(super) fn convert_volumes(&mut self) -> Option<()> {
        let mut converted = live::Volumes::default();
        for (id, volume) in &self.volumes.0 {
            converted.insert(id.clone(), Volume::freeze(volume)?.into_live());
        }
        self.volumes = Volumes(converted);
        Some(())
    }

    /// Shares the volumes, which are converted only while they are written.
    pub(super) fn freeze(state: &live::State) -> Option<Self> {
        Some(Self {
            clock: state.clock,
            last_generation: state.last_generation,
            last_migration: state.last_migration,
            volumes: Volumes(state.volumes.clone()),
            nodes: Frozen::freeze(&state.nodes)?,
            ended_migrations: Frozen::freeze(&state.ended_migrations)?,
            failures: Frozen::freeze(&state.failures)?,
            deadlines: state.deadlines.clone(),
            last_record: state.last_record,
            migrations_ended: state.migrations_ended,
        })
    }

    pub(super) fn thaw(self, cluster_version: u32) -> live::State {
        live::State {
            cluster_version,
            clock: self.clock,
            last_generation: self.last_generation,
            last_migration: self.last_migration,
            volumes: self.volumes.0,
            nodes: self.nodes.thaw(),
            ended_migrations: self.ended_migrations.thaw(),
            failures: self.failures.thaw(),
            deadlines: self.deadlines,
            last_record: self.last_record,
            migrations_ended: self.migrations_ended,
            ..live::State::default()
        }
    }
}

frozen! {
    struct Volume {
        id: VolumeId,
        name: VolumeName,
        size: ByteSize,
        parameters: VolumeParameters,
        phase: VolumePhase,
        generation: Generation,
        problem: Option<Problem>,
        attachments: BTreeMap<NodeId, Attachment>,
        migration: Option<Box<Migration>>,
        #[serde(rename = "cut_off")]
        force_detached: ForceDetached,
        created_at: LedgerTime,
        history: VecDeque<Record>,
    } added { appliance, last_vm, former_claim, tenant, former_ids, replacement, last_replacement, was_replaced }
      derived { source, is_pristine, departures };

    struct VolumeParameters {
        volume_path: AppliancePath,
        nvme_address: HostAddress,
        nvme_port: u16,
        fs_type: FsType,
        mkfs_options: Option<MkfsOptions>,
        ctrl_loss_tmo_seconds: i32,
        fast_io_fail_tmo_seconds: i32,
        reconnect_delay_seconds: u32,
        keep_alive_tmo_seconds: u32,
        nr_io_queues: Option<u32>,
        migration_timeout_seconds: u32,
        same_vm_check: bool,
    } added { is_preallocated, trim_interval_seconds, trash_seconds, is_read_only, io_limits };

    enum FsType {
        Ext4,
        Xfs,
    };

    enum VolumePhase { Creating { slot_was_free: bool }, Ready, Expanding { to: ByteSize }, Deleting };

    struct Problem { kind: ProblemKind, message: String };

    enum ProblemKind { Full, Unavailable, Conflict, Rejected, Superseded, Restoring };

    struct Attachment {
        mode: AttachmentMode,
        generation: Generation,
        phase: AttachmentPhase,
        connection: Connection,
        #[serde(rename = "heard")]
        last_report: Option<NodeMoment>,
        problem: Option<Problem>,
        since: LedgerTime,
        vm: Option<String>,
    } derived { cut, republish };

    struct AttachmentMode { access_mode: AccessMode, access_type: AccessType, read_only: bool };

    enum AccessMode {
        SingleNodeWriter,
        SingleNodeSingleWriter,
        SingleNodeMultiWriter,
        SingleNodeReaderOnly,
        MultiNodeMultiWriter,
    };

    enum AccessType { Block, Mount { fs_type: FsType } };

    enum AttachmentPhase { Granting, Granted, Revoking };

    enum Connection { Disconnected, Permitted, Contested };

    struct NodeMoment { boot: BootId, since_boot_ns: u64 };

    struct Migration {
        id: MigrationId,
        source: NodeId,
        target: NodeId,
        started_at: LedgerTime,
        deadline: LedgerTime,
        phase: MigrationPhase,
    } added { vm, result };

    enum MigrationPhase { Active, Overdue, Reaping(decision: ReapDecision) };

    struct ReapDecision { stale: NodeId, decided_by: String, evidence: String };

    enum MigrationOutcome { Success, Failed, Timeout };

    struct EndedMigration {
        id: MigrationId,
        volume: VolumeId,
        source: NodeId,
        target: NodeId,
        started_at: LedgerTime,
        deadline: LedgerTime,
        ended_at: LedgerTime,
        outcome: MigrationOutcome,
        decided_by: String,
        evidence: String,
    } added { awaited, is_reaped };

    struct Record { number: u64, at: LedgerTime, fact: Fact };

    enum Fact {
        Created { size: ByteSize },
        Expanded { size: ByteSize },
        Attached { node: NodeId, generation: Generation },
        Revoked { node: NodeId, why: String },
        Detached { node: NodeId, by: String, evidence: String } derived { cause },
        MigrationStarted { id: MigrationId, source: NodeId, target: NodeId, timeout_seconds: u32 },
        MigrationOverdue { id: MigrationId },
        ReapDecided { id: MigrationId, stale: NodeId, decided_by: String, evidence: String },
        MigrationEnded {
            id: MigrationId,
            outcome: MigrationOutcome,
            decided_by: String,
            evidence: String,
            started_at: LedgerTime,
        },
        #[serde(rename = "TakenIn")]
        Imported { from: String },
        BootReturned { node: NodeId, reassigned: bool },
    };

    struct Node {
        boot: BootId,
        host_nqn: Nqn,
        max_volumes: u32,
        #[serde(rename = "words")]
        message_count: u64,
    };

    struct Failure { volume: VolumeId, generation: Generation, problem: Problem } added { appliance };
}

/// The nodes, without the causes.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct ForceDetached(BTreeSet<NodeId>);

impl Frozen for ForceDetached {
    type Live = BTreeMap<NodeId, live::ForceDetachCause>;

    fn freeze(live: &Self::Live) -> Option<Self> {
        Some(Self(live.keys().cloned().collect()))
    }

    fn thaw(self) -> Self::Live {
        self.0.into_iter().map(|node| (node, live::ForceDetachCause::Fault)).collect()
    }
}

/// A map from IDs to [`Volume`]. Each volume is converted while it is written or read.
struct Volumes(live::Volumes);

impl Serialize for Volumes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (id, volume) in &self.0 {
            map.serialize_entry(id, &Volume::freeze(volume).ok_or_else(|| does_not_fit::<S::Error>(id))?)?;
        }
        map.end()
    }
}

impl<'de> Deserialize<'de> for Volumes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(VolumeMap)
    }
}

struct VolumeMap;

impl<'de> Visitor<'de> for VolumeMap {
    type Value = Volumes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of volumes")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Volumes, A::Error> {
        let next = || Ok(map.next_entry::<VolumeId, Volume>()?.map(|(_, volume)| volume.into_live()));
        live::Volumes::read(next).map(Volumes)
    }
}

impl Volume {
    /// The volume with its derived fields.
    pub(super) fn into_live(self) -> live::Volume {
        let mut volume = self.thaw();
        volume.derive_fields();
        volume
    }
}
