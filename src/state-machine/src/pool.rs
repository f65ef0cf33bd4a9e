//! What the ledger knows about an appliance's pool: its ID, and what the leader found wrong there.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{IdError, VolumeId, check_name, string_id};
use crate::snapshot::SnapshotId;
use crate::state::State;

/// Longest ID of a pool or a cluster, in bytes.
const MAX_ID_BYTES: usize = 64;

string_id!(
    /// The ID that a pool keeps for its whole life, also when it is copied to another disk.
    PoolId,
    |text| check_name(text, MAX_ID_BYTES)
);

string_id!(
    /// The ID that the replicas choose when they form a cluster.
    ClusterId,
    |text| check_name(text, MAX_ID_BYTES)
);

/// What a finding is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Topic {
    /// The pool is not the ledger's, or belongs to another cluster. This affects every volume.
    Identity,
    /// The server exports nothing. This affects every attached volume.
    Exports,
    /// The comparison itself failed or is incomplete.
    Comparison,
    /// One of the server's own checks, by its name.
    Server(String),
    Volume(VolumeId),
    Snapshot(SnapshotId),
    /// A mirrored pool has only one current copy, or is not served.
    Pair,
}

impl Topic {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Identity => "identity",
            Self::Exports => "exports",
            Self::Comparison => "comparison",
            Self::Server(_) => "server",
            Self::Volume(_) => "volume",
            Self::Snapshot(_) => "snapshot",
            Self::Pair => "pair",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Severity {
    /// Volumes work, with a risk.
    Warning,
    Error,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// Something wrong on the appliance that the leader cannot repair. No decision depends on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Finding {
    pub severity: Severity,
    /// What is wrong, and the remedy.
    pub message: String,
}

impl State {
    /// The error that affects this volume most.
    pub fn finding_for(&self, id: &VolumeId) -> Option<&Finding> {
        let volume = self.volume(id)?;
        let findings = &self.appliances.get(&volume.appliance)?.findings;
        let error = |topic| findings.get(&topic).filter(|found| found.severity == Severity::Error);
        error(Topic::Pair)
            .or_else(|| error(Topic::Identity))
            .or_else(|| findings.get(&Topic::Volume(id.clone())))
            .or_else(|| findings.get(&Topic::Exports).filter(|_| !volume.attachments.is_empty()))
    }
}
