//! Snapshots and clones. The data is copied without the pool's lock, to files without names; a change only names them. So an
//! interrupted copy leaves nothing, and a snapshot or volume that exists is whole.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use backend::{BackendError, DiskSpec, SnapshotSpec, StoredSnapshot};
use state_machine::{ByteSize, Image, SnapshotContent, SnapshotId, VolumeId};

use super::Pool;
use super::space::{BLOCK_BYTES, Space};
use crate::durable::{at, if_there};
use crate::firewall;
use crate::nvmet::conflict;
use crate::records::{SnapshotRecord, snapshot_path};
use crate::reflink::FileCopy;

#[derive(Debug)]
pub(super) struct Prepared {
    files: BTreeMap<VolumeId, FileCopy>,
    taken_at_ms: u64,
}

/// Keeps a copy for a change until it is dropped.
#[derive(Debug)]
pub struct PreparedCopy {
    pool: Arc<Pool>,
    handle: u64,
}

impl PreparedCopy {
    pub fn handle(&self) -> u64 {
        self.handle
    }
}

impl Drop for PreparedCopy {
    fn drop(&mut self) {
        drop(self.pool.take_prepared(Some(self.handle)));
    }
}

impl Pool {
    /// Copies the images at one moment, for a snapshot or for a volume of `volume_bytes`.
    pub fn prepare_copy(
        self: &Arc<Self>,
        images: &[Image],
        volume_bytes: Option<u64>,
    ) -> Result<PreparedCopy, BackendError> {
        let files = self.begin_copies(images, volume_bytes)?;
        files
            .values()
            .try_for_each(FileCopy::presync)
            .and_then(|()| self.capture(&files))
            .map_err(as_final)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        files.values().try_for_each(|copy| copy.file.sync_all())?;
        // Random, because a change may reach another process after a reconnect.
        let handle = rand::random();
        self.prepared()
            .insert(handle, Prepared { files, taken_at_ms: now.as_millis().try_into().unwrap_or(u64::MAX) });
        Ok(PreparedCopy { pool: self.clone(), handle })
    }

    fn begin_copies(
        &self,
        images: &[Image],
        volume_bytes: Option<u64>,
    ) -> Result<BTreeMap<VolumeId, FileCopy>, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        let (mut files, mut data_bytes) = (BTreeMap::new(), 0);
        for image in images {
            let source = self.open_image(image).map_err(as_final)?;
            data_bytes += source.metadata()?.blocks() * BLOCK_BYTES;
            files.insert(image.volume.clone(), FileCopy::begin(source, &self.config.directory)?);
        }
        // The change decides. This only spares the source a pause at each retry while the pool is full.
        let mut space = self.space_after(self.records.fence()?);
        if volume_bytes.unwrap_or(data_bytes) > self.known(&mut space)?.free_bytes() {
            return Err(BackendError::full("the copy does not fit into the pool"));
        }
        Ok(files)
    }

    fn open_image(&self, Image { volume, snapshot }: &Image) -> io::Result<File> {
        let path = match snapshot {
            None => {
                let record = self
                    .records
                    .volume(volume)?
                    .ok_or_else(|| conflict(format!("it has no volume {volume}")))?;
                self.intact_file(&record)?;
                self.records.file_of(&record)
            }
            Some(id) => {
                let size = self.records.snapshot(id)?.and_then(|record| record.sizes.get(volume).copied());
                let size = size.ok_or_else(|| conflict(format!("it has no snapshot {id} of {volume}")))?;
                self.check_snapshot_file(id, volume, size)?;
                self.records.snapshot_file(id, volume)
            }
        };
        File::open(&path).map_err(at(&path))
    }

    pub(crate) fn check_snapshot_file(
        &self,
        id: &SnapshotId,
        volume: &VolumeId,
        size: ByteSize,
    ) -> io::Result<()> {
        let path = self.records.snapshot_file(id, volume);
        let found = if_there(fs::symlink_metadata(&path)).map_err(at(&path))?;
        if found.is_some_and(|found| found.is_file() && found.len() == size.bytes()) {
            return Ok(());
        }
        Err(conflict(format!(
            "the file {} is missing or was changed: restore it from a backup, or delete the snapshot",
            path.display()
        )))
    }

    fn capture(&self, files: &BTreeMap<VolumeId, FileCopy>) -> io::Result<()> {
        if self.config.simulated_nvmet.is_some() {
            return files.values().try_for_each(|copy| copy.capture().or_else(|_| copy.copy_bytes()));
        }
        let capture = || files.values().try_for_each(FileCopy::capture);
        if files.len() == 1 {
            return capture();
        }
        let _one_at_a_time = self.records.lock_for_pause()?;
        let limit_ms = self.config.max_group_pause_ms;
        let captured =
            firewall::with_replies_held(self.config.listen.port(), Duration::from_millis(limit_ms), capture)?;
        captured.ok_or_else(|| io::Error::other(format!(
                "the group needs more than max_group_pause_ms ({limit_ms}); retry when its volumes are written less, or raise \
                 that setting on the server"
    )))?
    }

    fn prepared(&self) -> MutexGuard<'_, BTreeMap<u64, Prepared>> {
        self.prepared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_prepared(&self, handle: Option<u64>) -> io::Result<Prepared> {
        let prepared = handle.and_then(|handle| self.prepared().remove(&handle));
        prepared
            .ok_or_else(|| io::Error::other("the prepared copy is gone; the next attempt makes another one"))
    }

    pub(super) fn clone_volume(
        &self,
        spec: &DiskSpec,
        handle: Option<u64>,
        space: &mut Option<Space>,
    ) -> Result<(), BackendError> {
        self.create_with(spec, space, |path| {
            let rejected = |message| Err(BackendError::Rejected { message });
            let Ok([(source, copy)]) = <[_; 1]>::try_from(Vec::from_iter(self.take_prepared(handle)?.files))
            else {
                return rejected("a volume is the copy of one image".to_owned());
            };
            let source_bytes = copy.file.metadata()?.len();
            if source_bytes > spec.size.bytes() {
                return rejected(format!("{source} has {source_bytes} bytes; request at least that size"));
            }
            copy.file.set_len(spec.size.bytes())?;
            Ok(copy.persist(path)?)
        })
    }

    pub(super) fn create_snapshot(
        &self,
        spec: &SnapshotSpec,
        handle: Option<u64>,
        space: &mut Option<Space>,
    ) -> Result<(), BackendError> {
        match self.records.snapshot(&spec.id)? {
            Some(record) if record.is_of(spec) => return Ok(self.records.sync_snapshots()?),
            Some(_) => {
                return Err(
                    conflict(format!("the appliance has a snapshot {} of other volumes", spec.id)).into()
                );
            }
            None => {}
        }
        let Prepared { files, taken_at_ms } = self.take_prepared(handle)?;
        let mut record = SnapshotRecord {
            id: spec.id.clone(),
            taken_at_ms,
            sizes: BTreeMap::new(),
            data_bytes: BTreeMap::new(),
        };
        for (volume, copy) in &files {
            let found = copy.file.metadata()?;
            let size = ByteSize::try_from(found.len())
                .map_err(|error| conflict(format!("the size of {volume} {error}")))?;
            record.sizes.insert(volume.clone(), size);
            record.data_bytes.insert(volume.clone(), found.blocks() * BLOCK_BYTES);
        }
        if !record.is_of(spec) {
            return Err(BackendError::Rejected {
                message: "the prepared copy is of other volumes".to_owned(),
            });
        }
        let space = self.known(space)?;
        if record.total_data_bytes() > space.free_bytes() {
            return Err(BackendError::full("the copy does not fit into the pool"));
        }
        self.records.store_snapshot(&record, &files)?;
        space.promise(record.total_data_bytes());
        Ok(())
    }

    pub(super) fn remove_snapshot(&self, spec: &SnapshotSpec) -> io::Result<()> {
        if self.records.snapshot(&spec.id)?.is_some_and(|record| !record.is_of(spec)) {
            return Ok(());
        }
        self.records.remove_snapshot(&spec.id)
    }

    /// One snapshot, or all.
    pub fn snapshots(&self, only: Option<&SnapshotId>) -> Result<Vec<StoredSnapshot>, BackendError> {
        let _lock = self.records.lock_for_reading()?;
        let records = only
            .map_or_else(|| self.records.snapshots(), |id| self.records.snapshot(id).map(Vec::from_iter))?;
        let stored = |SnapshotRecord { id, taken_at_ms, sizes, data_bytes }| StoredSnapshot {
            path: snapshot_path(&id),
            id,
            content: SnapshotContent { sizes, taken_at_ms },
            data_bytes,
        };
        Ok(records.into_iter().map(stored).collect())
    }
}

/// The ledger would retry other errors for ever, and the source could not be deleted meanwhile. The sidecars retry this one.
fn as_final(error: io::Error) -> BackendError {
    let message = format!("cannot copy: {error}");
    let error = BackendError::from(error);
    if matches!(error, BackendError::Full { .. }) { error } else { BackendError::Rejected { message } }
}
