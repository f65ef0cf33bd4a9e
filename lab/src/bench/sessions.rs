//! Measures the leader's memory and CPU for the sessions of many nodes, each with a TLS connection and a
//! stream.
//!
//! The controller is a real process; the nodes are simulated in this one. They report their connected volumes
//! once and then "unchanged"; for the last row, they send complete reports each time. The ledger does not
//! contain their volumes, so the leader does not order any disconnects.

use std::fs;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use proto::node::v1::{NodeReport, RegisterRequest, VolumeReport};
use rand::Rng;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::require_open_files;
use crate::dev::Cluster;
use commands::certificates::{Authority, Owner};
use commands::table::Table;

/// Time limit for an election.
pub(super) const LEADER_LIMIT: Duration = Duration::from_secs(30);
/// Time limit for a node to register or to open its session, while all others do the same.
pub(super) const SESSION_LIMIT: Duration = Duration::from_secs(300);
/// Duration of the measurement without sessions.
const IDLE: Duration = Duration::from_secs(10);
/// How many nodes register or open their session at the same time.
const CONCURRENT_NODES: usize = 64;
/// Unit of CPU time in proc(5), which is the same on all Linux systems.
const TICKS_PER_SECOND: f64 = 100.0;
const BOOT_ID: &str = "bench-boot";
/// Upper limit for open files other than connections.
pub(super) const OTHER_FILES: u64 = 1_000;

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

/// The kind of report that the nodes send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReportKind {
    Unchanged,
    Complete,
}

pub(super) async fn measure(arguments: &SessionsArguments) -> anyhow::Result<()> {
    require_open_files(u64::from(arguments.nodes) + OTHER_FILES)?;
    // With one replica, there cannot be an election during the measurement.
    let builder = Cluster::builder().controllers(1).nodes(0).log_filter("error").instant_appliance();
    let mut cluster = builder.start().await?;
    let leader = cluster.leader(LEADER_LIMIT).await?.name;
    let address = cluster.layout().controller(&leader)?.address().to_string();
    let pid = cluster.pid(&leader).context("the leader is not running")?;

    let mib_new = resident_mib(pid)?;
    eprintln!("registering {} nodes", arguments.nodes);
    let nodes = Nodes::new(&cluster, &address, arguments.nodes, arguments.volumes)?;
    nodes.all(SimulatedNode::register).await?;
    eprintln!("measuring the leader without sessions, {} s", IDLE.as_secs());
    let idle = cpu_share(pid, IDLE).await?;
    let mib_before = resident_mib(pid)?;

    eprintln!("opening the sessions");
    let (kind_sender, kind_receiver) = watch::channel(ReportKind::Unchanged);
    let begun = Instant::now();
    let mut sessions = JoinSet::new();
    for session in nodes.all(SimulatedNode::open_session).await? {
        sessions.spawn(session.run(Duration::from_secs(arguments.interval), kind_receiver.clone()));
    }
    let opening_seconds = begun.elapsed().as_secs_f64();

    // After two intervals, each node has reported again, and the CPU time for opening the sessions is over.
    sleep(Duration::from_secs(2 * arguments.interval)).await;
    let mut rows = Vec::new();
    for kind in [ReportKind::Unchanged, ReportKind::Complete] {
        eprintln!("measuring reports of the kind {kind:?}, {} s", arguments.seconds);
        kind_sender.send_replace(kind);
        sleep(Duration::from_secs(arguments.interval)).await;
        let share = cpu_share(pid, Duration::from_secs(arguments.seconds)).await?;
        rows.push(Row { kind, cpu_share: share, mib: resident_mib(pid)? - mib_before });
    }
    if let Some(ended) = sessions.try_join_next() {
        return ended?.context("a session ended during the measurement");
    }
    print!("{}", table(arguments, opening_seconds, idle, &rows, [mib_new, mib_before]));
    Ok(())
}

/// The leader's load while the nodes send reports of this kind.
struct Row {
    kind: ReportKind,
    cpu_share: f64,
    mib: f64,
}

fn table(
    arguments: &SessionsArguments,
    opening_seconds: f64,
    idle: f64,
    rows: &[Row],
    [mib_new, mib_before]: [f64; 2],
) -> String {
    let mut table = Table::new(["WHAT", "CPU, % OF A CORE", "MEMORY, MIB"]);
    let mut row = |what: String, share: Option<f64>, mib: Option<f64>| {
        let percent = share.map(|share| format!("{:.1}", share * 100.0)).unwrap_or_default();
        table.row([what, percent, mib.map(|mib| format!("{mib:.1}")).unwrap_or_default()]);
    };
    row("leader after its start".to_owned(), None, Some(mib_new));
    row("leader with registered nodes".to_owned(), Some(idle), Some(mib_before));
    let SessionsArguments { nodes, volumes, interval, .. } = arguments;
    for Row { kind, cpu_share, mib } in rows {
        let what = match kind {
            ReportKind::Unchanged => "unchanged reports",
            ReportKind::Complete => "complete reports",
        };
        row(format!("additional for sessions with {what}"), Some(cpu_share - idle), Some(*mib));
    }
    format!(
        "{nodes} nodes with {volumes} volumes each report every {interval} s; \
         all sessions were open after {opening_seconds:.1} s\n{}",
        table.render()
    )
}

pub(super) struct Nodes {
    pub(super) nodes: Vec<SimulatedNode>,
}

impl Nodes {
    pub(super) fn new(cluster: &Cluster, address: &str, count: u32, volumes: u32) -> anyhow::Result<Self> {
        let authority = Authority::open_or_create(&cluster.directory().join("certificates"))?;
        let ca = Certificate::from_pem(fs::read(authority.certificate())?);
        let node = |number: u32| {
            let name = format!("bench-node-{number}");
            let files = authority.files(&Owner::Node(name.clone()), &name)?;
            let tls = ClientTlsConfig::new()
                .domain_name(replica::SERVER_NAME)
                .ca_certificate(ca.clone())
                .identity(Identity::from_pem(fs::read(files.cert)?, fs::read(files.key)?));
            Ok(SimulatedNode { name, tls, address: address.to_owned(), volumes })
        };
        Ok(Self { nodes: (0..count).map(node).collect::<anyhow::Result<_>>()? })
    }

    /// Runs `work` for every node, for [`CONCURRENT_NODES`] at a time.
    pub(super) async fn all<T: Send + 'static, F>(
        &self,
        work: impl Fn(SimulatedNode) -> F,
    ) -> anyhow::Result<Vec<T>>
    where
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        let (mut tasks, mut results) = (JoinSet::new(), Vec::new());
        let mut nodes = self.nodes.iter().cloned();
        loop {
            while tasks.len() < CONCURRENT_NODES
                && let Some(node) = nodes.next()
            {
                tasks.spawn(tokio::time::timeout(SESSION_LIMIT, work(node)));
            }
            match tasks.join_next().await {
                Some(ended) => results.push(ended?.context("a node timed out")??),
                None => return Ok(results),
            }
        }
    }
}

#[derive(Clone)]
pub(super) struct SimulatedNode {
    name: String,
    tls: ClientTlsConfig,
    /// The address of a controller.
    address: String,
    volumes: u32,
}

/// An open session of a simulated node.
pub(super) struct Session {
    node: SimulatedNode,
    reports: mpsc::Sender<NodeReport>,
    orders: tonic::Streaming<proto::node::v1::LeaderOrder>,
}

impl SimulatedNode {
    pub(super) fn with_controller(self, address: &str) -> Self {
        Self { address: address.to_owned(), ..self }
    }

    fn client(&self) -> anyhow::Result<NodeGatewayClient<Channel>> {
        let endpoint =
            Endpoint::from_shared(format!("https://{}", self.address))?.tls_config(self.tls.clone())?;
        Ok(NodeGatewayClient::new(node::connect_lazily(endpoint)))
    }

    fn host_nqn(&self) -> String {
        format!("nqn.2014-08.org.example:{}", self.name)
    }

    pub(super) async fn register(self) -> anyhow::Result<()> {
        let mut client = self.client()?;
        let register = RegisterRequest {
            node_id: self.name.clone(),
            boot_id: BOOT_ID.to_owned(),
            host_nqn: self.host_nqn(),
            ..RegisterRequest::default()
        };
        client.register(register).await.with_context(|| format!("cannot register {}", self.name))?;
        Ok(())
    }

    pub(super) async fn open_session(self) -> anyhow::Result<Session> {
        let mut client = self.client()?;
        let (reports, outgoing) = mpsc::channel(1);
        let first = NodeReport { host_nqn: self.host_nqn(), ..self.report(1, ReportKind::Complete) };
        reports.send(first).await?;
        let session = client.session(ReceiverStream::new(outgoing)).await;
        let orders =
            session.with_context(|| format!("cannot open a session for {}", self.name))?.into_inner();
        Ok(Session { node: self, reports, orders })
    }

    fn report(&self, since_boot_ns: u64, kind: ReportKind) -> NodeReport {
        let volume = |number: u32| VolumeReport {
            volume_id: format!("pvc-{}", uuid::Uuid::from_u128(u128::from(number))),
            connected: true,
            held_by: vec![format!("process {} (qemu-kvm)", 1_000 + number)],
            ..VolumeReport::default()
        };
        let volumes = match kind {
            ReportKind::Unchanged => Vec::new(),
            ReportKind::Complete => (0..self.volumes).map(volume).collect(),
        };
        NodeReport {
            node_id: self.name.clone(),
            boot_id: BOOT_ID.to_owned(),
            since_boot_ns,
            unchanged: kind == ReportKind::Unchanged,
            volumes,
            ..NodeReport::default()
        }
    }
}

impl Session {
    async fn run(mut self, interval: Duration, kind: watch::Receiver<ReportKind>) -> anyhow::Result<()> {
        // Spreads the reports over the interval, as for nodes that started at different times.
        let mut due = Instant::now() + interval.mul_f64(rand::rng().random());
        let mut since_boot_ns = 1;
        loop {
            tokio::select! {
                order = self.orders.message() => {
                    order.context("a session ended")?.context("a session ended")?;
                }
                () = tokio::time::sleep_until(due) => {
                    since_boot_ns += 1;
                    let kind = *kind.borrow();
                    self.reports.send(self.node.report(since_boot_ns, kind)).await.context("a session ended")?;
                    due += interval;
                }
            }
        }
    }
}

/// The process's resident memory, in MiB.
fn resident_mib(pid: u32) -> anyhow::Result<f64> {
    memory_mib(pid, "VmRSS:")
}

/// A memory size from `/proc/PID/status`, in MiB.
pub(super) fn memory_mib(pid: u32, name: &str) -> anyhow::Result<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).context("cannot read a process's memory")?;
    let kib = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
    Ok(kib.with_context(|| format!("/proc/{pid}/status has no {name}"))?.parse::<f64>()? / 1024.0)
}

/// The share of one core that the process uses during this time.
pub(super) async fn cpu_share(pid: u32, time: Duration) -> anyhow::Result<f64> {
    let (begun, before) = (Instant::now(), cpu_ticks(pid)?);
    sleep(time).await;
    Ok((cpu_ticks(pid)? - before) / TICKS_PER_SECOND / begun.elapsed().as_secs_f64())
}

/// The process's CPU time in user and system mode.
fn cpu_ticks(pid: u32) -> anyhow::Result<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).context("cannot read a process's CPU time")?;
    // The process's name, in parentheses, may contain spaces.
    let fields = text.rsplit_once(')').map(|(_, rest)| rest.split_whitespace());
    let fields = fields.with_context(|| format!("/proc/{pid}/stat has no process name"))?;
    let times: Vec<f64> = fields.skip(11).take(2).map(str::parse).collect::<Result<_, _>>()?;
    Ok(times.iter().sum())
}
