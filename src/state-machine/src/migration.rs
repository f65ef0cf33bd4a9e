//! Migrations, without which no volume is attached to two nodes.

use std::fmt;

use serde::{Deserialize, Serialize};
use types::{MigratingVm, NodeId, VmResult, VolumeId, is_default};

use crate::volume::LedgerTime;

/// Ended migrations that are kept.
pub const ENDED_MIGRATIONS_KEPT: usize = 100;

/// A number that is never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MigrationId(pub u64);

impl fmt::Display for MigrationId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A migration in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Migration {
    pub id: MigrationId,
    pub source: NodeId,
    pub target: NodeId,
    pub started_at: LedgerTime,
    pub deadline: LedgerTime,
    pub phase: MigrationPhase,
    /// `None` if KubeVirt has not proven the migration: then the side that is detached decides the outcome.
    #[serde(default, skip_serializing_if = "is_default")]
    pub vm: Option<Box<MigratingVm>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub result: Option<VmResult>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationPhase {
    Active,
    /// Past its deadline: the leader looks for evidence that one side is stale.
    Overdue,
    /// The stale side is being revoked.
    Reaping(ReapDecision),
}

impl MigrationPhase {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Active => "Active",
            Self::Overdue => "Overdue",
            Self::Reaping(_) => "Reaping",
        }
    }
}

/// The decision to revoke one side of an overdue migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReapDecision {
    /// The source or the target.
    pub stale: NodeId,
    pub decided_by: String,
    pub evidence: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationOutcome {
    /// The VM has reached the target. Without a VM: the source was detached.
    Success,
    /// The VM has not reached the target. Without a VM: the target was detached.
    Failed,
    /// The reaper detached a stale side, and the VM, if there is one, has not reached the target.
    Timeout,
    /// KubeVirt has not reported a result. Such a migration is not counted.
    Unknown,
}

impl MigrationOutcome {
    /// The metric's `result` label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Failed => "failed",
            Self::Timeout => "timeout",
            Self::Unknown => "unknown",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndedMigration {
    pub id: MigrationId,
    pub volume: VolumeId,
    pub source: NodeId,
    pub target: NodeId,
    pub started_at: LedgerTime,
    pub deadline: LedgerTime,
    pub ended_at: LedgerTime,
    pub outcome: MigrationOutcome,
    pub decided_by: String,
    pub evidence: String,
    /// The VM whose result is still to come.
    #[serde(default, skip_serializing_if = "is_default")]
    pub awaited: Option<Box<MigratingVm>>,
    /// Only set with a VM, whose result can replace the outcome `Timeout`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_reaped: bool,
}
