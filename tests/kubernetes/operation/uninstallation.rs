//! `helm uninstall`: the volumes and the ledger stay, and the next installation continues with them. That one has
//! a topology.

use std::slice;

use anyhow::{Context, Result, ensure};

use crate::cluster::{Cluster, NODES, ZONE};
use crate::driver;
use crate::driver::objects;
use crate::volumes::disruption::{CLAIM, pod};

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    cluster.claim(&objects::claim(CLAIM, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    cluster.start_pod(&pod("before", NODES[0]))?;
    cluster.write_data("before")?;
    cluster.stop_pod("before").await?;

    cluster.helm_uninstall()?;
    let kept = cluster.in_release(&["get", "persistentvolumeclaims,secrets", "--output=name"])?;
    let (claims, secrets): (Vec<_>, Vec<_>) = kept.lines().partition(|name| name.contains("claim"));
    ensure!(claims.len() == NODES.len(), "the ledgers' claims that are left: {claims:?}");
    ensure!(!cluster.appliance()?.is_empty(), "the appliance has lost the volume");
    cluster.print(&format!("uninstalled; {} claims of the ledger and {secrets:?} are left", claims.len()));

    let topology = format!("topology.{}={}", ZONE.0.replace('.', "\\."), ZONE.1);
    cluster.helm_apply("install", &driver::chart(), &[&topology])?;
    cluster.start_pod(&pod("after", NODES[1]))?;
    cluster.expect_data("after")?;
    cluster.print("the next installation attaches the volume with its data");
    cluster.stop_pod("after").await?;
    wait_for_consumer(cluster).await?;
    cluster.delete_claims().await
}

/// The provisioner publishes the appliance's free space, without which the scheduler finds no node for a pod whose claim
/// waits for it.
async fn wait_for_consumer(cluster: &Cluster) -> Result<()> {
    cluster
        .eventually("the free space is published", async || {
            let all = cluster.api.list("/apis/storage.k8s.io/v1/csistoragecapacities").await?;
            let of_class = all.iter().find(|one| one["storageClassName"] == "rds-late");
            let one = of_class.context("none for the class")?;
            ensure!(one["metadata"]["ownerReferences"][0]["kind"] == "StatefulSet", "{}", one["metadata"]);
            cluster.print(&format!("CSIStorageCapacity: {} free, owned by the StatefulSet", one["capacity"]));
            Ok(())
        })
        .await?;
    let claim = objects::claim("late", "rds-late", "ReadWriteOnce", "Filesystem");
    cluster.apply(slice::from_ref(&claim))?;
    cluster.start_pod(&objects::pod("consumer", "", &[("late", "/data")]))?;
    cluster.stop_pod("consumer").await
}
