//! The scheduler puts each pod where a pool has room for its claim, by the capacities that the provisioner publishes.

use anyhow::{Result, ensure};
use serde_json::json;

use super::servers::{NODE_IN_ZONE_B, expect_in};
use crate::cluster::{Cluster, WAIT, ZONE};
use crate::driver::objects;

const CLASS: &str = "rds-zones";

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    expect_capacities(cluster, ["3Gi", "6Gi"]).await?;
    request(cluster, "first", CLASS, "4Gi")?;
    expect_running(cluster, "first", "zone-b")?;
    expect_capacities(cluster, ["3Gi", "2Gi"]).await?;

    // Both zones together would have the room.
    request(cluster, "waiting", CLASS, "4Gi")?;
    let is_unschedulable = async || {
        let why = cluster.in_namespace(&["get", "pod", "waiting", "--output=jsonpath={..message}"])?;
        ensure!(why.contains("3 node(s) did not have enough free storage"), "{why}");
        Ok(())
    };
    cluster.eventually("no node has room for the pod", is_unschedulable).await?;
    // All that was published can be had.
    request(cluster, "exact", CLASS, "3Gi")?;
    expect_running(cluster, "exact", "zone-a")?;
    // The pod follows a claim that is bound at once.
    request(cluster, "follower", "rds-zone-b", "1Gi")?;
    expect_running(cluster, "follower", "zone-b")?;

    cluster.in_namespace(&["delete", "pod,pvc", "first", WAIT])?;
    expect_running(cluster, "waiting", "zone-b")?;
    super::purge_trash(cluster)?;
    expect_capacities(cluster, ["0", "1Gi"]).await?;
    let refusals = cluster.in_namespace(&["get", "events", "--field-selector=reason=ProvisioningFailed"])?;
    ensure!(refusals.is_empty(), "the scheduler has chosen a node without room: {refusals}");
    Ok(())
}

/// A claim, and a pod of the same name for any node.
pub(super) fn request(cluster: &Cluster, name: &str, class: &str, size: &str) -> Result<()> {
    let mut claim = objects::claim(name, class, "ReadWriteOnce", "Filesystem");
    claim["spec"]["resources"]["requests"]["storage"] = json!(size);
    cluster.apply(&[claim, objects::pod(name, "", &[(name, "/data")])])
}

fn expect_running(cluster: &Cluster, name: &str, pool: &str) -> Result<()> {
    cluster.pod_ready(name)?;
    expect_in(cluster, name, pool)?;
    let node = cluster.in_namespace(&["get", "pod", name, "--output=jsonpath={.spec.nodeName}"])?;
    ensure!(
        (node == NODE_IN_ZONE_B) == (pool == "zone-b"),
        "{name} runs on {node}, which does not reach {pool}"
    );
    cluster.write_data(name)?;
    cluster.print(&format!("{name} writes on {node} to the pool {pool}"));
    Ok(())
}

/// In the zones a and b.
async fn expect_capacities(cluster: &Cluster, sizes: [&str; 2]) -> Result<()> {
    let are_published = async || {
        let mut all = cluster.api.list("/apis/storage.k8s.io/v1/csistoragecapacities").await?;
        all.retain(|one| one["storageClassName"] == CLASS);
        for (zone, size) in ["a", "b"].into_iter().zip(sizes) {
            let here = all.iter().filter(|one| one["nodeTopology"]["matchLabels"][ZONE.0] == zone);
            let found = Vec::from_iter(here.map(|one| [&one["capacity"], &one["maximumVolumeSize"]]));
            ensure!(found == [[&json!(size); 2]], "zone {zone} has {found:?}");
        }
        Ok(())
    };
    cluster.eventually(&format!("the zones have {sizes:?}"), are_published).await
}
