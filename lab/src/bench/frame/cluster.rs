//! Measures publishes and reads through the CSI sockets, which the sidecars use too.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use proto::csi::v1::ControllerGetVolumeRequest;
use proto::csi::v1::controller_client::ControllerClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::samples::Samples;
use crate::bench::CLIENTS;
use crate::bench::sessions::cpu_share;
use crate::dev::requests::{Context as CsiContext, create, publish, unpublish, with_timeout};
use crate::dev::{Cluster, ClusterBuilder};

pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(30);
/// Time limit for an election.
pub(crate) const LEADER_LIMIT: Duration = Duration::from_secs(30);
/// Needs no space, because nothing is written.
pub(crate) const VOLUME_BYTES: i64 = 1 << 30;
/// Volumes are published to this node but never staged, so that an unpublish does not wait for it.
pub(crate) const NODE: &str = "node-a";

/// A cluster with a volume for each client.
pub(crate) struct Bench {
    pub(crate) cluster: Cluster,
    pub(crate) volumes: Vec<Volume>,
}

#[derive(Clone)]
pub(crate) struct Volume {
    pub(crate) id: String,
    pub(crate) context: CsiContext,
}

impl Bench {
    pub(crate) async fn start(builder: ClusterBuilder) -> anyhow::Result<Self> {
        let builder = builder.nodes(1).log_filter("warn").instant_appliance();
        let mut bench = Self { cluster: builder.start().await?, volumes: Vec::new() };
        let mut client = bench.cluster.csi_controller(&bench.cluster.leader(LEADER_LIMIT).await?.name)?;
        for _ in 0..CLIENTS.into_iter().max().unwrap_or(1) {
            let name = format!("pvc-{}", uuid::Uuid::new_v4());
            let answer = client.create_volume(with_timeout(CALL_LIMIT, create(&name, VOLUME_BYTES))).await;
            let volume = answer
                .context("cannot create a volume")?
                .into_inner()
                .volume
                .context("the reply has no volume")?;
            bench.volumes.push(Volume { id: volume.volume_id, context: volume.volume_context });
        }
        Ok(bench)
    }

    pub(crate) fn directory(&self) -> PathBuf {
        self.cluster.directory().to_owned()
    }

    /// Measures publishes and unpublishes; each client uses its own volume.
    pub(crate) async fn publishes(
        &self,
        replica: &str,
        clients: usize,
        seconds: u64,
    ) -> anyhow::Result<[Samples; 2]> {
        let until = Instant::now() + Duration::from_secs(seconds);
        let (begun, mut tasks) = (Instant::now(), JoinSet::new());
        for volume in self.volumes.iter().take(clients).cloned() {
            tasks.spawn(publish_until(self.cluster.csi_controller(replica)?, volume, until));
        }
        let (mut published, mut unpublished) = (Vec::new(), Vec::new());
        while let Some(ended) = tasks.join_next().await {
            let (some, others) = ended??;
            published.extend(some);
            unpublished.extend(others);
        }
        let elapsed = begun.elapsed();
        Ok([Samples::within(published, elapsed), Samples::within(unpublished, elapsed)])
    }

    /// Measures linearizable reads; each client uses its own volume.
    pub(crate) async fn reads(&self, replica: &str, clients: usize, seconds: u64) -> anyhow::Result<Samples> {
        let until = Instant::now() + Duration::from_secs(seconds);
        let (begun, mut tasks) = (Instant::now(), JoinSet::new());
        for volume in self.volumes.iter().take(clients).cloned() {
            tasks.spawn(read_until(self.cluster.csi_controller(replica)?, volume, until));
        }
        let mut durations = Vec::new();
        while let Some(ended) = tasks.join_next().await {
            durations.extend(ended??);
        }
        Ok(Samples::within(durations, begun.elapsed()))
    }

    /// The mean CPU time of the replicas without requests, as a share of one core.
    pub(crate) async fn idle_cpu(&mut self, seconds: u64) -> anyhow::Result<f64> {
        let mut tasks = JoinSet::new();
        for name in self.cluster.controllers() {
            let pid = self.cluster.pid(&name).with_context(|| format!("{name} is not running"))?;
            tasks.spawn(cpu_share(pid, Duration::from_secs(seconds)));
        }
        let replicas = tasks.len() as f64;
        Ok(tasks.join_all().await.into_iter().sum::<anyhow::Result<f64>>()? / replicas)
    }
}

async fn publish_until(
    mut client: ControllerClient<Channel>,
    volume: Volume,
    until: Instant,
) -> anyhow::Result<(Vec<Duration>, Vec<Duration>)> {
    let (mut published, mut unpublished) = (Vec::new(), Vec::new());
    while Instant::now() < until {
        let begun = Instant::now();
        let request = with_timeout(CALL_LIMIT, publish(&volume.id, NODE, &volume.context));
        client.controller_publish_volume(request).await.context("publish failed")?;
        published.push(begun.elapsed());
        let begun = Instant::now();
        unpublish_once(&mut client, &volume).await?;
        unpublished.push(begun.elapsed());
    }
    Ok((published, unpublished))
}

async fn read_until(
    mut client: ControllerClient<Channel>,
    volume: Volume,
    until: Instant,
) -> anyhow::Result<Vec<Duration>> {
    let mut durations = Vec::new();
    while Instant::now() < until {
        let begun = Instant::now();
        let request = with_timeout(CALL_LIMIT, ControllerGetVolumeRequest { volume_id: volume.id.clone() });
        client.controller_get_volume(request).await.context("read failed")?;
        durations.push(begun.elapsed());
    }
    Ok(durations)
}

async fn unpublish_once(client: &mut ControllerClient<Channel>, volume: &Volume) -> anyhow::Result<()> {
    let request = with_timeout(CALL_LIMIT, unpublish(&volume.id, NODE));
    client.controller_unpublish_volume(request).await.context("unpublish failed")?;
    Ok(())
}
