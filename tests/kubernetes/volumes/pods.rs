//! Pods with volumes: their data survives the end of a pod, of the node plugin and of kubelet.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::driver::objects;

const EXT4: &str = "ext4";
const XFS: &str = "xfs";
const BLOCK: &str = "block";
const CLAIMS: [&str; 3] = [EXT4, XFS, BLOCK];
/// Writes to all volumes. The text is at the start of the device.
const WRITE: &str = "echo kept >/ext4/file && echo kept >/xfs/file && echo kept >/dev/disk && sync";
/// Prints what [`WRITE`] wrote. As that can come from the cache, it also stores something new.
const READ: &str = "cat /ext4/file /xfs/file && head -n 1 /dev/disk && \
    for file in /ext4/new /xfs/new /dev/disk; do \
        dd if=/dev/zero of=$file bs=4096 seek=1 count=1 conv=fsync,notrunc 2>/dev/null || exit 1; \
    done";
const WRITTEN: &str = "kept\nkept\nkept\n";
/// A group that owns the volumes of a pod, and a user.
const GROUP: u32 = 4711;
const USER: u32 = 1000;

pub(crate) async fn run(cluster: &mut Cluster) -> Result<()> {
    let begun = Instant::now();
    cluster.apply(&[
        objects::claim(EXT4, "rds-ext4", "ReadWriteOnce", "Filesystem"),
        objects::claim(XFS, "rds-xfs", "ReadWriteOnce", "Filesystem"),
        objects::disk(BLOCK),
    ])?;
    cluster.all_bound()?;
    cluster.print(&format!("3 claims are bound after {}", elapsed_since(begun)));

    cluster.start_pod(&pod("writer", NODES[0]))?;
    cluster.execute("writer", WRITE)?;
    let devices = cluster.execute("writer", "df -h /ext4 /xfs && blockdev --getsize64 /dev/disk")?;
    ensure!(devices.trim_end().ends_with("1073741824"), "{devices}");
    cluster.eventually("kubelet has the usage of all volumes", async || expect_usage(cluster).await).await?;
    cluster.print("kubelet reports the usage of the file systems and the size of the block volume");

    replace_plugin(cluster).await?;
    expect_data(cluster, "writer")?;
    cluster.print("the pod keeps its volumes while its node's plugin is killed and replaced");
    cluster.restart_kubelet(NODES[0])?;
    cluster.eventually("kubelet serves again", async || expect_data(cluster, "writer")).await?;
    cluster.print("the pod keeps its volumes while kubelet is killed and started again");

    cluster.stop_pod("writer").await?;
    cluster.start_pod(&pod("reader", NODES[1]))?;
    expect_data(cluster, "reader")?;
    cluster.print(&format!("the next pod, on {}, has the same data", NODES[1]));
    cluster.stop_pod("reader").await?;
    share(cluster).await?;

    let begun = Instant::now();
    cluster.delete_claims().await?;
    cluster.print(&format!("the volumes are deleted {} after their claims", elapsed_since(begun)));
    Ok(())
}

fn pod(name: &str, node: &str) -> Value {
    objects::pod(name, node, &[(EXT4, "/ext4"), (XFS, "/xfs"), (BLOCK, "/dev/disk")])
}

/// Two pods use one volume: one writes to a subdirectory as a user of the volume's group, the other may only read.
async fn share(cluster: &Cluster) -> Result<()> {
    let mut writer = objects::pod("member", NODES[1], &[(XFS, "/xfs")]);
    writer["spec"]["securityContext"] = json!({"fsGroup": GROUP, "runAsUser": USER});
    writer["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = json!("part");
    cluster.start_pod(&writer)?;
    cluster.execute("member", "echo shared >/xfs/mine")?;
    let owner = cluster.execute("member", "stat -c %u:%g /xfs/mine")?;
    ensure!(owner.trim_end() == format!("{USER}:{GROUP}"), "the file belongs to {owner}");

    let mut reader = objects::pod("guest", NODES[1], &[(XFS, "/xfs")]);
    reader["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
    cluster.start_pod(&reader)?;
    ensure!(cluster.execute("guest", "cat /xfs/part/mine /xfs/file")? == "shared\nkept\n", "other data");
    let refused = cluster.execute("guest", "touch /xfs/new 2>&1 || true")?;
    ensure!(refused.contains("Read-only file system"), "{refused:?}");
    cluster.print("a pod uses a subdirectory with its own group, and another one reads the same volume");
    cluster.in_namespace(&["delete", "pod", "member", "--timeout=60s"])?;
    cluster.stop_pod("guest").await
}

/// Kills the plugin on the first node, and then replaces its pod.
async fn replace_plugin(cluster: &Cluster) -> Result<()> {
    let pod = cluster.node_plugin(NODES[0]).await?.kill()?;
    cluster.in_release(&["delete", "pod", &pod, "--timeout=60s"])?;
    cluster.all_ready()
}

/// kubelet's metrics of the volumes come from the plugin.
async fn expect_usage(cluster: &Cluster) -> Result<()> {
    let summary = cluster.api.get(&format!("/api/v1/nodes/{}/proxy/stats/summary", NODES[0])).await?;
    let pods = summary["pods"].as_array().into_iter().flatten();
    let volumes = pods.flat_map(|pod| pod["volume"].as_array().into_iter().flatten());
    let has_size = |volume: &&Value| volume["capacityBytes"].as_u64().is_some_and(|bytes| bytes > 0);
    let found: Vec<_> = volumes.filter(has_size).filter_map(|one| one["pvcRef"]["name"].as_str()).collect();
    ensure!(CLAIMS.iter().all(|claim| found.contains(claim)), "only {found:?} have a size");
    Ok(())
}

fn expect_data(cluster: &Cluster, pod: &str) -> Result<()> {
    let found = cluster.execute(pod, READ)?;
    ensure!(found == WRITTEN, "{pod} reads {found:?}");
    Ok(())
}
