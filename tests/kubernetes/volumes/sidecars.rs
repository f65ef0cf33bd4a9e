//! The sidecars' leader election: the leader of each sidecar stops responding, and another one does its work.
//!
//! Its processes are frozen. If they were killed, kubelet would start them again in the same pod, which still has
//! the lease.

use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::driver::objects;
use crate::driver::{Container, RELEASE};

/// Time limit for a new leader: the chart's lease duration, two retries and a start.
const FAILOVER_S: f64 = 12.0;
const CLAIM: &str = "sidecars";

/// A frozen container. It is thawed on drop: the kernel does not even kill frozen processes. It then notices that it has
/// lost the lease, and exits.
struct Frozen<'a> {
    container: Container<'a>,
    since: Instant,
}

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let volume = cluster.claim(&objects::disk(CLAIM)).await?;
    let frozen = freeze_leader(cluster, "attacher").await?;
    cluster.apply(&[objects::pod("waiting", NODES[2], &[(CLAIM, "/dev/disk")])])?;
    let pending = cluster
        .eventually("the VolumeAttachment exists", async || cluster.attachment(&volume, NODES[2]).await)
        .await?;
    ensure!(pending["status"]["attached"] != true, "attached without a leader: {pending}");
    wait_for_leader(cluster, "attacher", &frozen).await?;
    cluster.pod_ready("waiting")?;
    cluster.print(&format!("the waiting pod has its volume after {}", elapsed_since(frozen.since)));
    drop(frozen);

    let frozen = freeze_leader(cluster, "resizer").await?;
    cluster.expand(CLAIM, "3Gi").await?;
    wait_for_leader(cluster, "resizer", &frozen).await?;
    cluster
        .eventually("the claim is expanded", async || {
            let found = cluster.api.get(&format!("/api/v1/persistentvolumes/{volume}")).await?;
            ensure!(found["spec"]["capacity"]["storage"] == "3Gi", "{}", found["spec"]["capacity"]);
            Ok(())
        })
        .await?;
    cluster.print(&format!("the claim is expanded after {}", elapsed_since(frozen.since)));
    drop(frozen);
    cluster.stop_pod("waiting").await?;

    let frozen = freeze_leader(cluster, "provisioner").await?;
    cluster.apply(&[objects::disk("new-claim")])?;
    wait_for_leader(cluster, "provisioner", &frozen).await?;
    cluster.all_bound()?;
    cluster.print(&format!("a new claim is bound after {}", elapsed_since(frozen.since)));
    drop(frozen);
    cluster.delete_claims().await
}

/// The pod that holds the sidecar's lease.
async fn holder(cluster: &Cluster, sidecar: &str) -> Result<String> {
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{RELEASE}/leases");
    let leases = cluster.api.list(&path).await?;
    // The provisioner's lease has only the driver's name.
    let prefix = match sidecar {
        "provisioner" => "rds-csi-".to_owned(),
        other => format!("external-{other}-"),
    };
    let is_it = |name: &str| name.starts_with(&prefix);
    let lease = leases.iter().find(|lease| lease["metadata"]["name"].as_str().is_some_and(is_it));
    let names = || leases.iter().map(|lease| lease["metadata"]["name"].to_string()).collect::<Vec<_>>();
    let lease = lease.with_context(|| format!("no lease of the {sidecar} among {:?}", names()))?;
    let holder = lease["spec"]["holderIdentity"].as_str().context("the lease has no holder")?;
    let pods = (0..NODES.len()).map(|index| format!("{RELEASE}-controller-{index}"));
    let pod = pods.into_iter().find(|pod| holder.contains(pod.as_str()));
    pod.with_context(|| format!("the lease holder {holder} is not a controller pod"))
}

/// Freezes the sidecar's leader.
async fn freeze_leader<'a>(cluster: &'a Cluster, sidecar: &str) -> Result<Frozen<'a>> {
    let pod = holder(cluster, sidecar).await?;
    let container = cluster.container(&pod, sidecar).await?;
    container.freeze()?;
    cluster.print(&format!("the leader of the {sidecar}, in {pod}, is frozen"));
    Ok(Frozen { container, since: Instant::now() })
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        // Fails if the container has ended.
        self.container.thaw().unwrap_or_default();
    }
}

/// Waits until another sidecar is the leader. Fails if that takes longer than [`FAILOVER_S`].
async fn wait_for_leader(cluster: &Cluster, sidecar: &str, frozen: &Frozen<'_>) -> Result<()> {
    let next = cluster
        .eventually(&format!("another {sidecar} is the leader"), async || {
            let next = holder(cluster, sidecar).await?;
            ensure!(next != frozen.container.pod, "{next} still has the lease");
            Ok(next)
        })
        .await?;
    let seconds = frozen.since.elapsed().as_secs_f64();
    ensure!(seconds < FAILOVER_S, "a new leader of the {sidecar} needed {seconds:.1} s");
    cluster.print(&format!("the {sidecar} in {next} is the leader after {}", elapsed_since(frozen.since)));
    Ok(())
}
