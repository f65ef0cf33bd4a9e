//! Measures a change of leader while many nodes have sessions: how long all nodes take to reach the next
//! leader, and the memory of each replica. Unauthenticated connections are open at the same time.
//!
//! The controllers are real processes; the nodes are simulated in this one.

use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use rand::Rng;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::frame::samples::Samples;
use super::require_open_files;
use super::sessions::{LEADER_LIMIT, Nodes, OTHER_FILES, SESSION_LIMIT, Session, SimulatedNode, memory_mib};
use crate::dev::Cluster;
use commands::table::Table;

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
    let ReconnectArguments { nodes: count, volumes, silent: idle } = *arguments;
    require_files_for(count, idle)?;
    let mut cluster =
        Cluster::builder().controllers(3).nodes(0).log_filter("error").instant_appliance().start().await?;
    measure_on(&mut cluster, count, volumes, idle).await
}

pub(super) fn require_files_for(nodes: u32, idle: u32) -> anyhow::Result<()> {
    require_open_files(u64::from(nodes) * 2 + u64::from(idle) * 3 + OTHER_FILES)
}

/// Kills the leader of `cluster`, and prints the table.
pub(super) async fn measure_on(
    cluster: &mut Cluster,
    count: u32,
    volumes: u32,
    idle: u32,
) -> anyhow::Result<()> {
    let controllers = cluster.layout().controllers.iter();
    let addresses: Vec<_> = controllers.map(|one| (one.name.clone(), one.address().to_string())).collect();
    let controllers: Vec<_> = addresses.iter().map(|(_, address)| address.clone()).collect();

    eprintln!("registering {count} nodes and opening their sessions");
    let nodes = Nodes::new(cluster, &controllers[0], count, volumes)?;
    nodes.all(SimulatedNode::register).await?;
    let before = nodes.all(|node| reconnect(node, controllers.clone())).await?;
    eprintln!("opening {idle} idle connections to each controller");
    let mut idle_connections = Vec::new();
    for (_, address) in &addresses {
        for _ in 0..idle {
            idle_connections
                .push(TcpStream::connect(address).await.context("cannot open an idle connection")?);
        }
    }

    eprintln!("killing the leader and waiting until all nodes have a session with the next one");
    let leader = cluster.leader(LEADER_LIMIT).await?.name;
    let term = cluster.status_without_hash(&leader).await?.term;
    let killed = Instant::now();
    cluster.kill(&leader)?;
    drop(before);
    let survivors: Vec<_> =
        addresses.iter().filter(|(name, _)| *name != leader).map(|(_, address)| address.clone()).collect();
    let mut reconnecting = JoinSet::new();
    for node in nodes.nodes {
        let survivors = survivors.clone();
        reconnecting.spawn(timeout(SESSION_LIMIT, async move {
            let session = reconnect(node, survivors).await?;
            anyhow::Ok((session, killed.elapsed()))
        }));
    }
    let (mut sessions, mut durations) = (Vec::new(), Vec::new());
    while let Some(ended) = reconnecting.join_next().await {
        let (session, took) = ended?.context("a node found no leader in time")??;
        sessions.push(session);
        durations.push(took);
    }
    ensure!(sessions.len() == count as usize, "only {} of {count} nodes have a session", sessions.len());

    let mut table = Table::new(["WHAT", "P50, MS", "P99, MS", "MAX"]);
    let samples = Samples::new(durations);
    let ms = |share| samples.quantile_ms(share).map(|ms| format!("{ms:.0}")).unwrap_or_default();
    table.row([
        "from the leader's kill to a node's next session".to_owned(),
        ms(0.5),
        ms(0.99),
        format!("{} ms", ms(1.0)),
    ]);
    for (name, _) in addresses.iter().filter(|(name, _)| *name != leader) {
        let pid = cluster.pid(name).with_context(|| format!("{name} is not running"))?;
        let peak = memory_mib(pid, "VmHWM:")?;
        table.row([format!("memory of {name}"), String::new(), String::new(), format!("{peak:.0} MiB")]);
    }
    let successor = cluster.leader(LEADER_LIMIT).await?.name;
    let elections = cluster.status_without_hash(&successor).await?.term - term;
    table.row(["elections".to_owned(), String::new(), String::new(), elections.to_string()]);
    print!(
        "{count} nodes with {volumes} volumes each, {idle} idle connections to each controller\n{}",
        table.render()
    );
    Ok(())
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
