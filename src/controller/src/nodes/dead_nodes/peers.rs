//! What the Linux servers say about who is connected. A node's own servers testify about it; another one that fails does not hold
//! its recovery back.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use state_machine::{ApplianceName, HostAddress, NodeId, State, Topic};
use tasks::TimedOut;

use super::{ANSWER_TIMEOUT, DeadNodes, witnesses};
use crate::pools::Appliance;

#[derive(Debug, Clone, Default)]
pub(super) struct Peers {
    /// The addresses with a living connection to one of the servers that have answered; `None` if none has.
    pub(super) living: Option<BTreeSet<HostAddress>>,
    /// Why the others have not.
    failures: BTreeMap<ApplianceName, String>,
}

impl FromIterator<(ApplianceName, Result<BTreeSet<HostAddress>, String>)> for Peers {
    fn from_iter<I: IntoIterator<Item = (ApplianceName, Result<BTreeSet<HostAddress>, String>)>>(
        answers: I,
    ) -> Self {
        let mut peers = Self::default();
        for (name, answer) in answers {
            match answer {
                Ok(addresses) => peers.living.get_or_insert_default().extend(addresses),
                Err(why) => drop(peers.failures.insert(name, why)),
            }
        }
        peers
    }
}

impl Peers {
    /// The list, if it would show each connection of the node.
    pub(super) fn for_node(&self, ledger: &State, node: &NodeId) -> Result<&BTreeSet<HostAddress>, String> {
        let of_own =
            || ledger.volumes().attached_to(node).find_map(|volume| self.failures.get(&volume.appliance));
        match (&self.living, (!self.failures.is_empty()).then(of_own).flatten()) {
            (_, Some(why)) => Err(why.clone()),
            (Some(living), None) => Ok(living),
            (None, None) => Err(self.failures.values().next().cloned().unwrap_or_default()),
        }
    }
}

impl DeadNodes {
    pub(super) async fn peers(&self) -> Peers {
        let servers = self.appliances.iter().filter(|one| one.backend().inspection.is_some());
        let ask = |one: &'_ std::sync::Arc<Appliance>| {
            let one = one.clone();
            async move { (one.name.clone(), self.peers_of(&one).await.map_err(|why| one.about(why))) }
        };
        join_all(Vec::from_iter(servers.map(ask))).await.into_iter().collect()
    }

    async fn peers_of(&self, server: &Appliance) -> Result<BTreeSet<HostAddress>, String> {
        // The clients of another cluster's pool would look like strangers. And time is counted in rounds, so waiting for this
        // server in each would slow the recoveries on the others.
        let error = self.replica.read_local(|ledger| {
            let in_the_way = || self.appliances.error_in_the_way(server, ledger, &[Topic::Comparison]);
            server.error_about(ledger, &[Topic::Identity]).or_else(in_the_way)
        });
        if let Some(error) = error {
            return Err(error);
        }
        let asking = async { server.backend().require_inspection()?.peers().await };
        match tasks::timeout(ANSWER_TIMEOUT, asking).await {
            Ok(Ok(peers)) => Ok(self.replica.read_local(|ledger| witnesses::living(ledger, peers))),
            Ok(Err(error)) => Err(error.to_string()),
            Err(TimedOut) => Err(format!("no answer within {ANSWER_TIMEOUT:?}")),
        }
    }
}
