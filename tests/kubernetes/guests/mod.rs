//! The life of a VM, with everything real: `tests/kubernetes/run --guests`.
//!
//! This is the cluster of [`whole`], installed by the same five commands, with User-Mode Linux on the nodes. The operators of
//! KubeVirt and CDI install both, and QEMU emulates the guests. `libnbd.go` and `virt-handler.go` in `tests/kubernetes` say what
//! their build changes. No timeout of KubeVirt or of the driver is lengthened.

mod calls;
mod checks;
pub(crate) mod data_volumes;
mod deleted_namespace;
mod growth;
mod handler;
mod hotplug;
pub(crate) mod installation;
mod leader;
mod left_behind;
mod migration;
mod outages;
mod rollback;
mod site;
mod snapshot;
mod tpm;
mod validation;
pub(crate) mod vm;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::Named;
use crate::cluster::{Cluster, VIRTUAL_NODES, WAIT};
use crate::whole;
pub(crate) use site::Site;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Scenario {
    /// First, as the trash would return the claims of earlier scenarios too.
    DeletedNamespace,
    Tpm,
    Migrations,
    HotplugBlock,
    HotplugFiles,
    Growth,
    Drain,
    ServerReboot,
    Snapshot,
    /// Changes the chart's values for a while.
    Rollback,
    DeadNode,
    /// Changes the chart's values.
    Recovery,
    Checks,
    DataVolumes,
    /// This and the next are at the end, because they add a node.
    LeftBehind,
    Validation,
}

impl Scenario {
    /// Whether it is a stage in the life of [one VM](vm::Vm::writing). The others begin and end with an empty namespace.
    fn shares_vm(self) -> bool {
        !matches!(
            self,
            Self::DeletedNamespace | Self::Tpm | Self::DataVolumes | Self::LeftBehind | Self::Validation
        )
    }

    async fn run(self, cluster: &Cluster, site: &mut Site) -> Result<()> {
        match self {
            Self::DeletedNamespace => deleted_namespace::run(cluster).await,
            Self::Tpm => tpm::run(cluster).await,
            Self::Migrations => migration::run(cluster).await,
            Self::HotplugBlock => hotplug::block(cluster).await,
            Self::HotplugFiles => hotplug::files(cluster).await,
            Self::Growth => growth::run(cluster).await,
            Self::Drain => outages::drain(cluster).await,
            Self::ServerReboot => outages::server_reboot(cluster, site).await,
            Self::Snapshot => snapshot::run(cluster).await,
            Self::Rollback => rollback::run(cluster).await,
            Self::DeadNode => outages::dead_node(cluster, site, outages::Remedy::Taint).await,
            Self::Recovery => outages::dead_node(cluster, site, outages::Remedy::Automatic).await,
            Self::Checks => checks::run(cluster, site).await,
            Self::DataVolumes => data_volumes::run(cluster).await,
            Self::LeftBehind => left_behind::run(cluster, site).await,
            Self::Validation => validation::run(cluster, site).await,
        }
    }
}

pub(crate) async fn run_all(cluster: &mut Cluster, site: &mut Site, scenarios: &[Scenario]) -> Result<()> {
    install(cluster, site).await.context("the installation")?;
    for (index, scenario) in scenarios.iter().enumerate() {
        cluster.print(&format!("--- {}", scenario.name()));
        scenario.run(cluster, site).await.with_context(|| scenario.name())?;
        let after = || format!("after {}", scenario.name());
        cluster.expect_healthy().with_context(after)?;
        let vm_stays = scenario.shares_vm() && scenarios.get(index + 1).is_some_and(|next| next.shares_vm());
        if !vm_stays {
            delete_all(cluster).await.with_context(after)?;
        }
    }
    Ok(())
}

async fn install(cluster: &mut Cluster, site: &Site) -> Result<()> {
    whole::installation::prepare_workstation(cluster, &site.system)?;
    installation::complete(cluster, &VIRTUAL_NODES).context("cannot install KubeVirt and CDI")?;
    installation::stop_operators(cluster)?;
    cluster.start_snapshot_controller("snapshot-controller", &[])?;
    whole::installation::five_commands(cluster, &site.system).await?;
    cluster.shell("kubectl delete -f examples/filesystem --wait=false").map(drop)
}

async fn delete_all(cluster: &Cluster) -> Result<()> {
    cluster.in_namespace(&["delete", "vm,vmim,vmrestore,vmsnapshot,dv,pvc", "--all", WAIT])?;
    cluster.all_deleted().await
}
