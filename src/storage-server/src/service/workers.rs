//! The threads for requests. Their number is bounded, so a disk that hangs piles up none; further requests wait without a
//! thread, and end with their callers.

use std::sync::Arc;

use appliance::BackendError;
use tokio::sync::Semaphore;

use crate::caller;
use crate::error::PoolError;
use crate::pool::Pool;

/// Each kind of request has threads of its own, so that none waits for another kind.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Work {
    /// What a pod is waiting for: attachments, cuts, keys, and the start of a term.
    Urgent,
    Change,
    /// About one object.
    Read,
    /// About the whole pool.
    List,
    /// Reads or shares an image's blocks.
    Copy,
}

/// In the order of [`Work`].
const THREADS: [usize; 5] = [8, 4, 8, 4, 32];

#[derive(Debug)]
pub(crate) struct Workers([Arc<Semaphore>; THREADS.len()]);

impl Default for Workers {
    fn default() -> Self {
        Self(THREADS.map(|threads| Arc::new(Semaphore::new(threads))))
    }
}

/// Runs a task that waits for turns and disks. It learns from [`caller::check`] if this future is dropped.
pub(crate) async fn run<T: Send + 'static>(
    pool: &Arc<Pool>,
    work: Work,
    task: impl FnOnce(&Arc<Pool>) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, BackendError> {
    let failed = |error: &dyn std::error::Error| BackendError::unavailable(error.to_string());
    let thread =
        pool.workers.0[work as usize].clone().acquire_owned().await.map_err(|error| failed(&error))?;
    let (own, gone) = (pool.clone(), pool.closed.child_token());
    let _until_dropped = gone.clone().drop_guard();
    let done = tasks::spawn_blocking(move || {
        let _thread = thread;
        caller::on_behalf_of(gone, || caller::check().map_err(Into::into).and_then(|()| task(&own)))
    });
    let result = done.await.map_err(|_| BackendError::unavailable("the request has panicked"))?;
    // A deposed primary's disk may confirm a write that the other copy lacks.
    if pool.closed.is_cancelled() { Err(PoolError::Abandoned.into()) } else { result }
}
