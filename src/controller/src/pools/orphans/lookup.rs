//! Who uses a volume, as the leader knows it from the ledger, Kubernetes and the node sessions.

use std::collections::BTreeSet;
use std::sync::Arc;

use observer::{Answer, UnknownReason};
use replica::Replica;
use state_machine::{AppliancePath, NodeId, VolumeId};

use super::decide::{NodeConnections, PersistentVolume};
use super::reconciler::{Lookup, References};
use crate::kubernetes::observe::Observe;
use crate::nodes::sessions::{ConnectionState, NodeSessions};
use crate::pools::Appliance;

#[derive(Clone)]
pub(crate) struct LeaderLookup {
    pub(crate) replica: Replica,
    pub(crate) sessions: NodeSessions,
    pub(crate) observer: Arc<dyn Observe>,
    pub(crate) appliance: Arc<Appliance>,
}

impl Lookup for LeaderLookup {
    fn references(&self, volume: &VolumeId) -> References {
        let persistent_volume = match self.observer.index_of(volume).persistent_volume(volume) {
            Answer::Known(()) => PersistentVolume::Present,
            Answer::Absent => PersistentVolume::Absent,
            Answer::Unknown(UnknownReason::NoKubernetes) => PersistentVolume::NotWatched,
            Answer::Unknown(why) => PersistentVolume::Unknown { why: why.to_string() },
        };
        let own = &self.appliance.name;
        self.replica.read_local(|state| References {
            // Its import may still bring it.
            in_ledger: state.volume(volume).is_some() || state.is_importing(),
            elsewhere: state.volume(volume).map(|known| known.appliance.clone()).filter(|name| name != own),
            created_here: state.has_abandoned_creation(volume, own),
            persistent_volume,
        })
    }

    fn connections(&self, volume: &VolumeId) -> NodeConnections {
        let connected = self.sessions.nodes_with(volume);
        if !connected.is_empty() {
            let nodes: Vec<String> = connected.iter().map(ToString::to_string).collect();
            return NodeConnections::On { nodes: nodes.join(", ") };
        }
        let nodes: Vec<NodeId> = self.replica.read_local(|state| state.nodes().keys().cloned().collect());
        for node in nodes {
            match self.sessions.connection(volume, &node).connection {
                ConnectionState::Absent => {}
                // It was connected after `nodes_with` was called.
                ConnectionState::Connected(_) => return NodeConnections::On { nodes: node.to_string() },
                // A node that was deleted for good stays in the ledger and never reports again.
                ConnectionState::Unknown { .. } if self.observer.node(&node) == Answer::Absent => {}
                ConnectionState::Unknown { why } => return NodeConnections::Unknown { why },
            }
        }
        NodeConnections::None
    }

    fn directories(&self) -> BTreeSet<AppliancePath> {
        // A copy, so that writes do not wait for the scan.
        let state = self.replica.read_local(Clone::clone);
        let of_volumes =
            state.volumes().on(&self.appliance.name).map(|volume| volume.parameters.volume_path.clone());
        std::iter::once(self.appliance.defaults.volume_path.clone()).chain(of_volumes).collect()
    }

    fn volume_count(&self) -> usize {
        self.replica.read_local(|state| state.volumes().totals(&self.appliance.name).count)
    }
}
