//! The server, and the nodes that have NVMe/TCP.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use tests::vm::{DebianMachine, Role};

use super::installation;
use crate::cluster::machine::Machine;
use crate::cluster::{Cluster, SPARE_NODE, VIRTUAL_NODES};
use crate::whole::{System, node};

/// The pool can promise several disks of the example's VM.
const SERVER: Role = Role::ServerWith { disk_mib: 100 << 10 };
/// Only cgroup v2 has this file, and only kubelet's driver systemd makes this group.
const AS_PEOPLE_RUN_IT: &str = "test -e /sys/fs/cgroup/kubepods.slice/cgroup.controllers";

pub(crate) struct Site {
    pub(super) system: System,
    /// It runs no VMs.
    spare: Option<DebianMachine>,
}

impl Site {
    /// Boots the machines, while the operators install KubeVirt and CDI.
    pub(crate) async fn start(cluster: &mut Cluster) -> Result<Self> {
        cluster.retry_pause = Duration::from_secs(1);
        cluster.machines.iter_mut().try_for_each(Machine::use_default_reports)?;
        let images = [installation::begin(cluster)?, kubectl_image(cluster)];
        let system = System::start(cluster, SERVER, Role::UserModeNode, &images).await?;
        for node in &system.nodes {
            node.sh(AS_PEOPLE_RUN_IT).await?;
        }
        Ok(Self { system, spare: None })
    }

    /// Adds [`SPARE_NODE`], unless it is there, and waits for its node plugin.
    pub(super) async fn start_spare(&mut self, cluster: &Cluster) -> Result<()> {
        if self.spare.is_none() {
            self.spare =
                Some(node::join(cluster, SPARE_NODE, Role::UserModeNode, &[kubectl_image(cluster)]).await?);
        }
        let wait = ["wait", "--for=jsonpath={.spec.drivers[0].name}", "csinode", SPARE_NODE, "--timeout=0"];
        cluster.eventually("the new node has the driver", async || cluster.kubectl(&wait).map(drop)).await
    }

    pub(super) fn node(&mut self, name: &str) -> Result<&mut DebianMachine> {
        let index = VIRTUAL_NODES.iter().position(|node| *node == name);
        Ok(&mut self.system.nodes[index.with_context(|| format!("no node {name}"))?])
    }
}

/// For the chart's Job that fills in the StorageProfiles, which can run on any node.
fn kubectl_image(cluster: &Cluster) -> PathBuf {
    cluster.directory.join("images/kubectl.tar")
}

/// The other one of the two nodes that run VMs.
pub(super) fn other_than(node: &str) -> &'static str {
    VIRTUAL_NODES[usize::from(node == VIRTUAL_NODES[0])]
}
