//! Runs those parts of `lab/validate-on-hardware.sh` that need KubeVirt or three nodes.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::json;

use super::Site;
use crate::cluster::Cluster;
use crate::cluster::images;
use crate::cluster::program::{run as run_command, tree};
use crate::driver::objects;

const PARTS: [&str; 6] = ["life-cycle", "snapshots", "migration", "hotplug", "removal", "leader"];
const REPOSITORY: &str = "localhost/guest";

pub(super) async fn run(cluster: &Cluster, site: &mut Site) -> Result<()> {
    site.start_spare(cluster).await?;
    let directory = cluster.directory.join("images/guest");
    fs::create_dir_all(directory.join("root/disk"))?;
    // The script never looks into its guests, and adds eight disks as soon as QEMU runs. An emulated boot would take the node's only
    // processor just then, so the disk is blank, and the guest waits in its firmware.
    let blank = directory.join("root/disk/disk.qcow2");
    run_command(Command::new("qemu-img").args(["create", "-f", "qcow2"]).arg(blank).arg("16M"))?;
    let disk = format!("{REPOSITORY}:1");
    let archive = images::archive_all(&directory, None, &[(disk.clone(), json!({}))])?;
    // The target of a migration asks for the containerDisk by its digest.
    let import = format!("ctr --namespace k8s.io images import --digests --base-name {REPOSITORY} -");
    for node in &site.system.nodes {
        node.feed(&import, &archive).await?;
    }
    cluster.apply(&[objects::class("rds-validate", &json!({"sameVmCheck": "false"}))])?;
    let script = format!(
        "{} --yes --server 'ssh root@10.0.0.2' --ctl 'kubectl rds' --class-fs rds-ext4 --class-block rds-validate \
         --image {} --vm-disk {disk}",
        tree().join("lab/validate-on-hardware.sh").display(),
        images::BUSYBOX,
    );
    for part in PARTS {
        let printed = cluster.shell(&format!("{script} {part}"))?;
        ensure!(printed.contains("\nPASS ") && !printed.contains("\nSKIP "), "{printed}");
        cluster.print(&format!("{part}: {}", printed.lines().next_back().unwrap_or_default()));
    }
    Ok(())
}
