//! The whole system in one piece: `tests/kubernetes/run --whole`.
//!
//! The cluster's three nodes run the controllers. Two more nodes and the Linux server are emulated machines with Debian, its
//! kernel and systemd. Pods on these nodes use their volumes over real NVMe/TCP, with authentication required. Only KubeVirt's
//! virt-handler and virt-launcher are simulated: the test starts and migrates QEMU in the launcher's pods.

pub(crate) mod dead_node;
mod guest;
pub(crate) mod installation;
mod leftovers;
mod limits;
mod load;
pub(crate) mod node;
mod pair;
pub(crate) mod trial;
mod validation;
mod volumes;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use tests::vm::{Artifacts, DebianMachine, Role};

use crate::Named;
use crate::cluster::kubevirt::KubeVirt;
use crate::cluster::{Cluster, VIRTUAL_NODES, WAIT};
use crate::cluster::{images, network};

/// The zone of the nodes that have NVMe/TCP.
pub(crate) const ZONE: &str = "nvme";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// Before the installation of the others, because it has its own. It also runs if none is selected.
    Tutorial,
    Volumes,
    Limits,
    Guest,
    DeadNode,
    Validation,
    /// At the end, because it replaces the server.
    Pair,
}

/// The machines with kernels of their own.
pub(crate) struct System {
    pub(crate) server: DebianMachine,
    /// Those of [`VIRTUAL_NODES`].
    pub(crate) nodes: [DebianMachine; 2],
    /// Those of [`Scenario::Pair`], once that has begun.
    pub(crate) pair: Option<[DebianMachine; 2]>,
}

impl System {
    pub(crate) async fn emulated(cluster: &Cluster) -> Result<Self> {
        let launcher = images::launcher_with_qemu(&cluster.directory.join("images"))?;
        Self::start(cluster, Role::Server, Role::Node, &[launcher]).await
    }

    /// The nodes get these images, beside those of the driver.
    pub(crate) async fn start(
        cluster: &Cluster,
        server: Role,
        nodes: Role,
        images: &[PathBuf],
    ) -> Result<Self> {
        let artifacts = Artifacts::find()?;
        let (server, first, second) = tokio::try_join!(
            DebianMachine::start(&artifacts, "server", server, network::create_server_port()?),
            node::join(cluster, VIRTUAL_NODES[0], nodes, images),
            node::join(cluster, VIRTUAL_NODES[1], nodes, images),
        )?;
        cluster.print("the server and 2 more nodes are ready");
        Ok(Self { server, nodes: [first, second], pair: None })
    }
}

pub(crate) async fn run_all(
    cluster: &mut Cluster,
    system: &mut System,
    scenarios: &[Scenario],
) -> Result<()> {
    installation::prepare_workstation(cluster, system)?;
    let others = scenarios.strip_prefix(&[Scenario::Tutorial]).unwrap_or(scenarios);
    if others.is_empty() || others != scenarios {
        installation::tutorial(cluster, system).await.context("the tutorial")?;
    }
    if others.is_empty() {
        return Ok(());
    }
    let mut kubevirt = KubeVirt::start(cluster).await.context("cannot start KubeVirt")?;
    cluster.start_snapshot_controller("snapshot-controller", &[])?;
    installation::five_commands(cluster, system).await.context("the installation")?;
    installation::secure(cluster, system).await.context("the steps after the installation")?;
    for scenario in others {
        cluster.print(&format!("--- {}", scenario.name()));
        let result = match scenario {
            Scenario::Tutorial => continue,
            Scenario::Volumes => volumes::run(cluster, system).await,
            Scenario::Limits => limits::run(cluster).await,
            Scenario::Guest => guest::run(cluster).await,
            Scenario::DeadNode => dead_node::run(cluster, system).await,
            Scenario::Validation => validation::run(cluster, system).await,
            Scenario::Pair => pair::run(cluster, system).await,
        };
        result.with_context(|| scenario.name())?;
        let is_tidy = async {
            kubevirt.expect_running()?;
            cluster.expect_healthy()?;
            cluster.in_namespace(&["delete", "volumesnapshots,pvc", "--all", WAIT])?;
            cluster.all_deleted().await
        };
        is_tidy.await.with_context(|| format!("after {}", scenario.name()))?;
    }
    Ok(())
}
