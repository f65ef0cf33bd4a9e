//! Publishes as a measurement, and as the proof that a replica serves.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use csi_client::{Csi, Volume};

use super::cluster::{Bench, CALL_LIMIT, NODE};
use super::samples::{Samples, sample, timed_call};
use super::tables::Figures;

/// Clients that publish and unpublish without pauses in a measurement under load.
pub(crate) const LOAD: usize = 8;
/// After this time, followers know whether their leader is punctual.
pub(crate) const SETTLING: Duration = replica::PUNCTUAL_FOR.saturating_add(Duration::from_secs(2));

/// Retries as the sidecar would, but without its pauses.
pub(crate) struct Attacher {
    csi: Csi,
    volume: Volume,
    pub(crate) failed: u64,
    pub(crate) successes: Vec<Instant>,
}

impl Attacher {
    pub(crate) async fn set_published(&mut self, published: bool) -> anyhow::Result<()> {
        let begun = Instant::now();
        loop {
            let answer = if published {
                self.csi.publish_with(&self.volume, NODE).await.map(drop)
            } else {
                self.csi.unpublish(&self.volume.id, NODE).await
            };
            let Err(status) = answer else {
                self.successes.push(Instant::now());
                return Ok(());
            };
            ensure!(begun.elapsed() < CALL_LIMIT, "no request succeeds: {status}");
            eprintln!("  retry after {}: {}", status.code(), status.message());
            self.failed += 1;
        }
    }

    pub(crate) async fn cycle(&mut self) -> anyhow::Result<()> {
        self.set_published(true).await?;
        self.set_published(false).await
    }
}

impl Bench {
    /// Measures publishes and unpublishes. Each client has its own connection and its own volume.
    pub(crate) async fn publishes(
        &self,
        replica: &str,
        clients: usize,
        seconds: u64,
    ) -> anyhow::Result<[Samples; 2]> {
        let until = Instant::now() + Duration::from_secs(seconds);
        let clients = (0..clients).map(|volume| self.attacher(replica, volume));
        sample(clients.collect::<anyhow::Result<Vec<_>>>()?.into_iter().map(|mut client| async move {
            let mut rounds = Vec::new();
            while rounds.is_empty() || Instant::now() < until {
                rounds.push([
                    timed_call(client.set_published(true)).await.context("publish failed")?,
                    timed_call(client.set_published(false)).await.context("unpublish failed")?,
                ]);
            }
            Ok(rounds)
        }))
        .await
    }

    pub(crate) fn attacher(&self, replica: &str, volume: usize) -> anyhow::Result<Attacher> {
        let volume = self.volumes[volume].clone();
        Ok(Attacher { csi: self.csi(replica)?, volume, failed: 0, successes: Vec::new() })
    }

    /// Starts a replica, and waits until it is ready and has served a request.
    pub(crate) async fn restart(&mut self, name: &str) -> anyhow::Result<()> {
        self.cluster.start(name)?;
        self.cluster.wait_until_ready(name).await?;
        self.attacher(name, 0)?.cycle().await
    }

    /// A replica helps to replace a silent leader early only once in ten minutes. A restart saves the wait.
    pub(crate) async fn forget_silent_leaders(&mut self) -> anyhow::Result<()> {
        for name in self.followers_of(&self.leader().await?) {
            self.cluster.kill(&name)?;
            self.restart(&name).await?;
        }
        Ok(())
    }
}

/// The publishes of one client.
#[derive(Default)]
pub(crate) struct Publishes {
    samples: Samples,
    leader_cpu_seconds: f64,
}

impl Publishes {
    /// The leader's CPU time for a publish and an unpublish.
    pub(crate) fn cpu_ms(&self) -> f64 {
        self.leader_cpu_seconds * 1000.0 / self.samples.len() as f64
    }

    pub(crate) fn figures(&self) -> Figures {
        vec![
            ("publish p50, ms", self.samples.ms(0.5)),
            ("publish p99, ms", self.samples.ms(0.99)),
            ("leader's CPU for a publish and an unpublish, ms", self.cpu_ms()),
        ]
    }
}

/// The clusters take turns, so that a machine whose speed varies favours neither.
pub(crate) async fn publishes_in_turns(
    mut benches: [&mut Bench; 2],
    seconds: u64,
) -> anyhow::Result<[Publishes; 2]> {
    eprintln!("publish and unpublish, {seconds} turns of 1 s on each cluster");
    let mut totals: [Publishes; 2] = Default::default();
    for _ in 0..seconds {
        for (bench, total) in benches.iter_mut().zip(&mut totals) {
            let leader = bench.leader().await?;
            let cpu = bench.process(&leader)?.cpu_share(Duration::from_secs(1));
            let ([samples, _], cpu) = tokio::try_join!(bench.publishes(&leader, 1, 1), cpu)?;
            total.samples.extend(samples);
            total.leader_cpu_seconds += cpu;
        }
    }
    Ok(totals)
}
