//! What all parts of a replica build on: its settings, its Raft, its directory, and whether it still runs.

use std::sync::{Arc, OnceLock};

use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use storage::StorageError;
use tasks::{Watched, Watcher};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::config::Settings;
use crate::consensus::{Consensus, Metrics};
use crate::error::Failure;
use crate::host::{Directory, Identity, ReplicaTypes};
use crate::rollback::promises::Promise;
use crate::transport::client::{Client, client};

/// What the last round of questions found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClusterView {
    /// A leader reports that it has a quorum.
    pub(crate) leader_answers: bool,
    /// Why there is no working cluster, and what to do.
    pub(crate) problem: Option<String>,
}

pub(crate) struct LocalReplica<C: ReplicaTypes> {
    pub(crate) settings: Settings,
    pub(crate) id: u64,
    pub(crate) consensus: Consensus<C>,
    /// Read only; openraft writes.
    pub(crate) log: C::Log,
    pub(crate) machine: C::Machine,
    pub(crate) host: Arc<C::Host>,
    pub(crate) cluster_id: Arc<OnceLock<Uuid>>,
    pub(crate) stopping: CancellationToken,
    identity: Arc<Mutex<C::Identity>>,
    cluster_view: Mutex<ClusterView>,
    failure: Watched<Option<Failure>>,
}

impl<C: ReplicaTypes> LocalReplica<C> {
    pub(crate) fn new(
        settings: Settings,
        host: Arc<C::Host>,
        directory: Directory<C>,
        consensus: Consensus<C>,
        cluster_id: Arc<OnceLock<Uuid>>,
    ) -> Self {
        Self {
            settings,
            id: directory.identity.replica_id(),
            consensus,
            log: directory.log,
            machine: directory.machine,
            host,
            cluster_id,
            stopping: CancellationToken::new(),
            identity: Arc::new(Mutex::new(directory.identity)),
            cluster_view: Mutex::default(),
            failure: Watched::new(None),
        }
    }

    pub(crate) fn watch_failure(&self) -> Watcher<Option<Failure>> {
        self.failure.subscribe()
    }

    /// A client of the replica `name`, which the membership has at `address`.
    pub(crate) fn client(&self, name: &str, address: &str) -> Result<Client<C>, String> {
        client::<C>(&self.host, name, address)
    }

    pub(crate) fn member_name(&self, id: u64) -> Option<String> {
        let metrics = self.consensus.metrics();
        let seen = metrics.borrow_watched();
        seen.membership_config.membership().get_node(&id).map(|node| node.name.clone())
    }

    pub(crate) fn metrics(&self) -> Metrics<C> {
        self.consensus.metrics().borrow_watched().clone()
    }

    /// Waits until `condition` holds; false if openraft ended before.
    pub(crate) async fn wait_for_metrics(&self, condition: impl Fn(&Metrics<C>) -> bool + Send) -> bool {
        let mut metrics = self.consensus.metrics();
        loop {
            if condition(&metrics.borrow_and_update()) {
                return true;
            }
            if metrics.changed().await.is_err() {
                return false;
            }
        }
    }

    pub(crate) fn cluster_view(&self) -> ClusterView {
        self.cluster_view.lock().clone()
    }

    /// Replaces the view; returns the one before.
    pub(crate) fn set_cluster_view(&self, view: ClusterView) -> ClusterView {
        std::mem::replace(&mut *self.cluster_view.lock(), view)
    }

    /// Whether this replica decides nothing any more. openraft's own state counts too: it ends before the failure
    /// is recorded, and a retry loop would starve the task that records the failure.
    pub(crate) fn is_stopped(&self) -> bool {
        let has_ended = self.consensus.metrics().borrow_watched().running_state.is_err();
        has_ended || self.stopping.is_cancelled() || self.failure.get().is_some()
    }

    /// Records why the process has to exit; the first reason stays.
    pub(crate) fn fail(&self, failure: Failure) {
        self.failure.modify(|present| {
            let is_first = present.is_none();
            if is_first {
                tracing::error!(replica = self.id, %failure, "replica failed");
                *present = Some(failure);
            }
            is_first
        });
    }

    /// Records on disk which cluster the replica belongs to.
    pub(crate) async fn set_cluster_id(&self, cluster_id: Uuid) -> Result<(), StorageError> {
        self.change_identity(move |identity| identity.set_cluster_id(cluster_id)).await?;
        // If it was set before, it was the same: the identity refuses another one.
        self.cluster_id.get_or_init(|| cluster_id);
        Ok(())
    }

    /// Records on disk that the replica was removed, and fails it.
    pub(crate) async fn leave(&self, why: String) {
        if let Err(error) = self.change_identity(C::Identity::mark_removed).await {
            tracing::error!(replica = self.id, %error, "cannot record the removal");
        }
        self.fail(Failure::Removed(why));
    }

    /// What the disk is known to lack.
    pub(crate) fn lost(&self) -> Option<Promise> {
        self.identity.lock().lost().map(Promise::from)
    }

    pub(crate) async fn change_identity(
        &self,
        change: impl FnOnce(&mut C::Identity) -> Result<(), StorageError> + Send + 'static,
    ) -> Result<(), StorageError> {
        let identity = self.identity.clone();
        let changed = tasks::spawn_blocking(move || {
            // Each change writes first and changes memory after, so a panic leaves nothing inconsistent.
            change(&mut identity.lock())
        });
        changed.await.expect("changing the identity panicked")
    }
}
