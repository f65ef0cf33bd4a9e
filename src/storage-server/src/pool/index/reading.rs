//! Reads an entry of the index from the files of its object.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use appliance::snapshot_of_entry;
use types::{SnapshotId, VolumeId};

use super::entries::{Entries, Member};
use super::{Index, Place, Recorded, Sighting, SnapshotEntry, Trashed, VolumeEntry};
use crate::error::{PoolError, Result};
use crate::pool::turns::Key;
use crate::records::{Kind, SnapshotRecord, TrashRecord, VolumeRecord};
use crate::store::Stored;

pub(super) enum Read {
    Volume(VolumeId, Box<VolumeEntry>),
    Snapshot(SnapshotId, Option<SnapshotEntry>),
    Trash(VolumeId, Option<Box<Trashed>>),
}

impl Read {
    pub(super) fn store(self, entries: &mut Entries) {
        match self {
            Self::Volume(volume, entry) => entries.set_volume(&volume, *entry),
            Self::Snapshot(id, entry) => entries.set_snapshot(&id, entry),
            Self::Trash(id, entry) => entries.set_trashed(&id, entry.map(|entry| *entry)),
        }
    }
}

impl Index {
    /// Fails only if the process is the cause: one damaged object must not stop the pool.
    pub(super) fn read(&self, key: &Key, image: Option<PathBuf>) -> Result<Read> {
        Ok(match key {
            Key::Volume(volume) => Read::Volume(volume.clone(), Box::new(self.read_volume(volume, image)?)),
            Key::Snapshot(id) => Read::Snapshot(id.clone(), self.read_snapshot(id)?),
            Key::Trash(id) => Read::Trash(id.clone(), self.read_trashed(id)?.map(Box::new)),
        })
    }

    fn read_volume(&self, volume: &VolumeId, image: Option<PathBuf>) -> Result<VolumeEntry> {
        let mut entry = VolumeEntry::default();
        match self.records.volume(volume) {
            Ok(record) => entry.recorded = record.map(|record| self.read_image(record)),
            Err(damage @ PoolError::Damaged { .. }) => entry.damage = Some(damage.to_string()),
            Err(error) => return Err(error),
        }
        entry.loose = self.loose_images(volume, entry.recorded.as_ref(), image);
        match self.records.read_exports(volume) {
            Ok((exports, damaged)) => {
                let offered = exports.into_iter().map(|export| (self.nvmet.is_offered(&export.nqn), export));
                entry.exports = offered.map(|(is_offered, export)| (export, is_offered)).collect();
                entry.damaged_exports =
                    damaged.into_iter().map(|(generation, why)| (generation, why.to_string())).collect();
            }
            Err(error) if error.is_of_process() => return Err(error),
            Err(error) => entry.damage = entry.damage.or(Some(error.to_string())),
        }
        if entry.recorded.is_none() || entry.origin().is_some() {
            entry.base = self.store.find(&self.records.base_file(volume)).ok().flatten();
        }
        Ok(entry)
    }

    fn read_image(&self, record: VolumeRecord) -> Recorded {
        match self.images.intact_file(&record) {
            Ok(image) => {
                Recorded { image: Some(image), is_inside: self.store.is_inside(image), problem: None, record }
            }
            Err(problem) => {
                let image = self.store.follow(&self.images.file_of(&record));
                let is_inside = image.is_some_and(|image| self.store.is_inside(image));
                Recorded { image, is_inside, problem: Some(problem.to_string()), record }
            }
        }
    }

    /// Looks where the index has seen an image of this volume, so that one whose record is lost keeps its space.
    fn loose_images(
        &self,
        volume: &VolumeId,
        own: Option<&Recorded>,
        new: Option<PathBuf>,
    ) -> Vec<(PathBuf, Stored)> {
        let known = self.entries().volume(volume).unwrap_or_default();
        let former = if own.is_none() { known.recorded.as_ref() } else { None };
        let former = former.map(|former| self.images.file_of(&former.record));
        let paths =
            BTreeSet::from_iter(known.loose.iter().map(|(path, _)| path.clone()).chain(former).chain(new));
        let own = own.and_then(|own| own.image).map(|image| image.id);
        let found = paths.into_iter().filter_map(|path| Some((self.store.find(&path).ok()??, path)));
        found
            .filter(|(image, _)| image.is_image && Some(image.id) != own)
            .map(|(image, path)| (path, image))
            .collect()
    }

    pub(crate) fn read_snapshot(&self, id: &SnapshotId) -> Result<Option<SnapshotEntry>> {
        Ok(match self.records.snapshot(id) {
            Ok(record) => record.map(|record| self.read_members(&record)),
            Err(error) if error.is_of_process() => return Err(error),
            Err(damage) => Some(SnapshotEntry {
                damage: Some(damage.to_string()),
                unlisted_bytes: self.records.bytes_of_snapshot(id),
                ..SnapshotEntry::default()
            }),
        })
    }

    fn read_members(&self, record: &SnapshotRecord) -> SnapshotEntry {
        let member = |(volume, size): (&VolumeId, _)| {
            let origin = record.member(volume);
            let checked = origin.as_ref().map(|origin| self.images.check_member(record, origin)).transpose();
            let image = checked.as_ref().ok().copied().flatten();
            let problem = checked.err();
            Member {
                volume: volume.clone(),
                size,
                data_bytes: record.data_bytes.get(volume).copied(),
                is_given_up: matches!(problem, Some(PoolError::GivenUp(_))),
                image: image
                    .or_else(|| self.store.find(&self.records.snapshot_file(&record.id, volume)).ok()?),
                problem: problem.map(|problem| problem.to_string()),
            }
        };
        SnapshotEntry {
            taken_at_ms: record.taken_at_ms,
            reserved_percent: record.reserved_percent,
            members: record.sizes.iter().map(|(volume, size)| member((volume, *size))).collect(),
            ..SnapshotEntry::default()
        }
    }

    /// Fails only if the process is the cause.
    pub(crate) fn read_trashed(&self, id: &VolumeId) -> Result<Option<Trashed>> {
        // The details may be large, and only a request about one entry needs them.
        let record = self.records.trashed(id)?.map(|record| TrashRecord { details: String::new(), ..record });
        let place = match self.find_place(id, record.as_ref()) {
            Ok(Place::Nowhere) if record.is_none() => return Ok(None),
            Ok(place) => place,
            Err(error) if error.is_of_process() => return Err(error),
            // One damaged file must not keep the rest of the pool from being read.
            Err(error) => {
                Place::Unknown(format!("cannot read {id} in the trash: {error}; see the kernel's log"))
            }
        };
        // The time of replaced data begins when the replacement is finished.
        let known =
            self.entries().trashed(id).filter(|known| !known.is_prepared()).map(|known| known.first_seen);
        Ok(Some(Trashed { record, place, first_seen: known.unwrap_or_else(Sighting::now) }))
    }

    fn find_place(&self, id: &VolumeId, record: Option<&TrashRecord>) -> Result<Place> {
        let image = |path: &Path| self.store.find(path).map(|found| found.filter(|found| found.is_image));
        if let Some(copy) = image(&self.records.replacement_file(id))? {
            let volume =
                record.map(|record| image(&self.store.device_path(&record.directory, &record.volume)));
            return Ok(Place::Prepared { copy, present: volume.transpose()?.flatten() });
        }
        if let Some(image) = image(&self.records.trash_file(id))? {
            return Ok(Place::Trash(image));
        }
        let Some(record) = record else { return Ok(Place::Nowhere) };
        let back = match record.kind {
            Kind::Snapshot { .. } => self.records.snapshot_file(&snapshot_of_entry(id), &record.volume),
            Kind::Volume | Kind::Replaced { .. } => self.store.device_path(&record.directory, id),
        };
        Ok(image(&back)?.map_or(Place::Nowhere, Place::Back))
    }
}
