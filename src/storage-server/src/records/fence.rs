//! The file with the fence number. It is overwritten in place, which also works on a full file system.

use std::io;
use std::path::PathBuf;

use appliance::FenceNumber;

use super::Records;
use crate::error::{PoolError, Result};
use crate::system::Unsynced;

/// Always of the same length.
fn text_of(number: FenceNumber) -> String {
    format!("{:020}\n", number.raw())
}

impl Records {
    pub(super) fn fence_path(&self) -> PathBuf {
        self.state.join("fence")
    }

    pub(super) fn create_fence(&self) -> io::Result<()> {
        if self.disk.try_exists(&self.fence_path())? {
            return Ok(());
        }
        let zero = text_of(FenceNumber::from_raw(0));
        self.disk.create(&self.fence_path(), zero.len() as u64)?;
        self.disk.overwrite(&self.fence_path(), zero.as_bytes(), false)?.sync()
    }

    pub(crate) fn fence(&self) -> Result<FenceNumber> {
        let _not_half_written = self.last_fence.lock();
        self.read_fence()
    }

    fn read_fence(&self) -> Result<FenceNumber> {
        let path = self.fence_path();
        let number =
            self.disk.read_text(&path).and_then(|text| text.trim().parse().map_err(io::Error::other));
        number.map(FenceNumber::from_raw).map_err(|error| {
            PoolError::Failed(format!("cannot read the fence number in {}: {error}", path.display()))
        })
    }

    /// Whether the number differs from the one that this process has last written or asked about. Each change raises it.
    pub(crate) fn has_foreign_change(&self) -> bool {
        let found = self.fence().ok();
        std::mem::replace(&mut *self.last_fence.lock(), found) != found
    }

    /// The opposite, without noting the number.
    pub(crate) fn has_own_fence(&self) -> bool {
        let last = self.last_fence.lock();
        self.read_fence().is_ok_and(|found| Some(found) == *last)
    }

    /// All processes see the number from now on. A power cut may lose it until [`Records::sync_fence`].
    pub(crate) fn write_fence(&self, number: FenceNumber) -> Result<()> {
        let mut last = self.last_fence.lock();
        self.with_room(|| self.overwrite_fence(number))?;
        *last = Some(number);
        Ok(())
    }

    fn overwrite_fence(&self, number: FenceNumber) -> io::Result<Box<dyn Unsynced>> {
        // Readers of all releases ignore spaces.
        self.disk.overwrite(&self.fence_path(), text_of(number).as_bytes(), true)
    }

    /// Writes the number again: after a failed sync, also that of another turn, the kernel takes the page for clean.
    pub(crate) fn sync_fence(&self) -> Result<()> {
        self.with_room(|| {
            let no_other_write = self.last_fence.lock();
            let file = self.overwrite_fence(self.read_fence()?)?;
            drop(no_other_write);
            Result::<()>::Ok(file.sync()?)
        })
    }
}
