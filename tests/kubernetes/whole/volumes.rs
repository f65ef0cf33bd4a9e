//! A pod writes to ext4, XFS and a block volume without an error, while they grow and are snapshotted, while its node's plugin is
//! replaced, and while the server reboots. Another node then finds each acknowledged write, also in the snapshots.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::System;
use super::load::{self, Place, Writer};
use crate::cluster::{Cluster, NAMESPACE, VIRTUAL_NODES, WAIT, elapsed_since};
use crate::driver;
use crate::driver::objects;

const PLACES: [Place; 3] = [("ext4", "/ext4"), ("xfs", "/xfs"), ("block", "/dev/disk")];
const RESTORED: [Place; 3] = [("ext4-copy", "/ext4"), ("xfs-copy", "/xfs"), ("block-copy", "/dev/disk")];
/// The class and the volume mode of each.
const KINDS: [(&str, &str); 3] = [("rds-ext4", "Filesystem"), ("rds-xfs", "Filesystem"), ("rds-vm", "Block")];
/// All volumes and their copies fit into the server's disk.
const FIRST_SIZE: &str = "400Mi";
const GROWN_MIB: u64 = 900;

pub(super) async fn run(cluster: &Cluster, system: &mut System) -> Result<()> {
    let [home, away] = VIRTUAL_NODES;
    create_claims(cluster)?;
    let writer = Writer { name: "writer", places: &PLACES };
    writer.start(cluster, home)?;
    let in_snapshots = writer.progress(cluster).await?;
    snapshot(cluster)?;
    grow(cluster).await?;
    writer.progress(cluster).await.context("after the snapshots and the growth")?;

    let plugin = "--selector=app.kubernetes.io/component=node";
    cluster.in_release(&[
        "delete",
        "pod",
        plugin,
        &format!("--field-selector=spec.nodeName={home}"),
        WAIT,
    ])?;
    cluster.all_ready()?;
    writer.progress(cluster).await.context("after the plugin was replaced")?;
    cluster.print("the pod writes while its node's plugin is replaced");

    let begun = Instant::now();
    system.server.reboot().await?;
    let acknowledged = writer.progress(cluster).await.context("after the server's reboot")?;
    cluster.print(&format!("the pod writes again {} after the server began to reboot", elapsed_since(begun)));

    cluster.stop_pod(writer.name).await?;
    load::check(cluster, away, &PLACES, &acknowledged)?;
    restore(cluster)?;
    load::check(cluster, away, &RESTORED, &in_snapshots)
}

fn claim(name: &str, (class, mode): (&str, &str)) -> serde_json::Value {
    let mut claim = objects::claim(name, class, "ReadWriteOnce", mode);
    claim["spec"]["resources"]["requests"]["storage"] = json!(FIRST_SIZE);
    claim
}

fn create_claims(cluster: &Cluster) -> Result<()> {
    let mut all = vec![
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "rds-xfs"},
                              "provisioner": driver::NAME, "allowVolumeExpansion": true, "parameters": {"fsType": "xfs"}}),
    ];
    all.extend(PLACES.iter().zip(KINDS).map(|((name, _), kind)| claim(name, kind)));
    cluster.apply(&all)?;
    cluster.all_bound()
}

fn snapshot(cluster: &Cluster) -> Result<()> {
    let begun = Instant::now();
    cluster.apply(&PLACES.map(|(name, _)| {
        json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot",
               "metadata": {"name": name, "namespace": NAMESPACE}, "spec": {"source": {"persistentVolumeClaimName": name}}})
    }))?;
    cluster.in_namespace(&[
        "wait",
        "--for=jsonpath={.status.readyToUse}=true",
        "volumesnapshots",
        "--all",
        WAIT,
    ])?;
    cluster.print(&format!("3 snapshots of volumes in use are ready after {}", elapsed_since(begun)));
    Ok(())
}

async fn grow(cluster: &Cluster) -> Result<()> {
    let begun = Instant::now();
    for (claim, _) in PLACES {
        cluster.expand(claim, &format!("{GROWN_MIB}Mi")).await?;
    }
    let script =
        "df -Pm /ext4 /xfs | awk 'NR > 1 { print $2 }'; echo $(($(blockdev --getsize64 /dev/disk) >> 20))";
    cluster
        .eventually_slowly("the pod sees larger volumes", async || {
            let sizes = cluster.execute("writer", script)?;
            // The file systems use some of it.
            let is_grown = |size: &&str| size.parse::<u64>().is_ok_and(|mib| mib > GROWN_MIB - 100);
            ensure!(sizes.lines().filter(is_grown).count() == PLACES.len(), "{sizes}");
            Ok(())
        })
        .await?;
    cluster.print(&format!("3 volumes have grown in use, after {}", elapsed_since(begun)));
    Ok(())
}

fn restore(cluster: &Cluster) -> Result<()> {
    let copies = RESTORED.iter().zip(KINDS).zip(PLACES).map(|(((name, _), kind), (source, _))| {
        let mut claim = claim(name, kind);
        claim["spec"]["dataSource"] =
            json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": source});
        claim
    });
    cluster.apply(&Vec::from_iter(copies))?;
    cluster.all_bound()
}
