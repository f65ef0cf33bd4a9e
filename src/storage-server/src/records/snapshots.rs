//! Each snapshot is a directory with its record and one file for each volume. It appears and disappears by one rename.
//!
//! The record never changes, because the order of its volumes gives a group's members their IDs. A deleted member has a marker,
//! `pvc-1.del`, in place of `pvc-1.img`: that tells it from a lost file.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;

use appliance::SnapshotSpec;
use serde::{Deserialize, Serialize};
use state_machine::{ByteSize, SnapshotId, VolumeId};

use super::{Records, STATE_DIRECTORY, read, write};
use crate::durable::{self, at, if_there, names};
use crate::nvmet::conflict;
use crate::store::{ImageCopy, Store};

const DIRECTORY: &str = "snapshots";
const RECORD: &str = "snapshot.json";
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
    /// Present if the snapshot is expendable. It counts as given up when a file is missing.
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

impl SnapshotRecord {
    pub(crate) fn is_of(&self, spec: &SnapshotSpec) -> bool {
        self.sizes.keys().eq(&spec.volumes)
    }

    /// Those that are not deleted.
    pub(crate) fn members(&self) -> impl Iterator<Item = Origin> {
        self.data_bytes.iter().map(|(volume, data_bytes)| Origin {
            taken_at_ms: self.taken_at_ms,
            snapshot: self.id.clone(),
            volume: volume.clone(),
            reserved_bytes: reserved_bytes(*data_bytes, self.reserved_percent),
            is_expendable: self.reserved_percent.is_some(),
        })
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
        self.deletion_marker(id, volume).exists()
    }

    /// An error is about this snapshot alone, and a retry does not resolve it.
    pub(crate) fn snapshot(&self, id: &SnapshotId) -> io::Result<Option<SnapshotRecord>> {
        let directory = self.path(&snapshot_path(id));
        let path = directory.join(RECORD);
        let problem = match read::<SnapshotRecord>(&path) {
            Ok(Some(mut record)) if record.id == *id => {
                record.data_bytes.retain(|volume, _| !(id.is_group() && self.is_member_deleted(id, volume)));
                return Ok(Some(record));
            }
            Ok(Some(record)) => format!("{} is the record of {}", path.display(), record.id),
            Ok(None) if directory.exists() => format!("{} is missing", path.display()),
            Ok(None) => return Ok(None),
            Err(error) => error.to_string(),
        };
        Err(conflict(format!(
            "the record of snapshot {id} is damaged: {problem}; restore the file from a backup, or delete the snapshot"
        )))
    }

    fn snapshot_ids(&self) -> io::Result<impl Iterator<Item = SnapshotId> + use<>> {
        Ok(names(&self.state.join(DIRECTORY))?.into_iter().filter_map(|name| SnapshotId::parse(&name).ok()))
    }

    /// Without [`Records::damaged_snapshots`].
    pub(crate) fn snapshots(&self) -> io::Result<Vec<SnapshotRecord>> {
        Ok(self.snapshot_ids()?.filter_map(|id| self.snapshot(&id).ok().flatten()).collect())
    }

    /// The snapshots whose records cannot be read, each with a message that names the file.
    pub(crate) fn damaged_snapshots(&self) -> io::Result<Vec<(SnapshotId, String)>> {
        let damage = |id| self.snapshot(&id).err().map(|error| (id, error.to_string()));
        Ok(self.snapshot_ids()?.filter_map(damage).collect())
    }

    /// The volumes of a snapshot, as far as its directory shows them without the record.
    pub(crate) fn volumes_with_files(&self, id: &SnapshotId) -> io::Result<Vec<VolumeId>> {
        let names = names(&self.path(&snapshot_path(id)))?;
        Ok(names.iter().filter_map(|name| VolumeId::parse(name.strip_suffix(DATA_SUFFIX)?).ok()).collect())
    }

    pub(crate) fn store_snapshot(
        &self,
        store: &dyn Store,
        record: &SnapshotRecord,
        files: &BTreeMap<VolumeId, Box<dyn ImageCopy>>,
    ) -> io::Result<()> {
        let (new, path) = (self.remove_incomplete(store)?, self.path(&snapshot_path(&record.id)));
        self.store_maker(record.id.as_str())?;
        durable::create_directory(&self.state, &new)?;
        files.iter().try_for_each(|(volume, copy)| copy.persist(&new.join(file_name(volume))))?;
        write(&new.join(RECORD), record)?;
        fs::rename(new, &path).map_err(at(&path))?;
        self.sync_snapshots()
    }

    pub(crate) fn remove_snapshot(&self, store: &dyn Store, id: &SnapshotId) -> io::Result<()> {
        let path = self.path(&snapshot_path(id));
        if_there(fs::rename(&path, self.remove_incomplete(store)?)).map_err(at(&path))?;
        self.sync_snapshots()?;
        self.remove_incomplete(store)?;
        self.remove_maker(id.as_str())?;
        self.sync_snapshots()
    }

    /// Works on a full file system: the marker is a second name of the record, in the place that the file has left. If this is
    /// interrupted, the file counts as lost until the controllers repeat the change.
    pub(crate) fn remove_member(
        &self,
        store: &dyn Store,
        group: &SnapshotId,
        volume: &VolumeId,
    ) -> io::Result<()> {
        let (directory, marker) = (self.path(&snapshot_path(group)), self.deletion_marker(group, volume));
        store.remove(&self.snapshot_file(group, volume))?;
        if !marker.exists()
            && if_there(fs::hard_link(directory.join(RECORD), &marker)).map_err(at(&marker))?.is_none()
        {
            // The record is missing. If it is restored, the member must not count as lost.
            if_there(fs::File::create(&marker)).map_err(at(&marker))?;
        }
        durable::sync_directory(&directory)
    }

    pub(crate) fn sync_snapshots(&self) -> io::Result<()> {
        durable::sync_directory(&self.state.join(DIRECTORY))
    }

    /// Returns the path, which is free now.
    fn remove_incomplete(&self, store: &dyn Store) -> io::Result<PathBuf> {
        let path = self.state.join(DIRECTORY).join(INCOMPLETE);
        store.remove_all(&path)?;
        Ok(path)
    }
}
