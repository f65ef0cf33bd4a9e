//! Kubernetes' part in the recovery of a dead node: its Lease, the choice of its pods, its taint, and the deletions.

mod api;
mod choice;
mod cluster;
mod leases;
mod objects;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_trait::async_trait;
use types::{NodeId, VolumeId, Workload};

pub use cluster::Cluster;

/// For how long each node's Lease has stayed the same, by this process's monotonic clock. The times in a Lease are not read, so
/// no other clock matters.
#[derive(Debug, Clone, Default)]
pub struct LeaseAges {
    pub unchanged_for: BTreeMap<NodeId, Duration>,
    /// kubelet's `nodeLeaseDurationSeconds`, if the Lease has it.
    pub durations: BTreeMap<NodeId, Duration>,
    /// The time since the API server last failed. Before that, a node may have tried to renew its Lease in vain.
    pub reachable_for: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub workload: Workload,
    /// Why it has to be left alone.
    pub obstacle: Option<String>,
}

/// Each call has a time limit, and can be repeated. An error is a sentence for the operator.
#[async_trait]
pub trait Orchestrator: Send + Sync {
    /// Asks the API server now.
    async fn lease_ages(&self) -> Result<LeaseAges, String>;

    /// The node's workloads that have a volume of this driver, and one for each `attached` volume that no pod there needs.
    async fn workloads(&self, node: &NodeId, attached: &BTreeSet<VolumeId>) -> Result<Vec<Choice>, String>;

    /// From a watch, which may lag.
    fn tainted_nodes(&self) -> BTreeSet<NodeId>;

    /// Succeeds if there is no such node.
    async fn set_taint(&self, node: &NodeId, is_tainted: bool) -> Result<(), String>;

    /// Deletes the pods without waiting for their kubelet, and makes Kubernetes detach the volumes without waiting for it.
    /// Fails while one of the pods is the source of a migration whose target may have the guest.
    async fn release(&self, node: &NodeId, workload: &Workload) -> Result<(), String>;
}
