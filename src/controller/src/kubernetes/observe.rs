//! What the controller's [`Core`](crate::Core) asks about Kubernetes. The simulator has answers of its own.

use std::ops::Deref;

use observer::{Answer, AwaitedResult, ClaimRef, Index, MigrationSeen, NodeSeen, Observer};
use state_machine::{Migration, NodeId, VmResult, VolumeId};
use tasks::Instant;

/// What a replica sees in Kubernetes. Each method answers at once from memory.
pub trait Observe: Send + Sync {
    /// [`observer::Names::of`] each volume.
    fn names_of(&self, volumes: &[&VolumeId]) -> Vec<Option<(ClaimRef, Vec<String>)>>;

    /// An index with at least the objects that belong to the volume. Do not hold it across an await.
    fn index_of(&self, volume: &VolumeId) -> Box<dyn Deref<Target = Index> + '_>;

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

impl Observe for Observer {
    fn names_of(&self, volumes: &[&VolumeId]) -> Vec<Option<(ClaimRef, Vec<String>)>> {
        let index = self.index();
        let names = index.names();
        volumes.iter().map(|volume| names.of(volume)).collect()
    }

    fn index_of(&self, _: &VolumeId) -> Box<dyn Deref<Target = Index> + '_> {
        Box::new(self.index())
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
        self.index().migration(volume, &migration.source, &migration.target, newer_than.into_std())
    }

    fn vm_result(&self, awaited: &AwaitedResult, newer_than: Instant) -> Answer<VmResult> {
        self.index().vm_result(awaited, newer_than.into_std())
    }

    fn refresh(&self) {
        Self::refresh(self);
    }
}
