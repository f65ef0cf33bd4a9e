//! Each snapshot is a directory with its record and one file for each volume. It appears and disappears by one rename.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;

use backend::SnapshotSpec;
use serde::{Deserialize, Serialize};
use state_machine::{ByteSize, SnapshotId, VolumeId};

use super::{Records, STATE_DIRECTORY, read, write};
use crate::durable::{self, at, if_there, names};
use crate::reflink::FileCopy;

const DIRECTORY: &str = "snapshots";
const RECORD: &str = "snapshot.json";

/// A snapshot that is being created or removed. No ID begins with a dot.
const INCOMPLETE: &str = ".incomplete";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotRecord {
    pub(crate) id: SnapshotId,
    /// In ms since 1970.
    pub(crate) taken_at_ms: u64,
    pub(crate) sizes: BTreeMap<VolumeId, ByteSize>,
    pub(crate) data_bytes: BTreeMap<VolumeId, u64>,
}

impl SnapshotRecord {
    pub(crate) fn is_of(&self, spec: &SnapshotSpec) -> bool {
        self.sizes.keys().eq(&spec.volumes)
    }

    pub(crate) fn total_data_bytes(&self) -> u64 {
        self.data_bytes.values().copied().fold(0, u64::saturating_add)
    }
}

/// A snapshot's directory, as the controllers show it.
pub(crate) fn snapshot_path(id: &SnapshotId) -> String {
    format!("/{STATE_DIRECTORY}/{DIRECTORY}/{id}")
}

fn file_name(volume: &VolumeId) -> String {
    format!("{volume}.img")
}

impl Records {
    pub(crate) fn snapshot_file(&self, id: &SnapshotId, volume: &VolumeId) -> PathBuf {
        self.path(&snapshot_path(id)).join(file_name(volume))
    }

    pub(crate) fn snapshot(&self, id: &SnapshotId) -> io::Result<Option<SnapshotRecord>> {
        read(&self.path(&snapshot_path(id)).join(RECORD))
    }

    pub(crate) fn snapshots(&self) -> io::Result<Vec<SnapshotRecord>> {
        let ids =
            names(&self.state.join(DIRECTORY))?.into_iter().filter_map(|name| SnapshotId::parse(&name).ok());
        ids.filter_map(|id| self.snapshot(&id).transpose()).collect()
    }

    pub(crate) fn store_snapshot(
        &self,
        record: &SnapshotRecord,
        files: &BTreeMap<VolumeId, FileCopy>,
    ) -> io::Result<()> {
        let (new, path) = (self.remove_incomplete()?, self.path(&snapshot_path(&record.id)));
        durable::create_directory(&self.state, &new)?;
        files.iter().try_for_each(|(volume, copy)| copy.persist(&new.join(file_name(volume))))?;
        write(&new.join(RECORD), record)?;
        fs::rename(new, &path).map_err(at(&path))?;
        self.sync_snapshots()
    }

    pub(crate) fn remove_snapshot(&self, id: &SnapshotId) -> io::Result<()> {
        let path = self.path(&snapshot_path(id));
        if_there(fs::rename(&path, self.remove_incomplete()?)).map_err(at(&path))?;
        self.sync_snapshots()?;
        self.remove_incomplete()?;
        self.sync_snapshots()
    }

    pub(crate) fn sync_snapshots(&self) -> io::Result<()> {
        durable::sync_directory(&self.state.join(DIRECTORY))
    }

    /// Returns the path, which is free now.
    fn remove_incomplete(&self) -> io::Result<PathBuf> {
        let path = self.state.join(DIRECTORY).join(INCOMPLETE);
        if_there(fs::remove_dir_all(&path)).map_err(at(&path))?;
        Ok(path)
    }
}
