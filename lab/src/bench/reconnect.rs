//! Measures a change of leader while many nodes have sessions: how long all nodes take to reach the next
//! leader, and the memory of each replica. Unauthenticated connections are open at the same time.
//!
//! The controllers are real processes; the nodes are simulated in this one.

use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use commands::output::print;
use commands::table::Table;
use rand::RngExt;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::frame::{
    Bench, Nodes, OTHER_FILES, SESSION_LIMIT, Samples, Session, SimulatedNode, all, builder, fixed,
    require_open_files,
};

/// Time limit for one controller, as in the node plugin.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(5);
/// Minimum and maximum pause between two attempts.
const PAUSE_MS: (u64, u64) = (200, 1_000);

/// Measure how long all nodes take to reach a new leader, and the memory of each replica
///
/// Every process needs one open file for each node and each idle connection.
#[derive(Debug, Args)]
pub(super) struct ReconnectArguments {
    /// Number of nodes with a session
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    nodes: u32,
    /// Number of connected volumes per node
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(0..=1_000))]
    volumes: u32,
    /// Number of idle, unauthenticated connections to each controller
    #[arg(long, value_name = "N", default_value_t = 1_024, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    silent: u32,
}

pub(super) async fn measure(arguments: &ReconnectArguments) -> anyhow::Result<()> {
    let ReconnectArguments { nodes, volumes, silent } = *arguments;
    require_files_for(nodes, silent)?;
    let mut bench = Bench::start(builder().nodes(0).log_filter("error").instant_appliance()).await?;
    measure_on(&mut bench, nodes, volumes, silent).await
}

pub(super) fn require_files_for(nodes: u32, idle: u32) -> anyhow::Result<()> {
    require_open_files(u64::from(nodes) * 2 + u64::from(idle) * 3 + OTHER_FILES)
}

/// Kills the leader, and prints the table.
pub(super) async fn measure_on(bench: &mut Bench, count: u32, volumes: u32, idle: u32) -> anyhow::Result<()> {
    let controllers = bench.cluster.controllers();
    let addresses = addresses_of(bench, &controllers)?;
    eprintln!("registering {count} nodes and opening their sessions");
    let nodes = Nodes::register(bench, &controllers[0], count, volumes).await?;
    let before = nodes.all(|node| reconnect(node, addresses.clone())).await?;
    eprintln!("opening {idle} idle connections to each controller");
    let mut idle_connections = Vec::new();
    for address in &addresses {
        for _ in 0..idle {
            idle_connections
                .push(TcpStream::connect(address).await.context("cannot open an idle connection")?);
        }
    }

    eprintln!("killing the leader and waiting until all nodes have a session with the next one");
    let leader = bench.leader().await?;
    let term = bench.status(&leader).await?.term;
    let survivors = bench.followers_of(&leader);
    let addresses = addresses_of(bench, &survivors)?;
    let killed = Instant::now();
    bench.cluster.kill(&leader)?;
    drop(before);
    let after = all(nodes.nodes.into_iter().map(|node| {
        let session = timeout(SESSION_LIMIT, reconnect(node, addresses.clone()));
        async move { Ok((session.await.context("a node found no leader in time")??, killed.elapsed())) }
    }))
    .await?;

    let samples = Samples::new(after.iter().map(|(_session, took)| *took).collect());
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|share| fixed(samples.quantile_ms(share), 0));
    let mut table = Table::new(["WHAT", "P50, MS", "P99, MS", "MAX"]);
    table.row(["from the leader's kill to a node's next session".to_owned(), p50, p99, format!("{max} ms")]);
    for name in survivors {
        let peak = bench.process(&name)?.peak_mib()?;
        table.row([format!("memory of {name}"), String::new(), String::new(), format!("{peak:.0} MiB")]);
    }
    let elections = bench.status(&bench.leader().await?).await?.term - term;
    table.row(["elections".to_owned(), String::new(), String::new(), elections.to_string()]);
    print(&format!(
        "{count} nodes with {volumes} volumes each, {idle} idle connections to each controller\n{}",
        table.render()
    ))
}

fn addresses_of(bench: &Bench, controllers: &[String]) -> anyhow::Result<Vec<String>> {
    controllers.iter().map(|name| bench.address(name)).collect()
}

/// Tries one controller after the other until a session is open.
async fn reconnect(node: SimulatedNode, controllers: Vec<String>) -> anyhow::Result<Session> {
    let mut next = rand::rng().random_range(0..controllers.len());
    loop {
        let node = node.clone().with_controller(&controllers[next]);
        if let Ok(Ok(session)) = timeout(ATTEMPT_LIMIT, node.open_session()).await {
            return Ok(session);
        }
        next = (next + 1) % controllers.len();
        let (min, max) = PAUSE_MS;
        let pause_ms = rand::rng().random_range(min..=max);
        sleep(Duration::from_millis(pause_ms)).await;
    }
}
