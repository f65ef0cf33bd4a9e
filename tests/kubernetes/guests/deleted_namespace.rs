//! A namespace is deleted while its VM and its StatefulSet write. The commands of `docs/disasters.md` follow at once. After the same
//! manifests, the guest and the pods have every write that the test saw acknowledged.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::vm::{ROOT, Vm};
use crate::cluster::{Cluster, NAMESPACE, WAIT, path};
use crate::driver::objects;

const SET: &str = "set";
const PODS: [&str; 2] = ["set-0", "set-1"];
/// Numbers the lines of a file, and logs each number once it is durable. It writes only to a new volume.
const WRITER: &str = "[ ! -e /data/lines ] || exec sleep infinity
    : >/data/lines; sync -f /data; number=0
    while echo $(hostname) $((number += 1)) >>/data/lines && sync /data/lines; do echo $number; sleep 0.2; done";

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let vm = apply_manifests(cluster).await?;
    vm.write(&[ROOT]).await?;
    let claims = bound_claims(cluster).await?;
    ensure!(claims.len() == 1 + PODS.len(), "{claims:?}");
    let lines = cluster.progress(Duration::from_secs(1), async || acknowledged(cluster)).await?;
    let records = vm.progress(&[ROOT]).await?;

    cluster.kubectl(&["delete", "namespace", NAMESPACE, WAIT])?;
    cluster.section("docs/disasters.md", "A namespace was deleted", &[])?.run_next()?;
    let returned = bound_claims(cluster).await?;
    ensure!(returned == claims, "{claims:?} came back as {returned:?}");

    let vm = apply_manifests(cluster).await?;
    vm.check(&[ROOT], &records).await?;
    for (pod, count) in PODS.into_iter().zip(lines) {
        let found = cluster.execute(pod, &format!("head -n {count} /data/lines"))?;
        ensure!(found.lines().eq((1..=count).map(|number| format!("{pod} {number}"))), "{pod} has {found}");
        cluster.print(&format!("{pod} has its {count} lines"));
    }
    // A migration ends when its source has no attachment, and a pod may be on that node.
    cluster.in_namespace(&["delete", "statefulset", SET, WAIT])?;
    vm.write(&[ROOT]).await?;
    vm.migrate().await?;
    vm.verify(&[ROOT]).await
}

async fn apply_manifests(cluster: &Cluster) -> Result<Vm<'_>> {
    let mut pod = objects::pod(SET, "", &[("data", "/data")])["spec"].take();
    pod["volumes"] = json!([]);
    pod["containers"][0]["command"] = json!(["sh", "-c", WRITER]);
    let (labels, claim) =
        (json!({"app": SET}), objects::claim("data", "rds-ext4", "ReadWriteOnce", "Filesystem"));
    cluster.apply(&[
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": SET, "namespace": NAMESPACE},
               "spec": {"serviceName": SET, "replicas": PODS.len(), "selector": {"matchLabels": labels},
                        "template": {"metadata": {"labels": labels}, "spec": pod}, "volumeClaimTemplates": [claim]}}),
    ])?;
    let vm = Vm::create(cluster).await?;
    cluster.in_namespace(&["rollout", "status", "statefulset", SET, WAIT])?;
    Ok(vm)
}

fn acknowledged(cluster: &Cluster) -> Result<Vec<u64>> {
    let last = |pod| {
        let line = cluster.in_namespace(&["logs", pod, "--tail=1"])?;
        line.trim().parse().with_context(|| format!("{pod} logs {line:?}"))
    };
    PODS.into_iter().map(last).collect()
}

/// What has to come back of each.
async fn bound_claims(cluster: &Cluster) -> Result<Vec<Value>> {
    let claims = cluster.api.list(&path("persistentvolumeclaims")).await?;
    let facts = |claim: &Value| {
        let (spec, status) = (&claim["spec"], &claim["status"]);
        json!([
            claim["metadata"]["name"],
            spec["storageClassName"],
            spec["volumeMode"],
            status["accessModes"],
            status["capacity"]
        ])
    };
    Ok(claims.iter().filter(|claim| claim["status"]["phase"] == "Bound").map(facts).collect())
}
