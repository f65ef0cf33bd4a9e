//! Before an image is given up, its exports are moved to a [failing device](crate::system::failing_device).

use std::sync::atomic::Ordering;

use super::Exports;
use crate::error::{PoolError, Result};
use crate::records::{ExportRecord, VolumeRecord};

const PROBE_BYTES: u64 = 1 << 20;

impl Exports {
    /// Hosts must not find their subsystem missing meanwhile: they would remove the device.
    pub(crate) fn fail_all(&self, restore: &VolumeRecord) -> Result<()> {
        let exports = self.records.exports_of(&restore.volume)?;
        self.withdraw_all(&self.unrecorded_of(&restore.volume, &exports)?)?;
        for export in &exports {
            // Also if it is not offered: an attempt may have ended halfway.
            if self.nvmet.has_port() {
                let replace =
                    || self.prepare_failing(export, restore).and_then(|()| self.nvmet.offer(&export.nqn));
                self.nvmet.with_port_blocked_briefly(replace)??;
            } else {
                self.nvmet.withdraw(&export.nqn)?;
            }
        }
        Ok(())
    }

    pub(super) fn prepare_failing(&self, export: &ExportRecord, restore: &VolumeRecord) -> Result<()> {
        self.hosts.load(&export.host)?;
        let scratch = self.records.scratch_path("scratch");
        self.records
            .with_room(|| self.nvmet.make_failing(&export.nqn, &scratch, restore.size_bytes, &export.host))
    }

    /// Tries it before the first expendable snapshot of this process: when space runs short, it is too late to find out.
    pub(crate) fn check_can_give_up(&self) -> Result<()> {
        if !self.can_give_up.load(Ordering::Relaxed) {
            self.nvmet.failing_device(&self.records.scratch_path("trial"), PROBE_BYTES).map_err(|error| {
                PoolError::Failed(format!(
                    "reservedPercent needs losetup and the kernel module loop on the server: {error}"
                ))
            })?;
            self.can_give_up.store(true, Ordering::Relaxed);
        }
        Ok(())
    }
}
