//! The time limit of a step of the login.
//!
//! A login that is given up has cost the server as much as one that succeeds. With a fixed limit, the repeated attempts of all
//! controllers would keep a busy server too slow for any of them. For the same reason, a pause follows each timeout.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rand::RngExt;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

/// Small, as an attempt with a hung server also delays the login at the server that takes over its address.
const LARGEST_FACTOR: u32 = 4;

#[derive(Debug)]
pub(crate) struct Patience {
    first_limit: Duration,
    factor: AtomicU32,
    paused_until: Mutex<Option<Instant>>,
}

impl Patience {
    pub(crate) fn new(first_limit: Duration) -> Self {
        Self { first_limit, factor: AtomicU32::new(1), paused_until: Mutex::default() }
    }

    /// Call it before a login begins. After a timeout, it waits for a quarter to a half of the time that was lost.
    pub(crate) async fn pause(&self) {
        let until = *self.paused_until.lock().await;
        if let Some(until) = until {
            sleep_until(until).await;
        }
    }

    /// `None` after a timeout, which doubles the next limit. An error leaves the limit: a busy sshd also drops connections.
    pub(crate) async fn wait_for<T, E>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Option<Result<T, E>> {
        let factor = self.factor.load(Ordering::Relaxed);
        let limit = self.first_limit * factor;
        let result = timeout(limit, step).await.ok();
        if result.is_none() {
            let pause = rand::rng().random_range(limit / 4..=limit / 2);
            *self.paused_until.lock().await = Some(Instant::now() + pause);
        }
        let next = match result {
            Some(Ok(_)) => 1,
            Some(Err(_)) => factor,
            None => LARGEST_FACTOR.min(2 * factor),
        };
        self.factor.store(next, Ordering::Relaxed);
        result
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_gets_its_time_and_a_hung_one_does_not() {
        let patience = Patience::new(Duration::from_secs(10));
        for (needed_s, waited_s) in [(30, 10), (30, 20), (30, 30), (99, 10), (99, 20), (99, 40), (99, 40)] {
            let begun = Instant::now();
            let login = async {
                sleep(Duration::from_secs(needed_s)).await;
                Ok::<(), ()>(())
            };
            let has_ended = patience.wait_for(login).await.is_some();
            patience.wait_for(async { Err::<(), _>("dropped") }).await;
            assert_eq!((has_ended, begun.elapsed().as_secs()), (needed_s == waited_s, waited_s));
            let ended = Instant::now();
            patience.pause().await;
            let expected_s = if has_ended { 0..=0 } else { waited_s / 4..=waited_s / 2 };
            assert!(expected_s.contains(&ended.elapsed().as_secs()), "{:?}", ended.elapsed());
        }
    }
}
