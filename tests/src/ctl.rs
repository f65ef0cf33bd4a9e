//! Runs `rds-csi ctl`.

use anyhow::{Context, Result, ensure};
use lab::dev::Cluster;
use tokio::process::Command;

use crate::requests::eventually;
use crate::tools;

/// The result of a command.
#[derive(Debug)]
pub struct Output {
    /// Whether the exit status was 0.
    pub success: bool,
    pub stdout: String,
    pub stderr: String,
}

/// Runs `rds-csi ctl` with `arguments`.
pub async fn ctl(lab: &Cluster, arguments: &[&str]) -> Result<Output> {
    let access = lab.operator_access();
    let mut command = Command::new(tools::rds_csi()?);
    command.arg("ctl").arg("--config").arg(access).args(arguments).kill_on_drop(true);
    let output = command.output().await.context("cannot run ctl")?;
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    Ok(Output { success: output.status.success(), stdout: text(output.stdout), stderr: text(output.stderr) })
}

/// Runs a command that must succeed, and returns its standard output.
pub async fn ctl_ok(lab: &Cluster, arguments: &[&str]) -> Result<String> {
    let output = ctl(lab, arguments).await?;
    ensure!(output.success, "ctl {arguments:?} failed: {}", output.stderr);
    Ok(output.stdout)
}

/// Retries a command until it succeeds, as it may meet an election, or nodes that have not reported yet.
pub async fn ctl_eventually_ok(lab: &Cluster, arguments: &[&str]) -> Result<String> {
    eventually("the command succeeds", async || ctl_ok(lab, arguments).await).await
}

/// For a test that fills a pool, in which the deleted volumes of earlier tests would make room.
pub async fn empty_trash(lab: &Cluster) -> Result<()> {
    let trash: serde_json::Value = serde_json::from_str(&ctl_ok(lab, &["trash", "--output=json"]).await?)?;
    for entry in trash["entries"].as_array().context("no list")? {
        ctl_ok(lab, &["purge", entry["id"].as_str().context("no ID")?, "--yes", "--deadline=90"]).await?;
    }
    Ok(())
}
