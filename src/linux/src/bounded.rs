//! Runs calls that can hang in the kernel, as they do when a device's path is lost, on their own threads with
//! a timeout.
//!
//! A hanging thread cannot be stopped. For calls that are repeated, such as the statistics for kubelet,
//! [`Pending`] allows one hanging thread per path.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::DeviceError;
use crate::own_thread::{self, Unfinished};
use crate::under_way::UnderWay;

/// Name of the threads.
const THREAD: &str = "mounts";

/// Runs `work` and stops waiting for it after `limit_ms`.
pub async fn with_timeout<T: Send + 'static>(
    limit_ms: u64,
    action: &'static str,
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, DeviceError> {
    let failed = |unfinished| match unfinished {
        Unfinished::TimedOut { .. } => DeviceError::TimedOut { path: path.to_path_buf(), limit_ms },
        Unfinished::Start(_) | Unfinished::Panicked => {
            DeviceError::io(action, path)(io::Error::other(unfinished))
        }
    };
    let result = own_thread::start(THREAD, work, drop).map_err(failed)?;
    let result = own_thread::wait(result, Duration::from_millis(limit_ms)).await.map_err(failed)?;
    result.map_err(DeviceError::io(action, path))
}

/// Paths with a call that has not returned.
#[derive(Debug, Clone, Default)]
pub struct Pending(Arc<UnderWay<PathBuf>>);

impl Pending {
    /// Like [`with_timeout`], but times out at once while an earlier call for `path` still hangs.
    pub async fn with_timeout<T: Send + 'static>(
        &self,
        limit_ms: u64,
        action: &'static str,
        path: &Path,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, DeviceError> {
        let Some(mark) = self.0.begin(path.to_path_buf()) else {
            return Err(DeviceError::TimedOut { path: path.to_path_buf(), limit_ms });
        };
        let work = move || {
            let _until_finished = mark;
            work()
        };
        with_timeout(limit_ms, action, path, work).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn at_most_one_call_per_path_hangs() {
        let (pending, path) = (Pending::default(), Path::new("/hangs"));
        let (resume, waits) = mpsc::channel::<()>();
        let (ended, has_ended) = mpsc::channel::<()>();
        let hangs = move || {
            waits.recv().ok();
            drop(ended);
            Ok(())
        };
        let first = pending.with_timeout(20, "look at", path, hangs).await;
        std::assert_matches!(first, Err(DeviceError::TimedOut { limit_ms: 20, .. }));
        let second = pending.with_timeout(60_000, "look at", path, || Ok(())).await;
        assert!(matches!(second, Err(DeviceError::TimedOut { .. })), "a second thread was started");
        pending.with_timeout(60_000, "look at", Path::new("/other"), || Ok(())).await.unwrap();

        resume.send(()).unwrap();
        has_ended.recv().unwrap_err();
        // The path is released shortly after the work has ended.
        while pending.with_timeout(60_000, "look at", path, || Ok(())).await.is_err() {
            tokio::task::yield_now().await;
        }
    }
}
