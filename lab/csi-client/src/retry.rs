//! The repetition of a call whose outcome is open.

use std::error::Error;
use std::time::Duration;

use tonic::{Code, Status};

const PAUSE: Duration = Duration::from_millis(50);

/// Whether the outcome of the call is open. Any other error is a refusal.
pub fn is_transient(status: &Status) -> bool {
    const OPEN: [Code; 4] = [Code::Unavailable, Code::Aborted, Code::DeadlineExceeded, Code::Cancelled];
    // A status with a source was created locally, because the connection failed.
    OPEN.contains(&status.code()) || status.source().is_some()
}

/// Repeats the call after each transient error, and returns the last one when `patience` is over.
pub async fn retry<T, F>(patience: Duration, mut call: impl FnMut() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    let give_up = tasks::now() + patience;
    loop {
        match call().await {
            Err(status) if is_transient(&status) && tasks::now() < give_up => tasks::sleep(PAUSE).await,
            answer => return answer,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::io;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_refusal_ends_the_attempts() {
        let broken_connection = Status::from_error(Box::new(io::Error::other("broken pipe")));
        let mut errors = [Status::unavailable(""), broken_connection, Status::not_found("")].into_iter();
        let answer = retry(PATIENCE, || ready(errors.next().map_or(Ok(()), Err))).await;
        assert_eq!(answer.unwrap_err().code(), Code::NotFound);
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_transient_error_is_returned_after_the_patience() {
        let started = tasks::now();
        let answer = retry(PATIENCE, || ready(Err::<(), _>(Status::aborted("")))).await;
        assert_eq!(answer.unwrap_err().code(), Code::Aborted);
        assert_eq!(tasks::now() - started, PATIENCE);
    }
}
