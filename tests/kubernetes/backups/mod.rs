//! The commands of `docs/backups.md` and `docs/disasters.md`, with the real Velero, its plugin for S3, and SeaweedFS.
//!
//! The appliance is a Linux server on XFS. Simulated are its NVMe target, the pages' `ssh` ([`losses`]), and the guest: the VM is
//! stopped, and a pod writes to its disk. A lost cluster keeps its nodes and its control plane.

mod losses;
pub(crate) mod store;
pub(crate) mod velero;
mod workload;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde_json::Value;

use crate::Named;
use crate::cluster::kubevirt::KubeVirt;
use crate::cluster::{Cluster, NAMESPACE};
use crate::driver::pages::Section;
use crate::volumes::linux;
use workload::Contents;

pub(crate) const BACKUPS: &str = "docs/backups.md";
const DISASTERS: &str = "docs/disasters.md";
/// The backup that [`BACKUPS`] takes.
pub(crate) const FIRST: &str = "first";

/// Each begins and ends with a running pod on all volumes.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Scenario {
    StoreFails,
    /// Before a restore replaces one of the volumes in the backup.
    ClusterLost,
    OneVm,
    PoolRestored,
    ServerLost,
    BothLost,
}

pub(crate) async fn run_all(cluster: &mut Cluster, scenarios: &[Scenario]) -> Result<()> {
    let mut kubevirt = KubeVirt::start(cluster).await.context("cannot start KubeVirt")?;
    linux::install_first(cluster, &[])?;
    cluster.define_helm()?;
    losses::define_ssh(cluster)?;
    velero::import_images(cluster)?;
    velero::replace_snapshot_controller(cluster)?;
    store::create(cluster).await?;
    let saved = back_up(cluster).await.context("the first backup")?;
    for scenario in scenarios {
        cluster.print(&format!("--- {}", scenario.name()));
        let result = match scenario {
            Scenario::StoreFails => store_fails(cluster).await,
            Scenario::OneVm => one_vm(cluster, &saved).await,
            Scenario::PoolRestored => pool_restored(cluster).await,
            Scenario::ClusterLost => cluster_lost(cluster).await,
            Scenario::ServerLost => server_lost(cluster, &saved).await,
            Scenario::BothLost => both_lost(cluster, &saved).await,
        };
        result.with_context(|| scenario.name())?;
        kubevirt.expect_running().and_then(|()| cluster.expect_healthy())?;
    }
    Ok(())
}

/// Backs up all volumes of a pool that is 80 % full, while they are written. Returns what they had before.
async fn back_up(cluster: &Cluster) -> Result<Contents> {
    cluster.section(BACKUPS, "Prepare the driver", &[])?.run_rest()?;
    velero::install(cluster).await?;
    workload::create(cluster).await?;
    let volumes = cluster.ctl(&["volumes"], None)?["volumes"].take();
    let size = |volume: &Value| volume["size_bytes"].as_u64();
    let bytes =
        volumes.as_array().into_iter().flatten().map(size).sum::<Option<u64>>().context("no sizes")?;
    cluster
        .shell(&format!("sed -i 's/^capacity_bytes.*/capacity_bytes = {}/' server.toml", bytes / 4 * 5))?;
    workload::keep_writing(cluster).await?;
    let (saved, begun) = (workload::read(cluster)?, Instant::now());
    cluster.section(BACKUPS, "Back up each night", &[])?.run_rest()?;
    velero::expect_backed_up(cluster, FIRST, workload::COUNT, begun).await?;
    ensure!(workload::read(cluster)? != saved, "nothing was written during the backup");
    cluster
        .shell("kubectl rds restore --dry-run - <volumes/.rds-csi/ledger/latest")
        .context("the ledger's own backup")?;
    Ok(saved)
}

async fn store_fails(cluster: &mut Cluster) -> Result<()> {
    cluster.shell("velero backup create interrupted --from-schedule nightly")?;
    let one_is = |cluster: &Cluster, phase: &str| {
        let phases = velero::uploads(cluster, "interrupted")?;
        ensure!(phases.iter().any(|one| one == phase), "{phases:?}");
        Ok(())
    };
    cluster.eventually("an upload runs", async || one_is(cluster, "InProgress")).await?;
    store::kill(cluster);
    cluster.print("the store is killed");
    cluster.eventually_slowly("an upload fails", async || one_is(cluster, "Failed")).await?;
    store::start(cluster)?;
    velero::wait_for_phase(cluster, "backup/interrupted", &["PartiallyFailed", "Failed"]).await?;
    velero::expect_nothing_left(cluster, workload::COUNT).await?;
    velero::wait_for_phase(cluster, "backupstoragelocation/default", &["Available"]).await?;
    let begun = Instant::now();
    cluster.shell("velero backup create second --from-schedule nightly --wait")?;
    velero::expect_backed_up(cluster, "second", workload::COUNT, begun).await
}

fn disaster<'a>(cluster: &'a Cluster, heading: &str) -> Result<Section<'a>> {
    cluster.section(DISASTERS, heading, &[("BACKUP", FIRST)])
}

async fn one_vm(cluster: &Cluster, saved: &Contents) -> Result<()> {
    let mut expected = workload::change(cluster)?;
    expected.insert(workload::VM, saved[workload::VM].clone());
    workload::stop(cluster).await?;
    // The pool has no room for both disks, so the restore waits until the operator gives today's data up.
    let purge = format!(
        r"until entry=$(kubectl -n velero get events | grep -oP 'pvc-\S+(?= \({NAMESPACE}/{}\))'); do sleep 1; done
        kubectl rds purge $(head -1 <<<$entry) --yes",
        workload::VM
    );
    let mut operator = cluster.shell_command(&purge)?.spawn()?;
    disaster(cluster, "One VM has to go back to a backup")?.run_rest()?;
    ensure!(operator.wait()?.success(), "no event has named the entry that holds the room");
    velero::expect_restored(cluster, workload::COUNT).await?;
    workload::start_and_expect(cluster, &expected)
}

/// The copy has exports that were cut since.
async fn pool_restored(cluster: &Cluster) -> Result<()> {
    let copied = workload::change(cluster)?;
    cluster.shell("cp --archive volumes last-night")?;
    workload::change(cluster)?;
    workload::stop(cluster).await?;
    let mut steps = disaster(cluster, "The pool was restored from a copy")?;
    steps.run_next()?;
    cluster.shell("find volumes -mindepth 1 -delete; cp --archive last-night/. volumes; rm -r last-night")?;
    steps.run_rest()?;
    workload::start_and_expect(cluster, &copied)?;
    velero::expect_nothing_left(cluster, workload::COUNT).await
}

/// With the data of the moment of the loss.
async fn cluster_lost(cluster: &Cluster) -> Result<()> {
    let latest = workload::change(cluster)?;
    losses::cluster(cluster)?;
    let mut steps = disaster(cluster, "The cluster is lost, and its pools do not know their claims")?;
    let printed = steps.run_next()?;
    ensure!(printed.contains(&format!("ended {} exports", workload::COUNT)), "{printed}");
    find_backups(cluster).await?;
    steps.run_rest()?;
    velero::expect_restored(cluster, workload::COUNT).await?;
    workload::start_and_expect(cluster, &latest)
}

async fn server_lost(cluster: &Cluster, saved: &Contents) -> Result<()> {
    workload::change(cluster)?;
    losses::server(cluster)?;
    disaster(cluster, "The server is lost, and the cluster lives")?.run_rest()?;
    velero::expect_restored(cluster, workload::COUNT).await?;
    workload::start_and_expect(cluster, saved)
}

async fn both_lost(cluster: &Cluster, saved: &Contents) -> Result<()> {
    workload::change(cluster)?;
    losses::cluster(cluster)?;
    losses::server(cluster)?;
    let mut steps = disaster(cluster, "Both are lost")?;
    steps.run_next()?;
    find_backups(cluster).await?;
    steps.run_rest()?;
    velero::expect_restored(cluster, workload::COUNT).await?;
    workload::start_and_expect(cluster, saved)
}

async fn find_backups(cluster: &Cluster) -> Result<()> {
    velero::install(cluster).await?;
    velero::wait_for_phase(cluster, &format!("backup/{FIRST}"), &["Completed"]).await
}
