//! Works around a race in virt-handler v1.8.4, in which no volume has a part.
//!
//! After a migration, a late event can make the source's handler connect to the old pod again. If the pod exits during that call,
//! the handler keeps the dead connection. The VM's next migration to that node then fails with "unresponsive command server".

use anyhow::{Context, Result};

use crate::cluster::kubevirt::vmi_of;
use crate::cluster::{Cluster, WAIT};

/// Each has an entry for each VMI of the node. A restart alone does not remove a stale one.
const RECORDS: [&str; 2] = [
    // The connection to the pod.
    "/var/run/kubevirt-private/ghost-records",
    // That the pod's network is set up. With a stale entry, the VM's next pod on this node gets no bridge, and crashes.
    "/var/run/kubevirt-private/network-info-cache",
];

/// Makes the handler of a node that the VM has left forget it, unless it has done so.
pub(super) async fn forget(cluster: &Cluster, vm: &str, node: &str) -> Result<()> {
    let vmi = vmi_of(cluster, vm).await?;
    let uid = vmi["metadata"]["uid"].as_str().context("a VMI without a UID")?;
    let selectors = format!("labelSelector=kubevirt.io=virt-handler&fieldSelector=spec.nodeName={node}");
    let pods = cluster.api.list(&format!("/api/v1/namespaces/kubevirt/pods?{selectors}")).await?;
    let pod = pods.first().and_then(|pod| pod["metadata"]["name"].as_str()).context("no virt-handler")?;
    let kubectl = |words: &[&str]| cluster.kubectl(&[&["--namespace", "kubevirt"], words].concat());
    let [connection, network] = RECORDS.map(|directory| format!("{directory}/{uid}"));
    let removed =
        kubectl(&["exec", pod, "--container=virt-handler", "--", "rm", "-rfv", &connection, &network])?;
    if removed.is_empty() {
        return Ok(());
    }
    cluster.print(&format!(
        "virt-handler on {node} has not forgotten the old pod, and is restarted:\n{removed}"
    ));
    kubectl(&["delete", "pod", pod, WAIT])?;
    kubectl(&["rollout", "status", "daemonset/virt-handler", WAIT]).map(drop)
}
