//! Runs blocking work for requests, one piece at a time.
//!
//! A thread cannot be cancelled. Without this limit, callers that time out and retry would occupy more and more of them.

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio::sync::oneshot::error::RecvError;

#[derive(Default)]
pub(crate) struct SerialWork(Arc<Mutex<()>>);

impl SerialWork {
    /// If the call is cancelled before its turn, `work` does not run. An error if it panics.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RecvError> {
        let turn = self.0.clone().lock_owned().await;
        tasks::spawn_blocking(move || {
            let _turn = turn;
            work()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;
    use std::task::{Context, Waker};

    use super::*;

    fn start_and_cancel(call: impl Future) {
        assert!(pin!(call).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }

    #[tokio::test]
    async fn the_work_of_cancelled_calls_does_not_accumulate() {
        let serial = SerialWork::default();
        let (finish, finished) = mpsc::channel::<()>();
        start_and_cancel(serial.run(move || finished.recv()));
        let (second, has_run) = mpsc::channel();
        start_and_cancel(serial.run(move || second.send(())));
        assert_eq!(has_run.recv(), Err(mpsc::RecvError));
        drop(finish);
        assert_eq!(serial.run(|| 3).await.unwrap(), 3);
    }
}
