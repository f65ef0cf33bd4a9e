//! The VMs and pods that use volumes, as Kubernetes names them.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;

/// The longest name of a namespace. A UID is shorter.
const MAX_NAME_BYTES: usize = 63;

/// The objects of KubeVirt for which a second node was admitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MigratingVm {
    pub namespace: String,
    pub vmi_uid: String,
    pub migration_uid: String,
    /// The migration that had brought the VMI to the source, if the VMI still reported it. Only its UID tells it from a
    /// later return to the source.
    pub arrival_uid: Option<String>,
}

impl MigratingVm {
    /// Whether Kubernetes can have given these names.
    pub fn is_bounded(&self) -> bool {
        let names = [&self.namespace, &self.vmi_uid, &self.migration_uid];
        names.into_iter().chain(&self.arrival_uid).all(|name| name.len() <= MAX_NAME_BYTES)
    }
}

/// What has become of a [`MigratingVm`], according to KubeVirt. Each result is final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmResult {
    /// It has reached the target, wherever it is now.
    Migrated,
    Failed,
    /// It has ended before it reached the target.
    Stopped,
    /// The objects that could tell are gone.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PodRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

impl fmt::Display for PodRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Pods of one node that can only be recovered together, with all their volumes of this driver. A volume whose pods have ended or
/// were deleted is a workload without pods.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Workload {
    pub pods: BTreeSet<PodRef>,
    pub volumes: BTreeSet<VolumeId>,
}
