//! Each snapshot is a directory with its record and one file for each volume. It appears and disappears by one rename.
//!
//! The record never changes, because the order of its volumes gives a group's members their IDs. A deleted member has a marker,
//! `pvc-1.del`, in place of `pvc-1.img`: that tells it from a lost file. A snapshot that was given up has the marker `lost`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use appliance::SnapshotSpec;
use serde::{Deserialize, Serialize};
use types::{ByteSize, SnapshotId, VolumeId};

use super::{Records, STATE_DIRECTORY};
use crate::durable::if_there;
use crate::error::{PoolError, Result};
use crate::system::Naming;

const DIRECTORY: &str = "snapshots";
const RECORD: &str = "snapshot.json";
const LOST: &str = "lost";
const DATA_SUFFIX: &str = ".img";
/// As long as [`DATA_SUFFIX`], so that the marker fits into the directory of a full file system.
const DELETED_SUFFIX: &str = ".del";

/// A snapshot that is being created or removed. No ID begins with a dot.
const INCOMPLETE: &str = ".incomplete";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub(crate) id: SnapshotId,
    /// In ms since 1970.
    pub(crate) taken_at_ms: u64,
    pub(crate) sizes: BTreeMap<VolumeId, ByteSize>,
    /// As it is read: without the deleted members.
    pub(crate) data_bytes: BTreeMap<VolumeId, u64>,
    /// Present if the snapshot is expendable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reserved_percent: Option<u8>,
}

/// The member of a snapshot whose blocks a read-only restore has. The restore lives on what is reserved for that member, and
/// keeps that reservation when the snapshot is deleted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// Tells the snapshot from a later one with its name. First, so that origins sort by age.
    pub(crate) taken_at_ms: u64,
    pub(crate) snapshot: SnapshotId,
    pub(crate) volume: VolumeId,
    pub(crate) reserved_bytes: u64,
    /// The restore is given up with its snapshot.
    pub(crate) is_expendable: bool,
}

/// What a snapshot with this data reserves.
pub(crate) fn reserved_bytes(data_bytes: u64, reserved_percent: Option<u8>) -> u64 {
    reserved_percent.map_or(data_bytes, |percent| data_bytes.div_ceil(100).saturating_mul(percent.into()))
}

impl Origin {
    pub(crate) fn of(
        id: &SnapshotId,
        taken_at_ms: u64,
        volume: &VolumeId,
        data_bytes: u64,
        reserved_percent: Option<u8>,
    ) -> Self {
        Self {
            taken_at_ms,
            snapshot: id.clone(),
            volume: volume.clone(),
            reserved_bytes: reserved_bytes(data_bytes, reserved_percent),
            is_expendable: reserved_percent.is_some(),
        }
    }
}

impl SnapshotRecord {
    pub(crate) fn is_of(&self, spec: &SnapshotSpec) -> bool {
        self.sizes.keys().eq(&spec.volumes)
    }

    /// Those that are not deleted.
    pub(crate) fn members(&self) -> impl Iterator<Item = Origin> {
        self.data_bytes.keys().filter_map(|volume| self.member(volume))
    }

    pub(crate) fn member(&self, volume: &VolumeId) -> Option<Origin> {
        Some(Origin::of(
            &self.id,
            self.taken_at_ms,
            volume,
            *self.data_bytes.get(volume)?,
            self.reserved_percent,
        ))
    }
}

/// A snapshot's directory, as the controllers show it.
pub(crate) fn snapshot_path(id: &SnapshotId) -> String {
    format!("/{STATE_DIRECTORY}/{DIRECTORY}/{id}")
}

fn file_name(volume: &VolumeId) -> String {
    format!("{volume}{DATA_SUFFIX}")
}

impl Records {
    pub(crate) fn snapshot_file(&self, id: &SnapshotId, volume: &VolumeId) -> PathBuf {
        self.path(&snapshot_path(id)).join(file_name(volume))
    }

    fn deletion_marker(&self, id: &SnapshotId, volume: &VolumeId) -> PathBuf {
        self.path(&snapshot_path(id)).join(format!("{volume}{DELETED_SUFFIX}"))
    }

    pub(crate) fn is_member_deleted(&self, id: &SnapshotId, volume: &VolumeId) -> bool {
        self.disk.exists(&self.deletion_marker(id, volume))
    }

    /// A conflict is about this snapshot alone.
    pub(crate) fn snapshot(&self, id: &SnapshotId) -> Result<Option<SnapshotRecord>> {
        let directory = self.path(&snapshot_path(id));
        let path = directory.join(RECORD);
        let problem = match self.read::<SnapshotRecord>(&path) {
            Ok(Some(mut record)) if record.id == *id => {
                record.data_bytes.retain(|volume, _| !(id.is_group() && self.is_member_deleted(id, volume)));
                return Ok(Some(record));
            }
            Ok(Some(record)) => format!("{} is the record of {}", path.display(), record.id),
            Ok(None) if self.disk.exists(&directory) => format!("{} is missing", path.display()),
            Ok(None) => return Ok(None),
            Err(error) if error.is_of_process() => return Err(error),
            Err(error) => error.to_string(),
        };
        Err(PoolError::Conflict(format!(
            "the record of snapshot {id} is damaged: {problem}; restore the file from a backup, or delete the snapshot"
        )))
    }

    pub(crate) fn snapshot_ids(&self) -> Result<impl Iterator<Item = SnapshotId> + use<>> {
        Ok(self
            .disk
            .names(&self.state.join(DIRECTORY))?
            .into_iter()
            .filter_map(|name| SnapshotId::parse(&name).ok()))
    }

    /// What the files of a snapshot occupy, whatever its record says.
    pub(crate) fn bytes_of_snapshot(&self, id: &SnapshotId) -> u64 {
        let directory = self.path(&snapshot_path(id));
        let files =
            self.disk.names(&directory).unwrap_or_default().into_iter().map(|name| directory.join(name));
        files.filter_map(|file| self.store.find(&file).ok()?).map(|found| found.allocated_bytes).sum()
    }

    pub(crate) fn is_marked_lost(&self, id: &SnapshotId) -> bool {
        self.disk.exists(&self.path(&snapshot_path(id)).join(LOST))
    }

    /// The marker is a second name of the record, which needs no block.
    pub(crate) fn mark_lost(&self, id: &SnapshotId) -> Result<()> {
        let directory = self.path(&snapshot_path(id));
        if !self.is_marked_lost(id) {
            self.with_room(|| {
                self.disk
                    .change(Naming::HardLink { file: &directory.join(RECORD), link: &directory.join(LOST) })
            })?;
        }
        Ok(self.disk.sync_directory(&directory)?)
    }

    /// The volumes of a snapshot, as far as its directory shows them without the record.
    pub(crate) fn volumes_with_files(&self, id: &SnapshotId) -> Result<Vec<VolumeId>> {
        let names = self.disk.names(&self.path(&snapshot_path(id)))?;
        Ok(names.iter().filter_map(|name| VolumeId::parse(name.strip_suffix(DATA_SUFFIX)?).ok()).collect())
    }

    /// `name` gives the image of a member a durable path.
    pub(crate) fn store_snapshot(
        &self,
        record: &SnapshotRecord,
        name: impl Fn(&VolumeId, &Path) -> io::Result<()>,
    ) -> Result<()> {
        let (new, path) = (self.remove_incomplete()?, self.path(&snapshot_path(&record.id)));
        self.disk.create_directory(&self.state, &new)?;
        record.sizes.keys().try_for_each(|volume| name(volume, &new.join(file_name(volume))))?;
        self.write(&new.join(RECORD), record)?;
        self.disk.change(Naming::Rename { from: &new, to: &path })?;
        self.sync_snapshots()
    }

    pub(crate) fn remove_snapshot(&self, id: &SnapshotId) -> Result<()> {
        let path = self.path(&snapshot_path(id));
        if_there(self.disk.change(Naming::Rename { from: &path, to: &self.remove_incomplete()? }))?;
        self.sync_snapshots()?;
        self.remove_incomplete()?;
        self.remove_maker(id.as_str())?;
        self.sync_snapshots()
    }

    /// Works on a full file system: the marker is a second name of the record, in the place that the file has left. If this is
    /// interrupted, the file counts as lost until the controllers repeat the change.
    pub(crate) fn remove_member(&self, group: &SnapshotId, volume: &VolumeId) -> Result<()> {
        let (directory, marker) = (self.path(&snapshot_path(group)), self.deletion_marker(group, volume));
        self.store.remove(&self.snapshot_file(group, volume))?;
        if !self.disk.exists(&marker)
            && if_there(self.disk.change(Naming::HardLink { file: &directory.join(RECORD), link: &marker }))?
                .is_none()
        {
            // The record is missing. If it is restored, the member must not count as lost.
            if_there(self.disk.change(Naming::Write(&marker, b"")))?;
        }
        Ok(self.disk.sync_directory(&directory)?)
    }

    pub(crate) fn sync_snapshots(&self) -> Result<()> {
        Ok(self.disk.sync_directory(&self.state.join(DIRECTORY))?)
    }

    /// Returns the path, which is free now.
    fn remove_incomplete(&self) -> Result<PathBuf> {
        let path = self.state.join(DIRECTORY).join(INCOMPLETE);
        self.store.remove_all(&path)?;
        Ok(path)
    }
}
