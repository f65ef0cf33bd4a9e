//! Measures changes of leader as a sidecar on a surviving replica sees them.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::ensure;
use proto::csi::v1::controller_client::ControllerClient;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::frame::cluster::{Bench, CALL_LIMIT, LEADER_LIMIT, NODE, Volume};
use super::frame::samples::Samples;
use crate::dev::requests::{publish, unpublish, with_timeout};

/// Other clients that publish and unpublish without pauses in a measurement under load.
pub(super) const LOAD: usize = 8;
/// After this time, followers know whether their leader is punctual.
pub(super) const SETTLING: Duration = replica::PUNCTUAL_FOR.saturating_add(Duration::from_secs(2));

/// How long the load runs before SIGTERM, to show its gaps without a change of leader.
const UNDISTURBED: Duration = Duration::from_millis(250);

pub(super) struct Failovers {
    pub(super) durations: Samples,
    /// For SIGTERM: the longest gaps in equally long periods before the signals.
    pub(super) undisturbed: Samples,
    pub(super) failed_requests: u64,
}

struct Client {
    csi: ControllerClient<Channel>,
    volume: Volume,
    failed: u64,
    successes: Vec<Instant>,
}

impl Client {
    /// Publishes or unpublishes. Retries as the sidecar would, but without its pauses.
    async fn set_published(&mut self, published: bool) -> anyhow::Result<()> {
        let (begun, Volume { id, context }) = (Instant::now(), &self.volume);
        loop {
            let error = if published {
                self.csi
                    .controller_publish_volume(with_timeout(CALL_LIMIT, publish(id, NODE, context)))
                    .await
                    .err()
            } else {
                self.csi
                    .controller_unpublish_volume(with_timeout(CALL_LIMIT, unpublish(id, NODE)))
                    .await
                    .err()
            };
            let Some(status) = error else {
                self.successes.push(Instant::now());
                return Ok(());
            };
            ensure!(begun.elapsed() < CALL_LIMIT, "no request succeeds: {status}");
            eprintln!("  retry after {}: {}", status.code(), status.message());
            self.failed += 1;
        }
    }

    async fn cycle(&mut self) -> anyhow::Result<()> {
        self.set_published(true).await?;
        self.set_published(false).await
    }
}

/// The longest time between two successful responses of which the second is in `period`.
fn longest_gap(successes: &[Instant], period: Range<Instant>) -> Duration {
    successes
        .windows(2)
        .filter(|pair| period.contains(&pair[1]))
        .map(|pair| pair[1] - pair[0])
        .max()
        .unwrap_or_default()
}

impl Bench {
    /// Measures the time from a signal to the leader to the end of the next publish, and counts failed requests. After
    /// SIGTERM the old leader may still serve that publish, so the longest time without any response until its exit counts.
    pub(super) async fn failovers(
        &mut self,
        signal: Signal,
        rounds: u32,
        load: usize,
        pause: Duration,
    ) -> anyhow::Result<Failovers> {
        let (mut durations, mut undisturbed, mut failed_requests) = (Vec::new(), Vec::new(), 0);
        for round in 0..rounds as usize {
            tokio::time::sleep(pause).await;
            if signal == Signal::STOP {
                self.forget_silent_leaders().await?;
                tokio::time::sleep(SETTLING).await;
            }
            let leader = self.cluster.leader(LEADER_LIMIT).await?.name;
            let mut survivors = self.cluster.controllers();
            survivors.retain(|name| *name != leader);
            let (stop, mut others) = (CancellationToken::new(), JoinSet::new());
            for number in 1..=load {
                let (mut client, stop) =
                    (self.client(&survivors[number % survivors.len()], number)?, stop.clone());
                others.spawn(async move {
                    while !stop.is_cancelled() {
                        client.cycle().await?;
                    }
                    anyhow::Ok(client)
                });
            }
            let mut client = self.client(&survivors[round % survivors.len()], 0)?;
            client.cycle().await?;
            if signal == Signal::TERM {
                tokio::time::sleep(UNDISTURBED).await;
            }

            let begun = Instant::now();
            self.cluster.signal(&leader, signal)?;
            client.set_published(true).await?;
            let first_publish = begun.elapsed();
            client.set_published(false).await?;

            if signal == Signal::STOP {
                self.cluster.kill(&leader)?;
            }
            self.cluster.wait_for_exit(&leader).await?;
            stop.cancel();
            let mut clients: Vec<Client> =
                others.join_all().await.into_iter().collect::<anyhow::Result<_>>()?;
            clients.push(client);
            failed_requests += clients.iter().map(|client| client.failed).sum::<u64>();
            if signal == Signal::TERM {
                let ended = Instant::now();
                let mut successes: Vec<Instant> =
                    clients.into_iter().flat_map(|client| client.successes).collect();
                successes.sort_unstable();
                durations.push(longest_gap(&successes, begun..ended));
                undisturbed.push(longest_gap(&successes, begun - UNDISTURBED.min(ended - begun)..begun));
            } else {
                durations.push(first_publish);
            }
            self.restart(&leader).await?;
        }
        Ok(Failovers {
            durations: Samples::new(durations),
            undisturbed: Samples::new(undisturbed),
            failed_requests,
        })
    }

    /// A replica helps to replace a silent leader early only once in ten minutes. A restart saves the wait.
    pub(super) async fn forget_silent_leaders(&mut self) -> anyhow::Result<()> {
        let leader = self.cluster.leader(LEADER_LIMIT).await?.name;
        for name in self.cluster.controllers().iter().filter(|name| **name != leader) {
            self.cluster.kill(name)?;
            self.restart(name).await?;
        }
        Ok(())
    }

    /// Starts a replica, and returns how long it took until it was ready and had served a request.
    pub(super) async fn restart(&mut self, name: &str) -> anyhow::Result<Duration> {
        let begun = Instant::now();
        self.cluster.start(name)?;
        self.cluster.wait_until_ready(name).await?;
        self.client(name, 0)?.cycle().await?;
        Ok(begun.elapsed())
    }

    fn client(&self, replica: &str, volume: usize) -> anyhow::Result<Client> {
        Ok(Client {
            csi: self.cluster.csi_controller(replica)?,
            volume: self.volumes[volume].clone(),
            failed: 0,
            successes: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_belongs_to_the_period_in_which_it_ends() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let successes = [0, 1, 4, 12, 13].map(at);
        assert_eq!(longest_gap(&successes, at(0)..at(5)), Duration::from_millis(3));
        assert_eq!(longest_gap(&successes, at(5)..at(20)), Duration::from_millis(8));
    }
}
