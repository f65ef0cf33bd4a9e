//! Time, tasks, threads and random numbers, for the code that the chaos suite's simulator runs too.
//!
//! They are those of tokio and of the system, unless the thread has [entered](enter) a [`Scheduler`]. Only the simulator does that.
//! A seed has to reproduce its run, so such code follows three rules:
//!
//! - It takes time, tasks and random numbers from here. [`Instant::now`] and [`Instant::elapsed`] read the system's clock.
//! - Each `select!` is `biased`.
//! - A value for which several futures of one task may wait is [`Watched`].

mod threads;
mod watch;

use std::cell::Cell;
use std::pin::Pin;
use std::time::{Duration, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};
pub use threads::{
    block_for, is_caller_gone, replace_caller, spawn_blocking, spawn_thread, start_thread, try_lock_for,
    wait_for,
};
use tokio::sync::oneshot;
pub use tokio::time::Instant;
use uuid::{Builder, Uuid};
pub use watch::{Closed, Watched, Watcher};

pub type Work = Pin<Box<dyn Future<Output = ()> + Send>>;
pub type BlockingWork = Box<dyn FnOnce() + Send>;

/// The result of a task, which goes on if this is dropped. It is an error if the task has panicked.
pub type Task<T> = oneshot::Receiver<T>;

/// Takes the place of tokio and of the system.
pub trait Scheduler {
    fn now(&self) -> Instant;
    fn since_boot(&self) -> Duration;
    fn since_1970(&self) -> Duration;
    fn random(&self) -> u64;
    fn sleep_until(&self, until: Instant) -> Work;
    fn spawn(&self, work: Work);
    fn start_thread(&self, work: BlockingWork);
    /// Lets others run. Only for the work of [`Scheduler::start_thread`].
    fn block_for(&self, duration: Duration);
}

thread_local! {
    static SCHEDULER: Cell<Option<&'static dyn Scheduler>> = const { Cell::new(None) };
}

/// Sets or removes the scheduler of this thread. Returns the one before.
pub fn enter(scheduler: Option<&'static dyn Scheduler>) -> Option<&'static dyn Scheduler> {
    SCHEDULER.replace(scheduler)
}

pub fn now() -> Instant {
    SCHEDULER.get().map_or_else(Instant::now, Scheduler::now)
}

pub fn since(earlier: Instant) -> Duration {
    now().saturating_duration_since(earlier)
}

/// The time that is left.
pub fn until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(now())
}

/// With the time in which the machine was suspended.
pub fn since_boot() -> Duration {
    let system = || Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
    SCHEDULER.get().map_or_else(system, Scheduler::since_boot)
}

/// The time of day, which may be set.
pub fn since_1970() -> Duration {
    SCHEDULER.get().map_or_else(|| UNIX_EPOCH.elapsed().unwrap_or_default(), Scheduler::since_1970)
}

/// Not for secrets.
pub fn random() -> u64 {
    SCHEDULER.get().map_or_else(rand::random, Scheduler::random)
}

/// A UUID of version 4.
pub fn random_id() -> Uuid {
    let bits = u128::from(random()) << 64 | u128::from(random());
    Builder::from_random_bytes(bits.to_be_bytes()).into_uuid()
}

/// A random time between half of `longest` and all of it, so that many callers do not all act at once.
pub fn randomly_shortened(longest: Duration) -> Duration {
    const STEPS: u32 = 1 << 10;
    longest - longest / (2 * STEPS) * (random() as u32 % STEPS)
}

pub async fn sleep(duration: Duration) {
    sleep_until(now() + duration).await;
}

pub async fn sleep_until(until: Instant) {
    let simulated = SCHEDULER.get().map(|scheduler| scheduler.sleep_until(until));
    match simulated {
        Some(sleep) => sleep.await,
        None => tokio::time::sleep_until(until).await,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimedOut;

pub async fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, TimedOut> {
    timeout_at(now() + limit, work).await
}

pub async fn timeout_at<T>(until: Instant, work: impl Future<Output = T>) -> Result<T, TimedOut> {
    tokio::select! {
        biased;
        result = work => Ok(result),
        () = sleep_until(until) => Err(TimedOut),
    }
}

pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> Task<T> {
    let (sender, task) = oneshot::channel();
    let work: Work = Box::pin(async move { drop(sender.send(work.await)) });
    match SCHEDULER.get() {
        Some(scheduler) => scheduler.spawn(work),
        None => drop(tokio::spawn(work)),
    }
    task
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortened_time_keeps_at_least_half() {
        let longest = Duration::from_millis(200);
        for time in (0..1_000).map(|_| randomly_shortened(longest)) {
            assert!((longest / 2..=longest).contains(&time), "{time:?}");
        }
    }

    #[tokio::test]
    async fn a_result_that_is_ready_beats_a_deadline_that_has_passed() {
        assert_eq!(timeout(Duration::ZERO, async { 7 }).await, Ok(7));
        assert_eq!(timeout(Duration::ZERO, std::future::pending::<()>()).await, Err(TimedOut));
    }

    #[tokio::test]
    async fn a_panic_is_the_error_of_its_task() {
        assert!(spawn(async { panic!("on purpose") }).await.is_err());
        assert!(spawn_blocking(|| panic!("on purpose")).await.is_err());
    }
}
