//! Several pools with the real scheduler, Velero, CDI and KubeVirt: `tests/kubernetes/run --pools`.
//!
//! Each pool is a Linux server of [`linux`], with an sshd and a service of its own. All share one XFS, and loop devices replace NVMe/TCP.

mod ledger;
mod nights;
mod scheduler;
mod servers;
mod vms;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::Named;
use crate::cluster::{Cluster, WAIT};
use crate::volumes::linux;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Scenario {
    /// First, so that the others have a recovered ledger, and pools that were empty then.
    Ledger,
    Scheduler,
    Nights,
    Vms,
}

pub(crate) async fn run_all(cluster: &mut Cluster, scenarios: &[Scenario]) -> Result<()> {
    linux::install_first(cluster, &[]).context("the installation")?;
    cluster.define_helm()?;
    let mut values = servers::add(cluster).context("cannot add the pools")?;
    for scenario in scenarios {
        cluster.print(&format!("--- {}", scenario.name()));
        let result = match scenario {
            Scenario::Ledger => ledger::run(cluster).await,
            Scenario::Scheduler => scheduler::run(cluster).await,
            Scenario::Nights => nights::run(cluster, &mut values).await,
            Scenario::Vms => vms::run(cluster, &values).await,
        };
        result.with_context(|| scenario.name())?;
        cluster.expect_healthy()?;
        delete_all(cluster).await.with_context(|| format!("after {}", scenario.name()))?;
    }
    Ok(())
}

async fn delete_all(cluster: &Cluster) -> Result<()> {
    cluster.in_namespace(&["delete", "pods,pvc", "--all", WAIT])?;
    cluster.all_deleted().await?;
    purge_trash(cluster)
}

/// Its entries hold their room, and the scenarios count on whole pools.
fn purge_trash(cluster: &Cluster) -> Result<()> {
    let entries = "$(kubectl rds trash | grep -o '^pvc-[^ ]*')";
    cluster.shell(&format!("for entry in {entries}; do kubectl rds purge $entry --yes; done")).map(drop)
}
