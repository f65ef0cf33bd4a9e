//! A rolling upgrade: the replicas and node plugins of a released version are replaced one at a time, under
//! load.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::dev::Cluster;
use rustix::process::{Pid, Signal, kill_process};
use state_machine::CLUSTER_VERSION;
use tests::callers::Callers;
use tests::connected::ConnectedVolume;
use tests::requests::{PATIENCE_MS, delete, eventually, retry, unpublish};
use tests::{Lab, tools};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::files::{RELEASED, expect_recorded, unpack};
use crate::opens::expect_limit;

/// How long the released program may take to start its cluster.
const START_MS: u64 = 60_000;

/// Maximum duration of a call including its retries. It equals a sidecar's timeout for one attempt.
pub(crate) const CALL_MS: u64 = 15_000;

/// How long a mixed cluster is observed: its leader checks every 2 s whether it can raise the cluster
/// version.
const OBSERVED_MS: u64 = 5_000;

/// Pause between two checks.
const CHECK_MS: u64 = 200;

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

/// Fails if the cluster version changes while the leader checks it several times.
async fn expect_version_stays(lab: &Lab, version: u32) -> Result<()> {
    let observed_until = Instant::now() + Duration::from_millis(OBSERVED_MS);
    while Instant::now() < observed_until {
        for name in lab.controllers() {
            let found = lab.status(&name).await?.cluster_version;
            ensure!(found == version, "{name} reports cluster version {found} although {RELEASED} is in use");
        }
        tokio::time::sleep(Duration::from_millis(CHECK_MS)).await;
    }
    Ok(())
}

/// Checks that the released program refuses the data directory after the cluster version was raised, and
/// names the solution.
pub(crate) async fn expect_downgrade_refused(
    lab: &mut Lab,
    name: &str,
    old: &Path,
    new: &Path,
) -> Result<()> {
    let format = lab.state_directory(name).join("FORMAT");
    eventually("the data directory has the new format", async || {
        let found = fs::read_to_string(&format)?;
        ensure!(found.contains("format 3"), "{found}");
        Ok(())
    })
    .await?;
    let refused = replace(lab, name, old).await.err().map(|error| format!("{error:#}")).unwrap_or_default();
    ensure!(refused.contains("start the version that wrote it"), "{refused}");
    lab.set_binary(name, new)?;
    lab.start_again(name).await
}

/// Creates a volume, stages it on the node, unpublishes and deletes it, all through one replica.
pub(crate) async fn expect_node_works(lab: &Lab, controller: &str, node: &str) -> Result<()> {
    let csi = lab.csi(controller)?;
    let volume = ConnectedVolume::create(lab, &csi, &format!("{controller}-{node}"), node).await?;
    retry("unpublish", || csi.unpublish(unpublish(&volume.id, node))).await?;
    ensure!(!volume.is_connected(lab), "still connected to {node} after an acknowledged unpublish");
    retry("delete", || csi.delete(delete(&volume.id))).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_does_not_interrupt_the_service() -> Result<()> {
    let (old, new) = (tools::released(RELEASED)?, tools::rds_csi()?);
    let directory = unpack("bf9d5ca/log-only")?;
    serve_once(&old, directory.path(), &[]).await?;
    Lab::run_on(Cluster::builder().directory(directory.path()).released(&old), async |lab| {
        expect_recorded(lab, "bf9d5ca/log-only").await?;
        let controllers = lab.controllers();
        let before = lab.status(&controllers[0]).await?.cluster_version;
        let csi = lab.csi(&controllers[0])?;
        let mut connected = Vec::new();
        for node in lab.nodes() {
            connected.push(ConnectedVolume::create(lab, &csi, &format!("connected-{node}"), &node).await?);
        }
        let mut callers = Callers::start(lab)?;
        callers.wait_for_progress().await?;

        // A StatefulSet replaces the last pod first.
        for (at, name) in controllers.iter().enumerate().rev() {
            replace(lab, name, &new).await?;
            callers.wait_for_progress().await?;
            if at == 0 {
                break;
            }
            // A downgrade is possible until the cluster version is raised.
            replace(lab, name, &old).await?;
            replace(lab, name, &new).await?;
            kill_leaders_until(lab, &controllers[at..]).await?;
            callers.wait_for_progress().await?;
            expect_version_stays(lab, before).await?;
            expect_node_works(lab, name, "node-c").await?;
            expect_limit(&lab.csi(name)?).await?;
        }
        eventually("the cluster version is raised", async || {
            for name in &controllers {
                let version = lab.status(name).await?.cluster_version;
                ensure!(
                    version == CLUSTER_VERSION && version > before,
                    "{name} reports cluster version {version}, before the upgrade: {before}"
                );
            }
            Ok(())
        })
        .await?;
        expect_downgrade_refused(lab, &controllers[1], &old, &new).await?;
        expect_node_works(lab, &controllers[0], "node-c").await?;

        for node in lab.nodes() {
            replace(lab, &node, &new).await?;
            callers.wait_for_progress().await?;
            expect_node_works(lab, &controllers[0], &node).await?;
        }
        let slowest = callers.finish().await?;
        ensure!(slowest < Duration::from_millis(CALL_MS), "a call took {slowest:?}");
        println!("the slowest call took {slowest:?}");

        for volume in &connected {
            ensure!(volume.is_connected(lab), "the upgrade disconnected {} from {}", volume.id, volume.node);
            volume.stage(lab).await?;
        }
        for volume in lab.ledger().await?.iter().filter(|volume| is_of_this_test(&volume.name)) {
            retry("unpublish", || csi.unpublish(unpublish(&volume.id, ""))).await?;
            retry("delete", || csi.delete(delete(&volume.id))).await?;
        }
        expect_recorded(lab, "bf9d5ca/log-only").await?;
        lab.settle().await?;
        eventually("all replicas have the same state", async || lab.expect_equal_replicas().await).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_without_data_accepts_a_snapshot_of_the_other_version() -> Result<()> {
    let (old, new) = (tools::released(RELEASED)?, tools::rds_csi()?);
    let directory = unpack("bf9d5ca/with-snapshot")?;
    serve_once(&old, directory.path(), &[]).await?;
    Lab::run_on(Cluster::builder().directory(directory.path()).released(&old), async |lab| {
        let controllers = lab.controllers();
        replace(lab, &controllers[2], &new).await?;
        for (leaders, wiped) in [(&controllers[2..], &controllers[0]), (&controllers[..2], &controllers[2])] {
            kill_leaders_until(lab, leaders).await?;
            lab.kill(wiped)?;
            lab.wipe(wiped)?;
            lab.start_again(wiped).await?;
            eventually("the replica is a voter again", async || {
                let status = lab.status(wiped).await?;
                let own = status.replicas.iter().find(|replica| replica.id == status.responder_id);
                ensure!(own.is_some_and(|own| own.voter) && status.replicas.len() == 3, "{status:?}");
                Ok(())
            })
            .await?;
            ensure!(has_snapshot(lab, wiped)?, "{wiped} received the log instead of a snapshot");
        }
        for name in &controllers[..2] {
            replace(lab, name, &new).await?;
        }
        expect_recorded(lab, "bf9d5ca/with-snapshot").await?;
        eventually("all replicas have the same state", async || lab.expect_equal_replicas().await).await
    })
    .await
}

fn has_snapshot(lab: &Lab, name: &str) -> Result<bool> {
    Ok(fs::read_dir(lab.state_directory(name).join("snapshots"))?.next().is_some())
}

fn is_of_this_test(name: &str) -> bool {
    ["caller-", "connected-"].iter().any(|start| name.starts_with(start))
}
