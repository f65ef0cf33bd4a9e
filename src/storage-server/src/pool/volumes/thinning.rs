//! Gives back the space of ranges that a node has zeroed, as an import does with most of a disk.
//!
//! No system call frees a range only if it is still zeros. So this runs only while the volume has no export.

use types::VolumeId;

use super::Volumes;
use crate::error::Result;
use crate::pool::turns::Scope;

impl Volumes {
    /// Frees the first zeroed range from `start` on. Returns where to go on; `None` if nothing is left, or the volume is in use.
    pub(crate) fn thin_piece(&self, volume: &VolumeId, start: u64) -> Result<Option<u64>> {
        let Some(record) = self.images.readable_record(volume)?.filter(|record| !record.is_preallocated)
        else {
            return Ok(None);
        };
        let path = self.images.file_of(&record);
        // The search in a fragmented file takes long, so it runs without a turn, and its result is checked below.
        let Some(zeroed) = self.store.next_zeroed(&path, start)? else { return Ok(None) };
        let Some(_no_copy_meanwhile) = self.store.unless_copied(&path) else { return Ok(Some(start)) };
        let _no_export_meanwhile = self.turns.take(Scope::of(volume))?;
        if !self.exports.is_unused(volume, &path)? {
            return Ok(None);
        }
        Ok(self.store.free_zeroed(&path, zeroed.start)?)
    }
}
