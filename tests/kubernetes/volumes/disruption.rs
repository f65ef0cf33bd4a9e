//! Disruptions while pods start and stop: the leader is killed, the controllers are replaced, and
//! a node is drained.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, NAMESPACE, NODES, elapsed_since};
use crate::driver::CONTROLLERS;
use crate::driver::objects;

pub(crate) const CLAIM: &str = "data";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    cluster.claim(&objects::claim(CLAIM, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    kill_leaders(cluster).await?;
    replace_controllers(cluster).await?;
    drain(cluster).await?;
    cluster.delete_claims().await
}

/// Kills the leader right after a pod was created, and again after it was deleted.
async fn kill_leaders(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let begun = Instant::now();
    cluster.apply(&[pod("attached", NODES[0])])?;
    let killed = leader.kill()?;
    cluster.pod_ready("attached")?;
    cluster.print(&format!(
        "the pod is ready {} after its creation, although {killed} was killed as the leader",
        elapsed_since(begun)
    ));
    let leader = cluster.leader().await?;
    cluster.in_namespace(&["delete", "pod", "attached", "--wait=false"])?;
    let killed = leader.kill()?;
    cluster.print(&format!("the pod is deleted, and {killed} killed as the leader"));
    cluster.all_detached().await
}

/// Replaces all controllers while pods start and stop.
async fn replace_controllers(cluster: &Cluster) -> Result<()> {
    cluster.rollout(CONTROLLERS)?;
    let begun = Instant::now();
    cluster.in_release(&["rollout", "restart", CONTROLLERS])?;
    cluster.start_pod(&pod("meanwhile", NODES[1]))?;
    cluster.stop_pod("meanwhile").await?;
    cluster.rollout(CONTROLLERS)?;
    cluster.print(&format!("3 controllers are replaced after {}", elapsed_since(begun)));
    Ok(())
}

/// Drains a node: the pod of a Deployment moves with its volume.
async fn drain(cluster: &Cluster) -> Result<()> {
    let mut template = pod("moving", "");
    template["metadata"] = json!({"labels": {"app": "moving"}});
    template["spec"]["nodeName"].take();
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "moving", "namespace": NAMESPACE},
        "spec": {"strategy": {"type": "Recreate"}, "selector": {"matchLabels": {"app": "moving"}},
                 "template": {"metadata": template["metadata"], "spec": template["spec"]}},
    });
    cluster.apply(&[deployment])?;
    cluster.in_namespace(&["rollout", "status", "deployment/moving", "--timeout=90s"])?;
    let before = node_of(cluster)?;
    cluster.write_data("deployment/moving")?;
    let begun = Instant::now();
    cluster.kubectl(&[
        "drain",
        &before,
        "--ignore-daemonsets",
        "--delete-emptydir-data",
        "--timeout=120s",
    ])?;
    cluster.in_namespace(&["rollout", "status", "deployment/moving", "--timeout=90s"])?;
    let after = node_of(cluster)?;
    ensure!(after != before, "the pod is still on {before}");
    cluster.expect_data("deployment/moving")?;
    cluster.print(&format!(
        "the pod has moved from {before} to {after} {} after the drain",
        elapsed_since(begun)
    ));
    cluster.kubectl(&["uncordon", &before])?;
    cluster.in_namespace(&["delete", "deployment", "moving", "--timeout=60s"])?;
    cluster.all_detached().await
}

fn node_of(cluster: &Cluster) -> Result<String> {
    let running = ["--selector=app=moving", "--field-selector=status.phase=Running"];
    let fields = "--output=jsonpath={.items[*].spec.nodeName}";
    cluster.in_namespace(&["get", "pods", running[0], running[1], fields])
}

pub(crate) fn pod(name: &str, node: &str) -> Value {
    objects::pod(name, node, &[(CLAIM, "/data")])
}
