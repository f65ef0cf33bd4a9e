//! A schedule snapshots a running VM, and its guest then destroys a file. The commands of `docs/disasters.md` bring the file back,
//! and then the damage. No claim and no PersistentVolume changes.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::vm::{ROOT, VM, Vm};
use crate::cluster::{Cluster, NAMESPACE, WAIT, path};
use crate::driver::RELEASE;

const SCHEDULE: &str = "test";

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    vm.sh("echo intact >/important; sync").await?;
    let before = vm.progress(&[ROOT]).await?;
    let snapshot = scheduled_snapshot(cluster)?;
    vm.sh("echo destroyed >/important; sync").await?;
    let after = vm.progress(&[ROOT]).await?;

    let command = format!("kubectl rds rollback vm {VM} --namespace {NAMESPACE} --to {snapshot}");
    let refusal = format!("{:#}", cluster.shell(&command).err().context("a running VM was rolled back")?);
    ensure!(refusal.contains(&format!("in use by VM {VM}")), "{refusal}");
    cluster.print(&cluster.shell(&format!("{command} --dry-run"))?);

    let (subject, namespace) = (format!("vm {VM} "), format!("--namespace {NAMESPACE}"));
    let values = [("vm web ", subject.as_str()), ("--namespace vms", &namespace), ("SNAPSHOT", &snapshot)];
    let mut page = cluster.section("docs/disasters.md", "One VM has to go back to yesterday", &values)?;
    for (expected, records) in [("intact", before), ("destroyed", after)] {
        vm.stop().await?;
        let claims = claims(cluster).await?;
        page.run_next()?;
        ensure!(claims == self::claims(cluster).await?, "the command has changed one of {claims:?}");
        vm.start().await?;
        let found = vm.sh("cat /important").await?;
        ensure!(found == expected, "the guest has `{found}`, not `{expected}`");
        vm.check(&[ROOT], &records).await?;
    }
    vm.write(&[ROOT]).await
}

/// Runs a schedule's job without waiting for its time, and returns the name of the VirtualMachineSnapshot.
fn scheduled_snapshot(cluster: &Cluster) -> Result<String> {
    let upgrade = |values: &str| {
        cluster.shell(&format!(
            "helm upgrade {RELEASE} target/install/rds-csi.tgz --namespace {RELEASE} --values {values} --wait"
        ))
    };
    cluster
        .shell(&format!("helm get values {RELEASE} --namespace {RELEASE} --output yaml >unscheduled.yaml"))?;
    let schedule = json!({"namespaces": [NAMESPACE], "labels": {"snapshots": SCHEDULE}, "daily": 2});
    fs::write(
        cluster.directory.join("schedule.json"),
        json!({"schedules": {SCHEDULE: schedule}}).to_string(),
    )?;
    cluster.in_namespace(&["label", "vm", VM, &format!("snapshots={SCHEDULE}"), "--overwrite"])?;
    upgrade("unscheduled.yaml --values schedule.json")?;

    cluster.in_namespace(&["wait", "--for=condition=AgentConnected", "vmi", VM, WAIT])?;
    cluster.in_release(&[
        "create",
        "job",
        "now",
        &format!("--from=cronjob/{RELEASE}-schedule-{SCHEDULE}"),
    ])?;
    cluster.in_release(&["wait", "--for=condition=Complete", "job/now", WAIT])?;
    cluster.in_release(&["delete", "job", "now", WAIT])?;
    let selector = format!("--selector=rds.csi.srvlab.io/schedule={SCHEDULE}");
    cluster.in_namespace(&["wait", "--for=condition=Ready", "vmsnapshot", &selector, WAIT])?;
    let name = cluster.in_namespace(&[
        "get",
        "vmsnapshot",
        &selector,
        "--output=jsonpath={.items[0].metadata.name}",
    ])?;
    upgrade("unscheduled.yaml")?;
    Ok(name)
}

/// What a GitOps tool compares.
async fn claims(cluster: &Cluster) -> Result<Vec<Value>> {
    let facts = |claim: &Value| json!([claim["metadata"]["uid"], claim["metadata"]["labels"], claim["spec"]]);
    Ok(cluster.api.list(&path("persistentvolumeclaims")).await?.iter().map(facts).collect())
}
