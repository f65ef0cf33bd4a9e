//! The chart's admission policy leaves the controllers only what a recovery needs. Each request is a dry run.

use anyhow::{Result, ensure};

use crate::cluster::Cluster;

const AS_CONTROLLER: &str = "--as=system:serviceaccount:rds-csi:rds-csi-controller";
/// With words of the refusal, or without if it is allowed.
const REQUESTS: [(&str, &str); 8] = [
    ("taint node node-b rds.csi.srvlab.io/recovering:NoSchedule", ""),
    ("taint node node-b rds.csi.srvlab.io/recovering:NoExecute", "only its own taint"),
    ("taint node node-b node.kubernetes.io/out-of-service:NoSchedule", "only its own taint"),
    ("label node node-b trusted=true", "only the taints"),
    (r#"patch node node-b --patch={"spec":{"unschedulable":true}}"#, "only the taints"),
    ("delete pod --namespace=vms set-0", ""),
    ("delete pod --namespace=rds-csi --selector=app.kubernetes.io/component=node", "only a pod that"),
    ("delete pod --namespace=kube-system --all", "only a pod that"),
];
const STATUS_PATCHES: [(&str, &str); 3] = [
    (r#"{"volumesInUse": []}"#, ""),
    (r#"{"volumesInUse": ["kubernetes.io/csi/other^1"]}"#, "only its own volumes"),
    (r#"{"addresses": null}"#, "only the taints"),
];

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    for (request, refusal) in REQUESTS {
        let words = Vec::from_iter(request.split(' ').chain([AS_CONTROLLER, "--dry-run=server"]));
        expect(request, cluster.kubectl(&words).map(drop), refusal)?;
    }
    // kubectl would read the subresource first.
    let api = cluster.api.with_token(cluster.in_release(&["create", "token", "rds-csi-controller"])?.trim());
    for (status, refusal) in STATUS_PATCHES {
        let patch = serde_json::from_str(&format!(r#"{{"status": {status}}}"#))?;
        expect(status, api.patch("/api/v1/nodes/node-b/status?dryRun=All", &patch).await.map(drop), refusal)?;
    }
    cluster.print(&cluster.shell("kubectl rds recover node-b --dry-run")?);
    Ok(())
}

fn expect(request: &str, result: Result<()>, refusal: &str) -> Result<()> {
    let found = result.err().map(|error| format!("{error:#}")).unwrap_or_default();
    ensure!(found.contains(refusal) && found.is_empty() == refusal.is_empty(), "{request}: {found:?}");
    Ok(())
}
