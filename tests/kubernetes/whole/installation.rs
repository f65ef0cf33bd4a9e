//! The five commands of docs/install.md, as printed, from a bare server to a pod that has written to its volume. They leave the
//! storage port closed to pods and to other hosts. docs/tutorial.md has the same commands, and ends with a bare server again.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::tools;

use super::{System, ZONE, leftovers};
use crate::cluster::program::run as run_command;
use crate::cluster::{self, Cluster, WAIT};
use crate::operation::check::ANY_DISK;

const SETTINGS: &str = "/etc/rds-csi/storage-server.toml";
const PODS_TABLE: &str = "table inet rds_csi_pods";
/// These print 0 after a connection, and the status of `timeout` if the packets are dropped.
const FROM_POD: &str =
    "kubectl exec example -- sh -c 'timeout 5 telnet 10.0.0.2 4420 </dev/null >/dev/null 2>&1; echo $?'";
const FROM_HOST: &str = "timeout 5 bash -c ': </dev/tcp/10.0.0.2/4420' && echo 0 || echo $?";
const OPEN: &[&str] = &["0"];
pub(super) const CLOSED: &[&str] = &["124", "143"];

pub(super) async fn tutorial(cluster: &Cluster, system: &System) -> Result<()> {
    cluster.run_page("docs/tutorial.md")?;
    for machine in &cluster.machines {
        let left = run_command(machine.enter().args(["ls", "-A", "/var/lib/rds-csi"]))?;
        ensure!(left.is_empty(), "{} still has {left}", machine.name);
    }
    leftovers::expect_none(cluster, &system.server).await
}

pub(crate) async fn five_commands(cluster: &Cluster, system: &System) -> Result<()> {
    let commands = cluster.run_page("docs/install.md")?;
    ensure!(commands == 5, "the page has {commands} commands");
    cluster.kubectl(&["wait", "--for=condition=Ready", "pod/example", WAIT])?;
    let written = cluster.shell("kubectl logs example")?;
    ensure!(written.starts_with("started at ") && written.lines().count() == 1, "{written}");
    system.server.sh(&format!("grep -rqF '{}' /srv/rds-csi/volumes", written.trim_end())).await?;
    cluster.print(&format!("the server's pool has the pod's line `{}`", written.trim_end()));
    for command in ["status", "nodes", "volumes"] {
        cluster
            .print(&format!("kubectl rds {command}\n{}", cluster.shell(&format!("kubectl rds {command}"))?));
    }
    Ok(())
}

/// Follows [`five_commands`], and deletes its pod.
pub(super) async fn secure(cluster: &Cluster, system: &System) -> Result<()> {
    port_is_closed(cluster, system).await?;
    install_package(cluster, system).await?;
    expect_no_findings(cluster)?;
    cluster.shell("kubectl delete -f examples/filesystem")?;
    cluster.all_deleted().await
}

/// The test's own machine has no node plugin, so it is no node for the server.
async fn port_is_closed(cluster: &Cluster, system: &System) -> Result<()> {
    let expect = |script: &str, wanted: &[&str]| -> Result<()> {
        let status = cluster.shell(script)?;
        ensure!(wanted.contains(&status.trim()), "{script}: {status}");
        Ok(())
    };
    let only_nodes = |value: bool| format!("sed -i 's/^only_nodes = .*/only_nodes = {value}/' {SETTINGS}");
    let settings = format!(
        "grep -x 'require_authentication = true' {SETTINGS}; grep -x 10.0.0.2 /sys/kernel/config/nvmet/ports/4420/addr_traddr"
    );
    system.server.sh(&settings).await?;
    expect(FROM_POD, CLOSED)?;
    cluster.eventually("the server drops another host", async || expect(FROM_HOST, CLOSED)).await?;
    // One of them has no volume.
    for node in &system.nodes {
        node.sh(&format!("nft list {PODS_TABLE}; timeout 60 bash -c ': </dev/tcp/10.0.0.2/4420'")).await?;
    }

    system.server.sh(&only_nodes(false)).await?;
    cluster.eventually("the server's lease ends", async || expect(FROM_HOST, OPEN)).await?;
    expect(FROM_POD, CLOSED).context("with only the node's rule")?;
    cluster
        .eventually("the pod connects without the rules", async || {
            let delete = format!("nft add {PODS_TABLE}; nft delete {PODS_TABLE}");
            tokio::try_join!(system.nodes[0].sh(&delete), system.nodes[1].sh(&delete))?;
            expect(FROM_POD, OPEN)
        })
        .await?;
    cluster.eventually("the node's rule is back", async || expect(FROM_POD, CLOSED)).await?;
    system.server.sh(&only_nodes(true)).await?;
    cluster.print("only nodes reach the storage port; without the rules, a pod and another host do");
    Ok(())
}

/// Gives the shell the build, and root's login on the server and on the controllers' nodes, which have no sshd.
pub(crate) fn prepare_workstation(cluster: &Cluster, system: &System) -> Result<()> {
    cluster.provide_build(true)?;
    let logins = cluster.machines.iter().map(|machine| {
        format!(r#"[ "$1" != root@{} ] || exec {:?} sh -c "$2""#, machine.name, machine.enter())
    });
    let logins = Vec::from_iter(logins).join("; ");
    for name in ["ssh", "scp"] {
        cluster.define_command(
            name,
            &format!(r#"{logins}; exec /usr/bin/{name} -F '{}' "$@""#, system.server.ssh_config().display()),
        )?;
    }
    // The only value beyond the page's: the kernel of the controllers' nodes has no NVMe/TCP.
    let topology = json!({cluster::ZONE.0: ZONE});
    cluster.define_command(
        "helm",
        &format!(
            r#"case $1 in uninstall | get | rollback) ;; *) set -- "$@" --set-json 'topology={topology}' ;; esac; exec '{}' "$@""#,
            tools::helm()?.display()
        ),
    )
}

/// The package replaces the static program, while a volume is in use. The settings stay.
async fn install_package(cluster: &Cluster, system: &System) -> Result<()> {
    cluster.shell("scp target/install/rds-csi-server_*.deb root@10.0.0.2:server.deb")?;
    let script = "dpkg --install --force-confold server.deb
        grep -q '^require_authentication = true' /etc/rds-csi/storage-server.toml; rds-csi storage-server check";
    system.server.sh(script).await?;
    cluster.shell("kubectl exec example -- sh -ec 'date >>/data/starts; sync /data/starts'")?;
    cluster.print("the server runs from its package, and requires authentication");
    Ok(())
}

fn expect_no_findings(cluster: &Cluster) -> Result<()> {
    let printed =
        cluster.shell(&format!("kubectl rds check --output json --timeout 500 {ANY_DISK} || true"))?;
    let report: Value = serde_json::from_str(&printed)?;
    let rows = report["checks"].as_array().context("no checks")?;
    // The controllers' nodes have their ledgers in memory.
    ensure!(rows.iter().all(|row| row["status"] == "ok" || row["check"] == "ledger-medium"), "{report}");
    ensure!(rows.iter().any(|row| row["check"] == "storage-from-pods"), "{report}");
    cluster.print("kubectl rds check finds nothing");
    Ok(())
}
