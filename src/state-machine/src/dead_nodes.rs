//! The recoveries of dead nodes. Each step that the leader takes follows from these records.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use types::{Generation, HostAddress, NodeId, PodRef, VolumeId, Workload};

use crate::state::State;
use crate::volume::LedgerTime;

/// Not part of a backup: a restored ledger must not delete pods on old evidence.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeadNodes {
    /// The addresses from which the server has seen each node connect. A dead node cannot tell them to a new leader.
    pub addresses: BTreeMap<NodeId, BTreeSet<HostAddress>>,
    /// Each lasts until its node has returned and cleaned up.
    pub recoveries: BTreeMap<NodeId, Recovery>,
    pub last_begun_at: Option<LedgerTime>,
}

impl DeadNodes {
    /// Whether one of these addresses is the node's.
    pub fn is_among(&self, node: &NodeId, addresses: &BTreeSet<HostAddress>) -> bool {
        self.addresses.get(node).is_some_and(|own| !own.is_disjoint(addresses))
    }
}

/// Who says that a node is dead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum DeathProof {
    /// Its session, its Lease and its storage connections. The node had sent this many messages before they were asked.
    Witnesses { message_count: u64 },
    /// The name in the operator's certificate.
    Operator { name: String },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Recovery {
    /// Each by the generation of its decision.
    pub workloads: BTreeMap<Generation, Workload>,
    /// The workloads that Kubernetes may still have on the node.
    pub pending: BTreeSet<Generation>,
    /// The attachments that were cut. The node ends its connections to them, also if their volumes are gone by then.
    pub cuts: BTreeMap<Generation, VolumeId>,
}

impl Recovery {
    pub fn pods(&self) -> impl Iterator<Item = &PodRef> {
        self.workloads.values().flat_map(|workload| &workload.pods)
    }

    pub fn includes(&self, workload: &Workload) -> bool {
        if workload.pods.is_empty() {
            return self.workloads.values().any(|known| known.volumes.is_superset(&workload.volumes));
        }
        workload.pods.iter().all(|pod| self.pods().any(|known| known == pod))
    }

    /// The generation of the last decision, if only the node's clean-up is left.
    pub fn awaited_clean_up(&self) -> Option<Generation> {
        self.workloads.keys().next_back().copied().filter(|_| self.pending.is_empty())
    }
}

impl State {
    pub fn dead_nodes(&self) -> &DeadNodes {
        &self.dead_nodes
    }

    pub fn recovery(&self, node: &NodeId) -> Option<&Recovery> {
        self.dead_nodes.recoveries.get(node)
    }

    /// The node's pending workloads whose pods may be deleted: the server has confirmed the cuts of all their volumes.
    pub fn cut_off_workloads(&self, node: &NodeId) -> Vec<(Generation, Workload)> {
        let Some(recovery) = self.recovery(node) else { return Vec::new() };
        let is_cut = |id: &VolumeId| {
            planted::is(planted::Bug::PodDeletedBeforeCut)
                || self.volume(id).is_none_or(|volume| !volume.attachments.contains_key(node))
        };
        let pending =
            recovery.workloads.iter().filter(|(generation, _)| recovery.pending.contains(generation));
        let cut = pending.filter(|(_, workload)| workload.volumes.iter().all(is_cut));
        cut.map(|(generation, workload)| (*generation, workload.clone())).collect()
    }
}
