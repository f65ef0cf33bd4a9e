//! Timing of requests, alone and from concurrent clients, and the quantiles of the durations.

use std::array;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

pub(crate) fn timed<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    work()?;
    Ok(begun.elapsed())
}

pub(crate) async fn timed_call<T, E>(call: impl Future<Output = Result<T, E>>) -> Result<Duration, E> {
    let begun = Instant::now();
    call.await?;
    Ok(begun.elapsed())
}

/// Runs the tasks, no more than `limit` at a time. The first error ends the others.
pub(crate) async fn at_most<T: Send + 'static>(
    limit: usize,
    tasks: impl IntoIterator<Item: Future<Output = anyhow::Result<T>> + Send + 'static>,
) -> anyhow::Result<Vec<T>> {
    let mut waiting = tasks.into_iter();
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    loop {
        running.extend(waiting.by_ref().take(limit - running.len()));
        let Some(ended) = running.join_next().await else { return Ok(results) };
        results.push(ended??);
    }
}

/// Runs all tasks at once.
pub(crate) async fn all<T: Send + 'static>(
    tasks: impl IntoIterator<Item: Future<Output = anyhow::Result<T>> + Send + 'static>,
) -> anyhow::Result<Vec<T>> {
    at_most(usize::MAX, tasks).await
}

/// Runs all clients at once. Each returns its rounds, which have the durations of `N` kinds of requests.
pub(crate) async fn sample<const N: usize>(
    clients: impl IntoIterator<Item: Future<Output = anyhow::Result<Vec<[Duration; N]>>> + Send + 'static>,
) -> anyhow::Result<[Samples; N]> {
    let begun = Instant::now();
    let rounds = all(clients).await?.concat();
    let elapsed = begun.elapsed();
    Ok(array::from_fn(|kind| Samples::within(rounds.iter().map(|round| round[kind]).collect(), elapsed)))
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Samples {
    sorted: Vec<Duration>,
    /// The wall time of the whole measurement, from which the rate is computed.
    elapsed: Option<Duration>,
}

impl Samples {
    /// Samples without a rate.
    pub(crate) fn new(mut durations: Vec<Duration>) -> Self {
        durations.sort_unstable();
        Self { sorted: durations, elapsed: None }
    }

    /// Samples that were collected within `elapsed`, also concurrently.
    pub(crate) fn within(durations: Vec<Duration>, elapsed: Duration) -> Self {
        Self { elapsed: Some(elapsed), ..Self::new(durations) }
    }

    /// Adds a later measurement of the same.
    pub(crate) fn extend(&mut self, later: Self) {
        self.sorted.extend(later.sorted);
        self.sorted.sort();
        self.elapsed = self.elapsed.zip(later.elapsed).map(|(one, other)| one + other);
    }

    pub(crate) fn len(&self) -> usize {
        self.sorted.len()
    }

    /// The quantile for `share`, from 0.0 to 1.0.
    pub(crate) fn quantile_ms(&self, share: f64) -> Option<f64> {
        let rank = (self.sorted.len() as f64 * share).ceil() as usize;
        let index = rank.clamp(1, self.sorted.len().max(1)) - 1;
        self.sorted.get(index).map(|duration| duration.as_secs_f64() * 1000.0)
    }

    /// The same, but 0 without samples.
    pub(crate) fn ms(&self, share: f64) -> f64 {
        self.quantile_ms(share).unwrap_or_default()
    }

    pub(crate) fn per_second(&self) -> Option<f64> {
        self.elapsed.map(|elapsed| self.sorted.len() as f64 / elapsed.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_measured_values() {
        let samples =
            Samples::within((1..=100).rev().map(Duration::from_millis).collect(), Duration::from_secs(2));
        assert_eq!(samples.quantile_ms(0.5), Some(50.0));
        assert_eq!(samples.quantile_ms(0.99), Some(99.0));
        assert_eq!(samples.quantile_ms(1.0), Some(100.0));
        assert_eq!(samples.per_second(), Some(50.0));
        assert_eq!(Samples::new(Vec::new()).quantile_ms(0.5), None);
    }
}
