//! Whether a volume may get other data, and the copy for that. The [trash](crate::pool::trash) swaps the images.

use std::slice;
use std::sync::Arc;

use appliance::{BackendError, DiskSpec, ImageSource, Replacement};
use types::VolumeId;

use super::{Copies, CopyError, MAX_STALL, PreparedCopy};
use crate::error::{PoolError, Result};
use crate::pool::Shared;
use crate::pool::census::{Census, Cost, Reading};
use crate::pool::exports::Exports;
use crate::pool::images::{Images, lacks_record};
use crate::pool::index::Index;
use crate::pool::space::Space;
use crate::pool::trash::{Progress, Trash};
use crate::pool::usage::size;
use crate::records::VolumeRecord;
use crate::store::{Store, Stored};

const OUTCOME: &str = "the present data cannot be kept, and nothing was changed";

#[derive(Debug)]
pub(in crate::pool) struct Replacements {
    store: Arc<dyn Store>,
    images: Images,
    index: Arc<Index>,
    census: Arc<Census>,
    trash: Arc<Trash>,
    space: Arc<Space>,
    exports: Arc<Exports>,
    copies: Arc<Copies>,
}

impl Replacements {
    pub(crate) fn new(
        shared: &Shared,
        trash: Arc<Trash>,
        exports: Arc<Exports>,
        copies: Arc<Copies>,
    ) -> Self {
        let Shared { store, images, .. } = shared.clone();
        let (index, census, space) = (copies.index.clone(), copies.census.clone(), copies.space.clone());
        Self { store, images, index, census, trash, space, exports, copies }
    }

    /// Fails as the preparation of all of these would.
    pub(crate) fn foresee(&self, asked: &[(DiskSpec, ImageSource)]) -> Result<(), BackendError> {
        self.index.update()?;
        let mut volumes = Vec::new();
        let mut paths = Vec::new();
        for (spec, source) in asked {
            let (record, image) = self.find(spec)?;
            let path = self
                .images
                .path_of_source(source)
                .map_err(|error| BackendError::rejected(error.to_string()))?;
            check_size(&record, self.store.follow(&path).map_or(0, |found| found.size_bytes), image)?;
            paths.extend([self.images.file_of(&record), path]);
            volumes.push(record);
        }
        // Only a pool with little room has to read the extents.
        let most_bytes: u64 =
            paths.iter().filter_map(|path| self.store.follow(path)).map(|it| it.allocated_bytes).sum();
        if self.space.check_beside_trash(|| Cost::of(most_bytes), OUTCOME).is_err() {
            let readings = paths.iter().map(|path| self.census.read(path)).collect::<Result<Vec<_>>>()?;
            self.space.check_beside_trash(|| self.census.cost(&readings), OUTCOME)?;
        }
        Ok(volumes.iter().try_for_each(|record| self.check_unused(record))?)
    }

    /// Without a turn.
    pub(crate) fn copy(&self, spec: &DiskSpec, source: &ImageSource) -> Result<PreparedCopy, BackendError> {
        let (record, image) = self.find(spec)?;
        self.check_unused(&record)?;
        let mut prepared = self.copies.copy(slice::from_ref(source), |_| Ok(()), MAX_STALL)?;
        for copy in prepared.files.values() {
            check_size(&record, copy.stored()?.size_bytes, image)?;
            copy.grow(image.size_bytes)?;
            prepared.readings.push(copy.placed()?.into());
        }
        prepared.readings.push(self.census.read(&self.images.file_of(&record))?);
        Ok(self.copies.keep(prepared))
    }

    pub(crate) fn prepare(
        &self,
        spec: &DiskSpec,
        replacement: &Replacement,
        handle: Option<u64>,
    ) -> Result<(), BackendError> {
        if self.trash.progress_of(&spec.volume, &replacement.id)? != Progress::Unknown {
            return Ok(());
        }
        let (record, image) = self.find(spec)?;
        self.check_unused(&record)?;
        let prepared = self.copies.take(handle).map_err(CopyError::Other)?;
        let is_current = |reading: &Reading| {
            (reading.stored.id, reading.stored.size_bytes, reading.stored.modified_at)
                == (image.id, image.size_bytes, image.modified_at)
        };
        let copy = prepared.files.values().next();
        let (Some(copy), true) = (copy, prepared.images == [replacement.source.clone()]) else {
            return Err(BackendError::rejected("the prepared copy is of another source"));
        };
        if !prepared.readings.iter().any(is_current) {
            return Err(BackendError::unavailable(format!("{} has changed during the copy", spec.volume)));
        }
        self.space.check_beside_trash(|| self.census.cost(&prepared.readings), OUTCOME)?;
        self.trash.prepare_replacement(record, replacement, &**copy)?;
        prepared.readings.into_iter().for_each(|reading| self.census.record(reading));
        Ok(())
    }

    pub(crate) fn finish(&self, spec: &DiskSpec, id: &VolumeId) -> Result<(), BackendError> {
        let (record, _) = self.find(spec)?;
        if self.trash.progress_of(&spec.volume, id)? == Progress::Prepared {
            self.check_unused(&record)?;
        }
        self.trash.finish_replacement(&record, id)?;
        Ok(self.store.limit_space(&self.images.file_of(&record))?)
    }

    fn find(&self, spec: &DiskSpec) -> Result<(VolumeRecord, Stored), BackendError> {
        let volume = &spec.volume;
        let record = self.images.readable_record(volume)?.ok_or_else(|| lacks_record(volume))?;
        if record.directory != spec.directory {
            return Err(BackendError::conflict(format!(
                "{volume} is in {}, not in {}",
                record.directory, spec.directory
            )));
        }
        if record.origin.is_some() {
            return Err(BackendError::rejected(format!(
                "{volume} is a read-only restore, whose data cannot be replaced"
            )));
        }
        if record.unfinished.is_some() {
            return Err(BackendError::rejected(format!(
                "{volume} is being preallocated; retry when that has ended"
            )));
        }
        let image = self.images.intact_file(&record)?;
        Ok((record, image))
    }

    /// The second key: the ledger may be older than the pool.
    fn check_unused(&self, record: &VolumeRecord) -> Result<()> {
        let is_unused = self.exports.is_unused(&record.volume, &self.images.file_of(record))?;
        if is_unused || planted::is(planted::Bug::RollbackIgnoresAttachment) {
            return Ok(());
        }
        Err(PoolError::Conflict(format!(
            "{} has an export, so a node may write to it; stop its pod or VM",
            record.volume
        )))
    }
}

fn check_size(volume: &VolumeRecord, source_bytes: u64, image: Stored) -> Result<(), BackendError> {
    if source_bytes <= image.size_bytes {
        return Ok(());
    }
    Err(BackendError::rejected(format!(
        "the data has {}, and {} only {}; expand the claim first",
        size(source_bytes),
        volume.volume,
        size(image.size_bytes)
    )))
}
