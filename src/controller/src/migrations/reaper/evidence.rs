//! What the reaper needs to know from the node sessions and from Kubernetes.

use std::collections::BTreeSet;
use std::time::Duration;

use state_machine::{Migration, NodeId, State, VolumeId};
use tokio::sync::watch;

use super::decide::KubeVirt;
use crate::nodes::sessions::Observation;

/// A node in Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeStatus {
    /// There is no Kubernetes, the nodes have not all been listed yet, or the watch is lost.
    Unknown,
    /// The node exists, without the out-of-service taint.
    Present,
    /// The node has the out-of-service taint.
    OutOfService,
    /// All nodes have been listed, and this one is not among them: it was deleted, or never existed.
    Missing,
}

/// When KubeVirt's objects must have been listed. A watch alone can fall behind unnoticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listed {
    /// Enough to count the time for which a side is stale. It has no gaps between two listings.
    AfterDeadline,
    /// Needed to reap the side.
    Recently,
}

/// The source of evidence. All methods answer at once from memory, while the ledger's lock is held. Outdated
/// or lost information is unknown, never absent, and nothing is carried over from an earlier leader.
pub(crate) trait Evidence: Send + Sync + 'static {
    /// Whether the volume is connected on the node, by the node's session. `state` is the ledger, which the
    /// caller has locked.
    fn connection(&self, state: &State, volume: &VolumeId, node: &NodeId) -> Observation;

    /// Time since the node's last report; `None` if this leader has received none.
    fn silent_for(&self, node: &NodeId) -> Option<Duration>;

    /// For how long this leader has accepted sessions without a break; `None` while it does not.
    fn listening(&self) -> Option<Duration>;

    /// The state of this migration in KubeVirt. Unknown while a watch is lost, except that an ended migration
    /// stays ended.
    fn kubevirt(&self, volume: &VolumeId, migration: &Migration, listed: Listed) -> KubeVirt;

    fn standing(&self, node: &NodeId) -> NodeStatus;

    /// Requests new reports from at least these nodes. Returns the number of the order, which grows with each
    /// call.
    fn request_reports(&self, nodes: &BTreeSet<NodeId>) -> u64;

    /// Changes when an answer may have changed. Its sender lives as long as the evidence.
    fn watch(&self) -> watch::Receiver<u64>;
}
