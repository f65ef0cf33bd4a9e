//! Retries of CSI calls, and checks of their answers.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use csi_client::{Csi, is_transient};
use proto::csi::v1::{CreateVolumeRequest, Volume};
pub use testkit::{eventually, eventually_within};
use tonic::{Code, Status};

pub const MIB: i64 = 1 << 20;

/// How long a test retries or waits: several elections on a slow machine.
pub const PATIENCE_MS: u64 = testkit::PATIENCE.as_secs() * 1_000;

/// Retries the call until it succeeds, like a sidecar. Fails on an error that is not transient.
pub async fn retry<T, F>(what: &str, call: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T, Status>>,
{
    retry_for(PATIENCE_MS, what, call).await
}

/// Does the same with another time limit.
pub async fn retry_for<T, F>(patience_ms: u64, what: &str, call: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T, Status>>,
{
    match csi_client::retry(Duration::from_millis(patience_ms), call).await {
        Ok(answer) => Ok(answer),
        Err(status) if is_transient(&status) => {
            bail!("{what}: still failing after {patience_ms} ms: {status}")
        }
        Err(status) => bail!("{what}: {status}"),
    }
}

/// Creates the volume, with retries.
pub async fn created(csi: &Csi, request: CreateVolumeRequest) -> Result<Volume> {
    retry("create", || csi.create(request.clone())).await
}

/// Fails unless the answer has this code, and its message contains all `words`.
pub fn expect_refused<T: Debug>(answer: Result<T, Status>, code: Code, words: &[&str]) -> Result<()> {
    let Err(status) = &answer else { bail!("expected {code:?}, got {answer:?}") };
    ensure!(status.code() == code, "expected {code:?}, got {status}");
    for word in words {
        ensure!(status.message().contains(word), "the message does not contain {word:?}: {status}");
    }
    Ok(())
}

/// Fails unless the driver answered UNAVAILABLE. An exceeded deadline of the caller has another code.
pub fn expect_unavailable<T: Debug>(what: &str, answer: Result<T, Status>) -> Result<()> {
    let code = answer.as_ref().err().map(Status::code);
    ensure!(code == Some(Code::Unavailable), "{what}: expected UNAVAILABLE, got {answer:?}");
    Ok(())
}

/// Fails unless the driver answers UNAVAILABLE before the deadline that `call` sets. On a busy machine the caller's
/// timer can expire before the answer arrives, so such a call is repeated: a driver that ignores deadlines never passes.
pub async fn expect_unavailable_in_time<T: Debug, F>(what: &str, mut call: impl FnMut() -> F) -> Result<()>
where
    F: Future<Output = Result<T, Status>>,
{
    let give_up = Instant::now() + Duration::from_millis(PATIENCE_MS);
    loop {
        let answer = call().await;
        let has_expired = answer.as_ref().is_err_and(|status| status.code() == Code::Cancelled);
        if !has_expired || Instant::now() >= give_up {
            return expect_unavailable(what, answer);
        }
    }
}
