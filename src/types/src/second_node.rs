//! Whether a node may get a volume as the target of a live migration, by what Kubernetes shows of the VM.
//!
//! The proposer of a publish evaluates this before the ledger knows whether the node is the second one. So each result has
//! an observation that is safe to propose in both cases.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// Whether the VM that uses a volume migrates. It matters only for a second node; see [`second_node()`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmiObservation {
    /// There is no KubeVirt, or the pods are not all of one VM: a second node is admitted, unless `other_users` forbids it.
    #[default]
    NotJudged,
    /// It migrates from the node that has the volume to the requested one.
    Migrating,
    /// It does not migrate there, or that is not known: a second node is refused until the first one is proven to be
    /// disconnected.
    NotMigrating,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmView {
    /// Without KubeVirt nothing distinguishes a migration from a restart.
    NoKubeVirt,
    /// Pods of several VMs, or without a VM, use the volume. The ledger refuses that, unless the StorageClass allows it.
    Shared,
    One(VmFacts),
    /// The watches are incomplete, or do not show which VM uses the volume.
    Unknown {
        why: String,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmFacts {
    /// The node of its VMI; none while it starts and after it has ended.
    pub runs_on: Option<NodeId>,
    /// The nodes with a target pod of an unfinished migration.
    pub targets: BTreeSet<NodeId>,
    /// Also true for a pending migration, which has no target pod yet.
    pub has_unfinished_migration: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecondNode {
    /// The migration check does not apply.
    NotJudged,
    /// The VM migrates from the node that has the volume to the requested one.
    Migrates,
    /// If the VM starts there, it was restarted.
    DoesNotMigrate,
    Unknown {
        why: String,
    },
}

/// Whether the VM migrates from `holder`, which has the volume, to `target`.
pub fn second_node(view: &VmView, holder: Option<&NodeId>, target: &NodeId) -> SecondNode {
    match view {
        VmView::NoKubeVirt | VmView::Shared => SecondNode::NotJudged,
        VmView::Unknown { .. } if planted::is(planted::Bug::UnknownAdmits) => SecondNode::NotJudged,
        VmView::Unknown { why } => SecondNode::Unknown { why: why.clone() },
        VmView::One(vm) => {
            let is_proven =
                vm.runs_on.is_some() && vm.runs_on.as_ref() == holder && vm.targets.contains(target);
            let waits = vm.has_unfinished_migration && planted::is(planted::Bug::PendingIsMigrating);
            if is_proven || waits { SecondNode::Migrates } else { SecondNode::DoesNotMigrate }
        }
    }
}

impl SecondNode {
    /// The observation to propose. The ledger admits a second node on `NotJudged` and `Migrating`, so an unknown result is
    /// proposed as `NotMigrating`: that does not affect a first attachment, and refuses a second one.
    pub fn observation(&self) -> VmiObservation {
        match self {
            Self::NotJudged => VmiObservation::NotJudged,
            Self::Migrates => VmiObservation::Migrating,
            Self::DoesNotMigrate | Self::Unknown { .. } => VmiObservation::NotMigrating,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str) -> NodeId {
        NodeId::parse(name).unwrap()
    }

    fn vm(runs_on: Option<&str>, targets: &[&str]) -> VmView {
        VmView::One(VmFacts {
            runs_on: runs_on.map(node),
            targets: targets.iter().map(|name| node(name)).collect(),
            has_unfinished_migration: true,
        })
    }

    #[test]
    fn only_a_target_pod_and_a_running_vm_prove_a_migration() {
        let unknown = || VmView::Unknown { why: "the watch of pods is broken".to_owned() };
        let rows = [
            ("no KubeVirt", VmView::NoKubeVirt, Some("a"), VmiObservation::NotJudged),
            ("several users", VmView::Shared, Some("a"), VmiObservation::NotJudged),
            ("it migrates", vm(Some("a"), &["b"]), Some("a"), VmiObservation::Migrating),
            ("the migration waits", vm(Some("a"), &[]), Some("a"), VmiObservation::NotMigrating),
            ("it migrates elsewhere", vm(Some("a"), &["c"]), Some("a"), VmiObservation::NotMigrating),
            ("the VM starts", vm(None, &["b"]), Some("a"), VmiObservation::NotMigrating),
            ("the VM runs elsewhere", vm(Some("c"), &["b"]), Some("a"), VmiObservation::NotMigrating),
            ("no other node is known", vm(Some("a"), &["b"]), None, VmiObservation::NotMigrating),
            ("a VM that starts, and no holder", vm(None, &["b"]), None, VmiObservation::NotMigrating),
            ("unknown", unknown(), Some("a"), VmiObservation::NotMigrating),
            ("unknown, and no other node is known", unknown(), None, VmiObservation::NotMigrating),
        ];
        for (name, view, holder, expected) in rows {
            let judged = second_node(&view, holder.map(node).as_ref(), &node("b"));
            assert_eq!(judged.observation(), expected, "{name}: {judged:?}");
        }
    }
}
