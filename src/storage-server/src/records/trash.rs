//! The files of the trash. A record is written before its image arrives, and removed after the image has gone.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use types::{AppliancePath, VolumeId};

use super::{RECORD_SUFFIX, Records, random_id, to_json};
use crate::error::Result;
use crate::store::volume_of_file;
use crate::system::Naming;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TrashRecord {
    pub(crate) volume: VolumeId,
    pub(crate) directory: AppliancePath,
    /// Since 1970.
    pub(crate) deleted_at_ms: u64,
    pub(crate) keep_seconds: u32,
    pub(crate) label: String,
}

impl Records {
    fn trash_directory(&self) -> PathBuf {
        self.state.join("trash")
    }

    pub(crate) fn trash_file(&self, id: &VolumeId) -> PathBuf {
        self.trash_directory().join(format!("{id}.img"))
    }

    fn trash_path(&self, id: &VolumeId) -> PathBuf {
        self.trash_directory().join(format!("{id}{RECORD_SUFFIX}"))
    }

    pub(crate) fn new_trash_id() -> Result<VolumeId> {
        Ok(VolumeId::parse(&format!("{}{}", VolumeId::PREFIX, random_id())).map_err(io::Error::other)?)
    }

    /// Once for each record, and once for each image.
    pub(crate) fn trash_ids(&self) -> Result<Vec<VolumeId>> {
        let id = |name: &String| {
            volume_of_file(name.as_ref()).or_else(|| VolumeId::parse(name.strip_suffix(RECORD_SUFFIX)?).ok())
        };
        Ok(self.disk.names(&self.trash_directory())?.iter().filter_map(id).collect())
    }

    /// `None` also if it is damaged: the image can come back without it.
    pub(crate) fn trashed(&self, id: &VolumeId) -> Result<Option<TrashRecord>> {
        self.read(&self.trash_path(id)).or_else(|error| if error.is_damage() { Ok(None) } else { Err(error) })
    }

    /// The move of the image, which follows, makes the record's name durable.
    pub(crate) fn store_trashed(&self, id: &VolumeId, record: &TrashRecord) -> Result<()> {
        self.disk.create_directory(&self.state, &self.trash_directory())?;
        Ok(self.disk.change(Naming::Replace(&self.trash_path(id), &to_json(record)?))?)
    }

    /// Does not sync: a record without an image does no harm.
    pub(crate) fn remove_trashed(&self, id: &VolumeId) -> Result<()> {
        Ok(self.disk.change(Naming::RemoveTree(&self.trash_path(id)))?)
    }
}
