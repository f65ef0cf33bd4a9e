//! Time.

use std::fmt::Debug;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

pub trait Clock: Debug + Send + Sync {
    /// Never goes back.
    fn now(&self) -> Instant;

    /// The time of day, which may be set.
    fn wall(&self) -> SystemTime;

    fn sleep(&self, duration: Duration);
}

impl dyn Clock {
    pub(crate) fn since(&self, earlier: Instant) -> Duration {
        self.now().saturating_duration_since(earlier)
    }

    /// `None` for a time in the future.
    pub(crate) fn age_of(&self, time: SystemTime) -> Option<Duration> {
        self.wall().duration_since(time).ok()
    }

    pub(crate) fn since_1970(&self) -> Duration {
        self.age_of(UNIX_EPOCH).unwrap_or_default()
    }
}

#[derive(Debug)]
pub(super) struct System;

impl Clock for System {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }
}
