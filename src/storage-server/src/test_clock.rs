//! Time for the tests of a pool.

use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;
use tasks::{BlockingWork, Scheduler, Work};
use tokio::time::Instant;

/// Stands still, except that [`tasks::block_for`] advances it and returns at once.
#[derive(Clone, Copy)]
pub(crate) struct TestClock {
    start: Instant,
    start_since_1970: Duration,
    passed: &'static Mutex<Duration>,
}

impl TestClock {
    /// For this thread, and for those that it starts with [`tasks::start_thread`].
    pub(crate) fn enter() {
        let start_since_1970 = UNIX_EPOCH.elapsed().unwrap();
        Self { start: Instant::now(), start_since_1970, passed: Box::leak(Box::default()) }.share();
    }

    fn share(self) {
        tasks::enter(Some(Box::leak(Box::new(self))));
    }
}

impl Scheduler for TestClock {
    fn now(&self) -> Instant {
        self.start + self.since_boot()
    }

    fn since_boot(&self) -> Duration {
        *self.passed.lock()
    }

    fn since_1970(&self) -> Duration {
        self.start_since_1970 + self.since_boot()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn sleep_until(&self, until: Instant) -> Work {
        self.block_for(until - self.now());
        Box::pin(async {})
    }

    fn spawn(&self, work: Work) {
        tokio::spawn(work);
    }

    fn start_thread(&self, work: BlockingWork) {
        let clock = *self;
        thread::spawn(move || {
            clock.share();
            work();
        });
    }

    fn block_for(&self, duration: Duration) {
        *self.passed.lock() += duration;
    }
}
