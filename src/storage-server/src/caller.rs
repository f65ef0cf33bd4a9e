//! Whether anybody still waits for the work of this thread. Each wait and each long loop asks; a change that has begun does not.

use std::io;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use crate::error::{PoolError, Result};

/// How often a thread that waits asks.
pub(crate) const POLL: Duration = Duration::from_millis(100);

/// During `work`, [`check`] fails once `gone` is cancelled.
pub(crate) fn on_behalf_of<T>(gone: CancellationToken, work: impl FnOnce() -> T) -> T {
    tasks::replace_caller(Some(gone));
    let result = work();
    tasks::replace_caller(None);
    result
}

/// The thread's work learns from [`check`] when `gone` is cancelled.
pub(crate) fn start_thread(
    name: &str,
    gone: CancellationToken,
    work: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    tasks::start_thread(name, move || on_behalf_of(gone, work))
}

pub(crate) fn check() -> Result<()> {
    if tasks::is_caller_gone() {
        return Err(PoolError::Abandoned);
    }
    Ok(())
}

/// For a mutex whose holder may be waiting for the disk.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> Result<MutexGuard<'_, T>> {
    loop {
        check()?;
        if let Some(guard) = tasks::try_lock_for(mutex, POLL) {
            return Ok(guard);
        }
    }
}
