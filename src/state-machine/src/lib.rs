//! The ledger: volumes, snapshots, attachments, migrations and nodes, and the one function that changes them.
//!
//! [`State::apply`] takes a committed [`Entry`] and returns a [`Response`]. It is total and deterministic: no IO, clock,
//! randomness or logging; a refusal is a response. [`plan()`] lists what the leader still has to do on the appliance; the
//! leader proposes each outcome as another command. [`State::violations`] lists every broken invariant, for tests and for
//! the chaos suite.

mod access;
mod appliance;
mod apply;
mod command;
mod conflict;
mod cut;
mod dead_nodes;
mod departures;
mod format;
mod history;
mod host_key;
mod ids;
mod import;
mod invariants;
mod io_limits;
mod migration;
mod mkfs;
mod observed;
mod pair;
mod plan;
mod pool;
mod response;
mod second_node;
mod snapshot;
mod snapshots;
mod state;
#[cfg(test)]
mod testing;
mod trash;
mod version;
mod volume;
mod volumes;

pub use access::{AccessMode, AccessType, AttachmentMode, FsType};
pub use appliance::{Appliance, ApplianceName, MAX_APPLIANCES};
pub use command::{Command, Entry};
pub use conflict::{Conflict, ReplacedBoot};
pub use cut::CutReason;
pub use dead_nodes::{DeadNodes, DeathProof, PodRef, Recovery, Workload};
pub use departures::Departures;
pub use format::{InLayout, Layout, NamedPiece, ReleasedPiece};
pub use history::{DetachCause, Detachment, Fact, HISTORY_KEPT, Record};
pub use host_key::HostKey;
pub use ids::{
    AppliancePath, BootId, ByteSize, HostAddress, IdError, MAX_NODE_ID_BYTES, MAX_NQN_BYTES, MAX_PATH_BYTES,
    MAX_VOLUME_ID_BYTES, NodeId, Nqn, VolumeId, VolumeName,
};
pub use io_limits::{IoLimit, IoLimitChanges, IoLimits};
pub use migration::{
    DEFAULT_MIGRATION_TIMEOUT_SECONDS, ENDED_MIGRATIONS_KEPT, EndedMigration, MAX_MIGRATION_TIMEOUT_SECONDS,
    MIN_MIGRATION_TIMEOUT_SECONDS, MigratingVm, Migration, MigrationId, MigrationOutcome, MigrationPhase,
    ReapDecision, VmResult,
};
pub use mkfs::{MAX_MKFS_OPTIONS_BYTES, MAX_MKFS_WORDS, MkfsOptions};
pub use observed::{MAX_TEXT_CHARS, Observed, OffProof, VmiObservation, truncate};
pub use pair::{Incarnation, Pair, PairChange, PairPhase, Side};
pub use plan::{SnapshotStep, SnapshotStepKind, Step, StepKind, Subject, VolumeStep, plan};
pub use pool::{ClusterId, Finding, PoolId, Severity, Topic};
pub use response::{Refusal, Response};
pub use second_node::{SecondNode, VmFacts, VmView, second_node};
pub use snapshot::{
    CopySource, MAX_GROUP_VOLUMES, Positions, Snapshot, SnapshotContent, SnapshotId, SnapshotMember,
    SnapshotPhase, Source,
};
pub use snapshots::Snapshots;
pub use state::{FAILURES_KEPT, Failure, Node, OperationStatus, State};
pub use trash::{FormerClaim, TrashLabel};
pub use version::{
    AWAITED_GRANT_VERSION, CLUSTER_VERSION, FIRST_VERSION, IMPORT_VERSION, NAMED_VERSION, POOL_VERSION,
    TRASH_VERSION, UnsupportedVersion, VM_RESULT_VERSION, check_version,
};
pub use volume::{
    Attachment, AttachmentPhase, Connection, DEFAULT_CTRL_LOSS_TMO_SECONDS, DEFAULT_FAST_IO_FAIL_TMO_SECONDS,
    DEFAULT_KEEP_ALIVE_TMO_SECONDS, DEFAULT_RECONNECT_DELAY_SECONDS, ForceDetachCause, Generation,
    LedgerTime, NodeMoment, Problem, ProblemKind, Republish, Volume, VolumeParameters, VolumePhase,
};
pub use volumes::{Totals, Volumes};

/// For `skip_serializing_if`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
