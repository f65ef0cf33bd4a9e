//! Controllers that lose their disks.

use std::fs;

use anyhow::{Context, Result, ensure};
use lab::dev::Cluster;

pub(crate) fn wipe(cluster: &Cluster, name: &str) -> Result<()> {
    let directory = cluster.state_directory(name);
    fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    fs::create_dir(&directory).with_context(|| format!("cannot create {}", directory.display()))
}

/// Deletes the data of all replicas, which then form a new cluster.
pub async fn lose_everything(cluster: &mut Cluster) -> Result<()> {
    let before = cluster.status("controller-1").await?.cluster_id;
    for name in cluster.controllers() {
        cluster.kill(&name)?;
    }
    for name in cluster.controllers() {
        wipe(cluster, &name)?;
        cluster.start(&name)?;
    }
    for name in cluster.controllers() {
        cluster.wait_until_ready(&name).await?;
    }
    let after = cluster.status("controller-1").await?;
    ensure!(after.cluster_id != before && after.volumes == 0, "this is not a new cluster: {after:?}");
    Ok(())
}
