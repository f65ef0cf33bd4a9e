//! `bench volumes`: many real volumes in the pool of one Linux server.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use backend::ApplianceConfig;
use clap::Args;
use commands::output::print;
use csi_client::Csi;
use state_machine::AppliancePath;
use tokio::process::Command;
use tonic::Status;
use uuid::Uuid;

use super::frame::{
    Bench, Figures, SMALL_VOLUME_BYTES, Samples, builder, new_id, target_in_memory, timed_call, values,
};
use crate::dev::{Appliance, STORAGE_SERVER, poll_until};

const CLIENTS: usize = 32;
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
    let mut bench = Bench::start(builder().appliance(Appliance::Linux).directory(directory.path())).await?;
    // One table after each part, because the first one takes long and a later one may fail.
    let show = |figures| print(&format!("{}\n", values(figures)));
    show(create_all(&bench, arguments).await?)?;
    show(measure_service(&mut bench, arguments.seconds).await?)?;
    show(back_up_and_restore(&mut bench, arguments.volumes).await?)
}

async fn create_all(bench: &Bench, arguments: &VolumesArguments) -> anyhow::Result<Figures> {
    let VolumesArguments { volumes, snapshots, .. } = *arguments;
    eprintln!("creating {volumes} volumes");
    let leader = bench.leader().await?;
    let begun = Instant::now();
    let created = bench.repeat(&leader, volumes, CLIENTS, move |csi| create_one(csi, snapshots)).await?;
    let elapsed = begun.elapsed();
    let failed: u32 = created.iter().map(|(_, failed)| failed).sum();
    let samples = Samples::within(created.into_iter().map(|(took, _)| took).collect(), elapsed);
    Ok(vec![
        ("volumes created per second", samples.per_second().unwrap_or_default()),
        ("creation p50, ms", samples.ms(0.5)),
        ("slowest creation, ms", samples.ms(1.0)),
        ("requests that timed out or failed", failed.into()),
    ])
}

/// Returns the time for the volume alone, and the number of failed attempts, also of its snapshots.
async fn create_one(csi: Csi, snapshots: u32) -> anyhow::Result<(Duration, u32)> {
    let id = new_id();
    let begun = Instant::now();
    let mut failed = failures(|| csi.create(csi_client::create(&id, SMALL_VOLUME_BYTES))).await?;
    let took = begun.elapsed();
    for _ in 0..snapshots {
        let name = format!("snapshot-{}", Uuid::new_v4());
        failed += failures(|| csi.snapshot(&name, &id)).await?;
    }
    Ok((took, failed))
}

/// Repeats a request until it succeeds, and returns the number of failed attempts.
async fn failures<T, F: Future<Output = Result<T, Status>>>(request: impl Fn() -> F) -> anyhow::Result<u32> {
    let mut failed = 0;
    loop {
        let Some(status) = request().await.err() else { return Ok(failed) };
        eprintln!("a request failed: {}", ctl::describe(&status));
        failed += 1;
        ensure!(failed < MAX_ATTEMPTS, "a request failed {failed} times");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn measure_service(bench: &mut Bench, seconds: u64) -> anyhow::Result<Figures> {
    eprintln!("the idle service, {seconds} s");
    let service = bench.process(STORAGE_SERVER)?;
    let mut rows = vec![
        ("idle service's CPU, % of a core", 100.0 * service.cpu_share(Duration::from_secs(seconds)).await?),
        ("service's memory, MiB", service.resident_mib()?),
        ("service's peak memory, MiB", service.peak_mib()?),
    ];
    let login: ApplianceConfig =
        bench.settings::<toml::Table>("controller-0")?["appliance"].clone().try_into()?;
    let root = AppliancePath::parse("/bench")?;
    let cluster = &mut bench.cluster;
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

async fn back_up_and_restore(bench: &mut Bench, volumes: u64) -> anyhow::Result<Figures> {
    eprintln!("backup and restore of the ledger");
    let file = bench.cluster.directory().join("ledger.backup");
    let backup = timed_call(ctl(bench, "backup", &file)).await?;
    let cluster = &mut bench.cluster;
    for name in cluster.controllers() {
        cluster.kill(&name)?;
        fs::remove_dir_all(cluster.state_directory(&name))?;
        fs::create_dir(cluster.state_directory(&name))?;
    }
    cluster.controllers().iter().try_for_each(|name| cluster.start(name))?;
    bench.leader().await?;
    let restore = timed_call(ctl(bench, "restore", &file)).await?;
    let restored = bench.status(&bench.leader().await?).await?.volumes;
    ensure!(restored == volumes, "the restored ledger has {restored} of {volumes} volumes");
    let mut peak_mib = 0.0_f64;
    for name in bench.cluster.controllers() {
        peak_mib = peak_mib.max(bench.process(&name)?.peak_mib()?);
    }
    Ok(vec![
        ("backup of the ledger, s", backup.as_secs_f64()),
        ("its size, MiB", fs::metadata(&file)?.len() as f64 / f64::from(1 << 20)),
        ("restore, s", restore.as_secs_f64()),
        ("highest peak memory of a controller in the restore, MiB", peak_mib),
    ])
}

async fn ctl(bench: &Bench, action: &str, file: &Path) -> anyhow::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("ctl").arg("--config").arg(bench.cluster.operator_access()).arg(action).arg(file);
    let output = command.kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "ctl {action} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
