//! The life cycle of claims: bound, attached, refused to a second node, expanded under a running pod, detached.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::driver;
use crate::driver::objects;

const DATA: &str = "data";
const DISK: &str = "disk";
const GIB: u64 = 1 << 30;

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    // ext4 needs CAP_SYS_RESOURCE to grow while it is mounted, which root lacks in some development environments.
    let data = cluster.claim(&objects::claim(DATA, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    let disk = cluster.claim(&objects::claim(DISK, "rds-vm", "ReadWriteOnce", "Block")).await?;
    let pv = cluster.api.get(&format!("/api/v1/persistentvolumes/{data}")).await?;
    ensure!(pv["spec"]["csi"]["driver"] == driver::NAME && pv["spec"]["csi"]["volumeHandle"] == data, "{pv}");
    expect_size(cluster, &[&data, &disk], GIB)?;
    cluster.start_pod(&objects::pod("user", NODES[0], &[(DATA, "/data"), (DISK, "/dev/disk")]))?;

    // The attach-detach controller does not request a second node for an RWO volume, so the test creates the
    // VolumeAttachment.
    let second = json!({"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttachment",
                        "metadata": {"name": "second-node"},
                        "spec": {"attacher": driver::NAME, "nodeName": NODES[1],
                                 "source": {"persistentVolumeName": data}}});
    cluster.api.create(&second, false).await?.accepted()?;
    let message = cluster.refused(&data, NODES[1], &[NODES[0]]).await?;
    cluster.print(&format!("a VolumeAttachment to {} is refused: {message}", NODES[1]));
    cluster.api.delete("/apis/storage.k8s.io/v1/volumeattachments/second-node").await?;
    cluster.detached(&data, NODES[1]).await?;

    grow(cluster).await?;
    expect_size(cluster, &[&data, &disk], 2 * GIB)?;
    cluster.stop_pod("user").await?;
    let reasons = ["VolumeAttached", "AttachmentConflict", "VolumeDetached"];
    cluster.events(DATA, &reasons).await?;
    cluster.print(&format!("the claim has the driver's events: {}", reasons.join(", ")));
    cluster.delete_claims().await
}

/// Expands both volumes while the pod uses them.
async fn grow(cluster: &Cluster) -> Result<()> {
    let begun = Instant::now();
    for claim in [DATA, DISK] {
        cluster.expand(claim, "2Gi").await?;
    }
    cluster
        .eventually("the pod sees larger volumes", async || {
            let sizes =
                cluster.execute("user", "df -m /data | tail -n 1 && blockdev --getsize64 /dev/disk")?;
            let file_system = sizes.split_whitespace().nth(1).and_then(|size| size.parse::<u64>().ok());
            // XFS uses some of it.
            ensure!(file_system.is_some_and(|mib| mib > 1_900), "{sizes}");
            ensure!(sizes.trim_end().ends_with(&(2 * GIB).to_string()), "{sizes}");
            Ok(())
        })
        .await?;
    cluster.print(&format!(
        "an XFS and a block volume have grown to 2 GiB in use, after {}",
        elapsed_since(begun)
    ));
    Ok(())
}

/// The appliance's disks have this size.
fn expect_size(cluster: &Cluster, volumes: &[&str], bytes: u64) -> Result<()> {
    let appliance = cluster.appliance()?;
    ensure!(volumes.iter().all(|volume| appliance.size_of(volume) == Some(bytes)), "{appliance:?}");
    Ok(())
}
