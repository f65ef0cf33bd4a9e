//! The async runtime of the simulator, for openraft and for everything else that is simulated.
//!
//! It replaces tokio, whose watch channels and scheduler make random choices, and whose tasks cannot be
//! frozen or killed at an await. tokio's other channels are deterministic and are used.

mod executor;
mod threads;
mod watch;

use std::fmt;
use std::future::Future;
use std::io;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use openraft::{AsyncRuntime, OptionalSend};

use crate::rng::SimRng;
use executor::Executor;
pub use executor::{Deadlock, ProcessId};
pub(crate) use executor::{TRUE_RATE_PPM, WORLD};
pub(crate) use threads::{block_for, block_for_ms, run_thread};

#[allow(deprecated, reason = "openraft exports its channels by this name only")]
type Tokio = openraft::impls::TokioRuntime;

/// A simulation: tasks and time.
pub struct Simulation {
    executor: Rc<Executor>,
}

impl Simulation {
    /// Creates an empty one on this thread.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let executor = Executor::new(seed);
        Executor::enter(Some(executor.clone()));
        threads::SimScheduler::enter();
        Self { executor }
    }

    /// Runs `main` outside the simulated processes until it ends.
    pub fn run<T: Send + 'static>(
        &self,
        main: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Deadlock> {
        let result = Arc::new(Mutex::new(None));
        let slot = result.clone();
        self.executor.spawn(
            Some(WORLD),
            Box::pin(async move {
                let value = main.await;
                *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(value);
            }),
        );
        let lock = || result.lock().unwrap_or_else(PoisonError::into_inner);
        self.executor.run(|| lock().is_some())?;
        let value = lock().take();
        value.ok_or(Deadlock)
    }

    /// How often tasks were polled.
    #[must_use]
    pub(crate) fn polls(&self) -> u64 {
        self.executor.polls()
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The destructors of the tasks could panic again, which would end the program without a report.
            std::mem::forget(self.executor.clone());
            threads::forget_all();
        } else {
            self.executor.clear();
        }
        Executor::enter(None);
        tasks::enter(None);
    }
}

/// Simulated time since the start, in nanoseconds.
#[must_use]
pub(crate) fn now_ns() -> u64 {
    executor::current().now_ns()
}

/// Simulated time since the start, in microseconds.
#[must_use]
pub(crate) fn now_micros() -> u64 {
    now_ns() / 1_000
}

/// The wall clock of the current process, in milliseconds.
#[must_use]
pub(crate) fn wall_now_ms() -> u64 {
    executor::current().wall_now_ns() / 1_000_000
}

/// Draws from the simulation's random numbers.
pub(crate) fn random<T>(choose: impl FnOnce(&mut SimRng) -> T) -> T {
    executor::current().random(choose)
}

/// Creates a process whose monotonic clock started `clock_began_ns` ago.
#[must_use]
pub fn new_process(clock_began_ns: u64) -> ProcessId {
    executor::current().new_process(clock_began_ns)
}

/// Runs `read` with the clocks of another process. Its instants have no meaning for other clocks.
pub fn with_clock_of<T>(process: ProcessId, read: impl FnOnce() -> T) -> T {
    executor::current().with_clock_of(process, read)
}

#[must_use]
pub(crate) fn current_process() -> ProcessId {
    executor::current().current_process()
}

pub(crate) fn spawn_in(process: ProcessId, task: impl Future<Output = ()> + Send + 'static) {
    executor::current().spawn(Some(process), Box::pin(task));
}

pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    executor::current().spawn(None, Box::pin(task));
}

pub(crate) fn freeze(process: ProcessId, is_frozen: bool) {
    executor::current().freeze(process, is_frozen);
}

/// Ends a process immediately.
pub(crate) fn kill(process: ProcessId) {
    executor::current().kill(process);
}

/// Ends a process after `polls` more polls of its tasks.
pub(crate) fn kill_after(process: ProcessId, polls: u64) {
    executor::current().kill_after(process, polls);
}

/// Cancels [`kill_after`]; false if the process was already killed.
pub(crate) fn cancel_kill(process: ProcessId) -> bool {
    executor::current().cancel_kill(process)
}

/// Whether [`kill_after`] is pending.
pub(crate) fn is_kill_pending(process: ProcessId) -> bool {
    executor::current().is_kill_pending(process)
}

/// Ends the current process; never returns.
pub(crate) async fn exit_process() {
    kill_after(current_process(), 0);
    std::future::pending::<()>().await;
}

#[must_use]
pub(crate) fn has_ended(process: ProcessId) -> bool {
    executor::current().has_ended(process)
}

/// Sets the rate of a process's monotonic clock.
pub(crate) fn set_clock_rate(process: ProcessId, ppm: u64) {
    executor::current().set_clock_rate(process, ppm);
}

pub(crate) fn shift_wall_clock(process: ProcessId, by_ns: i128) {
    executor::current().shift_wall_clock(process, by_ns);
}

/// Waits by the current process's clock.
pub(crate) fn sleep(duration: Duration) -> Sleep {
    SimRuntime::sleep(duration)
}

pub(crate) fn sleep_ms(ms: u64) -> Sleep {
    sleep(Duration::from_millis(ms))
}

pub(crate) async fn timeout<T, F: Future<Output = T> + Send>(limit: Duration, future: F) -> Option<T> {
    SimRuntime::timeout(limit, future).await.ok()
}

/// A time on the monotonic clock of the current process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimInstant(u64);

impl SimInstant {
    /// Nanoseconds since the clock started.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    #[must_use]
    pub(crate) fn remaining(self) -> Duration {
        self - Self::now()
    }

    #[must_use]
    pub(crate) fn now() -> Self {
        Self(executor::current().local_now_ns())
    }
}

/// What the shipped code takes for the start of a process's clock. Only differences matter.
static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

impl From<SimInstant> for Instant {
    fn from(instant: SimInstant) -> Self {
        *ORIGIN + Duration::from_nanos(instant.0)
    }
}

impl From<Instant> for SimInstant {
    fn from(instant: Instant) -> Self {
        Self(nanos(instant.saturating_duration_since(*ORIGIN)))
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl openraft::Instant for SimInstant {
    fn now() -> Self {
        Self::now()
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration.as_nanos().try_into().ok()?).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration.as_nanos().try_into().ok()?).map(Self)
    }
}

impl Add<Duration> for SimInstant {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl Sub<Duration> for SimInstant {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(duration)))
    }
}

impl Sub for SimInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

/// Waits for a time.
#[derive(Debug)]
pub(crate) struct Sleep {
    until: SimInstant,
    timer: Option<((u64, u64), Waker)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let executor = executor::current();
        // Most polls are for another future of the same task.
        if self
            .timer
            .as_ref()
            .is_some_and(|((at, _), waker)| executor.now_ns() < *at && waker.will_wake(context.waker()))
        {
            return Poll::Pending;
        }
        if let Some((timer, _)) = self.timer.take() {
            executor.remove_timer(timer);
        }
        if executor.local_now_ns() >= self.until.0 {
            return Poll::Ready(());
        }
        self.timer =
            Some((executor.add_timer(self.until.0, context.waker().clone()), context.waker().clone()));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some((timer, _)) = self.timer.take()
            && executor::has_current()
        {
            executor::current().remove_timer(timer);
        }
    }
}

#[derive(Debug)]
pub(crate) struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("timeout")
    }
}

/// Waits for a future until a time limit.
pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<R, F: Future<Output = R>> Future for Timeout<F> {
    type Output = Result<R, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(value) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(value));
        }
        Pin::new(&mut self.sleep).poll(context).map(|()| Err(Elapsed))
    }
}

/// The task's process was killed first.
#[derive(Debug)]
pub(crate) struct JoinError;

impl fmt::Display for JoinError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the task's process ended")
    }
}

enum TaskState<T> {
    Running(Option<Waker>),
    Ended(Option<Result<T, JoinError>>),
}

/// Waits for a task.
pub(crate) struct JoinHandle<T>(Arc<Mutex<TaskState<T>>>);

/// Reports the end of its task, also if the task is dropped.
struct CompletionGuard<T>(Arc<Mutex<TaskState<T>>>);

impl<T> CompletionGuard<T> {
    fn with(&self, result: Result<T, JoinError>) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let TaskState::Running(waker) = &mut *state {
            let waker = waker.take();
            *state = TaskState::Ended(Some(result));
            drop(state);
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

impl<T> Drop for CompletionGuard<T> {
    fn drop(&mut self) {
        self.with(Err(JoinError));
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &mut *state {
            TaskState::Running(waker) => {
                *waker = Some(context.waker().clone());
                Poll::Pending
            }
            TaskState::Ended(result) => Poll::Ready(result.take().unwrap_or(Err(JoinError))),
        }
    }
}

/// Implements openraft's runtime.
#[derive(Debug)]
pub(crate) struct SimRuntime;

impl AsyncRuntime for SimRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SimRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = watch::SimWatch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let state = Arc::new(Mutex::new(TaskState::Running(None)));
        let guard = CompletionGuard(state.clone());
        spawn(async move {
            let result = future.await;
            guard.with(Ok(result));
        });
        JoinHandle(state)
    }

    fn sleep(duration: Duration) -> Sleep {
        Self::sleep_until(SimInstant::now() + duration)
    }

    fn sleep_until(until: SimInstant) -> Sleep {
        Sleep { until, timer: None }
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: Self::sleep(duration) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(until: SimInstant, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: Self::sleep_until(until) }
    }

    fn is_panic(_: &JoinError) -> bool {
        false
    }

    fn thread_rng() -> SimRng {
        random(SimRng::fork)
    }

    fn new(_: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        futures::executor::block_on(future)
    }

    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(work())
    }
}
