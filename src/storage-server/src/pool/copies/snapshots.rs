//! Snapshots: a change names a prepared copy, or removes a snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use appliance::{BackendError, BlockPage, BlockQuery, SnapshotSpec, StoredSnapshot};
use types::{ByteSize, CopySource, SnapshotContent, SnapshotId, VolumeId};

use super::{Copies, CopyError, Prepared};
use crate::error::{PoolError, Result};
use crate::pool::Shared;
use crate::pool::exports::Exports;
use crate::pool::images::Images;
use crate::pool::index::{Index, SnapshotEntry};
use crate::pool::space::Space;
use crate::pool::turns::{Scope, Turns};
use crate::records::{Records, SnapshotRecord, snapshot_path};
use crate::store::Store;

#[derive(Debug)]
pub(in crate::pool) struct Snapshots {
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    turns: Arc<Turns>,
    index: Arc<Index>,
    space: Arc<Space>,
    exports: Arc<Exports>,
    copies: Arc<Copies>,
}

impl Snapshots {
    pub(crate) fn new(
        shared: &Shared,
        index: Arc<Index>,
        space: Arc<Space>,
        exports: Arc<Exports>,
        copies: Arc<Copies>,
    ) -> Self {
        let Shared { records, store, images, turns, .. } = shared.clone();
        Self { records, store, images, turns, index, space, exports, copies }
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
        Prepared { files, taken_at_ms, .. }: Prepared,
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
        if spec.reserved_percent.is_some() {
            self.exports.check_can_give_up()?;
        }
        let data_bytes = Vec::from_iter(record.data_bytes.values().copied());
        let account = self.space.account()?;
        record.reserved_percent = account.admit_snapshot(&data_bytes, spec.reserved_percent)?;
        self.space.make_room_for_promise(
            &account,
            record.members().map(|member| member.reserved_bytes).fold(0, u64::saturating_add),
        )?;
        if record.reserved_percent != spec.reserved_percent {
            let percent = record.reserved_percent;
            tracing::warn!(snapshot = %spec.id, percent, "the pool can set aside only a part of the snapshot's share");
        }
        self.records.store_snapshot(&record, &files)?;
        Ok(())
    }

    /// Removes a snapshot or a member of a group, unless it is of other volumes. A damaged record does not prevent that.
    pub(crate) fn remove(&self, spec: &SnapshotSpec) -> Result<()> {
        let group = spec.id.whole();
        if group != spec.id {
            return spec.volumes.iter().try_for_each(|volume| self.remove_member(&group, &spec.id, volume));
        }
        let is_of_others = match self.records.snapshot(&spec.id) {
            Ok(record) => record.is_some_and(|record| !record.is_of(spec)),
            Err(_) => {
                self.records.volumes_with_files(&spec.id)?.iter().any(|found| !spec.volumes.contains(found))
            }
        };
        if is_of_others { Ok(()) } else { self.records.remove_snapshot(&spec.id) }
    }

    fn remove_member(&self, group: &SnapshotId, member: &SnapshotId, volume: &VolumeId) -> Result<()> {
        if let Ok(Some(record)) = self.records.snapshot(group) {
            let position = record.sizes.keys().position(|found| found == volume);
            if position.is_none_or(|position| group.member(position) != *member) {
                return Ok(());
            }
        }
        self.records.remove_member(group, volume)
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
                self.index.read_snapshot(id)?.and_then(|entry| stored(id.clone(), &entry)),
            ));
        }
        self.index.discover()?;
        let snapshots = self.index.entries().snapshots();
        Ok(snapshots.into_iter().filter_map(|(id, entry)| stored(id, &entry)).collect())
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
}

/// `None` if its record is damaged.
fn stored(id: SnapshotId, entry: &SnapshotEntry) -> Option<StoredSnapshot> {
    let members = || entry.members.iter();
    let sizes = members().map(|member| (member.volume.clone(), member.size)).collect();
    entry.damage.is_none().then(|| StoredSnapshot {
        content: SnapshotContent { sizes, taken_at_ms: entry.taken_at_ms },
        data_bytes: members()
            .filter_map(|member| Some((member.volume.clone(), member.data_bytes?)))
            .collect(),
        path: snapshot_path(&id),
        reserved_percent: entry.reserved_percent,
        is_given_up: members().any(|member| member.is_given_up),
        id,
    })
}
