//! Snapshots: a change names a prepared copy, or removes a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use appliance::{
    BackendError, BlockPage, BlockQuery, Keeping, SnapshotSpec, StoredSnapshot, entry_of_snapshot,
};
use types::{ByteSize, CopySource, SnapshotContent, SnapshotId, VolumeId};

use super::{Copies, CopyError, Prepared};
use crate::error::{PoolError, Result};
use crate::pool::Shared;
use crate::pool::census::{Census, Cost};
use crate::pool::exports::Exports;
use crate::pool::images::Images;
use crate::pool::index::{Index, SnapshotEntry};
use crate::pool::space::Space;
use crate::pool::trash::Trash;
use crate::pool::turns::{Key, Scope, Turns};
use crate::records::{Records, SnapshotRecord, snapshot_path};
use crate::store::Store;

#[derive(Debug)]
pub(in crate::pool) struct Snapshots {
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    turns: Arc<Turns>,
    index: Arc<Index>,
    census: Arc<Census>,
    trash: Arc<Trash>,
    space: Arc<Space>,
    exports: Arc<Exports>,
    copies: Arc<Copies>,
}

impl Snapshots {
    pub(crate) fn new(
        shared: &Shared,
        trash: Arc<Trash>,
        exports: Arc<Exports>,
        copies: Arc<Copies>,
    ) -> Self {
        let Shared { records, store, images, turns, .. } = shared.clone();
        let (index, census, space) = (copies.index.clone(), copies.census.clone(), copies.space.clone());
        Self { records, store, images, turns, index, census, trash, space, exports, copies }
    }

    pub(crate) fn create(&self, spec: &SnapshotSpec, handle: Option<u64>) -> Result<(), CopyError> {
        let Some(record) = self.records.snapshot(&spec.id).map_err(CopyError::Other)? else {
            let prepared = self.copies.take(handle).map_err(CopyError::Other)?;
            return self.name(spec, prepared).map_err(CopyError::Naming);
        };
        if !record.is_of(spec) {
            let reason = format!("the pool has a snapshot {} of other volumes", spec.id);
            return Err(CopyError::Other(PoolError::Conflict(reason)));
        }
        Ok(self.records.sync_snapshots()?)
    }

    fn name(
        &self,
        spec: &SnapshotSpec,
        Prepared { files, readings, taken_at_ms, .. }: Prepared,
    ) -> Result<(), BackendError> {
        let mut record = SnapshotRecord {
            id: spec.id.clone(),
            taken_at_ms,
            sizes: BTreeMap::new(),
            data_bytes: BTreeMap::new(),
            reserved_percent: spec.reserved_percent,
        };
        for (volume, copy) in &files {
            let found = copy.stored()?;
            let size = ByteSize::try_from(found.size_bytes)
                .map_err(|error| PoolError::Conflict(format!("the size of {volume} {error}")))?;
            record.sizes.insert(volume.clone(), size);
            record.data_bytes.insert(volume.clone(), found.data_bytes());
        }
        if !record.is_of(spec) {
            return Err(BackendError::Rejected {
                message: "the prepared copy is of other volumes".to_owned(),
            });
        }
        let data_bytes = Vec::from_iter(record.data_bytes.values().copied());
        if let Some(wanted) = spec.reserved_percent {
            self.exports.check_can_give_up()?;
            record.reserved_percent = Some(self.space.account()?.admit_expendable(&data_bytes, wanted)?);
        } else {
            // A copy that was prepared for an expendable snapshot has no readings.
            let whole = Cost::of(data_bytes.iter().sum());
            let cost = || if readings.is_empty() { whole } else { self.census.cost(&readings) };
            self.space.admit(cost, &spec.requester, || Ok(()))?;
        }
        if record.reserved_percent != spec.reserved_percent {
            let percent = record.reserved_percent;
            tracing::warn!(snapshot = %spec.id, percent, "the pool can set aside only a part of the snapshot's share");
        }
        self.records.store_maker(record.id.as_str())?;
        self.records.store_snapshot(&record, |volume, path| files[volume].persist(path))?;
        self.index.refresh(&(&spec.id).into());
        readings.into_iter().for_each(|reading| self.census.record(reading));
        Ok(())
    }

    /// Removes a snapshot or a member of a group, unless it is of other volumes. A damaged record does not prevent that.
    pub(crate) fn remove(&self, spec: &SnapshotSpec, keeping: Option<&Keeping>) -> Result<()> {
        let group = spec.id.whole();
        let Some(members) = self.members_named_by(spec)? else { return Ok(()) };
        let losses =
            keeping.map(|keeping| self.trash.take_in_members(&group, &members, keeping)).transpose()?;
        if group == spec.id {
            // The entry from which it may have come has no snapshot afterwards.
            let entry = entry_of_snapshot(&group).filter(|id| self.index.entries().trashed(id).is_some());
            let _changing = self.index.changing(entry.map(Key::Trash));
            self.records.remove_snapshot(&group)?;
        } else {
            members.iter().try_for_each(|volume| self.records.remove_member(&group, volume))?;
        }
        losses.into_iter().flatten().for_each(|loss| self.trash.list_loss(loss));
        Ok(())
    }

    /// `None` if the pool has a snapshot of other volumes under that ID.
    fn members_named_by(&self, spec: &SnapshotSpec) -> Result<Option<Vec<VolumeId>>> {
        let group = spec.id.whole();
        let mut members = Vec::from_iter(spec.volumes.iter().cloned());
        let is_of_others = match (self.records.snapshot(&group), group == spec.id) {
            (Ok(Some(record)), false) => {
                let position_of = |volume: &VolumeId| record.sizes.keys().position(|found| found == volume);
                members.retain(|volume| position_of(volume).is_some_and(|at| group.member(at) == spec.id));
                false
            }
            (Ok(Some(record)), true) => !record.is_of(spec),
            (Err(_), true) => {
                self.records.volumes_with_files(&group)?.iter().any(|found| !spec.volumes.contains(found))
            }
            (Ok(None), _) | (Err(_), false) => false,
        };
        Ok((!is_of_others).then_some(members))
    }

    /// The snapshots whose records cannot be read, each with a message that names the file.
    pub(crate) fn damaged(&self) -> Result<Vec<(SnapshotId, String)>, BackendError> {
        self.index.update()?;
        let snapshots = self.index.entries().snapshots();
        Ok(snapshots.into_iter().filter_map(|(id, entry)| Some((id, entry.damage.clone()?))).collect())
    }

    /// One snapshot, or all; without [`Snapshots::damaged`].
    pub(crate) fn list(&self, only: Option<&SnapshotId>) -> Result<Vec<StoredSnapshot>, BackendError> {
        if let Some(id) = only {
            let _turn = self.turns.take(Scope::of(id))?;
            return Ok(Vec::from_iter(
                self.index.read_snapshot(id)?.and_then(|entry| self.stored(id.clone(), &entry)),
            ));
        }
        self.index.discover()?;
        self.census.catch_up_if_unpatrolled()?;
        let snapshots = self.index.entries().snapshots();
        Ok(snapshots.into_iter().filter_map(|(id, entry)| self.stored(id, &entry)).collect())
    }

    /// Without a turn, because a read may wait for a copy.
    pub(crate) fn blocks(&self, query: &BlockQuery) -> Result<BlockPage, BackendError> {
        let path = |id: &SnapshotId| {
            self.images.path_of(&CopySource { volume: query.volume.clone(), snapshot: Some(id.clone()) })
        };
        let target = path(&query.target)?;
        let base = query.base.as_ref().map(path).transpose()?;
        Ok(self.store.differences(&target, base.as_deref(), query.start_bytes)?)
    }

    /// `None` if its record is damaged.
    fn stored(&self, id: SnapshotId, entry: &SnapshotEntry) -> Option<StoredSnapshot> {
        let members = || entry.members.iter();
        let sizes = members().map(|member| (member.volume.clone(), member.size)).collect();
        let frees_bytes = entry.origins(&id).filter_map(|(origin, member)| {
            let bytes = match member.image {
                _ if member.is_given_up => 0,
                Some(image) if !origin.is_expendable => self.census.frees_bytes(image)?,
                Some(_) | None => origin.reserved_bytes,
            };
            // A read-only restore keeps what its snapshot has set aside.
            let is_restored = self.index.entries().is_restored(&origin);
            Some((origin.volume, if is_restored { 0 } else { bytes }))
        });
        let frees_bytes = frees_bytes.collect();
        entry.damage.is_none().then(|| StoredSnapshot {
            content: SnapshotContent { sizes, taken_at_ms: entry.taken_at_ms },
            data_bytes: members()
                .filter_map(|member| Some((member.volume.clone(), member.data_bytes?)))
                .collect(),
            frees_bytes,
            path: snapshot_path(&id),
            reserved_percent: entry.reserved_percent,
            is_given_up: members().any(|member| member.is_given_up),
            id,
        })
    }
}
