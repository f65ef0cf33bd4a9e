//! The entries of all pools' trash, for operators.

use backend::{BackendError, EntryKind, TrashEntry};
use futures::future::join_all;
use proto::operator::v1;
use state_machine::{ApplianceName, SnapshotNames, TrashLabel, VolumeId};
use tasks::Instant;

use super::ControllerService;
use super::trash::{entries_of, label_of};
use crate::operator::snapshots::names_message;

impl ControllerService {
    pub async fn list_trash(&self, deadline: Instant) -> v1::ListTrashReply {
        self.find_in_trash(None, deadline).await
    }

    /// Only a single entry comes with its details.
    pub(crate) async fn find_in_trash(
        &self,
        only: Option<&VolumeId>,
        deadline: Instant,
    ) -> v1::ListTrashReply {
        // The other lists have to reach the caller although one appliance hangs.
        let deadline = deadline - tasks::until(deadline) / 4;
        let appliances = Vec::from_iter(self.appliances.iter());
        let asked =
            Vec::from_iter(appliances.iter().map(|one| tasks::timeout_at(deadline, entries_of(one, only))));
        let (answers, mut reply) = (join_all(asked).await, v1::ListTrashReply::default());
        for (one, answer) in appliances.iter().zip(answers) {
            match answer.unwrap_or_else(|_| Err(BackendError::unavailable("no answer in time"))) {
                Ok(entries) if entries.is_empty() && one.backend().trash_for(None).is_none() => {
                    reply.without_trash.push(one.name.to_string());
                }
                Ok(entries) => reply.entries.extend(entries.iter().map(|entry| message(entry, &one.name))),
                Err(BackendError::Rejected { .. }) => reply.without_trash.push(one.name.to_string()),
                Err(error) => drop(reply.problems.insert(one.name.to_string(), error.to_string())),
            }
        }
        reply
    }
}

/// The claim, with the last VM.
pub(crate) fn names_of_entry(entry: &TrashEntry) -> Option<v1::Names> {
    names(entry, &label_of(entry)?)
}

fn names(entry: &TrashEntry, label: &TrashLabel) -> Option<v1::Names> {
    let Some(claim) = &label.claim else {
        let SnapshotNames { namespace, claim, .. } = snapshot_names(entry, label)?.clone();
        return Some(v1::Names { namespace, claim: claim?, vms: Vec::new() });
    };
    let vm = label.vm.as_deref().and_then(|vm| vm.strip_prefix(&claim.namespace)?.strip_prefix('/'));
    let vms = Vec::from_iter(vm.map(str::to_owned));
    Some(v1::Names { namespace: claim.namespace.clone(), claim: claim.name.clone(), vms })
}

fn snapshot_names<'a>(entry: &TrashEntry, label: &'a TrashLabel) -> Option<&'a SnapshotNames> {
    label.snapshots.get(&entry.former.as_ref()?.0)
}

fn message(entry: &TrashEntry, appliance: &ApplianceName) -> v1::TrashEntry {
    let mut message = unnamed_message(entry, appliance);
    let Some(label) = label_of(entry) else { return message };
    message.label.clone_from(&entry.label);
    message.names = names(entry, &label);
    message.snapshot_names = snapshot_names(entry, &label).cloned().map(names_message);
    if let Some(mark) = label.rollback {
        (message.rollback_id, message.rollback_volumes) = (mark.id, mark.volumes);
    }
    // A snapshot's label has only the name of its claim.
    if let Some(claim) = label.claim.filter(|_| message.taken_unix_ms.is_none()) {
        message.storage_class = claim.class;
        message.access_modes = claim.access_modes;
        message.volume_mode = if claim.is_block { "Block" } else { "Filesystem" }.to_owned();
        message.mount_options = claim.mount_options;
    }
    message
}

fn unnamed_message(entry: &TrashEntry, appliance: &ApplianceName) -> v1::TrashEntry {
    let (kind, snapshot) = match &entry.kind {
        EntryKind::Volume => ("volume", None),
        EntryKind::Snapshot { id, taken_at_ms } => ("snapshot", Some((id, *taken_at_ms))),
        EntryKind::Replaced => ("replaced", None),
        EntryKind::Replacing => ("replacing", None),
    };
    let removal = entry.early_removal.clone();
    v1::TrashEntry {
        id: entry.id.to_string(),
        kind: kind.to_owned(),
        former_id: entry.former.as_ref().map(|(id, _)| id.to_string()).unwrap_or_default(),
        former_snapshot_id: snapshot.map(|(id, _)| id.to_string()).unwrap_or_default(),
        taken_unix_ms: snapshot.map(|(_, taken_at_ms)| taken_at_ms),
        appliance: appliance.to_string(),
        size_bytes: entry.size_bytes,
        data_bytes: entry.data_bytes,
        frees_bytes: entry.frees_bytes,
        deleted_unix_ms: entry.deleted_at_ms,
        left_ms: entry.left.map(|left| left.as_millis() as u64),
        held_ms: entry.held_for.as_millis() as u64,
        early_removal: removal
            .map(|removal| v1::EarlyRemoval { at_unix_ms: removal.at_ms, reason: removal.reason }),
        details: entry.details.clone(),
        ..v1::TrashEntry::default()
    }
}
