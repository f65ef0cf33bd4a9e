//! Pauses between attempts. The caller sleeps, so the simulator keeps its own clock.

use std::time::Duration;

/// The pause doubles with each attempt up to the longest one.
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    pauses: u32,
}

impl Backoff {
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, pauses: 0 }
    }

    /// The pause that follows so many earlier ones, for a caller that counts them itself.
    pub fn after(&self, pauses: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(pauses)).min(self.longest)
    }

    pub fn pause(&mut self) -> Duration {
        let pause = self.after(self.pauses);
        self.pauses = self.pauses.saturating_add(1);
        pause
    }

    /// Cuts off up to half at random, so that callers do not all retry at once.
    pub fn pause_with_jitter(&mut self) -> Duration {
        tasks::randomly_shortened(self.pause())
    }

    /// Starts again with the first pause.
    pub fn reset(&mut self) {
        self.pauses = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_the_longest_until_reset() {
        let (first, longest) = (Duration::from_millis(100), Duration::from_secs(1));
        let mut backoff = Backoff::new(first, longest);
        for full_ms in [100, 200, 400, 800, 1000, 1000, 1000] {
            let (full, pause) = (Duration::from_millis(full_ms), backoff.pause_with_jitter());
            assert!(pause <= full && pause >= full / 2, "{pause:?} of {full:?}");
        }
        backoff.reset();
        assert_eq!([backoff.pause(), backoff.after(2), backoff.after(u32::MAX)], [first, 4 * first, longest]);
    }
}
