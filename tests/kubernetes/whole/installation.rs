//! The five commands of docs/install.md, as printed, from a bare server to a pod that has written to its volume. Then what the
//! manual recommends next: pods are kept away from the storage port, and the server requires authentication.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::tools;

use super::{System, ZONE};
use crate::check::ANY_DISK;
use crate::cluster::{self, Cluster, WAIT};
use crate::program::{run as run_command, tree};

/// The rules of docs/network-policy.md.
const BLOCK_PODS: &str = "nft add table inet storage; nft add chain inet storage forward '{ type filter hook forward priority -10; }'
    nft add rule inet storage forward ip daddr 10.0.0.2 tcp dport 4420 drop";

pub(super) async fn five_commands(cluster: &Cluster, system: &System) -> Result<()> {
    prepare_workstation(cluster, system)?;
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
    expect_findings(cluster, &["storage-from-pods"])?;
    for node in &system.nodes {
        node.sh(BLOCK_PODS).await?;
    }
    install_package(cluster, system).await?;
    expect_findings(cluster, &[])?;
    cluster.shell("kubectl delete -f examples/filesystem")?;
    cluster.all_deleted().await
}

/// Gives the shell what the page's section "Build" leaves, and root's login on the server.
fn prepare_workstation(cluster: &Cluster, system: &System) -> Result<()> {
    let programs = cluster.directory.join("programs");
    fs::create_dir_all(&programs)?;
    symlink(tools::rds_csi_of_image()?, programs.join("rds-csi"))?;
    symlink(tools::static_rds_csi()?, programs.join("rds-csi-static"))?;
    symlink(tools::kubectl_rds()?, programs.join("kubectl-rds"))?;
    let mut build = Command::new(tree().join("deploy/build"));
    build.arg("--programs").arg(programs).arg("--output").arg(cluster.directory.join("target/install"));
    run_command(build.arg("localhost").env("HELM", tools::helm()?).env("DPKG_DEB_COMPRESSOR_TYPE", "none"))?;

    for name in ["ssh", "scp"] {
        cluster.define_command(
            name,
            &format!(r#"exec /usr/bin/{name} -F '{}' "$@""#, system.server.ssh_config().display()),
        )?;
    }
    // The only value beyond the page's: the kernel of the controllers' nodes has no NVMe/TCP.
    let topology = json!({cluster::ZONE.0: ZONE});
    cluster.define_command(
        "helm",
        &format!(r#"exec '{}' "$@" --set-json 'topology={topology}'"#, tools::helm()?.display()),
    )
}

/// The package replaces the static program, while a volume is in use. Its settings then require authentication.
async fn install_package(cluster: &Cluster, system: &System) -> Result<()> {
    cluster.shell("scp target/install/rds-csi-server_*.deb root@10.0.0.2:server.deb")?;
    let script = "dpkg --install server.deb
        sed -i 's/^require_authentication = false/require_authentication = true/' /etc/rds-csi/storage-server.toml
        grep -q '^require_authentication = true' /etc/rds-csi/storage-server.toml; rds-csi storage-server check";
    system.server.sh(script).await?;
    cluster.shell("kubectl exec example -- sh -ec 'date >>/data/starts; sync /data/starts'")?;
    cluster.print("the server runs from its package, and requires authentication");
    Ok(())
}

/// `kubectl rds check` names these checks, and no other.
fn expect_findings(cluster: &Cluster, wanted: &[&str]) -> Result<()> {
    let printed =
        cluster.shell(&format!("kubectl rds check --output json --timeout 500 {ANY_DISK} || true"))?;
    let report: Value = serde_json::from_str(&printed)?;
    let rows = report["checks"].as_array().context("no checks")?;
    let found = Vec::from_iter(
        rows.iter().filter(|row| row["status"] != "ok").filter_map(|row| row["check"].as_str()),
    );
    ensure!(found == wanted, "{report}");
    cluster.print(&format!("kubectl rds check names {wanted:?}"));
    Ok(())
}
