//! The ledger: volumes, snapshots, attachments, migrations and nodes, and the one function that changes them.
//!
//! [`State::apply`] takes a committed [`Entry`] and returns a [`Response`]. It is total and deterministic: no IO, clock,
//! randomness or logging; a refusal is a response. [`plan()`] lists what the leader still has to do on the appliance; the
//! leader proposes each outcome as another command. [`State::violations`] lists every broken invariant, for tests and for
//! the chaos suite.

mod appliance;
mod apply;
mod command;
mod conflict;
mod cut;
mod dead_nodes;
mod departures;
mod format;
mod history;
mod import;
mod invariants;
mod migration;
mod observed;
mod plan;
mod pool;
mod replacement;
mod response;
mod snapshot;
mod snapshots;
mod state;
#[cfg(test)]
mod testing;
mod trash;
mod version;
mod volume;
mod volumes;

pub use appliance::{Appliance, MAX_APPLIANCES};
pub use command::{Command, Entry};
pub use conflict::{Conflict, ReplacedBoot};
pub use cut::CutReason;
pub use dead_nodes::{DeadNodes, DeathProof, Recovery};
pub use departures::Departures;
pub use format::{InLayout, Layout, NamedPiece, ReleasedPiece};
pub use history::{DetachCause, Detachment, Fact, HISTORY_KEPT, Record};
pub use migration::{
    ENDED_MIGRATIONS_KEPT, EndedMigration, Migration, MigrationId, MigrationOutcome, MigrationPhase,
    ReapDecision,
};
pub use observed::{Observed, OffProof};
pub use plan::{
    ReplacementAction, SnapshotStep, SnapshotStepKind, Step, StepKind, Subject, VolumeStep, plan,
};
pub use pool::Topic;
pub use replacement::{
    MAX_FORMER_IDS, MAX_REPLACED_VOLUMES, NewData, Replacement, ReplacementNeed, ReplacementResult,
    ReplacementStage, WantedData,
};
pub use response::{Refusal, Response};
pub use snapshot::{Positions, Snapshot, SnapshotMember, SnapshotPhase};
pub use snapshots::Snapshots;
pub use state::{FAILURES_KEPT, Failure, Node, OperationStatus, State};
// The ledger's users need only this package.
pub use types::*;
pub use version::{
    AWAITED_GRANT_VERSION, CLUSTER_VERSION, FIRST_VERSION, IMPORT_VERSION, NAMED_VERSION, POOL_VERSION,
    REPLACEMENT_VERSION, TRASH_VERSION, UnsupportedVersion, VM_RESULT_VERSION, check_version,
};
pub use volume::{
    Attachment, AttachmentPhase, Connection, ForceDetachCause, LedgerTime, Problem, ProblemKind, Republish,
    Tenant, Volume, VolumePhase,
};
pub use volumes::{Totals, Volumes};
