//! Runs kernel calls that may hang on separate threads.
//!
//! Such a call cannot be cancelled. On a thread of the runtime's pool it would prevent a clean shutdown of
//! the process.

use std::io;
use std::thread;
use std::time::Duration;

use thiserror::Error;
use tokio::sync::oneshot;
use tokio::time::timeout;

#[derive(Debug, Error)]
pub enum Unfinished {
    #[error("cannot start a thread: {0}")]
    Start(io::Error),
    /// The call still runs.
    #[error("the kernel has not answered within {limit_ms} ms")]
    TimedOut { limit_ms: u128 },
    /// The thread panicked.
    #[error("the call was interrupted")]
    Panicked,
}

/// Starts `work` on a new thread. If the receiver is gone when it ends, the thread passes the result to
/// `late`.
pub fn start<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
    late: impl FnOnce(T) + Send + 'static,
) -> Result<oneshot::Receiver<T>, Unfinished> {
    let (answer, result) = oneshot::channel();
    let run = move || {
        if let Err(result) = answer.send(work()) {
            late(result);
        }
    };
    thread::Builder::new().name(name.to_owned()).spawn(run).map_err(Unfinished::Start)?;
    Ok(result)
}

/// Waits for a result for at most `limit`. After a timeout the result goes to `late`: it is never lost.
pub async fn wait<T>(mut result: oneshot::Receiver<T>, limit: Duration) -> Result<T, Unfinished> {
    match timeout(limit, &mut result).await {
        Ok(result) => result.map_err(|_| Unfinished::Panicked),
        Err(_) => {
            result.close();
            result.try_recv().map_err(|_| Unfinished::TimedOut { limit_ms: limit.as_millis() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn a_late_result_is_not_lost() {
        let (proceed, gate) = mpsc::channel::<()>();
        let (send_late, late_results) = mpsc::channel();
        let work = move || gate.recv().map(|()| "late");
        let result = start("hangs", work, move |late| send_late.send(late).unwrap()).unwrap();
        let error = wait(result, Duration::from_millis(20)).await.unwrap_err();
        assert!(matches!(error, Unfinished::TimedOut { limit_ms: 20 }), "{error}");
        proceed.send(()).unwrap();
        assert_eq!(late_results.recv().unwrap(), Ok("late"));
    }

    #[tokio::test]
    async fn a_panic_is_an_error() {
        let result = start("panics", || assert!(std::env::args().count() == 0), drop).unwrap();
        let error = wait(result, Duration::from_secs(20)).await.unwrap_err();
        assert!(matches!(error, Unfinished::Panicked), "{error}");
    }
}
