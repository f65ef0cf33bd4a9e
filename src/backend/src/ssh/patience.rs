//! The time limit of a step of the login.
//!
//! A login that is given up has cost the server as much as one that succeeds. With a fixed limit, the repeated attempts of all
//! controllers would keep a busy server too slow for any of them.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::timeout;

/// Small, as an attempt with a hung server also delays the login at the server that takes over its address.
const LARGEST_FACTOR: u32 = 4;

#[derive(Debug)]
pub(crate) struct Patience {
    first_limit: Duration,
    factor: AtomicU32,
}

impl Patience {
    pub(crate) fn new(first_limit: Duration) -> Self {
        Self { first_limit, factor: AtomicU32::new(1) }
    }

    /// `None` after a timeout, which doubles the next limit.
    pub(crate) async fn wait_for<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let factor = self.factor.load(Ordering::Relaxed);
        let result = timeout(self.first_limit * factor, step).await.ok();
        self.factor
            .store(if result.is_some() { 1 } else { LARGEST_FACTOR.min(2 * factor) }, Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_gets_its_time_and_a_hung_one_does_not() {
        let patience = Patience::new(Duration::from_secs(10));
        for (needed_s, waited_s) in [(30, 10), (30, 20), (30, 30), (99, 10), (99, 20), (99, 40), (99, 40)] {
            let begun = Instant::now();
            let has_ended = patience.wait_for(sleep(Duration::from_secs(needed_s))).await.is_some();
            assert_eq!((has_ended, begun.elapsed().as_secs()), (needed_s == waited_s, waited_s));
        }
    }
}
