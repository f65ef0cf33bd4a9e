//! The steps of docs/move-from-go-driver.md with the class of the Go driver's README and two volumes, whose pod keeps running.
//!
//! The Go driver itself does not run. Its result is simulated: a PersistentVolume, a VolumeAttachment without
//! a generation, a running pod, and a volume that is not in the ledger, on an appliance without a fence. Each disk is
//! smaller than its claim, as that driver rounds it down.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::network::GATEWAY;
use crate::cluster::{Cluster, NODES, VOLUME_PATH, elapsed_since};
use crate::driver;
use crate::driver::objects;

const CLASS: &str = "rds-nvme-tcp";
/// Each with its size, and that of the disk that the Go driver makes for it.
const CLAIMS: [(&str, &str, &str); 2] = [("large", "10G", "9Gi"), ("small", "1500Mi", "1Gi")];
const PLACES: [(&str, &str); 2] = [("large", "/data"), ("small", "/small")];
const CHECKSUMS: &str = "sha256sum /data/random /small/random";
const POD: &str = "keeps-running";
const FENCE: &str = "appliance.fenceName=after-the-move";
const WITHOUT_SIDECARS: &str = "sidecars.enabled=false";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let parameters = json!({"rdsAddress": GATEWAY, "nvmePort": "4420", "sshPort": "22", "fsType": "ext4", "volumePath": VOLUME_PATH,
                            "nqnPrefix": "nqn.2000-02.com.mikrotik"});
    cluster.apply(&[objects::class(CLASS, &parameters)])?;
    cluster.kubectl(&["patch", "storageclass", CLASS, "--patch", r#"{"allowVolumeExpansion": true}"#])?;
    let mut volumes = Vec::new();
    for (name, _, disk) in CLAIMS {
        let mut claim = objects::claim(name, CLASS, "ReadWriteOnce", "Filesystem");
        claim["spec"]["resources"]["requests"]["storage"] = json!(disk);
        volumes.push(cluster.claim(&claim).await?);
    }
    cluster.start_pod(&objects::pod(POD, NODES[0], &PLACES))?;
    cluster.write_data(POD)?;
    cluster.execute(
        POD,
        "for one in /data /small; do dd if=/dev/urandom of=$one/random bs=1M count=32 conv=fsync; done",
    )?;
    let checksums = cluster.execute(POD, CHECKSUMS)?;
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    for (volume, (claim, size, _)) in volumes.iter().zip(CLAIMS) {
        show_size(cluster, volume, claim, size)?;
    }
    let (volume, other) = (volumes[0].clone(), &volumes[1]);
    remove_generation(cluster, other).await?;
    let attachment = remove_generation(cluster, &volume).await?;
    cluster.print(&format!("the state after the Go driver: {volume} is attached, and the ledger is empty"));

    let report = cluster.shell(&format!("kubectl rds check --set appliance.address={GATEWAY} || true"))?;
    let is_named = |line: &str| line.contains("existing-volumes") && line.contains(CLASS);
    ensure!(report.lines().any(is_named), "check does not miss the class in the values: {report}");

    cluster.helm_apply("install", &driver::chart(), &[FENCE, "node.enabled=false", WITHOUT_SIDECARS])?;
    let seen = adopt(cluster, &[])?;
    ensure!(row(&seen, &volume)?["verdict"] == "refused", "adopted before its node has registered: {seen}");
    cluster.helm_apply("upgrade", &driver::chart(), &[FENCE, WITHOUT_SIDECARS])?;
    cluster
        .eventually("the volume can be adopted", async || {
            let seen = adopt(cluster, &[])?;
            ensure!(
                row(&seen, &volume)?["verdict"] == "adopt" && row(&seen, other)?["verdict"] == "adopt",
                "{seen}"
            );
            Ok(())
        })
        .await?;
    let adopted = adopt(cluster, &["--apply"])?;
    for volume in &volumes {
        let row = row(&adopted, volume)?;
        ensure!(
            row["verdict"] == "adopted" && row["warnings"].to_string().contains("rounded it down"),
            "{adopted}"
        );
    }
    let again = adopt(cluster, &["--apply"])?;
    ensure!(row(&again, &volume)?["verdict"] == "known", "{again}");
    cluster.print("the volume is adopted; a repetition changes nothing");

    let begun = Instant::now();
    cluster.helm_apply("upgrade", &driver::chart(), &[FENCE])?;
    cluster
        .eventually("the attacher publishes the adopted attachment again", async || {
            let found = cluster.attachment(&volume, NODES[0]).await?;
            let uid = &found["metadata"]["uid"];
            ensure!(*uid == attachment["metadata"]["uid"], "the VolumeAttachment was replaced: {found}");
            let generation = &found["status"]["attachmentMetadata"]["generation"];
            ensure!(generation.is_string(), "no generation: {}", found["status"]);
            Ok(())
        })
        .await?;
    cluster.print(&format!(
        "the VolumeAttachment has its generation {} after helm upgrade",
        elapsed_since(begun)
    ));
    cluster.expect_data(POD)?;
    cluster.stop_pod(POD).await?;
    cluster.start_pod(&objects::pod(POD, NODES[1], &PLACES))?;
    ensure!(cluster.execute(POD, CHECKSUMS)? == checksums, "another node reads other data");
    cluster.print("another node finds the checksums of the claims of 10G and 1500Mi");
    cluster.stop_pod(POD).await?;
    cluster.delete_claims().await
}

/// Lets Kubernetes have the size that the Go driver reports.
fn show_size(cluster: &Cluster, volume: &str, claim: &str, size: &str) -> Result<()> {
    let storage = json!({"storage": size});
    let patch = |object: &[&str], change: Value| {
        cluster.in_namespace(&[&["patch"], object, &["--patch", &change.to_string()]].concat())
    };
    patch(&["pv", volume], json!({"spec": {"capacity": storage}}))?;
    patch(&["pvc", claim, "--subresource=status"], json!({"status": {"capacity": storage}}))?;
    patch(&["pvc", claim], json!({"spec": {"resources": {"requests": storage}}})).map(drop)
}

/// Removes the generation from the VolumeAttachment, which the Go driver does not write.
async fn remove_generation(cluster: &Cluster, volume: &str) -> Result<Value> {
    let found = cluster.attachment(volume, NODES[0]).await?;
    let name = found["metadata"]["name"].as_str().context("a VolumeAttachment without a name")?;
    let path = format!("/apis/storage.k8s.io/v1/volumeattachments/{name}/status");
    cluster.api.patch(&path, &json!({"status": {"attachmentMetadata": {"generation": null}}})).await
}

fn adopt(cluster: &Cluster, more: &[&str]) -> Result<Value> {
    let objects = cluster.kubectl(&["get", "pv,volumeattachments", "--output=json"])?;
    cluster.ctl(&[&["adopt", "--from-json", "-"], more].concat(), Some(&objects))
}

fn row<'a>(reply: &'a Value, volume: &str) -> Result<&'a Value> {
    let rows = reply["rows"].as_array().context("no rows")?;
    rows.iter().find(|row| row["volume_id"] == volume).with_context(|| format!("{volume} is not in {reply}"))
}
