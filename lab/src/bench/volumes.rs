//! `bench volumes`: many real volumes in the pool of one Linux server.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use backend::ApplianceConfig;
use clap::Args;
use commands::table::Table;
use proto::csi::v1::CreateSnapshotRequest;
use state_machine::AppliancePath;
use tokio::process::Command;
use tokio::task::JoinSet;
use tonic::Status;
use uuid::Uuid;

use super::frame::cluster::{CALL_LIMIT, LEADER_LIMIT};
use super::frame::samples::Samples;
use super::pools::Rows;
use super::scale::SMALL_VOLUME_BYTES;
use super::sessions::{cpu_share, memory_mib};
use super::target_in_memory;
use crate::dev::requests::{create, with_timeout};
use crate::dev::{Appliance, Cluster, STORAGE_SERVER, poll_until};

const CLIENTS: u64 = 32;
/// Of one request. The sidecars repeat a request for ever.
const MAX_ATTEMPTS: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const START_LIMIT: Duration = Duration::from_secs(600);

/// Create many volumes in one pool through CSI, then measure the server's service, and the ledger's backup and restore
#[derive(Debug, Args)]
pub(super) struct VolumesArguments {
    /// A directory on XFS, for a temporary cluster and its pool
    directory: PathBuf,
    /// Number of volumes
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=controller::MAX_VOLUMES as u64))]
    volumes: u64,
    /// Number of snapshots of each volume
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=100))]
    snapshots: u32,
    /// Duration of the measurement of the idle service, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
}

pub(super) async fn measure(arguments: &VolumesArguments) -> anyhow::Result<()> {
    let directory =
        tempfile::tempdir_in(&arguments.directory).context("cannot create the cluster's directory")?;
    let _target = target_in_memory(directory.path())?;
    let builder = Cluster::builder().appliance(Appliance::Linux).directory(directory.path());
    let mut cluster = builder.nodes(1).log_filter("warn").start().await?;
    // One table after each part, because the first one takes long and a later one may fail.
    print(create_all(&cluster, arguments).await?)?;
    print(measure_service(&mut cluster, arguments.seconds).await?)?;
    print(back_up_and_restore(&mut cluster, arguments.volumes).await?)
}

fn print(rows: Rows) -> anyhow::Result<()> {
    let mut table = Table::new(["WHAT", "VALUE"]);
    for (what, value) in rows {
        table.row([what.to_owned(), format!("{value:.2}")]);
    }
    commands::output::print(&format!("{}\n", table.render()))
}

async fn create_all(cluster: &Cluster, arguments: &VolumesArguments) -> anyhow::Result<Rows> {
    let VolumesArguments { volumes, snapshots, .. } = *arguments;
    eprintln!("creating {volumes} volumes");
    let (leader, begun, mut tasks) =
        (cluster.leader(LEADER_LIMIT).await?.name, Instant::now(), JoinSet::new());
    for first in 0..CLIENTS {
        let client = cluster.csi_controller(&leader)?;
        tasks.spawn(async move {
            let (mut durations, mut failed) = (Vec::new(), 0);
            for _ in (first..volumes).step_by(CLIENTS as usize) {
                let (id, begun) = (format!("pvc-{}", Uuid::new_v4()), Instant::now());
                failed += failures(|| {
                    let (mut client, request) = (client.clone(), create(&id, SMALL_VOLUME_BYTES));
                    async move { client.create_volume(with_timeout(CALL_LIMIT, request)).await }
                })
                .await?;
                durations.push(begun.elapsed());
                for _ in 0..snapshots {
                    let (name, source_volume_id) = (format!("snapshot-{}", Uuid::new_v4()), id.clone());
                    let request = CreateSnapshotRequest { name, source_volume_id, ..Default::default() };
                    failed += failures(|| {
                        let (mut client, request) = (client.clone(), request.clone());
                        async move { client.create_snapshot(with_timeout(CALL_LIMIT, request)).await }
                    })
                    .await?;
                }
            }
            anyhow::Ok((durations, failed))
        });
    }
    let (mut all, mut failed) = (Vec::new(), 0);
    while let Some(ended) = tasks.join_next().await {
        let (durations, count) = ended??;
        all.extend(durations);
        failed += count;
    }
    let samples = Samples::within(all, begun.elapsed());
    Ok(vec![
        ("volumes created per second", samples.per_second().unwrap_or_default()),
        ("creation p50, ms", samples.quantile_ms(0.5).unwrap_or_default()),
        ("slowest creation, ms", samples.quantile_ms(1.0).unwrap_or_default()),
        ("requests that timed out or failed", failed.into()),
    ])
}

/// Repeats a request until it succeeds, and returns the number of failed attempts.
async fn failures<T, F: Future<Output = Result<T, Status>>>(request: impl Fn() -> F) -> anyhow::Result<u32> {
    let mut failed = 0;
    loop {
        let Some(status) = request().await.err() else { return Ok(failed) };
        eprintln!("a request failed: {}", commands::ctl::describe(&status));
        failed += 1;
        ensure!(failed < MAX_ATTEMPTS, "a request failed {failed} times");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn measure_service(cluster: &mut Cluster, seconds: u64) -> anyhow::Result<Rows> {
    eprintln!("the idle service, {seconds} s");
    let pid = cluster.pid(STORAGE_SERVER).context("the server's service is not running")?;
    let mut rows = vec![
        ("idle service's CPU, % of a core", 100.0 * cpu_share(pid, Duration::from_secs(seconds)).await?),
        ("service's memory, MiB", memory_mib(pid, "VmRSS:")?),
        ("service's peak memory, MiB", memory_mib(pid, "VmHWM:")?),
    ];
    let settings: toml::Table = fs::read_to_string(cluster.config_path("controller-0"))?.parse()?;
    let (login, root): (ApplianceConfig, _) =
        (settings["appliance"].clone().try_into()?, AppliancePath::parse("/bench")?);
    let begun = Instant::now();
    cluster.kill(STORAGE_SERVER)?;
    cluster.start(STORAGE_SERVER)?;
    poll_until(START_LIMIT, "the service reports its capacity", async || {
        cluster.wait_until_ready(STORAGE_SERVER).await?;
        // A new login, because a controller caches the capacity, and pauses between its logins.
        Ok(backend::open(login.clone(), |_, _| ())?.volumes.capacity(&root).await?)
    })
    .await?;
    rows.push(("from SIGKILL until GetCapacity answers, s", begun.elapsed().as_secs_f64()));
    Ok(rows)
}

async fn back_up_and_restore(cluster: &mut Cluster, volumes: u64) -> anyhow::Result<Rows> {
    eprintln!("backup and restore of the ledger");
    let file = cluster.directory().join("ledger.backup");
    let backup = ctl(cluster, "backup", &file).await?;
    for name in cluster.controllers() {
        cluster.kill(&name)?;
        fs::remove_dir_all(cluster.state_directory(&name))?;
        fs::create_dir(cluster.state_directory(&name))?;
    }
    cluster.controllers().iter().try_for_each(|name| cluster.start(name))?;
    cluster.leader(LEADER_LIMIT).await?;
    let restore = ctl(cluster, "restore", &file).await?;
    let leader = cluster.leader(LEADER_LIMIT).await?.name;
    let restored = cluster.status_without_hash(&leader).await?.volumes;
    ensure!(restored == volumes, "the restored ledger has {restored} of {volumes} volumes");
    let mut peak_mib = 0.0_f64;
    for name in cluster.controllers() {
        let pid = cluster.pid(&name).with_context(|| format!("{name} is not running"))?;
        peak_mib = peak_mib.max(memory_mib(pid, "VmHWM:")?);
    }
    Ok(vec![
        ("backup of the ledger, s", backup.as_secs_f64()),
        ("its size, MiB", fs::metadata(&file)?.len() as f64 / f64::from(1 << 20)),
        ("restore, s", restore.as_secs_f64()),
        ("highest peak memory of a controller in the restore, MiB", peak_mib),
    ])
}

async fn ctl(cluster: &Cluster, action: &str, file: &Path) -> anyhow::Result<Duration> {
    let (mut command, begun) = (Command::new(std::env::current_exe()?), Instant::now());
    command.arg("ctl").arg("--config").arg(cluster.operator_access()).arg(action).arg(file);
    let output = command.kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "ctl {action} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(begun.elapsed())
}
