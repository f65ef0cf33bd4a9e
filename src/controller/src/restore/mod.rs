//! Backup and restore of the ledger, and import of volumes that are not in it. No disk on the appliance is
//! changed.
//!
//! A backup is restored only into an empty ledger, in pieces, which count once the last one is applied. An
//! import needs no backup, but accepts a volume only if the appliance and the PersistentVolume agree.
//!
//! From before a restore or a rebuild takes a pool until its end, the ledger decides nothing.
//!
//! A new cluster begins in term 1, but the appliance refuses terms below those of the lost cluster. So a
//! restore and a rebuild raise the ledger's epoch, which is added to each term, above the highest term on the
//! appliance. This also fences off the leaders of the lost cluster.

mod backup;
mod from_backup;
mod import;
mod import_plan;
mod import_rules;
mod objects;
pub(crate) mod order;
mod schedule;
mod since_backup;
mod survey;
mod takeover;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use backend::BackendError;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use proto::operator::v1::FilePart;
use state_machine::{Command, FIRST_VERSION, IMPORT_VERSION, Refusal, State};
use tasks::{Instant, timeout, timeout_at};
use tokio::sync::{Mutex, MutexGuard};
use tonic::Status;

use crate::csi_service::status;
use crate::csi_service::wait_for;
use crate::nodes::sessions::LeaderQueries;
use crate::pools::appliance;
use crate::pools::{Appliance, Appliances};
pub(crate) use schedule::RegularBackups;

/// Largest backup, and largest list of Kubernetes objects.
const MAX_FILE_BYTES: usize = 256 << 20;
/// For all parts of a file, so that a caller that stalls does not keep others waiting.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Proposals or queries of a restore or an import that run at once. They share the disk's syncs.
const MAX_CONCURRENT: usize = 128;
/// How long a restore or a rebuild waits for the version of a new cluster.
const VERSION_TIMEOUT: Duration = Duration::from_secs(120);
/// Distance between the terms of the lost cluster and the new one. If a part of the lost cluster still runs,
/// it would need this many elections to pass the fence.
const EPOCH_MARGIN: u64 = 1 << 16;

/// For tests/fuzz: parses a backup, and restores it into a temporary ledger.
pub fn rehearse_backup(file: &[u8]) -> Result<state_machine::State, String> {
    backup::decode(file.to_vec())?.rehearse().map(|(state, _)| state)
}

pub(crate) type BackupStream = BoxStream<'static, Result<FilePart, Status>>;

/// Writes backups of the ledger, and fills the ledger from a backup or from the pools.
#[derive(Clone)]
pub(crate) struct Restorer {
    pub(crate) leader: LeaderQueries,
    appliances: Appliances,
    /// Locked while a file is in memory.
    upload: Arc<Mutex<()>>,
    /// Locked while a backup is encoded or rehearsed.
    coding: Arc<Mutex<()>>,
    /// Locked while a regular backup is in memory, of which each server gets one.
    storing: Arc<Mutex<()>>,
}

impl Restorer {
    pub(crate) fn new(leader: LeaderQueries, appliances: Appliances) -> Self {
        Self { leader, appliances, upload: Arc::default(), coding: Arc::default(), storing: Arc::default() }
    }

    /// Waits until no other request has a file in memory. Until then, the caller's file stays unread.
    pub(crate) async fn begin_upload(&self, deadline: Instant) -> Result<MutexGuard<'_, ()>, Status> {
        let locked = timeout_at(deadline, self.upload.lock()).await;
        locked.map_err(|_| {
            Status::unavailable("another restore or import is running on this replica; try again")
        })
    }

    /// Runs work on a whole ledger, which takes seconds, on a thread of its own. It keeps its turn if the caller gives up.
    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let turn = self.coding.clone().lock_owned().await;
        let running = tasks::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        running.await.map_err(|_| "the work on the ledger has panicked".to_owned())?
    }

    fn cluster_id(&self) -> String {
        self.leader.replica.status().cluster_id.map(|id| id.to_string()).unwrap_or_default()
    }

    pub(crate) async fn state(&self, deadline: Instant) -> Result<State, Status> {
        let read = self.leader.replica.read(deadline, State::clone).await;
        read.map_err(|error| status::no_quorum(&error.to_string()))
    }

    /// The state, once it has the cluster version that can suspend the ledger. A new cluster needs a moment for that.
    async fn state_for_takeover(&self, deadline: Instant) -> Result<State, Status> {
        let raised = |state: &State| (state.cluster_version() != FIRST_VERSION).then_some(());
        let limit = deadline.min(tasks::now() + VERSION_TIMEOUT);
        if wait_for(&self.leader.replica, 0, limit, raised).await?.is_none() {
            return Err(Status::unavailable(
                "the cluster is new, and waits for each replica to report its version; see `rds-csi ctl status`, and try again",
            ));
        }
        let state = self.state(deadline).await?;
        let current = state.cluster_version();
        // The version cannot rise during a restore that an earlier release has begun.
        if current < IMPORT_VERSION && !state.is_restoring() {
            return Err(status::of_refusal(&Refusal::VersionTooLow { needed: IMPORT_VERSION, current }));
        }
        Ok(state)
    }

    /// Proposes the command; a refusal is an error.
    async fn propose(&self, command: Command, deadline: Instant) -> Result<(), Status> {
        let answer = self.leader.replica.propose(command, deadline).await;
        let response = answer.map_err(|error| status::no_quorum(&error.to_string()))?;
        response.into_result().map_err(|refusal| status::of_refusal(&refusal))
    }

    /// The leader may not have reached the appliance yet, and it cannot do this once the ledger has volumes.
    async fn record_capabilities(&self, on: &Appliance) -> Result<(), Status> {
        let recorded = appliance::record_capabilities(&self.leader.replica, on, on.backend()).await;
        recorded.map_err(|error| on.status_of(error))
    }

    /// The highest term on the appliance, if it belongs to another cluster: it is above this cluster's terms, or the IDs differ.
    async fn foreign_term(&self, on: &Appliance, state: &State) -> Result<Option<u64>, Status> {
        let highest = on.backend().fencing.highest_term().await.map_err(|error| unreached(on, &error))?;
        let own = state.epoch().saturating_add(self.leader.replica.term());
        Ok((highest > own || self.other_identity(on, state).await?.is_some()).then_some(highest))
    }

    /// Raises the ledger's epoch above all terms and generations that the lost cluster may have used.
    async fn raise_epoch(&self, above: u64, deadline: Instant) -> Result<(), Status> {
        let epoch = u32::try_from(above.saturating_add(EPOCH_MARGIN)).map_err(|_| {
            Status::failed_precondition("the term in the pool is too high: no epoch is left above it")
        })?;
        self.propose(Command::RaiseEpoch { epoch }, deadline).await
    }
}

fn unreached(on: &Appliance, error: &BackendError) -> Status {
    Status::unavailable(on.about(format!("the pool is unreachable: {error}; try again when it responds")))
}

/// Joins the parts of a file, up to [`MAX_FILE_BYTES`].
async fn collect<P>(
    parts: &mut (impl Stream<Item = Result<P, Status>> + Unpin),
    first: Vec<u8>,
    data: impl Fn(P) -> Vec<u8>,
) -> Result<Vec<u8>, Status> {
    // A growing buffer would be in memory twice. Pages that are never written take none.
    let mut file = Vec::with_capacity(MAX_FILE_BYTES);
    file.extend(first);
    let receiving = async {
        while let Some(part) = parts.next().await {
            let part = data(part?);
            if file.len() + part.len() > MAX_FILE_BYTES {
                return Err(Status::invalid_argument(format!(
                    "the file is larger than {MAX_FILE_BYTES} bytes"
                )));
            }
            file.extend(part);
        }
        Ok(file)
    };
    let late = |_| Status::deadline_exceeded(format!("the file did not arrive within {UPLOAD_TIMEOUT:?}"));
    timeout(UPLOAD_TIMEOUT, receiving).await.map_err(late)?
}
