//! The upgrade from the last release by the commands of docs/upgrade.md, its rollback and the upgrade again, with a Linux server, while a pod writes to its volume.
//! The server's NVMe target is simulated, and a link stands for its installed program.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use state_machine::CLUSTER_VERSION;
use tests::tools;

use crate::cluster::images::{self, CURRENT, DRIVER};
use crate::cluster::program::tree;
use crate::cluster::{Cluster, NAMESPACE, NODES, WAIT};
use crate::driver;
use crate::driver::objects;
use crate::operation::upgrade::released_chart;
use crate::volumes::disruption::{CLAIM, pod};
use crate::volumes::linux;

const COMMIT: &str = "61e204e";
/// What the chart of that commit names.
const TAG: &str = "0.4.0";
const SERVER_PROGRAM: &str = "server-program";
pub(super) const WRITER: &str = "writer";
/// Appends the numbers from 1 on, each durably. Any error ends the pod.
const WRITE: &str = "trap 'exit 0' TERM; n=0
    while :; do n=$((n + 1)); echo $n >>/data/numbers; sync /data/numbers; sleep 0.2; done";

pub(crate) async fn run(cluster: &mut Cluster) -> Result<()> {
    install_release(cluster)?;
    cluster.claim(&objects::claim(CLAIM, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    start_writer(cluster)?;
    fill_pool(cluster, "before").await?;
    let (old_pods, old_status) = (pods_with(cluster, TAG)?, cluster.ctl(&["status"], None)?);
    let written = cluster.eventually("the pod writes", async || count_written(cluster, WRITER)).await?;
    cluster.print(&format!("release {COMMIT} is installed, and a pod writes to its volume"));

    cluster.shell("kubectl rds backup - > before-upgrade.backup")?;
    build(cluster)?;
    fs::remove_file(cluster.directory.join(SERVER_PROGRAM))?;
    symlink(tools::rds_csi()?, cluster.directory.join(SERVER_PROGRAM))?;
    // An installation restarts the pool's service, which ends the logins.
    cluster.shell("kill $(cat service.pid)")?;
    cluster.section("docs/upgrade.md", "Step by step", &[])?.run_rest()?;

    go_back_and_forth(cluster, &old_status).await?;

    let new_pods = pods_with(cluster, CURRENT)?;
    ensure!(new_pods.is_disjoint(&old_pods), "not all of {old_pods:?} were replaced");
    cluster.eventually("the upgrade is complete", async || expect_complete(cluster, &old_status)).await?;
    cluster.print(&format!(
        "all {} pods are replaced\n{}",
        new_pods.len(),
        cluster.shell("kubectl rds status")?
    ));
    let during = count_written(cluster, WRITER)?;
    ensure!(during > written, "the pod has written nothing since line {written}");
    cluster
        .eventually("the pod still writes", async || {
            ensure!(count_written(cluster, WRITER)? > during);
            Ok(())
        })
        .await?;

    cluster.stop_pod(WRITER).await?;
    cluster.start_pod(&pod("next", NODES[1]))?;
    ensure!(count_written(cluster, "next")? > during, "the volume has lost lines");
    cluster.print(&format!("the pod wrote {} lines meanwhile, and the next one has all", during - written));
    cluster.stop_pod("next").await?;
    cluster.in_namespace(&["delete", "volumesnapshots", "--all", WAIT])?;
    cluster.delete_claims().await
}

pub(super) fn start_writer(cluster: &Cluster) -> Result<()> {
    let mut writer = pod(WRITER, NODES[0]);
    writer["spec"]["containers"][0]["command"] = json!(["sh", "-ec", WRITE]);
    writer["spec"]["restartPolicy"] = json!("Never");
    cluster.start_pod(&writer)
}

/// Adds a snapshot, and an entry of the trash.
async fn fill_pool(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.apply(&[json!({"apiVersion": "snapshot.storage.k8s.io/v1", "kind": "VolumeSnapshot",
        "metadata": {"name": name, "namespace": NAMESPACE}, "spec": {"source": {"persistentVolumeClaimName": CLAIM}}})])?;
    cluster.in_namespace(&[
        "wait",
        "--for=jsonpath={.status.readyToUse}=true",
        "volumesnapshot",
        name,
        WAIT,
    ])?;
    let volume = cluster.claim(&objects::claim(name, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    // The trash keeps only a volume that was attached.
    cluster.start_pod(&objects::pod(name, NODES[1], &[(name, "/data")]))?;
    cluster.in_namespace(&["delete", "pod", name, WAIT])?;
    cluster.in_namespace(&["delete", "pvc", name, WAIT])?;
    cluster.kubectl(&["wait", "--for=delete", "pv", &volume, WAIT]).map(drop)
}

/// The earlier release has to work with what the new one has made, until the upgrade is finalized.
async fn go_back_and_forth(cluster: &Cluster, before: &Value) -> Result<()> {
    let waits = async || cluster.shell("kubectl rds status | grep 'helm rollback.*finalize-upgrade'");
    cluster.print(&cluster.eventually("the cluster version waits", waits).await?);
    fill_pool(cluster, "between").await?;
    let mut large = objects::claim("large", "preallocated", "ReadWriteOnce", "Block");
    large["spec"]["resources"]["requests"]["storage"] = json!("3Gi");
    cluster.apply(&[objects::class("preallocated", &json!({"preallocated": "true"}))])?;
    cluster.claim(&large).await?;
    cluster.shell("kubectl rds volumes large | grep '% preallocated'")?;

    cluster.shell(&format!("{} rollback rds-csi --namespace rds-csi", tools::helm()?.display()))?;
    cluster.all_ready()?;
    pods_with(cluster, TAG)?;
    let status = cluster.ctl(&["status"], None)?;
    ensure!(["cluster_id", "cluster_version"].iter().all(|field| status[field] == before[field]), "{status}");
    fill_pool(cluster, "back").await?;
    cluster.print("the earlier release runs again, and makes volumes and snapshots");

    cluster.section("docs/upgrade.md", "Step by step", &[])?.run_rest()?;
    cluster.print(&cluster.shell("kubectl rds finalize-upgrade")?);
    let count = |list: &str, field: &str| {
        Ok::<_, anyhow::Error>(cluster.ctl(&[list], None)?[field].as_array().map(Vec::len))
    };
    ensure!(
        [count("snapshots", "snapshots")?, count("trash", "entries")?] == [Some(3); 2],
        "a snapshot or an entry is missing"
    );
    Ok(())
}

/// Replaces the installation, and the server of an earlier scenario.
fn install_release(cluster: &mut Cluster) -> Result<()> {
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    linux::remove_server(cluster)?;
    if cluster.services.iter().all(|service| service.name != "snapshot-controller") {
        cluster.start_snapshot_controller("snapshot-controller", &[])?;
    }
    let program = cluster.directory.join(SERVER_PROGRAM);
    symlink(tools::released(COMMIT)?, &program)?;
    linux::Server::first(cluster).start(cluster, &program)?;
    cluster.import(&[images::of_driver(TAG)?])?;
    // Users may have pinned the image, and the upgrade keeps their values.
    let (port, tag) = (format!("appliance.sshPort={}", linux::SSH_PORT), format!("image.tag={TAG}"));
    let settings = ["appliance.kind=linux", "appliance.sshUser=root", &port, &tag];
    cluster.helm_apply("install", &released_chart(cluster, COMMIT)?, &settings)
}

/// Gives the shell what `deploy/build` leaves. The nodes have its image already.
fn build(cluster: &Cluster) -> Result<()> {
    cluster.provide_build(false)?;
    // The only flag beyond the page's: the kernel has no NVMe/TCP.
    let (helm, renderer) = (tools::helm()?, tree().join("tests/kubernetes/use-loop-devices"));
    let script = format!(r#"exec '{}' "$@" --post-renderer '{}'"#, helm.display(), renderer.display());
    cluster.define_command("helm", &script)
}

/// The UIDs of the controllers and the node plugins, which all have to run the image with this tag.
fn pods_with(cluster: &Cluster, tag: &str) -> Result<BTreeSet<String>> {
    let selector = "--selector=app.kubernetes.io/component in (controller,node)";
    let list: Value =
        serde_json::from_str(&cluster.in_release(&["get", "pods", selector, "--output=json"])?)?;
    let mut uids = BTreeSet::new();
    for pod in list["items"].as_array().context("no pods")? {
        let containers = pod["status"]["containerStatuses"].as_array().context("no containers")?;
        let is_driver = |one: &&Value| one["name"] == driver::CONTROLLER || one["name"] == "node";
        let image = &containers.iter().find(is_driver).context("no container of the driver")?["image"];
        ensure!(*image == format!("{DRIVER}:{tag}"), "{} runs {image}", pod["metadata"]["name"]);
        uids.insert(pod["metadata"]["uid"].as_str().context("no UID")?.to_owned());
    }
    ensure!(uids.len() == 2 * NODES.len(), "there are {} pods", uids.len());
    Ok(uids)
}

fn expect_complete(cluster: &Cluster, before: &Value) -> Result<()> {
    let status = cluster.ctl(&["status"], None)?;
    let controllers = (0..NODES.len()).map(|number| &status["answers"][number]["version"]);
    let nodes = NODES.map(|node| &status["node_versions"][node]);
    let mut versions = controllers.chain(nodes).chain([&status["appliances"][0]["version"]]);
    ensure!(versions.all(|version| version == CURRENT) && status["incomplete_upgrade"] == "", "{status}");
    ensure!(status["cluster_version"] == CLUSTER_VERSION && status["findings"] == json!([]), "{status}");
    ensure!(["cluster_id", "pool_id"].iter().all(|id| status[id] == before[id]), "{status}");
    Ok(())
}

/// The number of lines of [`WRITE`]. Fails if one is missing or wrong.
pub(super) fn count_written(cluster: &Cluster, pod: &str) -> Result<usize> {
    let text = cluster.execute(pod, "cat /data/numbers")?;
    let wrong = text.lines().zip(1_usize..).find(|(line, number)| line.parse() != Ok(*number));
    ensure!(wrong.is_none(), "{pod} reads {wrong:?}");
    Ok(text.lines().count())
}
