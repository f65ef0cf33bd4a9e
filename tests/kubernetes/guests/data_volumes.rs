//! CDI with the chart's StorageProfiles: blank DataVolumes, an import, a clone, and ten clones of a golden image at once.

use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::installation::disk_source;
use crate::cluster::program::{built, run as run_command};
use crate::cluster::{Cluster, NAMESPACE, VIRTUAL_NODES, WAIT, elapsed_since, path};
use crate::driver::objects;

pub(crate) const GOLDEN: &str = "golden";
/// Prints the checksum of the part of a disk that has the guest's files.
const CHECKSUM: &str = "sum() { dd if=$1 bs=1M count=128 2>/dev/null | md5sum; }; sum";

/// The access mode and the volume mode come from the profile.
pub(crate) fn data_volume(name: &str, class: &str, size: &str, source: &Value) -> Value {
    json!({"apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "DataVolume", "metadata": {"name": name, "namespace": NAMESPACE},
           "spec": {"source": source, "storage": {"storageClassName": class, "resources": {"requests": {"storage": size}}}}})
}

pub(crate) fn blank_block(name: &str) -> Value {
    data_volume(name, "rds-vm", "1Gi", &json!({"blank": {}}))
}

/// An image in a file system.
pub(crate) fn blank_file(name: &str) -> Value {
    let mut volume = data_volume(name, "rds-ext4", "1Gi", &json!({"blank": {}}));
    volume["spec"]["storage"]["volumeMode"] = json!("Filesystem");
    volume
}

/// Applies the DataVolumes at once, and waits until CDI has filled all.
pub(crate) fn create(cluster: &Cluster, volumes: &[Value]) -> Result<()> {
    let begun = Instant::now();
    cluster.apply(volumes)?;
    cluster.in_namespace(&["wait", "--for=condition=Ready", "dv", "--all", WAIT])?;
    let names = Vec::from_iter(volumes.iter().filter_map(|one| one["metadata"]["name"].as_str()));
    cluster.print(&format!("CDI has filled {names:?} after {}", elapsed_since(begun)));
    Ok(())
}

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let golden = data_volume(GOLDEN, "rds-vm", "1Gi", &disk_source());
    create(cluster, &[blank_block("disk"), blank_file("files"), golden])?;
    for (name, access, mode) in [("disk", "ReadWriteMany", "Block"), ("files", "ReadWriteOnce", "Filesystem")]
    {
        let spec = &claim(cluster, name).await?["spec"];
        ensure!(spec["accessModes"] == json!([access]) && spec["volumeMode"] == mode, "{name}: {spec}");
    }

    let source = json!({"pvc": {"namespace": NAMESPACE, "name": GOLDEN}});
    // Larger than its source, as in examples/snapshots/cdi.
    create(cluster, &[data_volume("larger", "rds-vm", "10Gi", &source)])?;
    let size = &claim(cluster, "larger").await?["status"]["capacity"]["storage"];
    ensure!(size == "10Gi", "the larger clone has {size}");
    let ten = Vec::from_iter((1..=10).map(|number| format!("clone-{number}")));
    create(cluster, &Vec::from_iter(ten.iter().map(|name| data_volume(name, "rds-vm", "1Gi", &source))))?;

    let clones = Vec::from_iter(ten.iter().map(String::as_str).chain(["larger"]));
    for name in &clones {
        let how = &claim(cluster, name).await?["metadata"]["annotations"]["cdi.kubevirt.io/cloneType"];
        ensure!(how == "csi-clone", "{name} was not cloned on the server, but by {how}");
    }
    expect_image(cluster, VIRTUAL_NODES[0], &[&clones[..], &[GOLDEN]].concat()).await
}

async fn claim(cluster: &Cluster, name: &str) -> Result<Value> {
    cluster.api.get(&format!("{}/{name}", path("persistentvolumeclaims"))).await
}

/// Each volume has the guest's disk.
pub(crate) async fn expect_image(cluster: &Cluster, node: &str, claims: &[&str]) -> Result<()> {
    let script = format!("{CHECKSUM} {}", built("guests/disk.raw")?.display());
    let wanted = run_command(Command::new("sh").args(["-c", &script]))?;
    let devices = Vec::from_iter(claims.iter().map(|claim| format!("/dev/{claim}")));
    let places = Vec::from_iter(claims.iter().copied().zip(devices.iter().map(String::as_str)));
    cluster.start_pod(&objects::pod("reader", node, &places))?;
    for device in &devices {
        let found = cluster.execute("reader", &format!("{CHECKSUM} {device}"))?;
        ensure!(found == wanted, "{device} differs from the image");
    }
    cluster.print(&format!("all {} volumes have the image", claims.len()));
    cluster.stop_pod("reader").await
}
