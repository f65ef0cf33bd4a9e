//! Tells a Linux server the nodes' addresses, so that it can close its storage port to other hosts (`docs/design.md`, The storage port).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use replica::Replica;
use state_machine::{NodeId, VolumeId};

use crate::leading::{Duty, Led};
use crate::nodes::sessions::{NodeSessions, Paths};

/// How soon a new address is passed on.
const POLL: Duration = Duration::from_secs(2);
/// The server's lease lasts 45 s.
const RENEWAL: Duration = Duration::from_secs(10);

type Addresses = BTreeMap<NodeId, BTreeSet<IpAddr>>;

pub(crate) struct Admission {
    pub(crate) replica: Replica,
    pub(crate) sessions: NodeSessions,
}

#[tonic::async_trait]
impl Duty<Led> for Admission {
    async fn run(&self, led: Led) {
        let Some(server) = led.runner.backend.inspection.clone() else { return };
        let (pool, mut sent, mut due) = (&led.appliance.name, Addresses::new(), tasks::now());
        loop {
            tasks::sleep(POLL).await;
            let mut known = self.sessions.route_sources();
            self.replica.read_local(|ledger| known.retain(|node, _| ledger.nodes().contains_key(node)));
            // A leader without a quorum learns of no new address.
            if known.is_empty()
                || self.sessions.accepted_since().is_none()
                || (known == sent && tasks::now() < due)
            {
                continue;
            }
            // This fails while the server exports nothing.
            let peers = server.peers().await.unwrap_or_default();
            let peers: BTreeSet<IpAddr> =
                peers.keys().filter_map(|peer| peer.as_str().parse().ok()).collect();
            let doubt = self.replica.read_local(|ledger| {
                ledger.nodes().keys().find_map(|node| {
                    let paths = self.sessions.paths_of(node);
                    let mut attached =
                        ledger.volumes().attached_to(node).filter(|one| one.appliance == *pool);
                    attached.find_map(|volume| {
                        let is_usual = volume.parameters.nvme_address == led.appliance.defaults.nvme_address;
                        doubt_about(node, &known, &peers)
                            .or_else(|| doubt_about_path(node, &volume.id, is_usual, &paths))
                    })
                })
            });
            let addresses = BTreeSet::from_iter(known.values().flatten().copied());
            if let Err(error) = server.admit_nodes(addresses, doubt).await {
                tracing::debug!(%pool, %error, "cannot send the nodes' addresses");
            }
            (sent, due) = (known, tasks::now() + RENEWAL);
        }
    }
}

/// Only a connection proves that the list would admit an attached node: behind NAT, the server sees another address.
fn doubt_about(node: &NodeId, known: &Addresses, peers: &BTreeSet<IpAddr>) -> Option<String> {
    let Some(own) = known.get(node) else {
        return Some(format!("node {node} has not reported its address; start or upgrade its plugin"));
    };
    own.is_disjoint(peers).then(|| {
        format!(
            "node {node} has a volume attached, but no connection from {own:?}; it may be down. If it is behind NAT, set `only_nodes = false` on the server"
        )
    })
}

/// A node knows its route only to the pool's usual address. Its source for another address shows only in a live connection.
fn doubt_about_path(
    node: &NodeId,
    volume: &VolumeId,
    has_usual_address: bool,
    paths: &Paths,
) -> Option<String> {
    if paths.lost.contains(volume) {
        return Some(format!("node {node} has lost its connection to {volume}"));
    }
    if has_usual_address || paths.live.contains(volume) {
        return None;
    }
    Some(format!(
        "{volume} has another address than its pool, and node {node} has not reported a connection to it; start or upgrade its plugin"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_attachment_of_a_connected_node_can_be_in_doubt() {
        let node = NodeId::parse("a").unwrap();
        let [live, lost, unstaged] = ["live", "lost", "unstaged"].map(|id| VolumeId::parse(id).unwrap());
        let paths = Paths { live: [live.clone()].into(), lost: [lost.clone()].into(), ..Paths::default() };
        for (volume, doubts) in [(live, [false, false]), (lost, [true, true]), (unstaged, [false, true])] {
            let found =
                [true, false].map(|is_usual| doubt_about_path(&node, &volume, is_usual, &paths).is_some());
            assert_eq!(found, doubts, "{volume}");
        }
    }

    #[test]
    fn an_attached_node_is_in_doubt_unless_it_is_connected_from_a_reported_address() {
        let [a, b] = ["a", "b"].map(|name| NodeId::parse(name).unwrap());
        let [own, translated] = [1_u8, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let known = Addresses::from([(a.clone(), BTreeSet::from([own]))]);
        assert_eq!(doubt_about(&a, &known, &[own, translated].into()), None);
        assert!(doubt_about(&a, &known, &[translated].into()).unwrap().contains("behind NAT"));
        assert!(doubt_about(&a, &known, &BTreeSet::new()).is_some());
        assert!(doubt_about(&b, &known, &[own].into()).unwrap().contains("has not reported"));
    }
}
