//! Work that may wait for a disk for ever, and so must not run in the member's thread.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tasks::{block_for, now};
use tokio::time::Instant;

pub(super) const POLL: Duration = Duration::from_millis(10);

/// If it is dropped, the work goes on, and its result is lost.
pub(super) struct Job<T> {
    /// The thread has the other reference until it ends.
    result: Arc<Mutex<Option<io::Result<T>>>>,
    begun: Instant,
}

impl<T: Send + 'static> Job<T> {
    pub(super) fn start(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<Self> {
        let result = Arc::new(Mutex::new(None));
        let shared = result.clone();
        tasks::spawn_thread("pair", move || {
            let outcome = work();
            *shared.lock() = Some(outcome);
        })?;
        Ok(Self { result, begun: now() })
    }

    pub(super) fn age(&self) -> Duration {
        now() - self.begun
    }

    pub(super) fn has_ended(&self) -> bool {
        Arc::strong_count(&self.result) == 1
    }

    pub(super) fn ends_within(&self, limit: Duration) -> bool {
        let deadline = now() + limit;
        while !self.has_ended() && now() < deadline {
            block_for(POLL);
        }
        self.has_ended()
    }

    /// Waits for the end.
    pub(super) fn result(self) -> io::Result<T> {
        while !self.has_ended() {
            block_for(POLL);
        }
        self.result.lock().take().unwrap_or_else(|| Err(io::Error::other("a thread has panicked")))
    }
}

/// One job at a time, with a pause between two.
pub(super) struct Repeated<T> {
    pause: Duration,
    job: Option<Job<T>>,
    ended_at: Option<Instant>,
}

impl<T: Send + 'static> Repeated<T> {
    pub(super) fn with_pause(pause: Duration) -> Self {
        Self { pause, job: None, ended_at: None }
    }

    /// Returns the result of a job that has ended, or begins the next one if that `is_wanted` and due.
    pub(super) fn poll(
        &mut self,
        is_wanted: bool,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Option<io::Result<T>> {
        if let Some(ended) = self.job.take_if(|job| job.has_ended()) {
            self.ended_at = Some(now());
            return Some(ended.result());
        }
        if is_wanted && self.job.is_none() && self.ended_at.is_none_or(|at| now() - at >= self.pause) {
            // The next call tries again.
            self.job = Job::start(work).ok();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_the_error_of_its_job() {
        assert_eq!(Job::start(|| Ok(7)).unwrap().result().unwrap(), 7);
        Job::<()>::start(|| panic!("on purpose")).unwrap().result().unwrap_err();
    }
}
