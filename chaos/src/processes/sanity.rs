//! Runs csi-sanity while leaders are killed.
//!
//! csi-sanity does not retry, so it uses one replica that is never killed. That replica forwards to the
//! leader, also during an election. Only leaders on other replicas are killed; if the spared replica leads,
//! it is suspended until another one takes over.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use lab::dev::{Appliance, Cluster, Fabric};
use tests::sanity::{self, Report, Sanity};
use tests::tools;
use tokio::time::{Instant, sleep};

use super::ProcessArguments;

/// The node plugin that csi-sanity uses.
const NODE: &str = "node-a";
/// Pause between the recovery from one kill and the next.
const PAUSE: Duration = Duration::from_secs(2);
/// How long a killed replica stays down.
const AWAY: Duration = Duration::from_millis(500);
const LEADER_LIMIT: Duration = Duration::from_secs(15);
/// How long to wait for a leader before the next check.
const STEP_LIMIT: Duration = Duration::from_secs(1);
/// The node's volume limit. It is low, because csi-sanity fills the node.
const MAX_VOLUMES: u32 = 6;
/// Time limit of csi-sanity, in seconds.
const RUN_LIMIT_S: u64 = 600;

/// The access type that csi-sanity tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AccessType {
    /// File systems; requires root
    Mount,
    /// Block devices; requires root
    Block,
}

#[derive(Debug, Args)]
pub struct SanityArguments {
    #[command(flatten)]
    processes: ProcessArguments,
    /// Access type to test [default: both, one after the other]
    #[arg(long, value_enum)]
    access: Option<AccessType>,
    /// Path of csi-sanity [default: the one that tests/all built]
    #[arg(long, value_name = "PATH")]
    csi_sanity: Option<PathBuf>,
    /// Number of leaders that must be killed for each access type; fewer fail the run
    #[arg(long, default_value_t = 5)]
    min_kills: usize,
}

impl AccessType {
    fn name(self) -> &'static str {
        match self {
            Self::Mount => "mount",
            Self::Block => "block",
        }
    }
}

/// Runs csi-sanity. Fails if a spec fails, the appliance is not empty afterwards, or too few leaders were
/// killed.
pub async fn sanity(arguments: SanityArguments) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "loop devices and mounts require root");

    let csi_sanity = arguments.csi_sanity.map_or_else(tools::csi_sanity, Ok)?;
    let program = arguments.processes.program()?;
    let both = [AccessType::Mount, AccessType::Block];
    let chosen = both.into_iter().filter(|access| arguments.access.is_none_or(|wanted| wanted == *access));
    for access in chosen {
        run_once(arguments.processes.appliance, access, &program, &csi_sanity, arguments.min_kills)
            .await
            .with_context(|| format!("csi-sanity, {}", access.name()))?;
    }
    Ok(())
}

/// Runs csi-sanity once, on a new cluster.
async fn run_once(
    appliance: Appliance,
    access: AccessType,
    program: &Path,
    csi_sanity: &Path,
    min_kills: usize,
) -> Result<()> {
    let mut cluster =
        Cluster::builder().appliance(appliance).fabric(Fabric::Loop).binary(program).start().await?;
    limit_volumes(&mut cluster).await?;
    let spared = cluster.controllers().into_iter().next().context("there is no controller")?;
    let advertised = sanity::advertised(&cluster.csi(&spared)?, &cluster.csi(NODE)?).await?;
    let endpoint = |name: &str| format!("unix://{}", cluster.csi_socket(name).display());
    let run = Sanity {
        program: csi_sanity.to_owned(),
        node: endpoint(NODE),
        controller: endpoint(&spared),
        access_type: access.name(),
        paths: cluster.directory().to_owned(),
        directory: cluster.directory().to_owned(),
        pools: None,
        path_commands: None,
        limit_s: RUN_LIMIT_S,
    };
    let mut kills = 0;
    let report: Report = super::until_signal(async {
        tokio::select! {
            report = run.run() => report,
            never = kill_leaders(&mut cluster, &spared, &mut kills) => match never? {},
        }
    })
    .await?;
    println!(
        "csi-sanity, {}: {} passed, {} failed, {kills} leaders killed",
        run.access_type,
        report.passed.len(),
        report.failed.len()
    );
    report.expect_good(&advertised)?;
    tests::server::expect_empty(&cluster, appliance).await?;
    ensure!(kills >= min_kills, "only {kills} of {min_kills} leaders were killed");
    Ok(())
}

async fn kill_leaders(cluster: &mut Cluster, spared: &str, kills: &mut usize) -> Result<Infallible> {
    loop {
        let leader = cluster.leader(LEADER_LIMIT).await?;
        if leader.name == spared {
            let until = Instant::now() + LEADER_LIMIT;
            cluster.suspend(spared)?;
            while cluster.leader(STEP_LIMIT).await.map_or(true, |found| found.name == spared) {
                ensure!(Instant::now() < until, "no new leader while {spared} is suspended");
            }
            cluster.resume(spared)?;
        } else {
            cluster.kill(&leader.name)?;
            *kills += 1;
            sleep(AWAY).await;
            cluster.start(&leader.name)?;
            cluster.wait_until_ready(&leader.name).await?;
        }
        sleep(PAUSE).await;
    }
}

/// Sets the node's volume limit, which csi-sanity tests.
async fn limit_volumes(cluster: &mut Cluster) -> Result<()> {
    let path = cluster.config_path(NODE);
    let settings = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    fs::write(&path, format!("max_volumes = {MAX_VOLUMES}\n{settings}"))
        .with_context(|| format!("cannot write {}", path.display()))?;
    cluster.terminate(NODE).await?;
    cluster.start(NODE)?;
    cluster.wait_until_ready(NODE).await
}
