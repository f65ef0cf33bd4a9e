//! Waiting for a condition. The time limit only ends a test that would hang, so it is long enough for a busy machine.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

const PATIENCE_MS: u64 = 30_000;
/// How long a test waits: several elections on a slow machine.
pub const PATIENCE: Duration = Duration::from_millis(PATIENCE_MS);
/// Pause between two checks of a condition in this process.
const POLL_MS: u64 = 5;
/// Pause between two checks that ask other processes.
const RETRY_MS: u64 = 50;

/// Waits until `condition` holds. Panics after [`PATIENCE`].
pub async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let give_up = Instant::now() + PATIENCE;
    while !condition().await {
        assert!(Instant::now() < give_up, "timed out waiting for {what}");
        sleep(Duration::from_millis(POLL_MS)).await;
    }
}

/// Retries `check` until it succeeds. After the time limit, returns its last error.
pub async fn eventually<T>(what: &str, check: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    eventually_within(PATIENCE_MS, what, check).await
}

/// Does the same with another time limit.
pub async fn eventually_within<T>(
    patience_ms: u64,
    what: &str,
    mut check: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let give_up = Instant::now() + Duration::from_millis(patience_ms);
    loop {
        match check().await {
            Ok(found) => return Ok(found),
            Err(error) if Instant::now() >= give_up => {
                return Err(error.context(format!("not within {patience_ms} ms: {what}")));
            }
            Err(_) => sleep(Duration::from_millis(RETRY_MS)).await,
        }
    }
}
