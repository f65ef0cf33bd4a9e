//! Work that may wait for a disk for ever, and so must not run in the member's thread.

use std::io;
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

pub(super) const POLL: Duration = Duration::from_millis(10);

/// If it is dropped, the work goes on, and its result is lost.
pub(super) struct Job<T> {
    thread: JoinHandle<io::Result<T>>,
    begun: Instant,
}

impl<T: Send + 'static> Job<T> {
    pub(super) fn start(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<Self> {
        Ok(Self {
            thread: thread::Builder::new().name("pair".to_owned()).spawn(work)?,
            begun: Instant::now(),
        })
    }

    pub(super) fn age(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    pub(super) fn ends_within(&self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        while !self.has_ended() && Instant::now() < deadline {
            sleep(POLL);
        }
        self.has_ended()
    }

    /// Waits for the end.
    pub(super) fn result(self) -> io::Result<T> {
        self.thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread has panicked")))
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
            self.ended_at = Some(Instant::now());
            return Some(ended.result());
        }
        if is_wanted && self.job.is_none() && self.ended_at.is_none_or(|at| at.elapsed() >= self.pause) {
            // The next call tries again.
            self.job = Job::start(work).ok();
        }
        None
    }
}
