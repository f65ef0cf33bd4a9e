//! What snapshots are called in Kubernetes, and whether a schedule has expired one.

use types::SnapshotNames;

use super::Index;
use crate::facts::{Answer, ContentFact, Key, SnapshotFact, UnknownReason};
use crate::objects::snapshots::vm_snapshot_uid;

/// What the trash keeps of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedSnapshot {
    pub names: SnapshotNames,
    /// [`types::TrashDetails`], in at most 16 KiB; empty if they are unknown.
    pub details: String,
    /// A schedule deletes it, because it has newer ones. False in doubt.
    pub is_expired: bool,
}

impl Index {
    /// From old facts, if there are no others. `handle` is the snapshot's ID in CSI.
    pub fn snapshot_names(&self, handle: &str) -> Option<SnapshotNames> {
        self.contents.last_in(Some(handle)).next().map(|content| self.names_of(content))
    }

    /// For a snapshot that is being deleted. Finalizers keep its VolumeSnapshot and the content until that has succeeded.
    pub fn deleted_snapshot(&self, handle: &str) -> Answer<DeletedSnapshot> {
        Answer::of(self.find_deleted_snapshot(handle))
    }

    fn find_deleted_snapshot(&self, handle: &str) -> Result<Option<DeletedSnapshot>, UnknownReason> {
        self.contents.last_known()?;
        self.snapshots.has_started()?;
        let contents = Vec::from_iter(self.contents.last_in(Some(handle)));
        let Some(content) = contents.first() else { return self.contents.current().map(|_| None) };
        let details = self.snapshot_of(content).and_then(|snapshot| snapshot.details.as_ref());
        // Somebody may have given the snapshot a second name, to keep it.
        let is_expired = contents.iter().all(|content| {
            let is_with_namespace =
                self.namespaces.last_of(&content.namespace, "").is_some_and(|it| it.terminating);
            !is_with_namespace && self.snapshot_of(content).is_some_and(|snapshot| snapshot.is_expired)
        });
        Ok(Some(DeletedSnapshot {
            names: self.names_of(content),
            details: details.map(|details| details.as_str().to_owned()).unwrap_or_default(),
            is_expired,
        }))
    }

    fn snapshot_of(&self, content: &ContentFact) -> Option<&SnapshotFact> {
        let snapshot = self.snapshots.last_of(&content.namespace, &content.snapshot)?;
        (content.snapshot_uid.as_ref() == Some(&snapshot.uid)).then_some(snapshot)
    }

    fn names_of(&self, content: &ContentFact) -> SnapshotNames {
        let snapshot = self.snapshot_of(content);
        let of_vm = vm_snapshot_uid(&content.snapshot).and_then(|uid| {
            let found =
                self.vm_snapshots.last_of(&content.namespace, uid).or(self.deleted_vm_snapshots.get(uid));
            found.filter(|of_vm| of_vm.namespace == content.namespace)
        });
        SnapshotNames {
            namespace: content.namespace.clone(),
            name: content.snapshot.clone(),
            class: content.class.clone(),
            claim: snapshot.and_then(|snapshot| snapshot.claim.clone()),
            vm_snapshot: of_vm.map(|of_vm| of_vm.name.clone()),
            schedule: of_vm.map_or(snapshot.and_then(|it| it.schedule.clone()), |it| it.schedule.clone()),
        }
    }

    /// Before a VirtualMachineSnapshot leaves the index.
    pub(crate) fn remember_vm_snapshot(&mut self, (namespace, uid): &Key) {
        if let Some(snapshot) = self.vm_snapshots.last_of(namespace, uid).cloned() {
            self.deleted_vm_snapshots.insert(uid.clone(), snapshot);
        }
    }
}
