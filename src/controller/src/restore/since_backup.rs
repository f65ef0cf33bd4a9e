//! What has changed since a restored ledger's backup, besides new volumes and sizes. Without IO. Each correction needs the
//! appliance and Kubernetes to agree.

use std::collections::{BTreeMap, BTreeSet};

use backend::Inventory;
use state_machine::{
    ApplianceName, Command, Generation, NodeId, Snapshot, SnapshotId, State, Volume, VolumeId, VolumePhase,
};

use super::import_rules::{Facts, mode_of};
use super::objects::{Objects, PersistentVolume, VolumeAttachment};
use crate::nodes::sessions::ConnectionState;

/// A change of a volume's attachments.
#[derive(Debug)]
pub(super) struct Correction {
    pub(super) command: Command,
    /// For the operator.
    pub(super) description: String,
}

/// The attachments that a Linux server and Kubernetes have in place of the ledger's. Those that have only ended are corrected
/// with `drop_deleted`.
pub(super) fn corrections(facts: &Facts<'_>, drop_deleted: bool) -> BTreeMap<VolumeId, Correction> {
    let of_object = |object: &PersistentVolume| {
        let known = facts.state.volume(&VolumeId::parse(&object.csi()?.volume_handle).ok()?)?;
        Some((known.id.clone(), correction(facts, known, object, drop_deleted)?))
    };
    facts.objects.volumes.iter().filter(|_| facts.exports.is_some()).filter_map(of_object).collect()
}

fn correction(
    facts: &Facts<'_>,
    known: &Volume,
    object: &PersistentVolume,
    drop_deleted: bool,
) -> Option<Correction> {
    let id = &known.id;
    let object_on = |node: &NodeId| {
        facts.objects.attachments_of(object).iter().find(|one| one.spec.node_name == node.as_str())
    };
    let is_later = |(generation, node, is_offered): &(Generation, &NodeId, bool)| {
        let is_unknown = known.attachments.get(*node).is_none_or(|held| held.generation < *generation)
            && facts.state.is_inherited(*generation)
            && known.departures.may_have_earlier_export(Some(node));
        let is_wanted = match object_on(node) {
            Some(one) => one
                .status
                .attachment_metadata
                .get("generation")
                .is_none_or(|it| *it == generation.to_string()),
            None => {
                let report = facts.reports.get(id).and_then(|reports| reports.get(*node));
                *is_offered && matches!(report, Some(ConnectionState::Connected(_)))
            }
        };
        is_unknown && is_wanted
    };
    let later = BTreeMap::from_iter(
        facts.exports_of(id).filter(is_later).map(|(generation, node, _)| (node.clone(), generation)),
    );
    let refuses_exports = later.keys().any(|node| !known.attachments.contains_key(node));
    let has_ended = |node: &NodeId, generation: Generation| {
        // No pod runs with a VolumeAttachment that is not attached yet. Its publish may succeed at any moment, though, unless
        // the server refuses it an export.
        let may_be_used = |one: &VolumeAttachment| one.status.attached || !refuses_exports;
        let is_gone = || !object_on(node).is_some_and(may_be_used) && !facts.may_export(id, node);
        facts.state.is_inherited(generation) && (later.contains_key(node) || is_gone())
    };
    let attachments = known.attachments.iter().map(|(node, held)| (node.clone(), held.generation));
    let ended = BTreeMap::from_iter(attachments.filter(|(node, generation)| has_ended(node, *generation)));
    if later.is_empty() && (ended.is_empty() || !drop_deleted) {
        return None;
    }
    let mode = mode_of(object, object.csi()?, known.parameters.fs_type).ok()?;
    let described = |what: &str, attachments: &BTreeMap<NodeId, Generation>| {
        Vec::from_iter(
            attachments.iter().map(|(node, number)| format!("attachment {number} to {node} {what}")),
        )
    };
    let description = [described("has ended", &ended), described("is imported", &later)].concat().join(", ");
    Some(Correction {
        command: Command::CorrectAttachments { volume: id.clone(), ended, later, mode },
        description,
    })
}

/// The ledger's ready volumes on the appliance that neither its disks nor a PersistentVolume show. `state` has to be older than
/// the list of disks. A volume whose record is lost is among them, so the caller has to look for its file.
pub(super) fn deleted_volumes<'a>(facts: &Facts<'a>, appliance: &'a ApplianceName) -> Vec<&'a Volume> {
    let handles =
        facts.objects.volumes.iter().filter_map(|volume| Some(volume.csi()?.volume_handle.as_str()));
    let exported = facts.exports.into_iter().flatten().map(|(export, _)| export.volume.as_str());
    let named = BTreeSet::from_iter(
        facts.disks.iter().map(|disk| disk.volume.as_str()).chain(handles).chain(exported),
    );
    let ready = facts.state.volumes().on(appliance).filter(|volume| volume.phase == VolumePhase::Ready);
    ready.filter(|volume| !named.contains(volume.id.as_str())).collect()
}

/// The same for snapshots and VolumeSnapshotContents. The inventory also has the snapshots whose records are damaged.
pub(super) fn deleted_snapshots<'a>(
    state: &'a State,
    appliance: &ApplianceName,
    inventory: &Inventory,
    objects: &Objects,
) -> Vec<&'a Snapshot> {
    let handles = objects.snapshot_handles.iter().filter_map(|handle| SnapshotId::parse(handle).ok());
    let named = BTreeSet::from_iter(handles.map(|id| id.whole()));
    let ready =
        state.snapshots().values().filter(|one| one.appliance == *appliance && one.has_ready_members());
    ready.filter(|one| !inventory.snapshots.contains_key(&one.id) && !named.contains(&one.id)).collect()
}
