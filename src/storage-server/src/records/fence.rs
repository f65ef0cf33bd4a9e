//! The file with the fence number. It is overwritten in place, which also works on a full file system.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

use appliance::FenceNumber;

use super::Records;
use crate::durable::{self, at};
use crate::error::{PoolError, Result};
use crate::file_system::is_written_in_place;

/// btrfs keeps a smaller file in its tree, and cannot overwrite it there without free space.
const PADDED_BYTES: usize = 4096;

/// Always of the same length.
fn text_of(number: FenceNumber) -> String {
    format!("{:020}\n", number.raw())
}

impl Records {
    pub(super) fn fence_path(&self) -> PathBuf {
        self.state.join("fence")
    }

    pub(super) fn create_fence(&self) -> io::Result<()> {
        if self.fence_path().try_exists()? {
            return Ok(());
        }
        let zero = text_of(FenceNumber::from_raw(0));
        durable::create_sparse(&self.fence_path(), zero.len() as u64)?;
        durable::overwrite(&self.fence_path(), zero.as_bytes())
    }

    pub(crate) fn fence(&self) -> Result<FenceNumber> {
        let _not_half_written = self.last_fence.lock();
        self.read_fence()
    }

    fn read_fence(&self) -> Result<FenceNumber> {
        let path = self.fence_path();
        let number = fs::read_to_string(&path).and_then(|text| text.trim().parse().map_err(io::Error::other));
        number.map(FenceNumber::from_raw).map_err(|error| {
            PoolError::Failed(format!("cannot read the fence number in {}: {error}", path.display()))
        })
    }

    /// Whether the number differs from the one that this process has last written or asked about. Each change raises it.
    pub(crate) fn has_foreign_change(&self) -> bool {
        let found = self.fence().ok();
        std::mem::replace(&mut *self.last_fence.lock(), found) != found
    }

    /// All processes see the number from now on. A power cut may lose it until [`Records::sync_fence`].
    pub(crate) fn write_fence(&self, number: FenceNumber) -> Result<()> {
        let mut last = self.last_fence.lock();
        self.with_room(|| self.overwrite_fence(number))?;
        *last = Some(number);
        Ok(())
    }

    fn overwrite_fence(&self, number: FenceNumber) -> io::Result<File> {
        let path = self.fence_path();
        let mut file = File::options().write(true).open(&path).map_err(at(&path))?;
        // Readers of all releases ignore the spaces.
        let width = if is_written_in_place(&file) { PADDED_BYTES } else { 0 };
        file.write_all(format!("{:width$}", text_of(number)).as_bytes()).map_err(at(&path))?;
        Ok(file)
    }

    /// Writes the number again: after a failed sync, also that of another turn, the kernel takes the page for clean.
    pub(crate) fn sync_fence(&self) -> Result<()> {
        self.with_room(|| {
            let no_other_write = self.last_fence.lock();
            let file = self.overwrite_fence(self.read_fence()?)?;
            drop(no_other_write);
            Result::<()>::Ok(file.sync_data().map_err(at(&self.fence_path()))?)
        })
    }
}
