//! A writing guest loses a machine: its node is drained, the server reboots, or its node dies.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::site::{Site, other_than};
use super::vm::{ROOT, Vm};
use crate::cluster::{Cluster, WAIT, elapsed_since};
use crate::whole::dead_node::TAINT;
use crate::whole::node::wait_until_ready;

/// What frees the VM of a dead node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Remedy {
    /// An operator taints the node at once.
    Taint,
    /// The recovery of `docs/dead-nodes.md`.
    Automatic,
}

/// With the commands of `docs/nodes.md`.
pub(super) async fn drain(cluster: &Cluster) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    let node = vm.node().await?;
    let begun = Instant::now();
    cluster
        .section("docs/nodes.md", "Drain or reboot a node", &[("node-a", &node), (" --watch", "")])?
        .run_next()?;
    vm.has_left(&node, begun).await?;
    cluster.kubectl(&["uncordon", &node])?;
    vm.verify(&[ROOT]).await
}

pub(super) async fn server_reboot(cluster: &Cluster, site: &mut Site) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    let begun = Instant::now();
    site.system.server.reboot().await?;
    vm.progress(&[ROOT]).await?;
    cluster
        .print(&format!("the guest writes again {} after the server began to reboot", elapsed_since(begun)));
    vm.verify(&[ROOT]).await
}

/// The node loses its power, and the VM starts on the other one. Then the node boots, and the VM migrates back.
pub(super) async fn dead_node(cluster: &Cluster, site: &mut Site, remedy: Remedy) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    if remedy == Remedy::Automatic {
        cluster.shell(
            "helm upgrade rds-csi target/install/rds-csi.tgz --namespace rds-csi --reset-then-reuse-values --set recovery.enabled=true",
        )?;
        cluster.all_ready()?;
        vm.verify(&[ROOT]).await?;
    }
    let dead = &vm.node().await?;
    let acknowledged = vm.progress(&[ROOT]).await?;
    let begun = Instant::now();
    site.node(dead)?.cut_power()?;
    if remedy == Remedy::Taint {
        cluster.kubectl(&["taint", "node", dead, &format!("{TAINT}=nodeshutdown:NoExecute")])?;
    }
    let has_moved = async || {
        ensure!(vm.node().await? == other_than(dead), "it is on {dead}");
        Ok(())
    };
    cluster.eventually("the VM has a pod on the other node", has_moved).await?;
    cluster.print(&format!("the VM's new pod runs {} after the death of {dead}", elapsed_since(begun)));
    vm.sh("dd if=/dev/zero of=/first-write bs=4k count=1 conv=fsync").await?;
    cluster.print(&format!("the guest writes again {} after the death of {dead}", elapsed_since(begun)));
    vm.check(&[ROOT], &acknowledged).await?;
    vm.write(&[ROOT]).await?;

    site.node(dead)?.boot().await?;
    wait_until_ready(cluster, dead).await?;
    if remedy == Remedy::Taint {
        cluster.kubectl(&["taint", "node", dead, &format!("{TAINT}-")])?;
    }
    cluster.none_attached_to(dead).await?;
    cluster.all_ready()?;
    cluster.kubectl(&["--namespace", "kubevirt", "rollout", "status", "daemonset/virt-handler", WAIT])?;
    vm.migrate().await?;
    vm.verify(&[ROOT]).await
}
