//! The real provisioner and resizer set and change the I/O limits of a file system and a block volume, while a pod writes to them.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::load::{Place, Writer};
use crate::cluster::{Cluster, VIRTUAL_NODES, WAIT};
use crate::driver;
use crate::driver::objects;

const PLACES: [Place; 2] = [("limited-ext4", "/ext4"), ("limited-block", "/dev/disk")];
/// A VolumeAttributesClass and its `writeIops`.
type Class = (&'static str, u64);
const FAST: Class = ("fast", 1_000);
const SLOW: Class = ("slow", 10);
const TIMED_WRITES: u64 = 100;

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    create_claims(cluster)?;
    let writer = Writer { name: "writer", places: &PLACES };
    writer.start(cluster, VIRTUAL_NODES[0])?;
    expect_enforced(cluster, FAST).await?;
    writer.progress(cluster).await?;

    let change = json!({"spec": {"volumeAttributesClassName": SLOW.0}}).to_string();
    for (claim, _) in PLACES {
        cluster.in_namespace(&["patch", "pvc", claim, "--patch", &change])?;
    }
    expect_enforced(cluster, SLOW).await?;
    for file in ["/ext4/timed", "/dev/disk"] {
        let write = format!(
            "dd if=/dev/zero of={file} bs=4k seek=12000 count={TIMED_WRITES} oflag=direct conv=notrunc"
        );
        let script = format!("begun=$(date +%s); {write} 2>/dev/null && echo $(($(date +%s) - begun))");
        let seconds: u64 = cluster.execute(writer.name, &script)?.trim().parse()?;
        cluster.print(&format!("{TIMED_WRITES} writes to {file} took {seconds} s"));
        ensure!(seconds + 1 >= TIMED_WRITES / SLOW.1, "{file} is not limited");
    }
    writer.progress(cluster).await.context("with the lower limit")?;

    // The step of docs/io-limits.md after the loss of a ledger.
    let forget = json!({"status": {"currentVolumeAttributesClassName": null}}).to_string();
    cluster.in_namespace(&["patch", "pvc", PLACES[0].0, "--subresource=status", "--patch", &forget])?;
    expect_enforced(cluster, SLOW).await?;
    cluster.stop_pod(writer.name).await
}

fn create_claims(cluster: &Cluster) -> Result<()> {
    let mut all = Vec::from([FAST, SLOW].map(|(name, iops)| {
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttributesClass", "metadata": {"name": name},
               "driverName": driver::NAME, "parameters": {"writeIops": iops.to_string()}})
    }));
    for ((name, _), (class, mode)) in
        PLACES.into_iter().zip([("rds-ext4", "Filesystem"), ("rds-vm", "Block")])
    {
        let mut claim = objects::claim(name, class, "ReadWriteOnce", mode);
        claim["spec"]["resources"]["requests"]["storage"] = json!("400Mi");
        claim["spec"]["volumeAttributesClassName"] = json!(FAST.0);
        all.push(claim);
    }
    cluster.apply(&all)?;
    cluster.all_bound()
}

/// Waits until the claims and the node's kernel have the class.
async fn expect_enforced(cluster: &Cluster, (name, iops): Class) -> Result<()> {
    let is_current = format!("--for=jsonpath={{.status.currentVolumeAttributesClassName}}={name}");
    cluster.in_namespace(&["wait", &is_current, "pvc", PLACES[0].0, PLACES[1].0, WAIT])?;
    cluster
        .eventually_slowly("the node enforces the limits", async || {
            let top = cluster.ctl(&["top"], None)?;
            let rows = top["volumes"].as_array().context("no list")?.iter();
            let enforced =
                rows.filter(|row| row["io_limits"]["writeIops"] == iops && row["limits_problem"].is_null());
            ensure!(enforced.count() == PLACES.len(), "{top}");
            Ok(())
        })
        .await
}
