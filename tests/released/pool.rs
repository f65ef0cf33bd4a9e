//! A recorded cluster with a Linux server, whose NVMe target is simulated.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use lab::dev::{Appliance, Cluster, ClusterBuilder, STORAGE_SERVER};
use tests::ctl::ctl_ok;
use tests::requests::{eventually, retry};
use tests::{Lab, server};

use crate::files;
use crate::releases::Release;

pub(crate) fn cluster(directory: &Path) -> ClusterBuilder {
    Cluster::builder().appliance(Appliance::Linux).directory(directory)
}

/// Runs `storage-server restore`, as the server's unit does after a reboot.
pub(crate) fn start_server(program: &Path, settings: &Path, flags: &[&str]) -> Result<()> {
    let mut restore = Command::new(program);
    let output =
        restore.args(["storage-server", "restore", "--config"]).arg(settings).args(flags).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Starts the default appliance's server, and waits for its exports. Since 0.3.0 the leader has to confirm them first.
pub(crate) async fn restore_exports(lab: &Lab, program: &Path, count: usize) -> Result<()> {
    start_server(program, &lab.config_path(STORAGE_SERVER), &[])?;
    eventually("the server has its exports", async || {
        let offered = server::offered(lab)?;
        ensure!(offered.len() == count, "{offered:?}");
        Ok(())
    })
    .await
}

/// Each file of `RECORDED.content.txt` has its size and its first line, and all bytes that it has in the archive. That is ten times
/// faster to check than a recorded checksum.
pub(crate) fn expect_content(lab: &Lab, recorded: &str) -> Result<()> {
    let untouched = files::unpack(recorded)?;
    for line in fs::read_to_string(files::path(&format!("{recorded}.content.txt")))?.lines() {
        let (name, size, text) = match line.split("  ").collect::<Vec<_>>()[..] {
            [name, size, text] => (format!("appliance/{name}"), size, text),
            [name, size, _checksum, text] => (name.to_owned(), size, text),
            _ => bail!("{line}"),
        };
        let path = lab.directory().join(&name);
        let file = File::open(&path).with_context(|| format!("cannot open {name}"))?;
        ensure!(file.metadata()?.len().to_string() == size, "{name} has another size");
        ensure!(BufReader::new(file).lines().next().context("no line")?? == text, "{name} has other data");
        let compared = Command::new("cmp").arg(path).arg(untouched.path().join(&name)).output()?;
        ensure!(compared.status.success(), "{name} has changed: {compared:?}");
    }
    Ok(())
}

/// Waits until the pool and the ledger name each other, and the leader finds nothing wrong but the release's lost snapshot.
pub(crate) async fn expect_owned(lab: &Lab, release: Release) -> Result<()> {
    eventually("the pool and the ledger have their IDs", async || {
        let status = lab.status(&lab.leader_name().await?).await?;
        let identity = server::client(lab)?.identity().await?.unwrap_or_default();
        ensure!(
            identity.owner.map(String::from) == Some(status.cluster_id.clone()),
            "the pool has another owner"
        );
        ensure!(identity.pool.map(String::from) == status.pool_id, "{status:?}");
        let Some(lost) = release.lost_snapshot else {
            ensure!(status.findings.is_empty(), "{status:?}");
            return Ok(());
        };
        let subject = format!("snapshot {lost}");
        ensure!(status.findings.iter().any(|finding| finding.subject == subject), "{status:?}");
        // For a day after the loss, the server warns of it too.
        ensure!(status.findings.iter().all(|finding| finding.message.contains(lost)), "{status:?}");
        Ok(())
    })
    .await
}

/// Deletes all snapshots and volumes, and fails if the server keeps anything.
pub(crate) async fn delete_everything(lab: &Lab) -> Result<()> {
    let csi = lab.csi("controller-0")?;
    let listed: serde_json::Value = serde_json::from_str(&ctl_ok(lab, &["snapshots", "-o", "json"]).await?)?;
    for snapshot in listed["snapshots"].as_array().context("no list")? {
        let id = snapshot["id"].as_str().context("no ID")?;
        retry("delete a snapshot", || csi.delete_snapshot(id)).await?;
    }
    for volume in lab.ledger().await? {
        retry("unpublish", || csi.unpublish(&volume.id, "")).await?;
        retry("delete", || csi.delete(&volume.id)).await?;
    }
    server::expect_empty(lab, Appliance::Linux).await
}
