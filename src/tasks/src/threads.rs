//! Work that blocks. A [`Scheduler`](crate::Scheduler) runs all of it on one thread. So a mutex whose holder may block has to be
//! taken with [`try_lock_for`].

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use std::{io, process, thread};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::{BlockingWork, SCHEDULER, Task};

/// How soon a simulated thread looks again at what it waits for.
const SIMULATED_POLL: Duration = Duration::from_millis(5);

thread_local! {
    static CALLER: RefCell<Option<CancellationToken>> = const { RefCell::new(None) };
}

/// The token is cancelled once nobody waits for the work of this thread. Returns the one before.
pub fn replace_caller(gone: Option<CancellationToken>) -> Option<CancellationToken> {
    CALLER.replace(gone)
}

pub fn is_caller_gone() -> bool {
    CALLER.with_borrow(|gone| gone.as_ref().is_some_and(CancellationToken::is_cancelled))
}

pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    let (sender, task) = oneshot::channel();
    let work: BlockingWork = Box::new(move || drop(sender.send(work())));
    match SCHEDULER.get() {
        Some(scheduler) => scheduler.start_thread(work),
        None => drop(tokio::task::spawn_blocking(work)),
    }
    task
}

/// For work without which the process would only look well: its panic aborts the process.
pub fn start_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    // The simulator reports a panic, and unwinds the threads of a process that it kills.
    if SCHEDULER.get().is_some() {
        return spawn_thread(name, work);
    }
    spawn_thread(name, move || catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| process::abort()))
}

/// For work that may never end, and that the process outlives. The thread ends alone if it panics.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    if let Some(scheduler) = SCHEDULER.get() {
        scheduler.start_thread(Box::new(work));
        return Ok(());
    }
    thread::Builder::new().name(name.to_owned()).spawn(work).map(drop)
}

/// Lets this thread sleep.
pub fn block_for(duration: Duration) {
    match SCHEDULER.get() {
        Some(scheduler) => scheduler.block_for(duration),
        None => thread::sleep(duration),
    }
}

/// May give up before the limit.
pub fn try_lock_for<T>(mutex: &Mutex<T>, limit: Duration) -> Option<MutexGuard<'_, T>> {
    let Some(scheduler) = SCHEDULER.get() else { return mutex.try_lock_for(limit) };
    let guard = mutex.try_lock();
    if guard.is_none() {
        scheduler.block_for(SIMULATED_POLL);
    }
    guard
}

/// May return before the limit without a notification.
pub fn wait_for<T>(change: &Condvar, guard: &mut MutexGuard<'_, T>, limit: Duration) {
    match SCHEDULER.get() {
        Some(scheduler) => MutexGuard::unlocked(guard, || scheduler.block_for(SIMULATED_POLL)),
        None => _ = change.wait_for(guard, limit),
    }
}
