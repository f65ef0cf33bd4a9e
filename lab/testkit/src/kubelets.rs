//! Simulated kubelets, which only keep a Node and renew its Lease.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};

use crate::{SimulatedApiServer, objects};

/// A real kubelet takes 10 s, which a busy machine would stretch to a silence.
const RENEWAL: Duration = Duration::from_secs(1);

/// They stop when this is dropped.
pub struct Kubelets {
    pub api: SimulatedApiServer,
    tasks: JoinSet<()>,
    running: BTreeMap<String, AbortHandle>,
}

impl Kubelets {
    /// Starts an API server with these nodes.
    pub async fn start(nodes: &[&str]) -> anyhow::Result<Self> {
        let api = SimulatedApiServer::start(nodes.iter().copied().map(objects::node)).await?;
        let mut kubelets = Self { api, tasks: JoinSet::new(), running: BTreeMap::new() };
        nodes.iter().for_each(|node| kubelets.set_running(node, true));
        Ok(kubelets)
    }

    pub fn set_running(&mut self, node: &str, is_running: bool) {
        self.running.remove(node).iter().for_each(AbortHandle::abort);
        if is_running {
            let (api, lease) = (self.api.clone(), objects::lease(node));
            let renewing = self.tasks.spawn(async move {
                loop {
                    api.put([lease.clone()]);
                    tokio::time::sleep(RENEWAL).await;
                }
            });
            self.running.insert(node.to_owned(), renewing);
        }
    }

    pub fn has_pod(&self, name: &str) -> bool {
        self.api.object("/api/v1/pods", objects::NAMESPACE, name).is_some()
    }

    /// The keys of the node's taints.
    pub fn taints(&self, node: &str) -> Vec<String> {
        let node = self.api.object("/api/v1/nodes", "", node).unwrap_or_default();
        let taints = node["spec"]["taints"].as_array().into_iter().flatten();
        taints.filter_map(|taint| Some(taint["key"].as_str()?.to_owned())).collect()
    }

    /// The messages of the events with this reason about the object.
    pub fn messages(&self, name: &str, reason: &str) -> String {
        let events = self.api.events();
        let meant = events
            .iter()
            .filter(|event| event["involvedObject"]["name"] == name && event["reason"] == reason);
        Vec::from_iter(meant.filter_map(|event| event["message"].as_str())).join("\n")
    }
}
