//! Many nodes in this process, each with a TLS connection and a session.
//!
//! The ledger does not contain the volumes that they report, so the leader does not order any disconnects.

use std::fs;
use std::time::Duration;

use anyhow::Context;
use certificates::{Authority, Owner};
use proto::node::v1::node_gateway_client::NodeGatewayClient;
use proto::node::v1::{NodeReport, RegisterRequest, VolumeReport};
use rand::RngExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::cluster::Bench;
use super::samples::at_most;

/// Time limit for a node to register or to open its session, while all others do the same.
pub(crate) const SESSION_LIMIT: Duration = Duration::from_secs(300);
/// Upper limit for open files other than connections.
pub(crate) const OTHER_FILES: u64 = 1_000;
/// How many nodes register or open their session at the same time.
const CONCURRENT_NODES: usize = 64;
const BOOT_ID: &str = "bench-boot";

/// The kind of report that the nodes send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReportKind {
    Unchanged,
    Complete,
}

pub(crate) struct Nodes {
    pub(crate) nodes: Vec<SimulatedNode>,
}

impl Nodes {
    /// Registers `count` nodes through the controller. Each reports this number of connected volumes.
    pub(crate) async fn register(
        bench: &Bench,
        controller: &str,
        count: u32,
        volumes: u32,
    ) -> anyhow::Result<Self> {
        let address = bench.address(controller)?;
        let authority = Authority::open_or_create(&bench.cluster.directory().join("certificates"))?;
        let ca = Certificate::from_pem(fs::read(authority.certificate())?);
        let node = |number: u32| {
            let name = format!("bench-node-{number}");
            let files = authority.files(&Owner::Node(name.clone()), &name)?;
            let tls = ClientTlsConfig::new()
                .domain_name(replica::SERVER_NAME)
                .ca_certificate(ca.clone())
                .identity(Identity::from_pem(fs::read(files.cert)?, fs::read(files.key)?));
            Ok(SimulatedNode { name, tls, address: address.clone(), volumes })
        };
        let nodes = Self { nodes: (0..count).map(node).collect::<anyhow::Result<_>>()? };
        nodes.all(SimulatedNode::register).await?;
        Ok(nodes)
    }

    /// Runs `work` for every node, for [`CONCURRENT_NODES`] at a time.
    pub(crate) async fn all<T: Send + 'static, F>(
        &self,
        work: impl Fn(SimulatedNode) -> F,
    ) -> anyhow::Result<Vec<T>>
    where
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        let limited = |work: F| async { timeout(SESSION_LIMIT, work).await.context("a node timed out")? };
        at_most(CONCURRENT_NODES, self.nodes.iter().cloned().map(work).map(limited)).await
    }
}

#[derive(Clone)]
pub(crate) struct SimulatedNode {
    name: String,
    tls: ClientTlsConfig,
    /// The address of a controller.
    address: String,
    volumes: u32,
}

/// An open session of a simulated node.
pub(crate) struct Session {
    node: SimulatedNode,
    reports: mpsc::Sender<NodeReport>,
    orders: tonic::Streaming<proto::node::v1::LeaderOrder>,
}

impl SimulatedNode {
    pub(crate) fn with_controller(self, address: &str) -> Self {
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

    async fn register(self) -> anyhow::Result<()> {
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

    pub(crate) async fn open_session(self) -> anyhow::Result<Session> {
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
    pub(crate) async fn run(
        mut self,
        interval: Duration,
        kind: watch::Receiver<ReportKind>,
    ) -> anyhow::Result<()> {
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
