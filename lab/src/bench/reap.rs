//! Measures how long after a migration's deadline its unused source is detached (a reap), if the leader is
//! killed at the deadline.
//!
//! Each round starts a new cluster with many migrations that become overdue at almost the same time. The
//! detach is measured on the ledger's clock, which stops while there is no leader, and on this machine's
//! clock.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use commands::output::print;
use commands::table::Table;
use csi_client::{CreateOptions, Volume, with_timeout};
use proto::operator::v1::operator_client::OperatorClient;
use proto::operator::v1::{GetVolumeRequest, ListMigrationsRequest, Migration};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Channel;

use super::frame::{Bench, CALL_LIMIT, Samples, VOLUME_BYTES, all, builder, create, fixed, new_id};
use crate::dev::Cluster;

/// The minimum timeout of a StorageClass.
const CLASS: (&str, &str) = ("migrationTimeoutSeconds", "30");
/// Time limit for all reaps of a round, after the deadline.
const REAP_LIMIT: Duration = Duration::from_secs(120);
/// Also the measurement error on this machine's clock.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const SOURCE: &str = "node-a";
const TARGET: &str = "node-b";

/// Measure how long after a migration's deadline its unused source is detached, if the leader is killed then
#[derive(Debug, Args)]
pub(super) struct ReapArguments {
    /// Number of rounds; each starts a new cluster and kills its leader once
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Number of migrations per round; the ledger keeps the last hundred that ended
    #[arg(long, value_name = "N", default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..=100))]
    migrations: u32,
}

/// The times of one reap, relative to the migration's deadline.
struct Reap {
    overdue_ms: u64,
    decided_ms: u64,
    detached_ms: u64,
    /// On this machine's clock.
    seen_detached: Duration,
}

pub(super) async fn measure(arguments: &ReapArguments) -> anyhow::Result<()> {
    let mut reaps = Vec::new();
    for round in 1..=arguments.rounds {
        let found = run_round(arguments.migrations).await.with_context(|| format!("round {round}"))?;
        let slowest = found.iter().map(|reap| reap.seen_detached.as_millis()).max().unwrap_or(0);
        eprintln!("round {round} of {}: {} reaps, the slowest {slowest} ms", arguments.rounds, found.len());
        reaps.extend(found);
    }
    print(&table(&reaps))
}

fn table(reaps: &[Reap]) -> String {
    let ledger = |of: fn(&Reap) -> u64| reaps.iter().map(of).map(Duration::from_millis).collect();
    let rows: [(&str, Vec<Duration>); 4] = [
        ("deadline to overdue, ledger's clock", ledger(|reap| reap.overdue_ms)),
        ("deadline to decided, ledger's clock", ledger(|reap| reap.decided_ms)),
        ("deadline to detached, ledger's clock", ledger(|reap| reap.detached_ms)),
        ("deadline to detached, this machine's clock", reaps.iter().map(|reap| reap.seen_detached).collect()),
    ];
    let mut table = Table::new(["WHAT", "REAPS", "MIN MS", "MEDIAN MS", "MAX MS"]);
    for (what, durations) in rows {
        let samples = Samples::new(durations);
        let [min, median, max] = [0.0, 0.5, 1.0].map(|share| fixed(samples.quantile_ms(share), 0));
        table.row([what.to_owned(), samples.len().to_string(), min, median, max]);
    }
    table.render()
}

async fn run_round(migrations: u32) -> anyhow::Result<Vec<Reap>> {
    let bench = Bench::start(builder().nodes(2).instant_appliance()).await?;
    let leader = bench.leader().await?;
    let survivor = bench.followers_of(&leader).into_iter().next().context("there is only one controller")?;
    start_migrations(&bench, &leader, migrations).await?;
    let mut cluster = bench.cluster;

    // Connects to the survivor before the leader is killed.
    let mut reader = cluster.operator(&survivor)?;
    list(&mut reader).await?;
    let requested_at = Instant::now();
    let reply = cluster.operator(&leader)?.list_migrations(ListMigrationsRequest {}).await?.into_inner();
    // The ledger's time in the reply is estimated as half the round trip ago.
    let ledger_read_at = requested_at + requested_at.elapsed() / 2;
    ensure!(reply.by_leader, "{leader} lost leadership");
    let running = reply.migrations.len();
    ensure!(running == migrations as usize, "{running} of {migrations} migrations are running");
    let at = |migration: &Migration| {
        ledger_read_at + Duration::from_millis(migration.deadline_ms.saturating_sub(reply.ledger_time_ms))
    };
    let first = reply.migrations.iter().map(at).min().context("there is no migration")?;
    ensure!(
        Instant::now() < first,
        "the first migration was overdue before the last one started; use a lower --migrations"
    );
    sleep_until(first).await;
    cluster.kill(&leader)?;
    let mut reaps = Vec::new();
    let ended = wait_for_ends(&mut reader, running).await?;
    for (migration, seen_at) in ended {
        let seen_detached =
            seen_at.checked_duration_since(at(&migration)).context("reaped before its deadline")?;
        reaps.push(reap(&cluster, &mut reader, &migration, seen_detached).await?);
    }
    for (name, outcome) in cluster.stop().await {
        let status = outcome.with_context(|| format!("{name} did not exit"))?;
        ensure!(status.success(), "{name} exited ({status})");
    }
    Ok(reaps)
}

/// Stages new volumes on the source. Then it starts all migrations concurrently, so that they have almost the same deadline,
/// and opens the devices on the target.
async fn start_migrations(bench: &Bench, leader: &str, count: u32) -> anyhow::Result<()> {
    let mut volumes = Vec::new();
    let mut starts = Vec::new();
    for _ in 0..count {
        let csi = bench.csi(leader)?;
        let volume =
            create(&csi, csi_client::create(&new_id(), VOLUME_BYTES).with_parameters(&[CLASS])).await?;
        publish_and_stage(bench, leader, &volume, SOURCE).await?;
        volumes.push(volume.clone());
        starts
            .push(async move { csi.publish_with(&volume, TARGET).await.context("cannot start a migration") });
    }
    all(starts).await?;
    for volume in volumes {
        publish_and_stage(bench, leader, &volume, TARGET).await?;
        bench.cluster.open_device(TARGET, &volume.id)?;
    }
    Ok(())
}

async fn publish_and_stage(bench: &Bench, leader: &str, volume: &Volume, node: &str) -> anyhow::Result<()> {
    let published = bench.csi(leader)?.publish_with(volume, node).await;
    let published = published.with_context(|| format!("cannot publish on {node}"))?;
    let mut kubelet = bench.cluster.kubelet(node, volume)?;
    kubelet.plugin = kubelet.plugin.within(CALL_LIMIT);
    kubelet.stage(&published).await.with_context(|| format!("cannot stage on {node}"))
}

async fn list(reader: &mut OperatorClient<Channel>) -> anyhow::Result<Vec<Migration>> {
    let reply = reader.list_migrations(with_timeout(CALL_LIMIT, ListMigrationsRequest {})).await?;
    Ok(reply.into_inner().migrations)
}

/// Waits until all migrations have ended, and returns each with the time when this was first seen.
async fn wait_for_ends(
    reader: &mut OperatorClient<Channel>,
    count: usize,
) -> anyhow::Result<Vec<(Migration, Instant)>> {
    let end = Instant::now() + REAP_LIMIT;
    let mut ended: Vec<(Migration, Instant)> = Vec::new();
    while ended.len() < count {
        if Instant::now() >= end {
            bail!("only {} of {count} migrations were reaped in {} s", ended.len(), REAP_LIMIT.as_secs());
        }
        sleep(POLL_INTERVAL).await;
        // Fails while there is no leader.
        let Ok(migrations) = list(reader).await else { continue };
        let seen_at = Instant::now();
        for migration in migrations.into_iter().filter(|migration| migration.ended_ms.is_some()) {
            if ended.iter().all(|(known, _)| known.id != migration.id) {
                ended.push((migration, seen_at));
            }
        }
    }
    Ok(ended)
}

/// Reads the reap's times from the ledger, and checks that the source was reaped exactly once.
async fn reap(
    cluster: &Cluster,
    reader: &mut OperatorClient<Channel>,
    migration: &Migration,
    seen_detached: Duration,
) -> anyhow::Result<Reap> {
    let id = migration.volume_id.clone();
    ensure!(migration.outcome == "timeout", "{id}: the migration's outcome is {}", migration.outcome);
    ensure!(!cluster.is_connected(SOURCE, &id), "{id} is still connected on the source");
    ensure!(cluster.is_connected(TARGET, &id), "{id} is not connected on the target, which uses it");
    let request =
        with_timeout(CALL_LIMIT, GetVolumeRequest { id: id.clone(), with_history: true, with_usage: false });
    let volume = reader.get_volume(request).await.context("cannot read a volume's history")?.into_inner();
    let nodes: Vec<&str> = volume.attachments.iter().map(|one| one.node_id.as_str()).collect();
    ensure!(nodes == [TARGET], "{id} is attached to {nodes:?} instead of {TARGET}");
    let after_deadline = |fact: &str, node: &str| {
        let records = volume.history.iter().filter(|record| record.fact == fact && record.node_id == node);
        match records.collect::<Vec<_>>()[..] {
            [record] => record
                .at_ms
                .checked_sub(migration.deadline_ms)
                .with_context(|| format!("{id}: {fact} was recorded before the deadline")),
            ref found => bail!("{id}: expected one {fact} record for {node:?}, found {}", found.len()),
        }
    };
    Ok(Reap {
        overdue_ms: after_deadline("MigrationOverdue", "")?,
        decided_ms: after_deadline("ReapDecided", SOURCE)?,
        detached_ms: after_deadline("Detached", SOURCE)?,
        seen_detached,
    })
}
