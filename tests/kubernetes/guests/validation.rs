//! Runs those parts of `lab/validate-on-hardware.sh` that need no real NVMe/TCP. A local shell replaces the server's login.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::cluster::Cluster;
use crate::program::{built, tree};
use crate::{driver, images};

const PARTS: [&str; 6] = ["life-cycle", "snapshots", "migration", "hotplug", "removal", "leader"];
const REPOSITORY: &str = "localhost/guest";

pub(super) fn run(cluster: &Cluster) -> Result<()> {
    let directory = cluster.directory.join("images/guest");
    fs::create_dir_all(directory.join("root/disk"))?;
    fs::copy(built("guests/disk.qcow2")?, directory.join("root/disk/disk.qcow2"))?;
    let disk = format!("{REPOSITORY}:1");
    let archive = images::archive_all(&directory, None, &[(disk.clone(), json!({}))])?;
    // The target of a migration asks for the containerDisk by its digest.
    cluster.machines.iter().try_for_each(|machine| machine.import_with_digest(&archive, REPOSITORY))?;
    cluster.apply(&[json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "rds-validate"},
                           "provisioner": driver::NAME, "parameters": {"sameVmCheck": "false"}})])?;
    let script = format!(
        "{} --yes --server 'sh -c' --pool \"$PWD/volumes\" --ctl 'kubectl rds' --class-fs rds-xfs --class-block rds-validate \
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
