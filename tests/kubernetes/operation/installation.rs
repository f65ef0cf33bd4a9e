//! Installs the chart, after the API server has validated its objects with several sets of values.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::tools;

use crate::cluster::program::{run as run_command, tree};
use crate::cluster::{Cluster, NODES, elapsed_since};
use crate::driver::objects;
use crate::driver::{RELEASE, chart};

/// API groups whose CRDs are not installed.
const MISSING_GROUPS: [&str; 2] = ["monitoring.coreos.com/", "cert-manager.io/"];
/// Sets of values of tests/deploy whose objects the API server must accept.
const SETS: [&str; 6] = ["minimal", "linux", "nodes", "everything", "cert-manager", "host-path"];

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    cluster.prepare_installation()?;
    validate_all(cluster).await?;
    let begun = Instant::now();
    cluster.install_example("routeros", &["controller.statusPage=true"])?;
    cluster.print(&format!(
        "3 controllers and 3 node plugins are ready {} after helm install",
        elapsed_since(begun)
    ));
    let budget = format!("/apis/policy/v1/namespaces/{RELEASE}/poddisruptionbudgets/{RELEASE}-controller");
    cluster
        .eventually("the PodDisruptionBudget counts all controllers", async || {
            let found = cluster.api.get(&budget).await?;
            ensure!(found["status"]["currentHealthy"] == NODES.len(), "{}", found["status"]);
            Ok(())
        })
        .await
}

/// Validates the objects of each set with dry runs.
async fn validate_all(cluster: &Cluster) -> Result<()> {
    let directory_of_sets = tree().join("tests/deploy/values");
    let mut validated = 0;
    for set in SETS {
        let directory = cluster.directory.join(set);
        let objects = render(&directory, &directory_of_sets.join(format!("{set}.yaml")))?;
        validated += validate(cluster, &objects).await.with_context(|| format!("the values {set}"))?;
    }
    let manifests = fs::read_to_string(tree().join("deploy/manifests/rds-csi.yaml"))?;
    validated += validate(cluster, &parse(&manifests)?).await.context("deploy/manifests")?;
    // The API server must refuse an unknown field, or the checks above prove nothing.
    let mut wrong = objects::claim("wrong", "rds-vm", "ReadWriteMany", "Block");
    wrong["spec"]["storageClas"] = json!("rds-vm");
    let answer = cluster.api.create(&wrong, true).await?;
    ensure!(answer.status == 400 && answer.message().contains("storageClas"), "{answer:?}");
    cluster.print(&format!(
        "the API server accepts {validated} objects of {} sets, and refuses an unknown field",
        SETS.len() + 1
    ));
    Ok(())
}

async fn validate(cluster: &Cluster, objects: &[Value]) -> Result<usize> {
    let has_kind = |object: &&Value| {
        !MISSING_GROUPS
            .iter()
            .any(|group| object["apiVersion"].as_str().unwrap_or_default().starts_with(group))
    };
    let objects: Vec<_> = objects.iter().filter(has_kind).collect();
    for object in &objects {
        let answer = cluster.api.create(object, true).await?;
        let name = || format!("cannot validate {} {}", object["kind"], object["metadata"]["name"]);
        answer.accepted().with_context(name)?;
    }
    Ok(objects.len())
}

/// Renders the chart with `deploy/render`.
fn render(into: &Path, values: &Path) -> Result<Vec<Value>> {
    let mut command = Command::new(tree().join("deploy/render"));
    command.arg(into).arg(values).env("HELM", tools::helm()?).env("CHART", chart());
    run_command(&mut command)?;
    parse(&fs::read_to_string(into.join("rds-csi.yaml"))?)
}

fn parse(yaml: &str) -> Result<Vec<Value>> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(yaml).context("cannot parse the manifests")?;
    let objects: Vec<_> = documents.into_iter().filter(|document| !document.is_null()).collect();
    ensure!(objects.len() > 10, "only {} objects", objects.len());
    Ok(objects)
}
