//! What the controller's [`Core`](crate::Core) runs on, besides a replica: time, tasks, random IDs and Kubernetes.
//!
//! The driver runs on tokio. The simulator of the chaos suite implements the same traits, and a seed has to reproduce its
//! run. So code that is generic over [`Platform`] follows three rules:
//!
//! - It takes time, tasks and random numbers from the platform.
//! - Each `select!` is `biased`.
//! - At most one task waits on a watch channel of tokio, which wakes several in a random order.

use std::ops::Deref;
use std::time::{Duration, Instant};

use observer::{Answer, AwaitedResult, ClaimRef, Index, MigrationSeen, NodeSeen, Observer};
use state_machine::{Migration, NodeId, VmResult, VolumeId};
use storage::TypeConfig;
use uuid::Uuid;

pub trait Platform: replica::platform::Platform {
    type Observer: Observe;

    /// The time by the monotonic clock.
    fn now() -> Instant;

    fn sleep_until(until: Instant) -> impl Future<Output = ()> + Send + 'static;

    /// Runs the task until it ends, or the process does.
    fn spawn(task: impl Future<Output = ()> + Send + 'static);

    fn random_id() -> Uuid;

    fn since(earlier: Instant) -> Duration {
        Self::now().saturating_duration_since(earlier)
    }

    /// The time that is left until `deadline`.
    fn until(deadline: Instant) -> Duration {
        deadline.saturating_duration_since(Self::now())
    }

    fn sleep(duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        Self::sleep_until(Self::now() + duration)
    }
}

/// The result of `work`; `None` if the deadline comes first.
pub(crate) async fn before<P: Platform, T>(deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = work => Some(result),
        () = P::sleep_until(deadline) => None,
    }
}

/// Waits for a timer, for ever if it is not set.
pub(crate) async fn timer<P: Platform>(at: Option<Instant>) {
    match at {
        Some(at) => P::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// What a replica sees in Kubernetes. Each method answers at once from memory.
pub trait Observe: Clone + Send + Sync + 'static {
    /// [`observer::Names::of`] each volume.
    fn names_of(&self, volumes: &[&VolumeId]) -> Vec<Option<(ClaimRef, Vec<String>)>>;

    /// An index with at least the objects that belong to the volume. Do not hold it across an await.
    fn index_of(&self, volume: &VolumeId) -> impl Deref<Target = Index>;

    fn node(&self, node: &NodeId) -> Answer<NodeSeen>;

    /// As [`Index::migration`].
    fn migration(
        &self,
        volume: &VolumeId,
        migration: &Migration,
        newer_than: Instant,
    ) -> Answer<MigrationSeen>;

    /// As [`Index::vm_result`].
    fn vm_result(&self, awaited: &AwaitedResult, newer_than: Instant) -> Answer<VmResult>;

    /// As [`Observer::refresh`].
    fn refresh(&self);
}

impl Platform for TypeConfig {
    type Observer = Observer;

    fn now() -> Instant {
        Instant::now()
    }

    fn sleep_until(until: Instant) -> impl Future<Output = ()> + Send + 'static {
        tokio::time::sleep_until(until.into())
    }

    fn spawn(task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task);
    }

    fn random_id() -> Uuid {
        Uuid::new_v4()
    }
}

impl Observe for Observer {
    fn names_of(&self, volumes: &[&VolumeId]) -> Vec<Option<(ClaimRef, Vec<String>)>> {
        let index = self.index();
        let names = index.names();
        volumes.iter().map(|volume| names.of(volume)).collect()
    }

    fn index_of(&self, _: &VolumeId) -> impl Deref<Target = Index> {
        self.index()
    }

    fn node(&self, node: &NodeId) -> Answer<NodeSeen> {
        self.index().node(node)
    }

    fn migration(
        &self,
        volume: &VolumeId,
        migration: &Migration,
        newer_than: Instant,
    ) -> Answer<MigrationSeen> {
        self.index().migration(volume, &migration.source, &migration.target, newer_than)
    }

    fn vm_result(&self, awaited: &AwaitedResult, newer_than: Instant) -> Answer<VmResult> {
        self.index().vm_result(awaited, newer_than)
    }

    fn refresh(&self) {
        Self::refresh(self);
    }
}
