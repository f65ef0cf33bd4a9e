//! `ctl finalize-upgrade`: raises the cluster version before its time.

use std::time::Duration;

use proto::operator::v1::FinalizeUpgradeReply;
use state_machine::{CLUSTER_VERSION, State};
use tasks::Instant;
use tonic::Status;

use super::OperatorService;
use crate::csi_service::{status, wait_for};

/// The leader asks the members every 2 s.
const ORDER_LASTS: Duration = Duration::from_secs(5);
/// So that a rise which has begun is not reported as a refusal.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

impl OperatorService {
    pub(super) fn finalizes_in(&self, ledger: &State) -> Option<Duration> {
        self.finalization.left().filter(|_| ledger.cluster_version() < CLUSTER_VERSION)
    }

    pub(super) async fn finalize(&self, by: &str, deadline: Instant) -> Result<FinalizeUpgradeReply, Status> {
        self.require_sessions()?;
        let read = self.replica.read(deadline, State::cluster_version).await;
        let former_cluster_version = read.map_err(|error| status::no_quorum(&error.to_string()))?;
        if let Some(refusal) = self.replica.read_local(State::unfinished_import) {
            return Err(status::of_refusal(&refusal));
        }
        let until = deadline.min(tasks::now() + ORDER_LASTS);
        self.finalization.ask(until);
        let has_risen = |ledger: &State| (ledger.cluster_version() >= CLUSTER_VERSION).then_some(());
        if wait_for(&self.replica, 0, until + COMMIT_TIMEOUT, has_risen).await?.is_none() {
            let why = self.finalization.obstacle();
            let why = why.as_deref().unwrap_or("the members or the leader are changing");
            return Err(Status::failed_precondition(format!(
                "the cluster version has not risen to {CLUSTER_VERSION}: {why}"
            )));
        }
        tracing::info!(by, "an operator has finalized the upgrade");
        Ok(FinalizeUpgradeReply { former_cluster_version, cluster_version: CLUSTER_VERSION })
    }
}
