//! Volumes are hotplugged into a running VM. The chart's webhooks keep an attachment pod for each volume that the
//! VM uses; without them, KubeVirt leaves one without.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::cluster::api::Api;
use crate::cluster::kubevirt;
use crate::cluster::{Cluster, elapsed_since, path};
use crate::driver::objects;

const VM: &str = "plugged";
const ROOT: &str = "root";
const WEBHOOKS: &str = "validatingwebhookconfiguration,mutatingwebhookconfiguration";

pub(crate) async fn run(cluster: &Cluster, virt_controller: &Api) -> Result<()> {
    cluster.claim(&objects::disk(ROOT)).await?;
    kubevirt::start_vm(cluster, VM, ROOT).await?;
    // With file systems: KubeVirt's next attachment pod does not mount those that are in use.
    for claim in ["one", "two", "three", "four", "five"] {
        cluster.claim(&objects::claim(claim, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    }
    plug(cluster, &["one"], &[]).await?;
    refuse_deletion(cluster, virt_controller).await?;
    ensure!(plug(cluster, &["two", "three"], &["one"]).await?, "a volume in use had no attachment pod");
    cluster.print("with the webhooks, the volume in use always had an attachment pod");

    cluster.kubectl(&["delete", WEBHOOKS, "rds-csi-webhook"])?;
    let is_covered = plug(cluster, &["four", "five"], &["one", "two", "three"]).await?;
    ensure!(!is_covered, "KubeVirt keeps attachment pods without the webhooks: this test proves nothing");
    cluster.print("without the webhooks, KubeVirt leaves volumes in use without an attachment pod");
    kubevirt::delete_vm(cluster, VM).await?;
    cluster.all_detached().await?;
    cluster.delete_claims().await
}

/// Hotplugs volumes at once, and waits until the guest has them and there is one attachment pod. Returns whether a
/// running pod exposed each of the volumes `in_use` at every look meanwhile.
async fn plug(cluster: &Cluster, claims: &[&str], in_use: &[&str]) -> Result<bool> {
    let begun = Instant::now();
    kubevirt::plug(cluster, VM, claims).await?;
    let mut is_covered = true;
    cluster
        .eventually(&format!("the VM has {claims:?}"), async || {
            let pods = kubevirt::attachment_pods(cluster).await?;
            let running: Vec<_> = pods.iter().filter(|pod| is_running(pod)).collect();
            is_covered &= in_use.iter().all(|claim| running.iter().any(|pod| exposes(pod, claim)));
            let has_all = kubevirt::give_to_guest(cluster, VM, claims).await?;
            ensure!(has_all && pods.len() == 1, "{} attachment pods", pods.len());
            Ok(())
        })
        .await?;
    cluster.print(&format!("hotplugged after {}: {}", elapsed_since(begun), claims.join(", ")));
    Ok(is_covered)
}

fn is_running(pod: &Value) -> bool {
    pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null()
}

/// Whether a container of the pod uses the volume: kubelet keeps no others.
fn exposes(pod: &Value, volume: &str) -> bool {
    let mounts = pod["spec"]["containers"][0]["volumeMounts"].as_array();
    mounts.into_iter().flatten().any(|mount| mount["name"] == volume)
}

/// KubeVirt may not delete the only attachment pod of a volume in use.
async fn refuse_deletion(cluster: &Cluster, virt_controller: &Api) -> Result<()> {
    let pods = kubevirt::attachment_pods(cluster).await?;
    let name = pods[0]["metadata"]["name"].as_str().unwrap_or_default();
    let pod = format!("{}/{name}", path("pods"));
    let answer = cluster
        .eventually("the deletion is denied", async || {
            // A dry run, until the replicas have seen the relevant objects.
            let answer = virt_controller.send("DELETE", &format!("{pod}?dryRun=All"), None).await?;
            ensure!(answer.status == 409, "{answer:?}");
            virt_controller.send("DELETE", &pod, None).await
        })
        .await?;
    ensure!(answer.status == 409 && answer.message().contains("one"), "{answer:?}");
    cluster.print(&format!("KubeVirt may not delete the only attachment pod: {}", answer.message()));
    let held = cluster.api.get(&pod).await?;
    let since = &held["metadata"]["annotations"]["rds.csi.srvlab.io/held-since"];
    ensure!(since.is_string(), "no annotation: {}", held["metadata"]);
    cluster.events("one", &["HotplugVolumeHeld"]).await?;
    let options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "dryRun": ["All"]});
    cluster.api.send("DELETE", &pod, Some(&options)).await?.accepted()?;
    cluster.print("other users may delete it");
    Ok(())
}
