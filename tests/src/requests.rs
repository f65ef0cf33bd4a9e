//! CSI requests, with retries like those of the sidecars.

use std::fmt::Debug;
use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use lab::dev::requests;
pub use lab::dev::requests::{create, delete, rwx_block, unpublish, with_timeout};
use proto::csi::v1::volume_capability::access_mode::Mode;
use proto::csi::v1::volume_capability::{AccessMode, AccessType, MountVolume};
use proto::csi::v1::{
    CapacityRange, ControllerExpandVolumeRequest, ControllerPublishVolumeRequest, CreateVolumeResponse,
    VolumeCapability,
};
pub use testkit::{eventually, eventually_within};
use tonic::{Code, Status};

pub const MIB: i64 = 1 << 20;

/// How long a test retries or waits: several elections on a slow machine.
pub const PATIENCE_MS: u64 = testkit::PATIENCE.as_secs() * 1_000;

/// Pause between two attempts.
const RETRY_MS: u64 = 50;

/// A file system on a single node.
pub fn mounted() -> VolumeCapability {
    VolumeCapability {
        access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
        access_type: Some(AccessType::Mount(MountVolume::default())),
    }
}

/// The ID of the created volume.
pub fn volume_id(answer: CreateVolumeResponse) -> String {
    answer.volume.unwrap_or_default().volume_id
}

/// Requests an expansion to `size_bytes`.
pub fn expand(volume_id: &str, size_bytes: i64) -> ControllerExpandVolumeRequest {
    ControllerExpandVolumeRequest {
        volume_id: volume_id.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes: size_bytes, limit_bytes: 0 }),
        ..Default::default()
    }
}

/// Requests the publish of an RWX block volume.
pub fn publish(volume_id: &str, node_id: &str) -> ControllerPublishVolumeRequest {
    requests::publish(volume_id, node_id, &requests::Context::new())
}

/// Whether a sidecar retries after this error.
pub fn is_transient(status: &Status) -> bool {
    const PASSING: [Code; 4] = [Code::Unavailable, Code::Aborted, Code::DeadlineExceeded, Code::Cancelled];
    // A status with a source was created locally, because the connection failed: the outcome is unknown.
    PASSING.contains(&status.code()) || std::error::Error::source(status).is_some()
}

/// Retries the call until it succeeds, like a sidecar. Fails on an error that is not transient.
pub async fn retry<T, F>(what: &str, call: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T, Status>>,
{
    retry_for(PATIENCE_MS, what, call).await
}

/// Does the same with another time limit.
pub async fn retry_for<T, F>(patience_ms: u64, what: &str, mut call: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T, Status>>,
{
    let give_up = Instant::now() + Duration::from_millis(patience_ms);
    loop {
        match call().await {
            Ok(answer) => return Ok(answer),
            Err(status) if !is_transient(&status) => bail!("{what}: {status}"),
            Err(status) if Instant::now() >= give_up => {
                bail!("{what}: still failing after {patience_ms} ms: {status}")
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(RETRY_MS)).await,
        }
    }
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
