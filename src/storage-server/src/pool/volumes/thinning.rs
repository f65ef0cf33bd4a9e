//! Gives back the space of ranges that a node has zeroed, as an import does with most of a disk.
//!
//! No system call frees a range only if it is still zeros. So this runs only while the volume has no export.

use std::path::Path;

use state_machine::VolumeId;

use super::Pool;
use super::turns::Scope;
use crate::error::Result;

impl Pool {
    /// Frees the first zeroed range from `start` on. Returns where to go on; `None` if nothing is left, or the volume is in use.
    pub fn thin_piece(&self, volume: &VolumeId, start: u64) -> Result<Option<u64>> {
        let Some(record) = self.readable_record(volume)?.filter(|record| !record.is_preallocated) else {
            return Ok(None);
        };
        let path = self.file_of(&record);
        // The search in a fragmented file takes long, so it runs without a turn, and its result is checked below.
        let Some(zeroed) = self.store.next_zeroed(&path, start)? else { return Ok(None) };
        let Some(_no_copy_meanwhile) = self.store.unless_copied(&path) else { return Ok(Some(start)) };
        let _no_export_meanwhile = self.turn(Scope::of(volume))?;
        if !self.is_unused(volume, &path)? {
            return Ok(None);
        }
        Ok(self.store.free_zeroed(&path, zeroed.start)?)
    }

    /// Whether the records, the kernel's target and the loop devices all show that nothing can write to the volume.
    pub(super) fn is_unused(&self, volume: &VolumeId, path: &Path) -> Result<bool> {
        let (exports, damaged) = self.records.read_exports(volume)?;
        Ok(exports.is_empty()
            && damaged.is_empty()
            && self.unrecorded_of(volume, &[])?.is_empty()
            && self.nvmet.check_no_loop_device(path).is_ok())
    }
}
