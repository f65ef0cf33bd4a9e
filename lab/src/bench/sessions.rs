//! `bench sessions`: the leader's memory and CPU for the sessions of many nodes.
//!
//! The controller is a real process; the nodes are simulated in this one. They report their connected volumes
//! once and then "unchanged"; for the last row, they send complete reports each time.

use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use commands::output::print;
use commands::table::Table;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::frame::{
    Bench, Nodes, OTHER_FILES, ReportKind, SimulatedNode, builder, fixed, require_open_files,
};

/// Duration of the measurement without sessions.
const IDLE: Duration = Duration::from_secs(10);

/// Measure the leader's memory and CPU for the sessions of many nodes
///
/// This process and the leader need one open file for each node.
#[derive(Debug, Args)]
pub(super) struct SessionsArguments {
    /// Number of nodes with a session
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    nodes: u32,
    /// Number of connected volumes per node
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(0..=1_000))]
    volumes: u32,
    /// Interval between two reports of a node, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=10))]
    interval: u64,
    /// Duration of each measurement, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u64).range(10..=600))]
    seconds: u64,
}

pub(super) async fn measure(arguments: &SessionsArguments) -> anyhow::Result<()> {
    let SessionsArguments { nodes: count, volumes, interval, seconds } = *arguments;
    require_open_files(u64::from(count) + OTHER_FILES)?;
    let mut table = Table::new(["WHAT", "CPU, % OF A CORE", "MEMORY, MIB"]);
    let mut row = |what: &str, cpu_share: Option<f64>, mib: f64| {
        table.row([what.to_owned(), fixed(cpu_share.map(|share| share * 100.0), 1), format!("{mib:.1}")]);
    };
    // With one replica, there cannot be an election during the measurement.
    let mut bench =
        Bench::start(builder().controllers(1).nodes(0).log_filter("error").instant_appliance()).await?;
    let leader = bench.leader().await?;
    let process = bench.process(&leader)?;
    row("leader after its start", None, process.resident_mib()?);

    eprintln!("registering {count} nodes");
    let nodes = Nodes::register(&bench, &leader, count, volumes).await?;
    eprintln!("measuring the leader without sessions, {} s", IDLE.as_secs());
    let idle_share = process.cpu_share(IDLE).await?;
    let idle_mib = process.resident_mib()?;
    row("leader with registered nodes", Some(idle_share), idle_mib);

    eprintln!("opening the sessions");
    let (kind_sender, kind_receiver) = watch::channel(ReportKind::Unchanged);
    let begun = Instant::now();
    let mut sessions = JoinSet::new();
    for session in nodes.all(SimulatedNode::open_session).await? {
        sessions.spawn(session.run(Duration::from_secs(interval), kind_receiver.clone()));
    }
    let opening_seconds = begun.elapsed().as_secs_f64();

    // After two intervals, each node has reported again, and the CPU time for opening the sessions is over.
    sleep(Duration::from_secs(2 * interval)).await;
    for (kind, what) in [(ReportKind::Unchanged, "unchanged"), (ReportKind::Complete, "complete")] {
        eprintln!("measuring reports of the kind {kind:?}, {seconds} s");
        kind_sender.send_replace(kind);
        sleep(Duration::from_secs(interval)).await;
        let share = process.cpu_share(Duration::from_secs(seconds)).await?;
        let what = format!("additional for sessions with {what} reports");
        row(&what, Some(share - idle_share), process.resident_mib()? - idle_mib);
    }
    if let Some(ended) = sessions.try_join_next() {
        return ended?.context("a session ended during the measurement");
    }
    print(&format!(
        "{count} nodes with {volumes} volumes each report every {interval} s; \
         all sessions were open after {opening_seconds:.1} s\n{}",
        table.render()
    ))
}
