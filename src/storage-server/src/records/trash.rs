//! The files of the trash. A record is written before its image arrives, and removed after the image has gone.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use types::{AppliancePath, SnapshotId, VolumeId, is_default};

use super::{Origin, RECORD_SUFFIX, Records, random_id, to_json};
use crate::error::Result;
use crate::system::Naming;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TrashRecord {
    pub(crate) volume: VolumeId,
    pub(crate) directory: AppliancePath,
    /// Since 1970.
    pub(crate) deleted_at_ms: u64,
    pub(crate) keep_seconds: u32,
    pub(crate) label: String,
    /// Release 0.4.0 has written none of the remaining fields, and ignores them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) kind: Kind,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) details: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) tenant: String,
    /// When the volume or snapshot was made, since 1970.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) created_at_ms: Option<u64>,
    /// Written before the image is removed. It means nothing while the image exists.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) removal: Option<Removal>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    #[default]
    Volume,
    /// Its image may have further names, so it must never be written.
    Snapshot { id: SnapshotId, taken_at_ms: u64 },
    /// With the entry that the replacement uses up.
    Replaced { source: Option<VolumeId> },
}

/// Of an entry before its time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removal {
    /// Since 1970.
    pub(crate) at_ms: u64,
    pub(crate) reason: String,
    pub(crate) size_bytes: u64,
    pub(crate) data_bytes: u64,
}

impl Records {
    fn trash_directory(&self) -> PathBuf {
        self.state.join("trash")
    }

    pub(crate) fn trash_file(&self, id: &VolumeId) -> PathBuf {
        self.trash_directory().join(format!("{id}.img"))
    }

    /// The copy of a prepared replacement.
    pub(crate) fn replacement_file(&self, id: &VolumeId) -> PathBuf {
        self.trash_directory().join(format!("{id}.new"))
    }

    fn trash_path(&self, id: &VolumeId) -> PathBuf {
        self.trash_directory().join(format!("{id}{RECORD_SUFFIX}"))
    }

    pub(crate) fn new_trash_id() -> Result<VolumeId> {
        trash_id(&random_id())
    }

    /// Each attempt to delete the snapshot gets the same one.
    pub(crate) fn trash_id_of(member: &Origin) -> Result<VolumeId> {
        let digest = Sha256::digest(format!("{} {} {}", member.snapshot, member.volume, member.taken_at_ms));
        let bytes = std::array::from_fn(|position| digest[position]);
        trash_id(&uuid::Builder::from_custom_bytes(bytes).into_uuid().to_string())
    }

    /// Once for each file.
    pub(crate) fn trash_ids(&self) -> Result<Vec<VolumeId>> {
        let id = |name: &String| {
            let (id, ending) = name.rsplit_once('.')?;
            ["img", "json", "new"].contains(&ending).then(|| VolumeId::parse(id).ok())?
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

    pub(crate) fn sync_directory_of(&self, image: &Path) -> Result<()> {
        Ok(self.disk.sync_parent(image)?)
    }

    /// Does not sync: a record without an image does no harm.
    pub(crate) fn remove_trashed(&self, id: &VolumeId) -> Result<()> {
        Ok(self.disk.change(Naming::RemoveTree(&self.trash_path(id)))?)
    }
}

fn trash_id(uuid: &str) -> Result<VolumeId> {
    Ok(VolumeId::parse(&format!("{}{uuid}", VolumeId::PREFIX)).map_err(io::Error::other)?)
}
