//! What only the pools know about a rollback: whether each source is intact and fits, and whether there is room.

use std::collections::{BTreeMap, BTreeSet};

use backend::{BackendError, DiskSpec, EntryKind, ImageSource, TrashEntry};
use state_machine::{
    ApplianceName, FsType, NewData, Refusal, ReplacementNeed, SnapshotId, Source, State, Volume, VolumeId,
};
use tasks::Instant;
use tonic::Status;

use super::Part;
use crate::csi_service::snapshots::not_found;
use crate::csi_service::trash::{entries_of, former_ids_of, label_of, not_in_trash, usable_entry};
use crate::csi_service::{ControllerService, status};
use crate::pools::Appliance;
use crate::pools::executor::{image_source, requester_of};

impl ControllerService {
    /// The ledger's word that a volume has its data counts only with the entry: the pool may be an older copy.
    pub(super) async fn confirm_met(&self, ledger: &State, parts: &mut [Part<'_>]) -> Result<(), Status> {
        for part in parts.iter_mut().filter(|part| part.need == ReplacementNeed::Met) {
            let volume = part.volume;
            let Some(last) = &volume.last_replacement else { continue };
            let appliance = self.appliances.require(&volume.appliance)?;
            let found =
                entries_of(appliance, Some(&last.kept)).await.map_err(|error| refusal(appliance, error))?;
            if !found.iter().any(|entry| entry.id == last.kept && entry.kind == EntryKind::Replaced) {
                part.wanted.doubted = Some(last.generation);
                let need = ledger.replacement_need(&volume.id, &part.wanted);
                part.need = need.map_err(|refusal| status::of_refusal(&refusal))?;
            }
        }
        Ok(())
    }

    /// A lost ledger may have swapped only some disks. Replacing those again would put the wrong data into the next undo.
    pub(super) async fn check_not_half_done(&self, parts: &[Part<'_>]) -> Result<(), Status> {
        let new = Vec::from_iter(parts.iter().filter(|part| part.need == ReplacementNeed::New));
        if new.len() < 2 {
            return Ok(());
        }
        let mut entries = Vec::new();
        for name in BTreeSet::from_iter(new.iter().map(|part| &part.volume.appliance)) {
            let appliance = self.appliances.require(name)?;
            entries.extend(entries_of(appliance, None).await.map_err(|error| refusal(appliance, error))?);
        }
        for part in new {
            let kept = swapped_alone(&entries, &part.volume.id);
            if let Some(kept) = kept.filter(|kept| part.wanted.source != NewData::Entry((*kept).clone())) {
                return Err(cannot(
                    part.volume,
                    format!(
                        "an interrupted rollback of a lost ledger has replaced its data, but not that of all its other disks. \
                         Put its previous data back with `kubectl rds undelete {kept} --replace`, and then repeat this command"
                    ),
                ));
            }
        }
        Ok(())
    }

    /// Completes the parts that would begin.
    pub(super) async fn check_in_pools(
        &self,
        ledger: &State,
        parts: &mut [Part<'_>],
        deadline: Instant,
    ) -> Result<(), Status> {
        let mut by_pool = BTreeMap::<ApplianceName, Vec<(DiskSpec, ImageSource)>>::new();
        for part in parts.iter_mut().filter(|part| part.need == ReplacementNeed::New) {
            let volume = part.volume;
            let appliance = self.appliances.require(&volume.appliance)?;
            let mut image = None;
            match &part.wanted.source {
                NewData::Snapshot(id) => {
                    part.found = Some(self.check_snapshot(ledger, appliance, volume, id, deadline).await?);
                    image = ledger.image_of(&Source::Snapshot(id.clone()));
                }
                NewData::Entry(id) => {
                    let entry = self.entry_for(appliance, volume, id, deadline).await?;
                    check_entry(&entry, volume, self.is_block(&volume.id))
                        .map_err(|why| cannot(volume, why))?;
                    part.found = Some((entry.size_bytes, time_of(&entry)));
                    part.wanted.former_ids = former_ids_of(&entry);
                }
            }
            let requester = requester_of(&self.replica, &*self.observer, &volume.id);
            let disk = appliance.reader.disk_of_volume(volume).map_err(|error| refusal(appliance, error))?;
            let source =
                image_source(&part.wanted.source, image).map_err(|error| refusal(appliance, error))?;
            by_pool
                .entry(volume.appliance.clone())
                .or_default()
                .push((DiskSpec { requester, ..disk }, source));
        }
        for (name, asked) in by_pool {
            let appliance = self.appliances.require(&name)?;
            let is_attached =
                |id: &VolumeId| ledger.volume(id).is_some_and(|volume| !volume.attachments.is_empty());
            match async { appliance.backend().require_trash()?.foresee_replacements(&asked).await }.await {
                // Only a dry run that assumes the detachment gets here. The server checks the exports last.
                Err(BackendError::Conflict { .. })
                    if asked.iter().any(|(disk, _)| is_attached(&disk.volume)) => {}
                answer => answer.map_err(|error| refusal(appliance, error))?,
            }
        }
        Ok(())
    }

    /// Returns its size and its time.
    async fn check_snapshot(
        &self,
        ledger: &State,
        appliance: &Appliance,
        volume: &Volume,
        id: &SnapshotId,
        deadline: Instant,
    ) -> Result<(u64, u64), Status> {
        let member = ledger.snapshot_member(id).ok_or_else(|| not_found(id.clone()))?;
        if let Some(reason) = self.why_lost(id, deadline).await {
            return Err(cannot(volume, format!("snapshot {id} is lost: {reason}")));
        }
        let is_foreign = *member.volume != volume.id && self.is_block(&volume.id) != Some(true);
        if let Some(image) = ledger.image_of(&Source::Snapshot(id.clone())).filter(|_| is_foreign) {
            let found = async { appliance.backend().require_copies()?.file_system_of(&image).await };
            if let Some(found) = found.await.map_err(|error| refusal(appliance, error))? {
                check_file_system(found, volume)
                    .map_err(|why| cannot(volume, format!("snapshot {id} {why}")))?;
            }
        }
        Ok((member.size.bytes(), member.snapshot.content.taken_at_ms))
    }

    async fn entry_for(
        &self,
        appliance: &Appliance,
        volume: &Volume,
        id: &VolumeId,
        deadline: Instant,
    ) -> Result<TrashEntry, Status> {
        if let Some(entry) = usable_entry(appliance, id).await? {
            return Ok(entry);
        }
        let Some(elsewhere) = self.find_in_trash(Some(id), deadline).await.entries.pop() else {
            return Err(not_in_trash(id));
        };
        let (there, here) = (elsewhere.appliance, &volume.appliance);
        Err(cannot(
            volume,
            format!(
                "entry {id} is in the pool {there}, and the volume in {here}; undelete it as a new claim"
            ),
        ))
    }

    /// `None` if its PersistentVolume is unknown.
    fn is_block(&self, id: &VolumeId) -> Option<bool> {
        self.observer.index_of(id).former_claim(id).known().map(|claim| claim.is_block)
    }
}

/// The entry with the volume's previous data, if another volume of that rollback is still only prepared.
fn swapped_alone<'a>(entries: &'a [TrashEntry], volume: &VolumeId) -> Option<&'a VolumeId> {
    let mark = |entry: &TrashEntry| label_of(entry)?.rollback;
    let prepared =
        Vec::from_iter(entries.iter().filter(|entry| entry.kind == EntryKind::Replacing).filter_map(mark));
    let is_swapped = |entry: &&TrashEntry| {
        entry.kind == EntryKind::Replaced
            && entry.left.is_some()
            && entry.early_removal.is_none()
            && entry.former.as_ref().is_some_and(|(former, _)| former == volume)
            && mark(entry).is_some_and(|mark| prepared.contains(&mark))
    };
    entries.iter().find(is_swapped).map(|entry| &entry.id)
}

fn check_entry(entry: &TrashEntry, volume: &Volume, is_block: Option<bool>) -> Result<(), String> {
    let (id, bytes) = (&entry.id, entry.size_bytes);
    if entry.left.is_none() {
        return Err(format!("entry {id} was undeleted, and has left the trash"));
    }
    if bytes > volume.size.bytes() {
        return Err(format!(
            "entry {id} has {bytes} bytes, and the volume only {}; expand the claim first",
            volume.size
        ));
    }
    let is_own = entry.former.as_ref().is_some_and(|(former, _)| *former == volume.id);
    // A snapshot's label does not describe its volume.
    if is_own || matches!(entry.kind, EntryKind::Snapshot { .. }) {
        return Ok(());
    }
    let Some(label) = label_of(entry) else { return Ok(()) };
    match (label.claim.map(|claim| claim.is_block), is_block) {
        (Some(was), Some(is)) if was != is => {
            Err(format!("entry {id} had another volumeMode than the claim; undelete it as a new claim"))
        }
        (Some(true), _) | (_, Some(true)) => Ok(()),
        _ => check_file_system(label.parameters.fs_type, volume).map_err(|why| format!("entry {id} {why}")),
    }
}

fn check_file_system(found: FsType, volume: &Volume) -> Result<(), String> {
    if found == volume.parameters.fs_type {
        return Ok(());
    }
    let (found, wanted) = (found.as_str(), volume.parameters.fs_type.as_str());
    Err(format!("has the file system {found}, and the claim's class {wanted}; bring it back as a new claim"))
}

fn time_of(entry: &TrashEntry) -> u64 {
    match entry.kind {
        EntryKind::Snapshot { taken_at_ms, .. } => taken_at_ms,
        EntryKind::Volume | EntryKind::Replaced | EntryKind::Replacing => entry.deleted_at_ms,
    }
}

fn cannot(volume: &Volume, reason: String) -> Status {
    status::of_refusal(&Refusal::CannotReplace { volume: volume.id.clone(), reason })
}

/// A rejection is about the operator's input here, or about an old server.
fn refusal(appliance: &Appliance, error: BackendError) -> Status {
    let is_rejected = matches!(error, BackendError::Rejected { .. });
    let status = appliance.status_of(error);
    if is_rejected { Status::failed_precondition(status.message()) } else { status }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;
    use state_machine::{AppliancePath, ByteSize, FormerClaim, HostAddress, VolumeParameters};

    use super::*;

    fn id(text: &str) -> VolumeId {
        VolumeId::parse(text).unwrap()
    }

    fn parameters(fs_type: FsType) -> VolumeParameters {
        let (path, address) = (AppliancePath::parse("/pool").unwrap(), HostAddress::parse("rds").unwrap());
        VolumeParameters { fs_type, ..VolumeParameters::with_defaults(path, address, 4420) }
    }

    fn entry(kind: EntryKind, of: &str, label: &serde_json::Value) -> TrashEntry {
        TrashEntry {
            id: id(&format!("{of}-kept")),
            kind,
            former: Some((id(of), AppliancePath::parse("/pool").unwrap())),
            size_bytes: 4096,
            data_bytes: 0,
            frees_bytes: None,
            deleted_at_ms: 0,
            left: Some(Duration::from_secs(1)),
            held_for: Duration::ZERO,
            early_removal: None,
            label: label.to_string(),
            details: String::new(),
        }
    }

    #[test]
    fn an_entry_has_to_fit_the_size_the_mode_and_the_file_system_of_the_claim() {
        let size = ByteSize::at_least(8192).unwrap();
        let volume = Volume::new(id("pvc-1"), id("pvc-1").to_name(), size, parameters(FsType::Ext4));
        for (size_bytes, fs_type, was_block, is_block, expected) in [
            (4096, FsType::Ext4, false, Some(false), None),
            (8192, FsType::Xfs, true, None, None),
            (12288, FsType::Ext4, false, Some(false), Some("expand the claim")),
            (8192, FsType::Xfs, false, None, Some("file system xfs")),
            (8192, FsType::Ext4, true, Some(false), Some("volumeMode")),
        ] {
            let claim = FormerClaim { is_block: was_block, ..FormerClaim::default() };
            let label = json!({ "parameters": parameters(fs_type), "claim": claim });
            let entry = TrashEntry { size_bytes, ..entry(EntryKind::Volume, "pvc-2", &label) };
            match (check_entry(&entry, &volume, is_block), expected) {
                (Ok(()), None) => assert_eq!(former_ids_of(&entry), [id("pvc-2")]),
                (Err(why), Some(part)) if why.contains(part) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn a_disk_is_swapped_alone_only_while_another_of_the_same_rollback_is_prepared() {
        let label = |mark: &str| json!({ "parameters": parameters(FsType::Ext4), "rollback": { "id": mark, "volumes": 2 } });
        for (kind, mark, expected) in [
            (EntryKind::Replacing, "one", true),
            (EntryKind::Replacing, "other", false),
            (EntryKind::Replaced, "one", false),
        ] {
            let entries = [entry(EntryKind::Replaced, "a", &label("one")), entry(kind, "b", &label(mark))];
            assert_eq!(swapped_alone(&entries, &id("a")), expected.then_some(&entries[0].id));
            assert_eq!(swapped_alone(&entries, &id("b")), None);
        }
    }
}
