//! Volumes and their attachments.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::{AttachmentMode, FsType};
use crate::appliance::ApplianceName;
use crate::departures::Departures;
use crate::history::{Detachment, Record};
use crate::ids::{AppliancePath, BootId, ByteSize, HostAddress, NodeId, VolumeId, VolumeName};
use crate::io_limits::IoLimits;
use crate::is_default;
use crate::migration::{DEFAULT_MIGRATION_TIMEOUT_SECONDS, Migration};
use crate::mkfs::MkfsOptions;
use crate::snapshot::Source;
use crate::trash::FormerClaim;

/// The default of `ctrlLossTmo`, in seconds: never. A restart of the appliance must not cause I/O errors in every guest, and
/// a revoked volume is disconnected anyway.
pub const DEFAULT_CTRL_LOSS_TMO_SECONDS: i32 = -1;
/// The default of `fastIoFailTmo`, in seconds: never, for the same reason.
pub const DEFAULT_FAST_IO_FAIL_TMO_SECONDS: i32 = -1;
/// The default of `reconnectDelay`, in seconds.
pub const DEFAULT_RECONNECT_DELAY_SECONDS: u32 = 5;
/// The default of `keepAliveTmo`, in seconds.
pub const DEFAULT_KEEP_ALIVE_TMO_SECONDS: u32 = 5;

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

/// An increasing number: each operation on a volume and each attachment gets the next one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Generation(pub u64);

impl Generation {
    /// The [`crate::State::epoch`] in which it was given out.
    pub fn epoch(self) -> u64 {
        self.0 >> u32::BITS
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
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

/// The parameters of the StorageClass, with defaults. Only the I/O limits change once a node has used the volume.
///
/// Every volume of a snapshot repeats the encoded names, so they are short.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeParameters {
    /// Directory of the backing file on the appliance (`volumePath`).
    #[serde(rename = "path")]
    pub volume_path: AppliancePath,
    /// The appliance's storage address (`nvmeAddress`).
    #[serde(rename = "addr")]
    pub nvme_address: HostAddress,
    /// Its NVMe/TCP port (`nvmePort`).
    #[serde(rename = "port")]
    pub nvme_port: u16,
    /// File system for filesystem volumes (`fsType`).
    #[serde(rename = "fs")]
    pub fs_type: FsType,
    /// Options of `mkfs` beside the driver's own (`mkfsOptions`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub mkfs_options: Option<MkfsOptions>,
    /// Seconds until the kernel removes a lost NVMe controller; -1 means never (`ctrlLossTmo`).
    #[serde(rename = "loss")]
    pub ctrl_loss_tmo_seconds: i32,
    /// Seconds until I/O to a lost NVMe controller fails; -1 means never (`fastIoFailTmo`).
    #[serde(rename = "fail")]
    pub fast_io_fail_tmo_seconds: i32,
    /// Seconds between reconnects (`reconnectDelay`).
    #[serde(rename = "delay")]
    pub reconnect_delay_seconds: u32,
    /// Seconds of the NVMe keep-alive timer (`keepAliveTmo`).
    #[serde(rename = "alive")]
    pub keep_alive_tmo_seconds: u32,
    /// I/O queues of a connection (`nrIoQueues`); `None` means the node's default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nr_io_queues: Option<u32>,
    /// Seconds until a migration is overdue (`migrationTimeoutSeconds`).
    #[serde(rename = "timeout")]
    pub migration_timeout_seconds: u32,
    /// Whether a second node is refused if pods of more than one VM use the volume (`sameVmCheck`).
    #[serde(rename = "same_vm")]
    pub same_vm_check: bool,
    /// Whether the appliance writes each block before a node can use it (`preallocated`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_preallocated: bool,
    /// Seconds between two trims of the mounted file system (`trimIntervalSeconds`); 0 means never.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trim_interval_seconds: u32,
    /// Seconds for which a server keeps the deleted volume (`trashSeconds`); `None` means the default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trash_seconds: Option<u32>,
    /// Restored from a snapshot only to be read, so the appliance reserves no space for writes. The claim's access mode
    /// decides this, not its class.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_read_only: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub io_limits: IoLimits,
}

impl VolumeParameters {
    pub fn with_defaults(volume_path: AppliancePath, nvme_address: HostAddress, nvme_port: u16) -> Self {
        Self {
            volume_path,
            nvme_address,
            nvme_port,
            fs_type: FsType::default(),
            mkfs_options: None,
            ctrl_loss_tmo_seconds: DEFAULT_CTRL_LOSS_TMO_SECONDS,
            fast_io_fail_tmo_seconds: DEFAULT_FAST_IO_FAIL_TMO_SECONDS,
            reconnect_delay_seconds: DEFAULT_RECONNECT_DELAY_SECONDS,
            keep_alive_tmo_seconds: DEFAULT_KEEP_ALIVE_TMO_SECONDS,
            nr_io_queues: None,
            migration_timeout_seconds: DEFAULT_MIGRATION_TIMEOUT_SECONDS,
            same_vm_check: true,
            is_preallocated: false,
            trim_interval_seconds: 0,
            trash_seconds: None,
            is_read_only: false,
            io_limits: IoLimits::default(),
        }
    }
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
}

impl VolumePhase {
    pub fn name(self) -> &'static str {
        match self {
            Self::Creating { .. } => "Creating",
            Self::Ready => "Ready",
            Self::Expanding { .. } => "Expanding",
            Self::Deleting => "Deleting",
        }
    }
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
    /// The generation of the last creation, expansion or deletion.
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

/// The time on a node, by its boot-time clock. It orders the node's reports about a volume, so that a delayed one changes
/// nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeMoment {
    pub boot: BootId,
    pub since_boot_ns: u64,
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
