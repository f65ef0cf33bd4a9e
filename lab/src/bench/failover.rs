//! Measures changes of leader as a sidecar on a surviving replica sees them.

use std::ops::Range;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::frame::{Bench, SETTLING};

/// How long the load runs before SIGTERM, to show its gaps without a change of leader.
const UNDISTURBED: Duration = Duration::from_millis(250);

pub(super) struct Failover {
    /// From the signal to the end of the next publish. After SIGTERM the old leader may still serve that publish, so the
    /// longest time without any response until its exit counts.
    pub(super) duration: Duration,
    /// For SIGTERM: the longest gap in an equally long period before the signal.
    pub(super) undisturbed: Option<Duration>,
    pub(super) failed_requests: u64,
}

/// Sends the signal to the leader while `load` other clients work, and restarts it. The survivors take turns by `round`.
pub(super) async fn measure(
    bench: &mut Bench,
    signal: Signal,
    round: usize,
    load: usize,
) -> anyhow::Result<Failover> {
    if signal == Signal::STOP {
        bench.forget_silent_leaders().await?;
        sleep(SETTLING).await;
    }
    let leader = bench.leader().await?;
    let survivors = bench.followers_of(&leader);
    let stop = CancellationToken::new();
    let mut others = JoinSet::new();
    for number in 1..=load {
        let mut client = bench.attacher(&survivors[number % survivors.len()], number)?;
        let stop = stop.clone();
        others.spawn(async move {
            while !stop.is_cancelled() {
                client.cycle().await?;
            }
            anyhow::Ok(client)
        });
    }
    let mut client = bench.attacher(&survivors[round % survivors.len()], 0)?;
    client.cycle().await?;
    if signal == Signal::TERM {
        sleep(UNDISTURBED).await;
    }

    let begun = Instant::now();
    bench.cluster.signal(&leader, signal)?;
    client.set_published(true).await?;
    let mut duration = begun.elapsed();
    client.set_published(false).await?;

    if signal == Signal::STOP {
        bench.cluster.kill(&leader)?;
    }
    bench.cluster.wait_for_exit(&leader).await?;
    stop.cancel();
    let mut clients = others.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    clients.push(client);
    let failed_requests = clients.iter().map(|client| client.failed).sum();
    let mut undisturbed = None;
    if signal == Signal::TERM {
        let ended = Instant::now();
        let mut successes = Vec::from_iter(clients.into_iter().flat_map(|client| client.successes));
        successes.sort_unstable();
        duration = longest_gap(&successes, begun..ended);
        undisturbed = Some(longest_gap(&successes, begun - UNDISTURBED.min(ended - begun)..begun));
    }
    bench.restart(&leader).await?;
    Ok(Failover { duration, undisturbed, failed_requests })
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
