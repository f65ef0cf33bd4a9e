//! What the proposer of a command saw in Kubernetes. It is part of the command, so that every replica decides the same.

use serde::{Deserialize, Serialize};
use types::{MigratingVm, VmiObservation, is_default, truncate};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Observed {
    pub vmi: VmiObservation,
    /// All pods that use the volume's claim, if they are not all of one VM.
    pub other_users: Option<String>,
    /// The VM that the volume is published for.
    pub vm: Option<String>,
    /// Whether only one volume of a VM is attached at a time. A setting of the proposer.
    pub one_publish_per_vm: bool,
    /// The minimum timeout of the migration: KubeVirt's own limit for the VM.
    pub least_timeout_seconds: Option<u32>,
    /// The proof of [`VmiObservation::Migrating`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub migrating: Option<Box<MigratingVm>>,
}

impl Observed {
    /// Truncates the texts, and drops names that Kubernetes cannot have given.
    pub fn bounded(self) -> Self {
        Self {
            other_users: self.other_users.map(truncate),
            vm: self.vm.map(truncate),
            migrating: self.migrating.filter(|vm| vm.is_bounded()),
            ..self
        }
    }
}

/// Proof that a node is off, other than its own report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum OffProof {
    /// The node has the taint `out-of-service`.
    OutOfService,
    /// The Node object was deleted, and the node has not reported for long enough.
    NodeDeleted,
    /// An operator confirmed it.
    Operator {
        /// The name in the operator's certificate.
        name: String,
    },
}

impl OffProof {
    /// Who confirmed it, and the evidence, for the volume's history.
    pub fn describe(&self) -> (String, String) {
        let kubernetes = |says: &str| ("Kubernetes".to_owned(), format!("the node {says}"));
        match self {
            Self::OutOfService => kubernetes("is tainted out-of-service"),
            Self::NodeDeleted => kubernetes("was deleted, and nothing was heard from it since"),
            Self::Operator { name } => {
                let who = truncate(format!("operator {name}"));
                let evidence = truncate(format!("{who} says that the node is off"));
                (who, evidence)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use types::MAX_TEXT_CHARS;

    use super::*;

    #[test]
    fn long_texts_are_truncated_between_characters() {
        let cut = truncate("ü".repeat(MAX_TEXT_CHARS + 1));
        assert_eq!((cut.chars().count(), cut.len()), (MAX_TEXT_CHARS, 2 * MAX_TEXT_CHARS));
        assert_eq!(truncate("short".to_owned()), "short");

        let long = || Some("x".repeat(5_000));
        let seen = Observed { other_users: long(), vm: long(), ..Observed::default() }.bounded();
        assert_eq!(seen.other_users.map(|text| text.len()), Some(MAX_TEXT_CHARS));
        assert_eq!(seen.vm.map(|text| text.len()), Some(MAX_TEXT_CHARS));
        let (who, evidence) = OffProof::Operator { name: "x".repeat(5_000) }.describe();
        assert_eq!((who.len(), evidence.len()), (MAX_TEXT_CHARS, MAX_TEXT_CHARS));
    }

    #[test]
    fn stored_evidence_is_the_same_in_all_versions() {
        for (proof, who, evidence) in [
            (OffProof::OutOfService, "Kubernetes", "the node is tainted out-of-service"),
            (
                OffProof::NodeDeleted,
                "Kubernetes",
                "the node was deleted, and nothing was heard from it since",
            ),
            (
                OffProof::Operator { name: "ann".to_owned() },
                "operator ann",
                "operator ann says that the node is off",
            ),
        ] {
            assert_eq!(proof.describe(), (who.to_owned(), evidence.to_owned()));
        }
    }
}
