//! Failures that are no death, with the real Leases and the real API server. `tests/cluster` has those of the server and the quorum.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tokio::time::sleep;

use super::deaths::{peer, set_link};
use super::workloads::{SET, VM, places, running_on};
use crate::cluster::Cluster;

/// Longer than a recovery, and shorter than the 50 s after which Kubernetes takes a node for not Ready. Where nothing may happen,
/// there is nothing else to wait for.
const QUIET: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Copy)]
enum Failure {
    /// With the storage connection, so that only the Lease is left.
    PluginFrozen,
    /// With the storage connection, so that only the plugin is left.
    KubeletStopped,
    ControlNetworkLost,
    /// No node renews its Lease.
    ApiServerStopped,
}

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let [node, _] = places(cluster).await?;
    let pods = async || {
        let pods = [running_on(cluster, VM, node).await?, running_on(cluster, SET, node).await?];
        anyhow::Ok(pods.map(|mut pod| pod["metadata"]["uid"].take()))
    };
    let before = pods().await?;
    for failure in [
        Failure::PluginFrozen,
        Failure::KubeletStopped,
        Failure::ControlNetworkLost,
        Failure::ApiServerStopped,
    ] {
        failure.pass(cluster, node).await?;
        // The moment of the return is a risk too: the witnesses do not all come back at once.
        sleep(QUIET / 2).await;
        let events = cluster.kubectl(&["get", "events", "--field-selector=reason=NodeFoundDead"])?;
        ensure!(events.is_empty() && pods().await? == before, "{failure:?}: {events}");
        cluster.all_ready()?;
        cluster.print(&format!("no recovery after {failure:?}"));
    }
    Ok(())
}

impl Failure {
    async fn pass(self, cluster: &Cluster, node: &str) -> Result<()> {
        let plugin = cluster.node_plugin(node).await?;
        let kubelet = cluster.machines.iter().find(|one| one.name == node).and_then(|one| one.kubelet());
        let api_server = cluster.control_plane.programs.iter().find(|one| one.name == "kube-apiserver");
        let set = |has_failed: bool| {
            let signal = if has_failed { Signal::STOP } else { Signal::CONT };
            if matches!(self, Self::PluginFrozen | Self::KubeletStopped) {
                let path = peer(cluster, node);
                if has_failed { fs::remove_dir(path) } else { fs::create_dir(path) }?;
            }
            match self {
                Self::PluginFrozen if has_failed => plugin.freeze(),
                Self::PluginFrozen => plugin.thaw(),
                Self::KubeletStopped => kubelet.context("no kubelet")?.signal(signal),
                Self::ControlNetworkLost => set_link(node, if has_failed { "down" } else { "up" }),
                Self::ApiServerStopped => api_server.context("no API server")?.signal(signal),
            }
        };
        set(true)?;
        sleep(QUIET).await;
        set(false)
    }
}
