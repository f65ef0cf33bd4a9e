//! An appliance as the controller's services use it. The executor makes the changes that the ledger plans.

use std::time::Duration;

use backend::{Backend, BackendError, ExportStatus};
use replica::Replica;
use state_machine::{Command, FIRST_VERSION, Response, State, VolumeId};
use tonic::Status;

use crate::pools::problems::problem_of;
use crate::pools::{Appliance, roster};

/// How long the replicas may take to list an appliance, and the ledger to record its capabilities.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request that can do without the appliance's answer waits for it.
pub(crate) const OPTIONAL_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the replicas of a new cluster have reported their versions. Without a time limit: a failure would be handed to
/// callers until the next attempt, long after its cause has gone.
async fn await_first_raise(replica: &Replica) {
    let mut applied = replica.watch_applied();
    while replica.read_local(State::cluster_version) == FIRST_VERSION && applied.changed().await.is_ok() {}
}

/// Fails unless the ledger has the appliance's pool, or all replicas have the appliance in their settings.
async fn await_all_replicas(replica: &Replica, appliance: &Appliance) -> Result<(), BackendError> {
    let (mut applied, deadline) = (replica.watch_applied(), tasks::now() + RECORD_TIMEOUT);
    loop {
        let (status, name) = (replica.status(), &appliance.name);
        let unlisted = replica.read_local(|ledger| {
            let is_new = ledger.appliance(name).pool.is_none() && ledger.volumes().totals(name).count == 0;
            roster::why_unlisted(&status, ledger, name).filter(|_| is_new)
        });
        let Some(reason) = unlisted else { return Ok(()) };
        if !matches!(tasks::timeout_at(deadline, applied.changed()).await, Ok(Ok(()))) {
            return Err(BackendError::Conflict { reason });
        }
    }
}

/// Asks the appliance whether it cuts attachments, and records that in the ledger. This has to succeed before the ledger gets
/// a volume of the appliance.
pub(crate) async fn record_capabilities(
    replica: &Replica,
    appliance: &Appliance,
    backend: &Backend,
) -> Result<(), BackendError> {
    if backend.require_attachment_exports().is_ok() || !appliance.name.is_default() {
        await_first_raise(replica).await;
    }
    await_all_replicas(replica, appliance).await?;
    let (enabled, name) = (backend.confirm_cuts().await?, &appliance.name);
    if replica.read_local(|ledger| ledger.has_appliance(name) && ledger.appliance(name).has_cuts == enabled) {
        return Ok(());
    }
    let command = Command::SetApplianceCuts { enabled, appliance: name.clone() };
    match replica.propose(command, tasks::now() + RECORD_TIMEOUT).await {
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
pub(crate) async fn exports(backend: &Backend, volume: Option<&VolumeId>) -> Option<Vec<ExportStatus>> {
    if_known(read_exports(backend, volume)).await
}

pub(crate) async fn if_known<T>(read: impl Future<Output = Result<T, BackendError>>) -> Option<T> {
    tasks::timeout(OPTIONAL_READ_TIMEOUT, read).await.ok()?.ok()
}

pub(crate) fn status_of(error: &BackendError) -> Status {
    crate::csi_service::status::of_problem(&problem_of(error))
}
