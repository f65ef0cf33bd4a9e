//! The chart's Job fills in StorageProfiles, with the rights that the chart gives it. CDI is simulated: the test creates its CRD
//! without a schema, and the empty profiles.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::cluster::Cluster;
use crate::driver;

const CRD: &str = "storageprofiles.cdi.kubevirt.io";
const JOBS: &str = "--selector=app.kubernetes.io/component=profiles";

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    cluster.apply(&[json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": CRD},
        "spec": {"group": "cdi.kubevirt.io", "scope": "Cluster",
                 "versions": [{"name": "v1beta1", "served": true, "storage": true, "schema": schema}],
                 "names": {"plural": "storageprofiles", "kind": "StorageProfile"}},
    })])?;
    cluster.wait_for_crds()?;
    cluster.upgrade_with_same_values(&driver::chart())?;

    // CDI creates the profiles after the classes, so the first attempt can be too early.
    cluster
        .eventually("the Job has tried without profiles", async || {
            let log = cluster.in_release(&["logs", JOBS, "--tail=-1"])?;
            ensure!(log.contains("rds-vm"), "{log}");
            Ok(())
        })
        .await?;
    ensure!(cluster.kubectl(&["get", CRD, "--output=name"])?.is_empty(), "the Job has created a profile");
    let classes = cluster.api.list("/apis/storage.k8s.io/v1/storageclasses").await?;
    let empty = |class: &serde_json::Value| json!({"apiVersion": "cdi.kubevirt.io/v1beta1", "kind": "StorageProfile", "metadata": {"name": class["metadata"]["name"]}});
    cluster.apply(&Vec::from_iter(classes.iter().map(empty)))?;
    cluster
        .eventually("the Job has filled in the profiles", async || {
            let found = cluster.api.get("/apis/cdi.kubevirt.io/v1beta1/storageprofiles/rds-vm").await?;
            let for_migration = json!({"accessModes": ["ReadWriteMany"], "volumeMode": "Block"});
            ensure!(found["spec"]["claimPropertySets"][0] == for_migration, "{found}");
            Ok(())
        })
        .await?;
    cluster.print("the Job waits for the StorageProfiles, and fills them in");

    cluster.kubectl(&["delete", "crd", CRD])?;
    cluster.upgrade_with_same_values(&driver::chart())?;
    // Their logs have the refusals of the early attempts.
    cluster.in_release(&["delete", "pods", JOBS, "--timeout=60s"]).map(drop)
}
