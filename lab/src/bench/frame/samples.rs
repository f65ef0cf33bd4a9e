//! Measured durations and their quantiles.

use std::time::Duration;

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
