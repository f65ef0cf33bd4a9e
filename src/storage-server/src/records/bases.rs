//! The *base* of a read-only restore is the data with which it began: its snapshot's image. It gets a name of its own when the
//! snapshot's name is about to go.

use std::path::PathBuf;

use types::VolumeId;

use super::Records;
use crate::error::Result;
use crate::store::volume_of_file;

const DIRECTORY: &str = "bases";

impl Records {
    pub(crate) fn base_file(&self, restore: &VolumeId) -> PathBuf {
        self.state.join(DIRECTORY).join(format!("{restore}.img"))
    }

    /// The same, for a file that is to be made.
    pub(crate) fn new_base_file(&self, restore: &VolumeId) -> Result<PathBuf> {
        self.disk.create_directory(&self.state, &self.state.join(DIRECTORY))?;
        Ok(self.base_file(restore))
    }

    pub(crate) fn volumes_with_base_file(&self) -> Result<Vec<VolumeId>> {
        Ok(self
            .disk
            .names(&self.state.join(DIRECTORY))?
            .iter()
            .filter_map(|name| volume_of_file(name.as_ref()))
            .collect())
    }
}
