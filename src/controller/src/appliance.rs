//! The appliance as the controller's services use it. The executor makes the changes that the ledger plans.

use std::time::Duration;

use backend::{Backend, BackendError, ExportStatus};
use replica::Replica;
use state_machine::{AppliancePath, Command, Response, State, VolumeId};
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;

use crate::metrics::Metrics;
use crate::platform::{Platform, before};
use crate::problems::problem_of;

/// How long a new cluster may take to reach the version that knows cuts, and to record them.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request that can do without the appliance's answer waits for it.
pub(crate) const OPTIONAL_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between two measurements of a thin pool.
const POOL_INTERVAL: Duration = Duration::from_secs(30);

/// The executor's backend while this replica leads. Only that one has the fence numbers for changes.
pub(crate) type LeaderBackend = watch::Receiver<Option<Backend>>;

/// Asks the appliance whether it cuts attachments, and records that in the ledger. This has to succeed before the ledger gets
/// a volume of the appliance.
pub(crate) async fn record_capabilities<P: Platform>(
    replica: &Replica<P>,
    backend: &Backend,
) -> Result<(), BackendError> {
    let enabled = backend.confirm_cuts().await?;
    if replica.read_local(State::appliance_cuts) == enabled {
        return Ok(());
    }
    let (command, deadline) = (Command::SetApplianceCuts { enabled }, P::now() + RECORD_TIMEOUT);
    let mut applied = replica.watch_applied();
    while replica.read_local(State::cluster_version) < command.since_version()
        && matches!(before::<P, _>(deadline, applied.changed()).await, Some(Ok(())))
    {}
    match replica.propose(command, P::now() + RECORD_TIMEOUT).await {
        Ok(Response::Refused(refusal)) => Err(BackendError::Conflict { reason: refusal.to_string() }),
        Ok(_) => Ok(()),
        Err(error) => {
            Err(BackendError::Unavailable { reason: format!("cannot record its capabilities: {error}") })
        }
    }
}

/// The exports of one volume or of all.
pub(crate) async fn read_exports(
    backend: &Backend,
    volume: Option<&VolumeId>,
) -> Result<Vec<ExportStatus>, BackendError> {
    backend.require_attachment_exports()?.exports(volume).await
}

/// The same; `None` if they are unknown.
pub(crate) async fn exports<P: Platform>(
    backend: &Backend,
    volume: Option<&VolumeId>,
) -> Option<Vec<ExportStatus>> {
    if_known::<P, _>(read_exports(backend, volume)).await
}

pub(crate) async fn if_known<P: Platform, T>(
    read: impl Future<Output = Result<T, BackendError>>,
) -> Option<T> {
    before::<P, _>(P::now() + OPTIONAL_READ_TIMEOUT, read).await?.ok()
}

/// Keeps the metrics of a thin pool current while this replica leads.
pub(crate) async fn measure_pool(
    mut leader_backend: LeaderBackend,
    directory: AppliancePath,
    metrics: Metrics,
) {
    loop {
        let backend = leader_backend.borrow_and_update().clone();
        let mut capacity = None;
        if let Some(backend) = backend {
            if !backend.is_thin {
                return;
            }
            let measured = backend.volumes.capacity(&directory).await;
            metrics.appliance_reached(measured.is_ok());
            capacity = measured.inspect_err(|error| tracing::warn!(%error, "cannot measure the pool")).ok();
        }
        metrics.pool(capacity);
        tokio::select! {
            () = sleep(POOL_INTERVAL) => {}
            changed = leader_backend.changed() => if changed.is_err() { return },
        }
    }
}

pub(crate) fn status_of(error: &BackendError) -> Status {
    csi::status::of_problem(&problem_of(error))
}
