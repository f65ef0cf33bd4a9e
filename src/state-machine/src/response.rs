//! The responses to log entries.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use types::{
    ApplianceName, BootId, ByteSize, Generation, NodeId, NotWritable, Nqn, PoolId, SnapshotId, Source,
    VolumeId,
};

/// The response to an [`crate::Entry`]. `format/messages.rs` has its encoding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub enum Response {
    Done,
    /// The operation is recorded under this generation; [`crate::State::operation`] has its status.
    Pending {
        generation: Generation,
    },
    /// The volume exists as requested.
    Exists {
        size: ByteSize,
    },
    /// The attachment is recorded under this generation; it is valid once it is `Granted`.
    Attached {
        generation: Generation,
    },
    /// The attachments of these nodes are `Revoking`, and count until the nodes are proven to be disconnected. A publish
    /// with this response has to be repeated once they are free.
    Revoking {
        nodes: Vec<NodeId>,
    },
    Refused(Refusal),
}

impl Response {
    /// For callers that only need to know whether the command was accepted.
    pub fn into_result(self) -> Result<(), Refusal> {
        if let Self::Refused(refusal) = self { Err(refusal) } else { Ok(()) }
    }
}

/// Why a command was refused, and what to do next. The entry may still record that the node is alive, or that two machines
/// share its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Error)]
#[serde(deny_unknown_fields)]
pub enum Refusal {
    #[error("volume {volume} does not exist")]
    VolumeNotFound { volume: VolumeId },
    #[error("node {node} is unknown: its node plugin has not registered yet")]
    NodeNotFound { node: NodeId },
    #[error("volume {volume} is {phase}; retry when that has finished")]
    VolumeBusy { volume: VolumeId, phase: String },
    #[error(
        "volume {volume} exists with another {difference}; request the same, or use another name (a new claim has one)"
    )]
    VolumeDiffers { volume: VolumeId, difference: String },
    #[error("volume {volume} has {size} bytes, more than the limit of {limit_bytes}; a volume cannot shrink")]
    LimitExceeded { volume: VolumeId, size: ByteSize, limit_bytes: u64 },
    /// Attachments that are being revoked count, too.
    #[error("volume {volume} is attached to {}; detach it first", join(nodes))]
    StillAttached { volume: VolumeId, nodes: Vec<NodeId> },
    #[error(
        "volume {volume}: MULTI_NODE_MULTI_WRITER requires a block volume, as two nodes would corrupt a file system; use \
         `volumeMode: Block` with `ReadWriteMany`, or `ReadWriteOnce` for a file system"
    )]
    FilesystemOnManyNodes { volume: VolumeId },
    #[error(
        "volume {volume} is being detached from node {node}; retry once that node has disconnected, or is proven to be off"
    )]
    BeingRevoked { volume: VolumeId, node: NodeId },
    #[error("volume {volume} is attached to node {node} as {existing}, not as {requested}; detach it first")]
    OtherMode { volume: VolumeId, node: NodeId, existing: String, requested: String },
    /// Until Kubernetes has detached the volume there, it would be attached again at once.
    #[error(
        "volume {volume} was force-detached from node {node}, because a migration timed out, the node was off, or the volume moved \
         to another node; it can be attached there again once Kubernetes has detached it"
    )]
    ForceDetached { volume: VolumeId, node: NodeId },
    #[error(
        "node {node} has reached its limit of {max_volumes} volumes; use another node, or raise the limit"
    )]
    NodeFull { node: NodeId, max_volumes: u32 },
    /// `mode` is the one of the two modes that allows a single node only.
    #[error("volume {volume} is attached to node {node} as {mode}; detach it there first")]
    AttachedElsewhere { volume: VolumeId, node: NodeId, mode: String },
    /// Also if the proposer does not know whether the VM migrates. It is usual for a moment after CDI's import, and when a
    /// hotplugged disk goes to another VM.
    #[error(
        "volume {volume} is still attached to node {node}, and its VM does not migrate from there to the new node; the \
         volume is free once its pod there has ended and node {node} has disconnected, or that node is proven to be off"
    )]
    NotMigrating { volume: VolumeId, node: NodeId },
    #[error(
        "volume {volume} is attached to node {node}, and the pods that use it do not all belong to one VM: {users}; two \
         writers corrupt a volume, so use it in one VM or one pod only"
    )]
    SeveralVms { volume: VolumeId, node: NodeId, users: String },
    #[error("volume {volume} has to wait until volume {other} of the same VM {vm} is attached; retry")]
    VmBusy { volume: VolumeId, vm: String, other: VolumeId },
    #[error(
        "volume {volume} is attached to two nodes already, which is the limit: {holders}; their migration started \
         {migration_age_ms} ms ago; detach one of them first"
    )]
    TwoNodesAlready { volume: VolumeId, holders: String, migration_age_ms: u64 },
    #[error("attachment {generation} of volume {volume} to node {node} is not valid: {reason}")]
    AttachmentGone { volume: VolumeId, node: NodeId, generation: Generation, reason: String },
    /// The report is of an earlier boot, or older than one that was received before.
    #[error("stale report from node {node}; register again and send a new report")]
    StaleReport { node: NodeId },
    /// The node has sent messages after the proof that it is off.
    #[error("node {node} is still reporting, so it is not off; shut it down first")]
    NodeStillReports { node: NodeId },
    #[error("node {node} is registered with boot {present}; register again and name that boot as replaced")]
    OtherBoot { node: NodeId, present: BootId },
    #[error(
        "node {node} is registered with host NQN {host_nqn}, which may still be connected to volumes; another machine cannot \
         register under this name until they are disconnected"
    )]
    OtherMachine { node: NodeId, host_nqn: Nqn },
    #[error("volume {volume}: nothing to reap: {reason}")]
    NothingToReap { volume: VolumeId, reason: String },
    #[error("stale result: operation {generation} of volume {volume} is not in progress")]
    StaleOperation { volume: VolumeId, generation: Generation },
    #[error("a backup is being restored; run `rds-csi ctl restore` with the same file to complete it")]
    Restoring,
    #[error("cannot import: {reason}")]
    Unsound { reason: String },
    #[error(
        "the command requires cluster version {needed}, and the cluster has {current}; upgrade every replica first, and then run `kubectl rds finalize-upgrade`"
    )]
    VersionTooLow { needed: u32, current: u32 },
    #[error("{}", two_machines(node, boots))]
    TwoMachines { node: NodeId, boots: Vec<BootId> },
    #[error(
        "volume {volume} may still be connected on another machine with the name {node}; once every machine with that \
         name is off, run `rds-csi ctl detach {volume} {node} --node-is-off --every-machine`"
    )]
    OnOtherMachine { volume: VolumeId, node: NodeId },
    #[error(
        "the ledger has volume {volume} on another kind of server; correct appliance.kind, or install the driver with \
         an empty ledger"
    )]
    OtherAppliance { volume: VolumeId },
    #[error(
        "this pool's server cannot cut off a single node; power the node off, and confirm that with --node-is-off"
    )]
    CannotCut,
    #[error("snapshot {snapshot} does not exist")]
    SnapshotNotFound { snapshot: SnapshotId },
    #[error("snapshot {snapshot} is {phase}; retry when that has finished")]
    SnapshotBusy { snapshot: SnapshotId, phase: String },
    #[error("snapshot {snapshot} exists with another source; request the same, or use another name")]
    SnapshotDiffers { snapshot: SnapshotId },
    #[error("snapshot {snapshot} is part of a group; delete the group snapshot {group} instead")]
    InGroup { snapshot: SnapshotId, group: SnapshotId },
    #[error("{of} is being copied to {to}; retry when that has finished")]
    BeingCopied { of: Source, to: String },
    #[error(
        "a copy of {of} needs {size} bytes, more than the limit of {limit_bytes}; request at least that size"
    )]
    SourceTooLarge { of: Source, size: ByteSize, limit_bytes: u64 },
    #[error("stale result: operation {generation} of snapshot {snapshot} is not in progress")]
    StaleSnapshotResult { snapshot: SnapshotId, generation: Generation },
    #[error("a node may have connected to volume {volume} during this request; try again")]
    MayBeConnected { volume: VolumeId },
    #[error(
        "the ledger has pool {known}, not pool {found}; only `rds-csi ctl rebuild --apply` changes the pool"
    )]
    OtherPool { known: PoolId, found: PoolId },
    #[error(
        "node {node} was found dead, and gets no volume until it has returned and cleaned up; see `kubectl rds nodes`"
    )]
    BeingRecovered { node: NodeId },
    #[error("{}", NotWritable(volume))]
    ReadOnly { volume: VolumeId },
    #[error(
        "the replacements of deleted pods keep coming to node {node}; remove their nodeName, or their toleration of its taint"
    )]
    PodsKeepReturning { node: NodeId },
    #[error(
        "pool {pool} already has the name {known}, so nothing is changed there under another name; correct the address \
         or the user of this pool, or remove it from the settings"
    )]
    PoolHasName { pool: PoolId, known: ApplianceName },
    #[error("pool {appliance} still has volumes or snapshots")]
    ApplianceInUse { appliance: ApplianceName },
    #[error(
        "{of} is in the pool {appliance}, and a copy stays in the pool of its source; use a StorageClass that includes this \
         pool. To get the data into another pool, copy it from there, as CDI's clone strategy `copy` does (docs/pools.md)"
    )]
    SourceElsewhere { of: Source, appliance: ApplianceName },
    #[error(
        "the volumes of a group snapshot have to be in one pool, but these are in {one} and {other}; move them into one \
         (docs/pools.md), or take a snapshot of each while nothing writes to them"
    )]
    GroupAcrossPools { one: ApplianceName, other: ApplianceName },
    #[error("the pair of pool {appliance} has changed its state meanwhile; see `ctl pair`")]
    PairChanged { appliance: ApplianceName },
    #[error(
        "the ledger is being rebuilt from the pools {}; if that was interrupted, run `rds-csi ctl rebuild --apply` again to \
         complete it",
        Vec::from_iter(appliances.iter().map(ApplianceName::as_str)).join(", ")
    )]
    Rebuilding { appliances: BTreeSet<ApplianceName> },
    #[error("volume {volume} cannot be rolled back: {reason}")]
    CannotReplace { volume: VolumeId, reason: String },
}

fn two_machines(node: &NodeId, boots: &[BootId]) -> String {
    let boots: Vec<&str> = boots.iter().map(BootId::as_str).collect();
    format!(
        "two machines report as node {node}, with the boot IDs {}: a cloned VM, or a restored one beside its original; shut \
         one down, or give it its own name and machine ID (`cat /proc/sys/kernel/random/boot_id` shows which is which)",
        boots.join(" and ")
    )
}

fn join(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::as_str).collect::<Vec<_>>().join(", ")
}
