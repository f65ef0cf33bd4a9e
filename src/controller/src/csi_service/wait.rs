//! Proposes commands and waits for their effect in the replicated state, within the caller's deadline.

use std::time::Duration;

use replica::{Decided, Replica};
use state_machine::{Command, Generation, OperationStatus, Response, State, Topic, VolumeId};
use tasks::{Instant, TimedOut};
use tonic::Status;

use super::ControllerService;
use crate::csi_service::status;

const PATIENCE_WITH_ABSENT: Duration = Duration::from_secs(1);

impl ControllerService {
    /// Proposes `command`. A refusal is returned as a response; see [`accepted`].
    pub(super) async fn propose(&self, command: Command, deadline: Instant) -> Result<Decided, Status> {
        let decided = self.replica.decide(command, deadline).await;
        decided.map_err(|error| status::no_quorum(&error.to_string()))
    }

    /// A linearizable read of the state.
    pub(super) async fn read<T>(
        &self,
        deadline: Instant,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, Status> {
        self.replica.read(deadline, read).await.map_err(|error| status::no_quorum(&error.to_string()))
    }

    /// The sidecars' workers are shared, so they do not wait long for an appliance that is known to be away.
    pub(super) fn patience_for(&self, volume: &VolumeId, deadline: Instant) -> Instant {
        let error = |ledger: &State| {
            let one = self.appliances.get(&ledger.volume(volume)?.appliance)?;
            self.appliances.error_in_the_way(one, ledger, &[Topic::Pair, Topic::Comparison])
        };
        let is_away = self.replica.read_local(error).is_some();
        if is_away { deadline.min(tasks::now() + PATIENCE_WITH_ABSENT) } else { deadline }
    }

    /// Waits until the operation that the log entry `index` started has ended or failed an attempt; `Running` after
    /// the deadline.
    pub(super) async fn wait_for_operation(
        &self,
        volume: &VolumeId,
        generation: Generation,
        index: u64,
        deadline: Instant,
    ) -> Result<OperationStatus, Status> {
        let deadline = self.patience_for(volume, deadline);
        let not_running = |state: &State| {
            Some(state.operation(volume, generation)).filter(|status| *status != OperationStatus::Running)
        };
        Ok(wait_for(&self.replica, index, deadline, not_running).await?.unwrap_or(OperationStatus::Running))
    }
}

/// Waits until `find` returns something for the state; `None` after the deadline.
///
/// Only states that contain the log entry `index` count, so that a follower sees what the caller has just
/// proposed.
pub(crate) async fn wait_for<T>(
    replica: &Replica,
    index: u64,
    deadline: Instant,
    find: impl Fn(&State) -> Option<T>,
) -> Result<Option<T>, Status> {
    let mut applied = replica.watch_applied();
    let first = replica.read_from(index, deadline, &find).await;
    let mut found = first.map_err(|error| status::no_quorum(&error.to_string()))?;
    while found.is_none() {
        match tasks::timeout_at(deadline, applied.changed()).await {
            Ok(Ok(())) => found = replica.read_local(&find),
            Ok(Err(_)) => return Err(Status::unavailable("the replica is shutting down; try again")),
            Err(TimedOut) => return Ok(None),
        }
    }
    Ok(found)
}

/// Returns a refusal as an error.
pub(super) fn accepted(decided: Decided) -> Result<Decided, Status> {
    if let Response::Refused(refusal) = &decided.response {
        return Err(status::of_refusal(refusal));
    }
    Ok(decided)
}
