//! Migrations, without which no volume is attached to two nodes.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, VolumeId};
use crate::volume::LedgerTime;

/// Ended migrations that are kept.
pub const ENDED_MIGRATIONS_KEPT: usize = 100;
/// The default of `migrationTimeoutSeconds`.
pub const DEFAULT_MIGRATION_TIMEOUT_SECONDS: u32 = 300;
/// The least `migrationTimeoutSeconds`.
pub const MIN_MIGRATION_TIMEOUT_SECONDS: u32 = 30;
/// The largest `migrationTimeoutSeconds`: a day.
pub const MAX_MIGRATION_TIMEOUT_SECONDS: u32 = 86_400;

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
    /// The source was detached.
    Success,
    /// The target was detached.
    Failed,
    /// The reaper detached a stale side.
    Timeout,
}

impl MigrationOutcome {
    /// The metric's `result` label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::Failed => "failed",
            Self::Timeout => "timeout",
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
}
