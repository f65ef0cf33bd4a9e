//! What the ledger knows about an appliance's pool: its ID, and what the leader found wrong there.

use serde::{Deserialize, Serialize};
use types::{Finding, Severity, SnapshotId, VolumeId};

use crate::state::State;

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
