//! A cluster of real processes, which is called through the CSI sockets that the sidecars use too.

use std::time::Duration;

use anyhow::Context;
use csi_client::{Csi, Volume, retry, rwx_block};
use proto::csi::v1::CreateVolumeRequest;
use proto::operator::v1::StatusReply;
use uuid::Uuid;

use super::machine::Process;
use super::samples::all;
use crate::dev::{Cluster, ClusterBuilder, poll_until};

pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(30);
/// Time limit for an election.
const LEADER_LIMIT: Duration = Duration::from_secs(30);
/// Needs no space, because nothing is written.
pub(crate) const VOLUME_BYTES: i64 = 1 << 30;
/// A million of them fit into the simulated pool.
pub(crate) const SMALL_VOLUME_BYTES: i64 = 4 << 20;
/// Volumes are published to this node but never staged, so that an unpublish does not wait for it.
pub(crate) const NODE: &str = "node-a";
/// The most clients that call at once.
pub(crate) const CLIENTS: usize = 64;

/// Three controllers and one node, which log little.
pub(crate) fn builder() -> ClusterBuilder {
    Cluster::builder().nodes(1).log_filter("warn")
}

pub(crate) fn new_id() -> String {
    format!("pvc-{}", Uuid::new_v4())
}

/// Repeats the request after a transient error, as the provisioner does.
pub(crate) async fn create(csi: &Csi, request: CreateVolumeRequest) -> anyhow::Result<Volume> {
    let created = retry(CALL_LIMIT, || csi.create(request.clone())).await;
    Ok(Volume::new(created.context("cannot create a volume")?, rwx_block()))
}

pub(crate) struct Bench {
    pub(crate) cluster: Cluster,
    /// One for each client of [`Self::with_volumes`].
    pub(crate) volumes: Vec<Volume>,
}

impl Bench {
    pub(crate) async fn start(builder: ClusterBuilder) -> anyhow::Result<Self> {
        Ok(Self { cluster: builder.start().await?, volumes: Vec::new() })
    }

    /// A cluster for publishes: each client has a volume, and a simulated RouterOS has no latencies.
    pub(crate) async fn with_volumes(builder: ClusterBuilder) -> anyhow::Result<Self> {
        let mut bench = Self::start(builder.instant_appliance()).await?;
        let csi = bench.csi(&bench.leader().await?)?;
        for _ in 0..CLIENTS {
            bench.volumes.push(create(&csi, csi_client::create(&new_id(), VOLUME_BYTES)).await?);
        }
        Ok(bench)
    }

    pub(crate) async fn leader(&self) -> anyhow::Result<String> {
        Ok(self.cluster.leader(LEADER_LIMIT).await?.name)
    }

    pub(crate) fn followers_of(&self, leader: &str) -> Vec<String> {
        self.cluster.controllers().into_iter().filter(|name| name != leader).collect()
    }

    /// A client with a connection of its own.
    pub(crate) fn csi(&self, name: &str) -> anyhow::Result<Csi> {
        Ok(self.cluster.csi(name)?.within(CALL_LIMIT))
    }

    pub(crate) fn address(&self, controller: &str) -> anyhow::Result<String> {
        Ok(self.cluster.layout().controller(controller)?.address().to_string())
    }

    pub(crate) fn process(&mut self, name: &str) -> anyhow::Result<Process> {
        self.cluster.pid(name).map(Process).with_context(|| format!("{name} is not running"))
    }

    /// One attempt has only half a second, which a busy machine can exceed.
    pub(crate) async fn status(&self, controller: &str) -> anyhow::Result<StatusReply> {
        poll_until(CALL_LIMIT, controller, async || self.cluster.status_without_hash(controller).await).await
    }

    /// The settings file of a controller, or of the simulated appliance.
    pub(crate) fn settings<T: serde::de::DeserializeOwned>(&self, name: &str) -> anyhow::Result<T> {
        Ok(toml::from_str(&std::fs::read_to_string(self.cluster.config_path(name))?)?)
    }

    /// Runs `work` this number of times in all, shared among concurrent clients of the replica.
    pub(crate) async fn repeat<T: Send + 'static, F>(
        &self,
        replica: &str,
        count: u64,
        clients: usize,
        work: impl Fn(Csi) -> F + Clone + Send + 'static,
    ) -> anyhow::Result<Vec<T>>
    where
        F: Future<Output = anyhow::Result<T>> + Send,
    {
        let mut tasks = Vec::new();
        for first in 0..clients as u64 {
            let csi = self.csi(replica)?;
            let work = work.clone();
            tasks.push(async move {
                let mut results = Vec::new();
                for _ in (first..count).step_by(clients) {
                    results.push(work(csi.clone()).await?);
                }
                Ok(results)
            });
        }
        Ok(all(tasks).await?.into_iter().flatten().collect())
    }

    /// The mean CPU time of the replicas without requests, in percent of one core.
    pub(crate) async fn idle_cpu_percent(&mut self, time: Duration) -> anyhow::Result<f64> {
        let mut tasks = Vec::new();
        for name in self.cluster.controllers() {
            tasks.push(self.process(&name)?.cpu_share(time));
        }
        let shares = all(tasks).await?;
        Ok(100.0 * shares.iter().sum::<f64>() / shares.len() as f64)
    }
}
