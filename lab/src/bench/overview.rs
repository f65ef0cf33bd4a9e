//! `bench` without a subcommand: publishes, reads and changes of leader.

use std::time::{Duration, Instant};

use anyhow::Context;
use commands::output::print;
use rustix::process::Signal;

#[cfg(feature = "etcd")]
use super::etcd;
use super::frame::{
    self, Bench, FDATASYNC, LOAD, Rows, Samples, builder, fdatasync, latencies, publishes_in_turns, sample,
    target_in_memory, timed_call,
};
use super::{BenchArguments, failover};

/// Numbers of concurrent clients; each has its own row.
const CLIENTS: [usize; 2] = [1, frame::CLIENTS];
/// Sizes of the ledger at which the cost of a command is compared; `bench scale` goes further.
const VOLUMES: [u64; 2] = [500, 3_000];

const PUBLISH: &str = "publish";
const READ: &str = "linearizable read";
const ETCD_ATTACH: &str = "etcd attach (compare and set)";
const ETCD_READ: &str = "etcd linearizable read";

pub(super) async fn measure(arguments: &BenchArguments) -> anyhow::Result<()> {
    let temporary = tempfile::tempdir()?;
    let directory = arguments.data_dir.as_deref().unwrap_or(temporary.path());
    let _target = target_in_memory(directory)?;
    let mut bench =
        Bench::with_volumes(builder().appliance(arguments.appliance).directory(directory)).await?;
    eprintln!("fdatasync of the disk under {}", directory.display());
    let mut rows = vec![(FDATASYNC.to_owned(), fdatasync(directory)?)];
    let idle_cpu = bench.idle_cpu_percent(Duration::from_secs(arguments.seconds)).await?;
    // In turns, so that a machine whose speed varies favours no row.
    eprintln!("publishes and reads, {} rounds of 1 s each", arguments.seconds);
    for _ in 0..arguments.seconds {
        measure_requests(&bench, arguments, &mut rows).await?;
    }
    let failed = measure_failovers(&mut bench, arguments, &mut rows).await?;
    drop(bench);

    let mut small = Bench::filled(VOLUMES[0], true).await?;
    let mut large = Bench::filled(VOLUMES[1], true).await?;
    let costs = publishes_in_turns([&mut small, &mut large], arguments.seconds).await?;
    print(&format!("{}\n{}", latencies(&rows), ratios_to_etcd(&rows)))?;
    for (volumes, cpu_ms) in VOLUMES.into_iter().zip(costs.map(|publishes| publishes.cpu_ms())) {
        print(&format!("leader's CPU for a publish and an unpublish, {volumes} volumes: {cpu_ms:.2} ms\n"))?;
    }
    print(&format!("failed requests during changes of leader: {failed}\n"))?;
    print(&format!("CPU of an idle replica: {idle_cpu:.1} % of a core\n"))
}

/// Adds the samples to the row with this name, or as a new row.
fn add(rows: &mut Rows, name: String, samples: Samples) {
    match rows.iter_mut().find(|(known, _)| *known == name) {
        Some((_, earlier)) => earlier.extend(samples),
        None => rows.push((name, samples)),
    }
}

/// Measures each kind of request for one second.
#[cfg_attr(not(feature = "etcd"), allow(unused_variables))]
async fn measure_requests(bench: &Bench, arguments: &BenchArguments, rows: &mut Rows) -> anyhow::Result<()> {
    let leader = bench.leader().await?;
    let followers = bench.followers_of(&leader);
    let [publish, _] = bench.publishes(followers.first().context("there is no follower")?, 1, 1).await?;
    add(rows, row_name("publish through a follower", 1), publish);
    for clients in CLIENTS {
        let mut add = |what: &str, samples: Samples| add(rows, row_name(what, clients), samples);
        let [publish, unpublish] = bench.publishes(&leader, clients, 1).await?;
        add(PUBLISH, publish);
        add("unpublish", unpublish);
        let [read] = reads(bench, &leader, clients).await?;
        add(READ, read);
        #[cfg(feature = "etcd")]
        if !arguments.etcd.is_empty() {
            let [attach, detach] = etcd::attaches(&arguments.etcd, clients).await?;
            add(ETCD_ATTACH, attach);
            add("etcd detach", detach);
            add(ETCD_READ, etcd::reads(&arguments.etcd, clients).await?);
        }
    }
    Ok(())
}

async fn reads(bench: &Bench, replica: &str, clients: usize) -> anyhow::Result<[Samples; 1]> {
    let until = Instant::now() + Duration::from_secs(1);
    let connections = (0..clients).map(|_| bench.csi(replica)).collect::<anyhow::Result<Vec<_>>>()?;
    let ids = bench.volumes.iter().map(|volume| volume.id.clone());
    sample(connections.into_iter().zip(ids).map(|(csi, id)| async move {
        let mut rounds = Vec::new();
        while rounds.is_empty() || Instant::now() < until {
            rounds.push([timed_call(csi.get(&id)).await.context("read failed")?]);
        }
        Ok(rounds)
    }))
    .await
}

/// Returns the number of failed requests.
async fn measure_failovers(
    bench: &mut Bench,
    arguments: &BenchArguments,
    rows: &mut Rows,
) -> anyhow::Result<u64> {
    let kills = arguments.kills;
    let mut failed = 0;
    let mut all_kills = Vec::new();
    let series = [
        ("SIGKILL of the leader to the next publish", Signal::KILL, kills.div_ceil(2), 0),
        ("SIGKILL of the leader to the next publish", Signal::KILL, kills / 2, LOAD),
        ("SIGSTOP of the leader to the next publish", Signal::STOP, kills.div_ceil(100), 0),
        ("SIGTERM of the leader, longest gap", Signal::TERM, kills.div_ceil(10), LOAD),
    ];
    for (what, signal, rounds, load) in series.into_iter().filter(|(_, _, rounds, _)| *rounds > 0) {
        eprintln!("{}, {rounds} times", row_name(what, load + 1));
        let mut add = |what: &str, took| add(rows, row_name(what, load + 1), Samples::new(vec![took]));
        for round in 0..rounds as usize {
            tokio::time::sleep(Duration::from_millis(arguments.pause_ms)).await;
            let failover = failover::measure(bench, signal, round, load).await?;
            add(what, failover.duration);
            if let Some(gap) = failover.undisturbed {
                add("the same load without a signal, longest gap", gap);
            }
            if signal == Signal::KILL {
                all_kills.push(failover.duration);
            }
            failed += failover.failed_requests;
        }
    }
    if kills > 1 {
        rows.push(("all kills, with and without load".to_owned(), Samples::new(all_kills)));
    }
    Ok(failed)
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
}
