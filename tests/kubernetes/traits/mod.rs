//! The driver on a cluster that is unlike the others here: `tests/kubernetes/run --whole traits`.
//!
//! It has [flannel's overlay and IPv6 first](crate::cluster::overlay), real NVMe/TCP, and two unusual [`machines`].

mod machines;
mod shutdown;

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::vm::{Artifacts, DebianMachine, Role};

use crate::cluster::{Cluster, WAIT, network};
use crate::operation::check::ANY_DISK;
use crate::whole::{System, installation};
use machines::{ELSEWHERE, NESTED};

const HELM: &str = "rds-csi target/install/rds-csi.tgz --namespace rds-csi";
/// An emulated node needs minutes for a pod.
const CHECK: &str = "kubectl rds check --output json --timeout 300";

pub(crate) async fn start(cluster: &Cluster) -> Result<System> {
    let artifacts = Artifacts::find()?;
    let (server, first, second) = tokio::try_join!(
        DebianMachine::start(&artifacts, "server", Role::Server, network::create_server_port()?),
        machines::with_modules_elsewhere(cluster),
        machines::nested(cluster),
    )?;
    cluster.print("the server and 2 more nodes are ready");
    Ok(System { server, nodes: [first, second], pair: None })
}

pub(crate) async fn run(cluster: &mut Cluster, system: &mut System) -> Result<()> {
    installation::prepare_workstation(cluster, system)?;
    cluster.start_snapshot_controller("snapshot-controller", &[])?;
    install(cluster).await.context("the installation")?;
    let System { server, nodes: [elsewhere, nested], .. } = system;
    elsewhere
        .sh("test ! -e /lib/modules; test -d /sys/module/nvme_tcp; nft list table inet rds_csi_pods")
        .await?;
    nested.sh("test ! -e /sys/bus/workqueue/devices/nvme-auth-wq").await?;

    let idle = shutdown::idle(cluster, elsewhere).await.context("the reboot of an idle node")?;
    let guard = shutdown::start_writer(cluster, elsewhere).await?;
    cluster.shell(&format!(
        "helm upgrade {HELM} --reset-then-reuse-values --values added.yaml --set node.maxUnavailable=2"
    ))?;
    cluster.all_ready()?;
    shutdown::expect_nothing_released(cluster, elsewhere, &guard).await?;
    shutdown::under_writer(cluster, elsewhere, server, idle).await.context("the reboot under a writer")?;

    expect_uninstall_refused(cluster)?;
    cluster.stop_pod("reader").await.context("the release in a nested PID namespace")?;
    cluster.delete_claims().await?;
    check_with_volume(cluster)?;
    cluster.all_deleted().await?;
    cluster.shell(&format!("helm uninstall rds-csi --namespace rds-csi --wait {WAIT}"))?;
    cluster
        .eventually_slowly("the guard ends with the driver", async || {
            elsewhere.sh("! pgrep --full 'guard-shutdow[n]'").await
        })
        .await
        .map(drop)
}

/// Without the value for the nested namespace, so that the driver has to name it too.
async fn install(cluster: &Cluster) -> Result<()> {
    cluster.shell(
        "ssh-keygen -t ed25519 -N '' -f rds-csi; scp target/install/rds-csi rds-csi.pub root@10.0.0.2:
        ssh root@10.0.0.2 ./rds-csi storage-server setup --disk /dev/vdb --key rds-csi.pub --allow-nodes-without-authentication >server.yaml",
    )?;
    let values = "--values server.yaml --set 'raftData.nodes={node-a,node-b,node-c}'";
    let topology =
        format!("--set 'topology.{}={}'", crate::cluster::ZONE.0.replace('.', "\\."), crate::whole::ZONE);
    let report = check(cluster, &format!("{values} {topology}"))?;
    ensure!(status_on(&report, "pid-namespace", NESTED) == "failed", "{report}");
    ensure!(status_on(&report, "pid-namespace", ELSEWHERE) == "ok", "{report}");
    fs::write(cluster.directory.join("added.yaml"), report["values"].to_string())?;
    cluster.print(&format!("before the installation, check asks for the values {}", report["values"]));

    cluster.shell(&format!(
        "helm install {HELM} --create-namespace {values} --set-file appliance.privateKey=rds-csi"
    ))?;
    cluster.all_ready()?;
    let addresses = cluster.in_release(&["get", "pods", "--output=jsonpath={.items[*].status.podIP}"])?;
    ensure!(addresses.split_whitespace().all(|address| address.contains(':')), "{addresses}");
    cluster
        .eventually_slowly("the nested namespace is a problem", async || {
            let status = cluster.ctl(&["status"], None)?;
            let unfit = Vec::from_iter(status["problems"].as_array().into_iter().flatten().filter(|one| one["code"] == "node_unfit"));
            ensure!(matches!(unfit[..], [one] if one["subject"] == NESTED && one.to_string().contains("nestedPid")), "{status}");
            Ok(())
        })
        .await?;
    cluster.print("all pods are ready with IPv6 first, and the driver names the nested namespace");
    Ok(())
}

fn expect_uninstall_refused(cluster: &Cluster) -> Result<()> {
    let printed = cluster.shell("! helm uninstall rds-csi --namespace rds-csi 2>&1")?;
    let log = cluster.in_release(&["logs", "job/rds-csi-has-no-volumes"])?;
    ensure!(printed.contains("has-no-volumes") && log.contains("2 in all"), "{printed}{log}");
    cluster.print(&format!("helm uninstall is refused:\n{printed}"));
    cluster.shell(
        log.split('`').find(|part| part.starts_with("helm rollback")).context("the log has no way back")?,
    )?;
    cluster.shell(&format!("helm upgrade {HELM} --reset-then-reuse-values"))?;
    cluster.all_ready()
}

fn check_with_volume(cluster: &Cluster) -> Result<()> {
    let report = check(cluster, "--volume rds-ext4")?;
    let rows = report["checks"].as_array().context("no checks")?;
    let mut others = Vec::from_iter(
        rows.iter().filter(|row| row["status"] != "ok").filter_map(|row| row["check"].as_str()),
    );
    others.dedup();
    // The nested node has no systemd and no authentication, and the controllers' nodes have their ledgers in memory.
    ensure!(others == ["shutdown", "authentication", "ledger-medium"], "{report}");
    for (name, words) in [
        ("storage-from-pods", "is closed"),
        ("gateway-from-nodes", "is open"),
        ("webhook-from-api", "reaches"),
        ("volume-elsewhere", "reads the same data"),
        ("volume-snapshot", "was restored"),
    ] {
        let row = rows
            .iter()
            .find(|row| row["check"] == name)
            .with_context(|| format!("{name} is not in {report}"))?;
        let message = row["message"].as_str().unwrap_or_default();
        ensure!(message.contains(words) && !message.contains("no other node"), "{row}");
        cluster.print(&format!("{name}: {message}"));
    }
    Ok(())
}

fn check(cluster: &Cluster, flags: &str) -> Result<Value> {
    let printed = cluster.shell(&format!("{CHECK} {ANY_DISK} {flags} || true"))?;
    serde_json::from_str(&printed).with_context(|| format!("check printed {printed:?}"))
}

fn status_on<'a>(report: &'a Value, check: &str, node: &str) -> &'a str {
    let is_meant = |row: &&Value| {
        row["check"] == check && row["nodes"].as_array().is_some_and(|all| all.iter().any(|one| one == node))
    };
    let row = report["checks"].as_array().into_iter().flatten().find(is_meant);
    row.and_then(|row| row["status"].as_str()).unwrap_or_default()
}
