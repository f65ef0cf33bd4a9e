//! Tells a Linux server the nodes' addresses, so that it can close its storage port to other hosts (`docs/design.md`, The storage port).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use replica::Replica;
use state_machine::NodeId;

use crate::leading::{Duty, Led};
use crate::platform::Platform;
use crate::sessions::NodeSessions;

/// How soon a new address is passed on.
const POLL: Duration = Duration::from_secs(2);
/// The server's lease lasts 45 s.
const RENEWAL: Duration = Duration::from_secs(10);

type Addresses = BTreeMap<NodeId, BTreeSet<IpAddr>>;

pub(crate) struct Admission<P: Platform> {
    pub(crate) replica: Replica<P>,
    pub(crate) sessions: NodeSessions<P>,
}

#[tonic::async_trait]
impl<P: Platform> Duty<Led> for Admission<P> {
    async fn run(&self, led: Led) {
        let Some(server) = led.runner.backend.inspection.clone() else { return };
        let (pool, mut sent, mut due) = (&led.appliance.name, Addresses::new(), P::now());
        loop {
            P::sleep(POLL).await;
            let mut known = self.sessions.route_sources();
            self.replica.read_local(|ledger| known.retain(|node, _| ledger.nodes().contains_key(node)));
            // A leader without a quorum learns of no new address.
            if known.is_empty()
                || self.sessions.accepted_since().is_none()
                || (known == sent && P::now() < due)
            {
                continue;
            }
            // This fails while the server exports nothing.
            let peers = server.peers().await.unwrap_or_default();
            let peers: BTreeSet<IpAddr> =
                peers.keys().filter_map(|peer| peer.as_str().parse().ok()).collect();
            let doubt = self.replica.read_local(|ledger| {
                let is_attached =
                    |node: &&NodeId| ledger.volumes().attached_to(node).any(|one| one.appliance == *pool);
                ledger.nodes().keys().filter(is_attached).find_map(|node| doubt_about(node, &known, &peers))
            });
            let addresses = BTreeSet::from_iter(known.values().flatten().copied());
            if let Err(error) = server.admit_nodes(addresses, doubt).await {
                tracing::debug!(%pool, %error, "cannot send the nodes' addresses");
            }
            (sent, due) = (known, P::now() + RENEWAL);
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

#[cfg(test)]
mod tests {
    use super::*;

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
