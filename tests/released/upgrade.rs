//! The steps of a rolling upgrade, in which the replicas and node plugins of a released version are replaced one at a time.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tests::connected::ConnectedVolume;
use tests::requests::{PATIENCE_MS, eventually, retry};
use tests::{Lab, tools};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::formats;
use crate::releases::Release;

/// How long the released program may take to start its cluster.
const START_MS: u64 = 60_000;

/// Maximum duration of a call including its retries. It equals a sidecar's timeout for one attempt.
pub(crate) const CALL_MS: u64 = 15_000;

/// Starts and stops the cluster in `directory` with the released program, which writes its settings files.
pub(crate) async fn serve_once(program: &Path, directory: &Path, arguments: &[&str]) -> Result<()> {
    let mut dev = Command::new(program);
    dev.args(["dev", "--data-dir"]).arg(directory).args(arguments).stdout(Stdio::piped()).kill_on_drop(true);
    let mut dev = dev.spawn().context("cannot start the released program")?;
    let mut lines = BufReader::new(dev.stdout.take().context("standard output is not piped")?).lines();
    let first = timeout(Duration::from_millis(START_MS), lines.next_line()).await;
    first
        .context("the released program did not start a cluster in time")??
        .context("the released program exited immediately")?;
    let pid = dev.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    let pid = pid.context("the released program exited")?;
    kill_process(pid, Signal::TERM)?;
    // The program stops its processes first, and prints a line for each that failed.
    while let Some(line) = lines.next_line().await? {
        ensure!(!line.contains("ended:"), "{line}");
    }
    ensure!(dev.wait().await?.success(), "the released program failed");
    Ok(())
}

/// Stops the process with SIGTERM, and starts it with another program.
pub(crate) async fn replace(lab: &mut Lab, name: &str, program: &Path) -> Result<()> {
    let status = lab.terminate(name).await?;
    ensure!(status.success(), "{name} exited with {status}");
    lab.set_binary(name, program)?;
    lab.start_again(name).await.with_context(|| format!("cannot start {name} with {}", program.display()))
}

/// Kills leaders until one of `wanted` is elected.
pub(crate) async fn kill_leaders_until(lab: &mut Lab, wanted: &[String]) -> Result<()> {
    let give_up = Instant::now() + Duration::from_millis(PATIENCE_MS);
    loop {
        let leader = lab.leader_name().await?;
        lab.kill(&leader)?;
        let next = lab.leader_name().await?;
        lab.start_again(&leader).await?;
        if wanted.contains(&next) {
            return Ok(());
        }
        ensure!(Instant::now() < give_up, "none of {wanted:?} was elected");
    }
}

/// Checks that the released program refuses the data directory after the cluster version was raised, and
/// names the solution.
pub(crate) async fn expect_downgrade_refused(
    lab: &mut Lab,
    name: &str,
    from: Release,
    new: &Path,
) -> Result<()> {
    let old = &tools::released(from.commit)?;
    let format = lab.state_directory(name).join("FORMAT");
    let present = formats::present()?;
    eventually("the data directory has the new formats", async || {
        let (found, status) = (fs::read_to_string(&format)?, lab.status(name).await?);
        ensure!(found.contains(&format!("format {}", present.disk)), "{found}");
        ensure!(status.cluster_version == present.cluster, "{status:?}");
        Ok(())
    })
    .await?;
    let refused = replace(lab, name, old).await.err().map(|error| format!("{error:#}")).unwrap_or_default();
    let remedy = if from.formats.disk < present.disk {
        "start the version that wrote it"
    } else {
        "Start the program that wrote this data"
    };
    ensure!(refused.contains(remedy), "{refused}");
    lab.set_binary(name, new)?;
    lab.start_again(name).await
}

/// Creates a volume, stages it on the node, unpublishes and deletes it, all through one replica.
pub(crate) async fn expect_node_works(lab: &Lab, controller: &str, node: &str) -> Result<()> {
    let csi = lab.csi(controller)?;
    let volume = ConnectedVolume::create(lab, &csi, &format!("{controller}-{node}"), node).await?;
    retry("unpublish", || csi.unpublish(&volume.id, node)).await?;
    ensure!(!volume.is_connected(lab), "still connected to {node} after an acknowledged unpublish");
    retry("delete", || csi.delete(&volume.id)).await.map(drop)
}
