//! The steps of docs/move-from-go-driver.md with one volume, whose pod keeps running.
//!
//! The Go driver itself does not run. Its result is simulated: a PersistentVolume, a VolumeAttachment without
//! a generation, a running pod, and a volume that is not in the ledger, on an appliance without a fence.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::driver;
use crate::driver::objects;

const CLAIM: &str = "old-disk";
const POD: &str = "keeps-running";
const FENCE: &str = "appliance.fenceName=after-the-move";
const WITHOUT_SIDECARS: &str = "sidecars.enabled=false";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let volume = cluster.claim(&objects::claim(CLAIM, "rds-ext4", "ReadWriteOnce", "Filesystem")).await?;
    cluster.start_pod(&objects::pod(POD, NODES[0], &[(CLAIM, "/data")]))?;
    cluster.write_data(POD)?;
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    let attachment = remove_generation(cluster, &volume).await?;
    cluster.print(&format!("the state after the Go driver: {volume} is attached, and the ledger is empty"));

    cluster.helm_apply("install", &driver::chart(), &[FENCE, "node.enabled=false", WITHOUT_SIDECARS])?;
    let seen = adopt(cluster, &[])?;
    ensure!(row(&seen, &volume)?["verdict"] == "refused", "adopted before its node has registered: {seen}");
    cluster.helm_apply("upgrade", &driver::chart(), &[FENCE, WITHOUT_SIDECARS])?;
    cluster
        .eventually("the volume can be adopted", async || {
            let seen = adopt(cluster, &[])?;
            ensure!(row(&seen, &volume)?["verdict"] == "adopt", "{seen}");
            Ok(())
        })
        .await?;
    let adopted = adopt(cluster, &["--apply"])?;
    ensure!(row(&adopted, &volume)?["verdict"] == "adopted", "{adopted}");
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
    cluster.delete_claims().await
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
