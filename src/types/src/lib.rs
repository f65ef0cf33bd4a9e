//! The values that all roles share: IDs, sizes, a class's parameters, a pair's record.
//!
//! The ledger stores them, so their encoding never changes, and they are as pure as the ledger. They are apart from its rules, so
//! that a changed rule rebuilds neither the node plugin nor the server.

mod access;
mod description;
mod free_text;
mod host_key;
mod host_secret;
mod ids;
mod io_limits;
mod mkfs;
mod order;
mod pair;
mod parameters;
mod pool;
mod second_node;
mod snapshot;
mod trash;
mod workloads;

pub use access::{AccessMode, AccessType, AttachmentMode, FsType};
pub use description::{MAX_DESCRIPTION_BYTES, VolumeDescription};
pub use free_text::{MAX_TEXT_CHARS, truncate};
pub use host_key::HostKey;
pub use host_secret::HostSecret;
pub use ids::{
    AppliancePath, BootId, ByteSize, HostAddress, IdError, MAX_NODE_ID_BYTES, MAX_NQN_BYTES, MAX_PATH_BYTES,
    MAX_VOLUME_ID_BYTES, NodeId, Nqn, VolumeId, VolumeName,
};
pub use io_limits::{IoLimit, IoLimitChanges, IoLimits};
pub use mkfs::{MAX_MKFS_OPTIONS_BYTES, MAX_MKFS_WORDS, MkfsOptions};
pub use order::{Generation, NodeMoment};
pub use pair::{Incarnation, Pair, PairChange, PairPhase, Side};
pub use parameters::{
    DEFAULT_CTRL_LOSS_TMO_SECONDS, DEFAULT_FAST_IO_FAIL_TMO_SECONDS, DEFAULT_KEEP_ALIVE_TMO_SECONDS,
    DEFAULT_MIGRATION_TIMEOUT_SECONDS, DEFAULT_NR_IO_QUEUES, DEFAULT_RECONNECT_DELAY_SECONDS,
    MAX_MIGRATION_TIMEOUT_SECONDS, MIN_MIGRATION_TIMEOUT_SECONDS, NotWritable, VolumeParameters,
};
pub use pool::{ApplianceName, ClusterId, Finding, PoolId, Severity};
pub use second_node::{SecondNode, VmFacts, VmView, VmiObservation, second_node};
pub use snapshot::{CopySource, MAX_GROUP_VOLUMES, SnapshotContent, SnapshotId, Source};
pub use trash::{
    DataSource, FormerClaim, RollbackMark, SCHEDULE_LABEL, SNAPSHOT_OF_ANNOTATION, SnapshotNames,
    TrashDetails, TrashLabel, VM_IDENTITY_ANNOTATION, VM_STATE_LABEL, VmIdentity,
};
pub use workloads::{MigratingVm, PodRef, VmResult, Workload};

/// For `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
