//! A cluster of real processes for one test.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use certificates::CertificateFiles;
use csi_client::with_timeout;
use lab::dev::{Cluster, ClusterBuilder};
use lab::http;
use proto::operator::v1::{ListVolumesRequest, Volume};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::appliance::Appliance;
use crate::lost_ledger::wipe;
use crate::requests::{PATIENCE_MS, eventually};

/// Number of clusters that run at the same time. Each has six processes that write to the same disk.
const CLUSTERS_AT_ONCE: usize = 3;

/// Raft's shortest election timeout. It is long, so that a busy machine causes no election that a test does not
/// expect. A killed leader is still replaced at once. The chaos suite runs with the timers of production.
const ELECTION_MIN_MS: u32 = 1_000;

/// Timeout of an operator's request.
const REQUEST_MS: u64 = 5_000;

/// Number of lines that a failed test prints of each log.
const LOG_LINES_SHOWN: usize = 40;

/// The DNS name in the certificates of all controllers.
pub const SERVER_NAME: &str = "rds-csi";

static CLUSTER_SLOTS: Semaphore = Semaphore::const_new(CLUSTERS_AT_ONCE);

/// A cluster for one test: three controllers, two nodes, and a simulated appliance.
#[derive(Debug)]
pub struct Lab {
    cluster: Cluster,
    _slot: SemaphorePermit<'static>,
}

impl Lab {
    /// Runs the test on a new cluster, and checks that all processes are still running afterwards.
    ///
    /// If the test fails, the ends of all logs are printed.
    pub async fn run(test: impl AsyncFnOnce(&mut Self) -> Result<()>) -> Result<()> {
        Self::run_on(Cluster::builder(), test).await
    }

    /// Does the same with a customized cluster.
    pub async fn run_on(
        builder: ClusterBuilder,
        test: impl AsyncFnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let slot = CLUSTER_SLOTS.acquire().await.context("the semaphore is closed")?;
        let mut lab = Self { cluster: builder.election_min_ms(ELECTION_MIN_MS).start().await?, _slot: slot };
        let result = test(&mut lab).await.and_then(|()| lab.expect_all_running());
        if result.is_err() {
            lab.print_logs();
        }
        result
    }

    fn expect_all_running(&mut self) -> Result<()> {
        for name in self.process_names() {
            ensure!(self.pid(&name).is_some(), "{name} exited unexpectedly");
        }
        Ok(())
    }

    fn print_logs(&self) {
        for name in self.process_names() {
            let log = fs::read_to_string(self.log_path(&name)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let shown = lines.get(lines.len().saturating_sub(LOG_LINES_SHOWN)..).unwrap_or_default();
            println!("--- the end of {name}'s log\n{}", shown.join("\n"));
        }
    }

    /// The name of the leader.
    pub async fn leader_name(&self) -> Result<String> {
        Ok(self.leader(Duration::from_millis(PATIENCE_MS)).await?.name)
    }

    /// The name of a follower.
    pub async fn follower_name(&self) -> Result<String> {
        let leader = self.leader_name().await?;
        self.controllers().into_iter().find(|name| *name != leader).context("there is no follower")
    }

    /// Starts `name`, and waits until it is ready.
    pub async fn start_again(&mut self, name: &str) -> Result<()> {
        self.start(name)?;
        self.wait_until_ready(name).await
    }

    /// Deletes the data of a stopped controller.
    pub fn wipe(&self, name: &str) -> Result<()> {
        wipe(self, name)
    }

    /// The state of the simulated appliance.
    pub fn appliance(&self) -> Result<Appliance> {
        Appliance::read(&self.state_directory(self.simulator()).join("state.json"))
    }

    /// The volumes in the ledger, read through the leader.
    pub async fn ledger(&self) -> Result<Vec<Volume>> {
        let mut operator = self.operator(&self.leader_name().await?)?;
        let request = with_timeout(Duration::from_millis(REQUEST_MS), ListVolumesRequest::default());
        Ok(operator.list_volumes(request).await.context("cannot list the volumes")?.into_inner().volumes)
    }

    /// The metrics of the process.
    pub async fn metrics(&self, name: &str) -> Result<String> {
        self.page(name, "/metrics").await
    }

    /// A page at the metrics address of the process.
    pub async fn page(&self, name: &str, path: &str) -> Result<String> {
        Ok(http::get(&self.metrics_address(name)?, path).await?.text())
    }

    pub fn metrics_address(&self, name: &str) -> Result<String> {
        let settings: toml::Table = fs::read_to_string(self.config_path(name))?.parse()?;
        let address = settings.get("metrics_address").and_then(toml::Value::as_str);
        address.map(str::to_owned).context("no metrics_address")
    }

    /// Waits until all volumes are complete, and the ledger and the appliance agree.
    pub async fn settle(&self) -> Result<()> {
        eventually("the ledger and the appliance agree", async || {
            self.appliance()?.expect_agrees(&self.ledger().await?)
        })
        .await
    }

    /// Fails unless all replicas have applied the same entries and have the same state.
    pub async fn expect_equal_replicas(&self) -> Result<()> {
        let mut states = Vec::new();
        for name in self.controllers() {
            let status = self.status(&name).await?;
            states.push((status.applied_index, status.state_hash));
        }
        ensure!(
            states.windows(2).all(|pair| pair.first() == pair.last()),
            "the replicas have different states (applied index, hash): {states:?}"
        );
        Ok(())
    }

    /// The address at which the controller serves peers, nodes and operators.
    pub fn address(&self, name: &str) -> Result<String> {
        controller_address(&self.cluster, name)
    }

    /// The directory of the cluster's certificates and their authority.
    pub fn certificates(&self) -> PathBuf {
        self.directory().join("certificates")
    }
}

impl Deref for Lab {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Lab {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

/// The address at which the controller serves peers, nodes and operators.
pub(crate) fn controller_address(cluster: &Cluster, name: &str) -> Result<String> {
    let text = fs::read_to_string(cluster.config_path(name))
        .with_context(|| format!("cannot read the settings of {name}"))?;
    let settings: toml::Table =
        text.parse().with_context(|| format!("cannot parse the settings of {name}"))?;
    let listen = settings.get("listen").and_then(toml::Value::as_str);
    listen.map(str::to_owned).with_context(|| format!("{name} has no listen address"))
}

/// A connection to a controller's port, with this client certificate or none.
pub fn tls_channel(address: &str, authority: &Path, files: Option<&CertificateFiles>) -> Result<Channel> {
    let mut tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(fs::read(authority).context("cannot read the authority")?))
        .domain_name(SERVER_NAME);
    if let Some(files) = files {
        let (cert, key) = (fs::read(&files.cert), fs::read(&files.key));
        tls = tls.identity(Identity::from_pem(
            cert.context("cannot read the certificate")?,
            key.context("cannot read the private key")?,
        ));
    }
    Ok(Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?.connect_lazy())
}
