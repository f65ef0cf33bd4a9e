//! A VM's disk is attached to two nodes during a live migration, and never to three. The driver's leader is killed
//! twice meanwhile.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::cluster::kubevirt;
use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::driver::objects;

const VM: &str = "vm";
const DISK: &str = "vm-disk";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let volume = cluster.claim(&objects::disk(DISK)).await?;
    let source = kubevirt::start_vm(cluster, VM, DISK).await?;
    let other = NODES.into_iter().find(|node| *node != source).context("no other node")?;
    let message = refuse_pod(cluster, VM, DISK, other, &["migrat"]).await?;
    cluster.print(&format!("a pod on {other} without a migration is refused: {message}"));

    let leader = cluster.leader().await?;
    let begun = Instant::now();
    kubevirt::start_migration(cluster, VM).await?;
    let killed = leader.kill()?;
    let target = kubevirt::copy_guest(cluster, VM).await?;
    cluster.print(&format!(
        "the disk is attached to {source} and {target} {} after the start of the migration, although {killed} was \
         killed as the leader",
        elapsed_since(begun)
    ));
    let attached = holders(cluster, &volume)?;
    ensure!(attached.len() == 2 && attached.contains(&source) && attached.contains(&target), "{attached:?}");
    let third = NODES.into_iter().find(|node| *node != source && *node != target).context("no third node")?;
    let message = refuse_pod(cluster, VM, DISK, third, &[&source, &target]).await?;
    cluster.print(&format!("a pod on {third} is refused: {message}"));

    let pod = kubevirt::launcher(cluster, VM, &source).await?;
    kubevirt::switch_to_target(cluster, VM).await?;
    let leader = cluster.leader().await?;
    let begun = Instant::now();
    kubevirt::end_launcher(cluster, &pod)?;
    let killed = leader.kill()?;
    cluster.detached(&volume, &source).await?;
    cluster.print(&format!(
        "the VM is running on {target}; its disk is detached from {source} after {}, although {killed} was killed as \
         the leader",
        elapsed_since(begun)
    ));
    let reasons =
        ["VolumeAttached", "MigrationStarted", "MigrationCompleted", "AttachmentConflict", "VolumeDetached"];
    cluster.events(DISK, &reasons).await?;
    cluster.print(&format!("the claim has the driver's events: {}", reasons.join(", ")));
    kubevirt::delete_vm(cluster, VM).await?;
    cluster.all_detached().await?;
    cluster.delete_claims().await
}

/// Creates another pod of the VM, which virt-controller does not know, on this node, and returns why it does not get the disk.
pub(crate) async fn refuse_pod(
    cluster: &Cluster,
    vm: &str,
    claim: &str,
    node: &str,
    words: &[&str],
) -> Result<String> {
    let volume = &cluster.volume_of(claim)?;
    let mut pod = objects::pod("intruder", node, &[(claim, "/dev/disk")]);
    pod["metadata"]["annotations"] = json!({"kubevirt.io/domain": vm});
    cluster.apply(&[pod])?;
    let message = cluster.refused(volume, node, words).await?;
    cluster.in_namespace(&["delete", "pod", "intruder", "--timeout=60s"])?;
    cluster.detached(volume, node).await?;
    Ok(message)
}

/// The nodes that have the volume in the ledger.
pub(crate) fn holders(cluster: &Cluster, volume: &str) -> Result<Vec<String>> {
    let found = cluster.ctl(&["volumes"], None)?;
    let volumes = found["volumes"].as_array().context("no volumes")?;
    let one = volumes.iter().find(|one| one["id"] == volume).context("not in the ledger")?;
    let attachments = one["attachments"].as_array().context("no attachments")?;
    Ok(attachments.iter().filter_map(|one| one["node_id"].as_str().map(str::to_owned)).collect())
}
