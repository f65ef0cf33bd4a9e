//! What a pool keeps for the day on which it has outlived its cluster, or its server's system. Nothing else reads these files.

use std::collections::BTreeMap;
use std::path::PathBuf;

use types::VolumeId;

use super::{MAX_RECORD_BYTES, Records};
use crate::config::ServerConfig;
use crate::durable::if_there;
use crate::error::{PoolError, Result};
use crate::system::Naming;

impl Records {
    fn descriptions_path(&self) -> PathBuf {
        self.state.join("descriptions")
    }

    fn description_path(&self, volume: &VolumeId) -> PathBuf {
        self.descriptions_path().join(volume.as_str())
    }

    /// Leaves out the volumes that the pool does not have.
    pub(crate) fn store_descriptions(&self, descriptions: &BTreeMap<VolumeId, String>) -> Result<()> {
        let directory = self.descriptions_path();
        self.disk.create_directory(&self.state, &directory)?;
        for (volume, text) in descriptions {
            self.disk.change(Naming::Replace(&self.description_path(volume), text.as_bytes()))?;
            // Afterwards, as the volume may be deleted at any moment.
            if !self.disk.try_exists(&self.volume_path(volume))? {
                self.remove_description(volume)?;
            }
        }
        Ok(self.disk.sync_directory(&directory)?)
    }

    pub(super) fn remove_description(&self, volume: &VolumeId) -> Result<()> {
        Ok(self.disk.change(Naming::RemoveTree(&self.description_path(volume)))?)
    }

    /// Sorted.
    pub(crate) fn described_volumes(&self) -> Result<Vec<VolumeId>> {
        let names = self.disk.names(&self.descriptions_path())?;
        let mut volumes = Vec::from_iter(names.iter().filter_map(|name| VolumeId::parse(name).ok()));
        volumes.sort();
        Ok(volumes)
    }

    /// `None` also for a damaged one, which the leader then writes again.
    pub(crate) fn description(&self, volume: &VolumeId) -> Result<Option<String>> {
        match if_there(self.disk.read(&self.description_path(volume), MAX_RECORD_BYTES))
            .map_err(PoolError::from)
        {
            Ok(found) => Ok(found.and_then(|bytes| String::from_utf8(bytes).ok())),
            Err(error) if error.is_of_process() => Err(error),
            Err(_) => Ok(None),
        }
    }

    fn settings_path(&self) -> PathBuf {
        self.state.join("settings.json")
    }

    pub(crate) fn settings(&self) -> Result<Option<ServerConfig>> {
        self.read(&self.settings_path())
    }

    pub(crate) fn store_settings(&self, settings: &ServerConfig) -> Result<()> {
        self.write(&self.settings_path(), settings)
    }
}
