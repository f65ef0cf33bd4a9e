//! `rds-csi bench`: measures publishes, reads and failovers on a cluster of real processes (`dev`).
//!
//! The Linux server is the real program, without SSH and with a simulated NVMe target. Results vary between
//! machines and runs: compare the rows of one run, which include the disk's own fdatasync.

mod appliances;
mod block_lists;
mod copies;
mod cuts;
#[cfg(feature = "etcd")]
mod etcd;
mod failover;
mod frame;
mod hotplug_cluster;
mod pools;
mod reap;
mod reconnect;
mod requests;
mod scale;
mod sessions;
mod timers;
mod trash;
mod volumes;
mod webhook;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::dev::{Appliance, Cluster, STORAGE_SERVER};
use commands::Failure;
use commands::choice::Choice;
use commands::open_files;
use commands::table::Table;
use failover::Failovers;
use frame::samples::Samples;
use frame::{cluster, machine as disk};

/// Measure publish, unpublish, linearizable reads and failover on a cluster of real processes
///
/// A Linux server's NVMe target is simulated, and so is all of RouterOS. Use an optimized build: cargo run --profile image -- bench
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_long_help = "Examples:
  cargo run --profile image -- bench
  cargo run --profile image -- bench appliances
  cargo run --profile image -- bench pools
  cargo run --profile image -- bench reap
  cargo run --profile image -- bench --kills 100
  cargo run --profile image -- bench scale --volumes 100000
  cargo run --profile image -- bench sessions
  cargo run --profile image -- bench reconnect
  cargo run --profile image -- bench timers
  cargo run --profile image -- bench webhook
  cargo run --profile image --features etcd -- bench --etcd http://127.0.0.1:2379"
)]
pub struct BenchArguments {
    /// What stores the volumes
    #[arg(long, default_value = "linux", value_parser = Choice::<Appliance>::new())]
    appliance: Appliance,
    /// Duration of each measurement of publishes and reads, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of leaders that are killed, half of them under load; a tenth as many get SIGTERM, and a hundredth SIGSTOP
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    kills: u32,
    /// Pause before each change of leader, which otherwise follows the last one's restart at once
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=60_000))]
    pause_ms: u64,
    /// Directory of the cluster, on the file system that is to be measured [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Also measure the same compare-and-set operation on this etcd cluster
    #[cfg(feature = "etcd")]
    #[arg(long, value_name = "ENDPOINT,...", value_delimiter = ',')]
    etcd: Vec<String>,
    #[command(subcommand)]
    measurement: Option<Measurement>,
}

/// Separate measurements, because each takes minutes.
#[derive(Debug, Subcommand)]
enum Measurement {
    Appliances(appliances::AppliancesArguments),
    Blocks(block_lists::BlocksArguments),
    Copies(copies::CopiesArguments),
    Cuts(cuts::CutsArguments),
    Pools(pools::PoolsArguments),
    Reap(reap::ReapArguments),
    Requests(requests::RequestsArguments),
    Scale(scale::ScaleArguments),
    Sessions(sessions::SessionsArguments),
    Reconnect(reconnect::ReconnectArguments),
    Timers(timers::TimersArguments),
    Trash(trash::TrashArguments),
    Volumes(volumes::VolumesArguments),
    Webhook(webhook::WebhookArguments),
}

/// Numbers of concurrent clients; each has its own row.
const CLIENTS: [usize; 2] = [1, 64];
/// Sizes of the ledger at which the cost of a command is compared; `bench scale` goes further.
const VOLUMES: [u64; 2] = [500, 3_000];

const PUBLISH: &str = "publish";
const READ: &str = "linearizable read";
const ETCD_ATTACH: &str = "etcd attach (compare and set)";
const ETCD_READ: &str = "etcd linearizable read";

/// Runs the measurement and prints its table.
pub async fn run(arguments: BenchArguments, stop: CancellationToken) -> Result<(), Failure> {
    let work = async {
        match &arguments.measurement {
            Some(Measurement::Appliances(appliances)) => appliances::measure(appliances).await,
            Some(Measurement::Blocks(blocks)) => {
                let blocks = blocks.clone();
                tokio::task::spawn_blocking(move || block_lists::measure(&blocks)).await?
            }
            Some(Measurement::Copies(copies)) => {
                let copies = copies.clone();
                tokio::task::spawn_blocking(move || copies::measure(&copies)).await?
            }
            Some(Measurement::Cuts(cuts)) => cuts::measure(cuts).await,
            Some(Measurement::Requests(requests)) => {
                let requests = requests.clone();
                tokio::task::spawn_blocking(move || requests::measure(&requests)).await?
            }
            Some(Measurement::Trash(trash)) => {
                let trash = trash.clone();
                tokio::task::spawn_blocking(move || trash::measure(&trash)).await?
            }
            Some(Measurement::Volumes(volumes)) => volumes::measure(volumes).await,
            Some(Measurement::Pools(pools)) => pools::measure(pools).await,
            Some(Measurement::Scale(scale)) => scale::measure(scale).await,
            Some(Measurement::Timers(timers)) => timers::measure(timers).await,
            Some(Measurement::Reap(reap)) => reap::measure(reap).await,
            Some(Measurement::Sessions(sessions)) => sessions::measure(sessions).await,
            Some(Measurement::Reconnect(reconnect)) => reconnect::measure(reconnect).await,
            Some(Measurement::Webhook(webhook)) => webhook::measure(webhook).await,
            None => measure(&arguments).await,
        }
    };
    tokio::select! {
        outcome = work => Ok(outcome?),
        // Dropping the measurement kills its processes.
        () = stop.cancelled() => Err(anyhow::anyhow!("interrupted").into()),
    }
}

async fn measure(arguments: &BenchArguments) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    let temporary = tempfile::tempdir()?;
    let directory = arguments.data_dir.as_deref().unwrap_or(temporary.path());
    let _target = target_in_memory(directory)?;
    let builder = Cluster::builder().appliance(arguments.appliance).directory(directory);
    let mut bench = cluster::Bench::start(builder).await?;
    eprintln!("fdatasync of the disk under {}", directory.display());
    rows.push(("disk: append 4 KiB and fdatasync".to_owned(), disk::fdatasync(directory)?));
    let idle_cpu = bench.idle_cpu(arguments.seconds).await?;
    // In turns, so that a machine whose speed varies favours no row.
    eprintln!("publishes and reads, {} rounds of 1 s each", arguments.seconds);
    for _ in 0..arguments.seconds {
        for (name, samples) in measure_requests(&bench, arguments).await? {
            match rows.iter_mut().find(|(known, _)| *known == name) {
                Some((_, earlier)) => earlier.extend(samples),
                None => rows.push((name, samples)),
            }
        }
    }
    let (kills, mut failed, mut all_kills) = (arguments.kills, 0, Samples::default());
    let failovers = [
        ("SIGKILL", Signal::KILL, kills.div_ceil(2), 0),
        ("SIGKILL", Signal::KILL, kills / 2, failover::LOAD),
        ("SIGSTOP", Signal::STOP, kills.div_ceil(100), 0),
        ("SIGTERM", Signal::TERM, kills.div_ceil(10), failover::LOAD),
    ];
    for (name, signal, rounds, load) in failovers.into_iter().filter(|(_, _, rounds, _)| *rounds > 0) {
        let span = if signal == Signal::TERM { ", longest gap" } else { " to the next publish" };
        let what = row_name(&format!("{name} of the leader{span}"), load + 1);
        eprintln!("{what}, {rounds} times");
        let Failovers { durations, undisturbed, failed_requests } =
            bench.failovers(signal, rounds, load, Duration::from_millis(arguments.pause_ms)).await?;
        if signal == Signal::KILL {
            all_kills.extend(durations.clone());
        }
        rows.push((what, durations));
        if signal == Signal::TERM {
            rows.push((row_name("the same load without a signal, longest gap", load + 1), undisturbed));
        }
        failed += failed_requests;
    }
    if kills > 1 {
        rows.push(("all kills, with and without load".to_owned(), all_kills));
    }
    drop(bench);
    let mut costs = String::new();
    for (volumes, cpu_ms) in VOLUMES.into_iter().zip(scale::cpu_ms_with(VOLUMES, arguments.seconds).await?) {
        costs += &format!("leader's CPU for a publish and an unpublish, {volumes} volumes: {cpu_ms:.2} ms\n");
    }
    print!("{}\n{}{costs}", table(&rows), ratios_to_etcd(&rows));
    println!("failed requests during changes of leader: {failed}");
    println!("CPU of an idle replica: {:.1} % of a core", idle_cpu * 100.0);
    Ok(())
}

/// Keeps the simulated NVMe target of a cluster off the disk, as the kernel's is.
fn target_in_memory(directory: &Path) -> anyhow::Result<TempDir> {
    let (memory, link) = (tempfile::tempdir_in("/dev/shm")?, directory.join(STORAGE_SERVER));
    fs::create_dir_all(directory)
        .with_context(|| format!("--data-dir: cannot create {}", directory.display()))?;
    if link.is_symlink() {
        fs::remove_file(&link)?;
    }
    symlink(&memory, &link).with_context(|| format!("--data-dir: cannot create {}", link.display()))?;
    Ok(memory)
}

/// Measures each kind of request for one second.
#[cfg_attr(not(feature = "etcd"), allow(unused_variables))]
async fn measure_requests(
    bench: &cluster::Bench,
    arguments: &BenchArguments,
) -> anyhow::Result<Vec<(String, Samples)>> {
    let leader = bench.cluster.leader(cluster::LEADER_LIMIT).await?.name;
    let follower = bench.cluster.controllers().into_iter().find(|name| *name != leader);
    let [publish, _] = bench.publishes(&follower.context("there is no follower")?, 1, 1).await?;
    let mut rows = vec![(row_name("publish through a follower", 1), publish)];
    for clients in CLIENTS {
        let mut add = |what: &str, samples: Samples| rows.push((row_name(what, clients), samples));
        let [publish, unpublish] = bench.publishes(&leader, clients, 1).await?;
        add(PUBLISH, publish);
        add("unpublish", unpublish);
        add(READ, bench.reads(&leader, clients, 1).await?);
        #[cfg(feature = "etcd")]
        if !arguments.etcd.is_empty() {
            let [attach, detach] = etcd::attaches(&arguments.etcd, clients, 1).await?;
            add(ETCD_ATTACH, attach);
            add("etcd detach", detach);
            add(ETCD_READ, etcd::reads(&arguments.etcd, clients, 1).await?);
        }
    }
    Ok(rows)
}

/// Raises the limit of open files, and fails if fewer than `needed` are allowed.
fn require_open_files(needed: u64) -> anyhow::Result<()> {
    if let Some(limit) = open_files::raise_limit()? {
        ensure!(
            limit >= needed,
            "the measurement needs {needed} open files, but the limit is {limit} (ulimit -Hn)"
        );
    }
    Ok(())
}

/// One line for each comparison with etcd, if it was measured.
fn ratios_to_etcd(rows: &[(String, Samples)]) -> String {
    let row = |what: &str, clients: usize| {
        rows.iter().find(|(name, _)| *name == row_name(what, clients)).map(|(_, samples)| samples)
    };
    let line = |ours: &str, theirs: &str, clients: usize| {
        let (own, other) = (row(ours, clients)?, row(theirs, clients)?);
        let (ratio, of) = match clients {
            1 => (own.quantile_ms(0.5)? / other.quantile_ms(0.5)?, "median"),
            _ => (own.per_second()? / other.per_second()?, "rate"),
        };
        Some(format!("{}: {ratio:.2} times etcd's {of}\n", row_name(ours, clients)))
    };
    let pairs = [(PUBLISH, ETCD_ATTACH), (READ, ETCD_READ)];
    pairs
        .iter()
        .flat_map(|(ours, theirs)| CLIENTS.map(|clients| line(ours, theirs, clients)))
        .flatten()
        .collect()
}

fn row_name(what: &str, clients: usize) -> String {
    format!("{what}, {clients} {}", if clients == 1 { "client" } else { "clients" })
}

fn table(rows: &[(String, Samples)]) -> String {
    let mut table = Table::new(["WHAT", "SAMPLES", "PER SECOND", "P50 MS", "P99 MS", "MAX MS"]);
    for (name, samples) in rows {
        let ms =
            |quantile: f64| samples.quantile_ms(quantile).map(|ms| format!("{ms:.2}")).unwrap_or_default();
        let rate = samples.per_second().map(|rate| format!("{rate:.0}")).unwrap_or_default();
        table.row([name.clone(), samples.len().to_string(), rate, ms(0.5), ms(0.99), ms(1.0)]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_is_compared_by_its_median_and_many_by_their_rate() {
        let row = |what: &str, clients: usize, count: usize, ms: u64| {
            let durations = vec![Duration::from_millis(ms); count];
            (row_name(what, clients), Samples::within(durations, Duration::from_secs(1)))
        };
        let mut rows = vec![row(PUBLISH, 1, 10, 3), row(READ, 64, 50, 1), row(PUBLISH, 64, 1, 1)];
        assert_eq!(ratios_to_etcd(&rows), "");
        rows.extend([row(ETCD_ATTACH, 1, 10, 2), row(ETCD_READ, 64, 20, 1)]);
        assert_eq!(
            ratios_to_etcd(&rows),
            "publish, 1 client: 1.50 times etcd's median\nlinearizable read, 64 clients: 2.50 times etcd's rate\n"
        );
    }

    #[test]
    fn a_measurement_that_needs_more_open_files_than_allowed_is_refused() {
        assert!(require_open_files(1).is_ok());
        if let Some(limit) = open_files::raise_limit().unwrap() {
            assert!(require_open_files(limit + 1).unwrap_err().to_string().contains("ulimit"));
        }
    }
}
