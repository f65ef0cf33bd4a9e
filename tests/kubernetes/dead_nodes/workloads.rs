//! A VM with ReadWriteMany and a StatefulSet with ReadWriteOnce. They run on the same node, which is never the control plane's.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::cluster::kubevirt;
use crate::cluster::{Cluster, NAMESPACE, NODES, path};
use crate::driver::objects;

/// The names of both, and of their claims.
pub(super) const VM: &str = "vm";
pub(super) const SET: &str = "set";

/// Returns their node.
pub(super) async fn create(cluster: &Cluster) -> Result<&'static str> {
    cluster.claim(&objects::disk(VM)).await?;
    // Not a file system: nothing can cut the loop device of a node that lives on.
    cluster.claim(&objects::claim(SET, "rds-vm", "ReadWriteOnce", "Block")).await?;
    let template = |name: &str, mut spec: Value| {
        spec["nodeSelector"] = json!({"mortal": "true"});
        json!({"metadata": {"labels": {"app": name}}, "spec": spec})
    };
    let metadata = |name: &str| json!({"name": name, "namespace": NAMESPACE});
    let pod = objects::pod(SET, "", &[(SET, "/dev/disk")])["spec"].take();
    cluster.kubectl(&["label", "node", NODES[1], "mortal=true"])?;
    cluster.apply(&[
        json!({"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachine", "metadata": metadata(VM),
               "spec": {"runStrategy": "Always", "template": template(VM, kubevirt::vmi_spec(VM))}}),
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata(SET),
               "spec": {"serviceName": SET, "selector": {"matchLabels": {"app": SET}}, "template": template(SET, pod)}}),
    ])?;
    kubevirt::boot(cluster, VM).await?;
    running_on(cluster, SET, NODES[1]).await?;
    cluster.kubectl(&["label", "node", NODES[2], "mortal=true"])?;
    Ok(NODES[1])
}

/// The VM's node, and the other one that it may run on.
pub(super) async fn places(cluster: &Cluster) -> Result<[&'static str; 2]> {
    let [_, one, other] = NODES;
    Ok(if kubevirt::vmi_of(cluster, VM).await?["status"]["nodeName"] == one {
        [one, other]
    } else {
        [other, one]
    })
}

pub(super) async fn pods_on(cluster: &Cluster, app: &str, node: &str) -> Result<Vec<Value>> {
    cluster
        .api
        .list(&format!("{}?labelSelector=app={app}&fieldSelector=spec.nodeName={node}", path("pods")))
        .await
}

/// Waits for a pod whose container has started, and so has the volume.
pub(super) async fn running_on(cluster: &Cluster, app: &str, node: &str) -> Result<Value> {
    let find = async || {
        tokio::time::sleep(super::deaths::POLL).await;
        pods_on(cluster, app, node)
            .await?
            .into_iter()
            .find(|pod| pod["status"]["phase"] == "Running")
            .context("none")
    };
    cluster.eventually(&format!("{app} runs on {node}"), find).await
}
