//! Expendable snapshots reserve only a share of their data. The [guard](super::guard) gives one up with its read-only restores.
//!
//! The loss is recorded first. A file is only ever unlinked, after its exports were moved to a
//! [failing device](crate::failing_device). So a reader gets the right data or an error, and a copy that has begun is whole. An
//! interrupted attempt is completed by the next one.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use state_machine::SnapshotId;

use super::Pool;
use super::identity::warn_of;
use super::space::size;
use super::turns::Scope;
use crate::error::{PoolError, Result};
use crate::records::{ExportRecord, Origin, SnapshotRecord, VolumeRecord};
use crate::store::Usage;

const PROBE_BYTES: u64 = 1 << 20;

/// How long the server's check warns after a snapshot was given up.
const WARNING_LASTS: Duration = Duration::from_secs(24 * 3_600);

/// An expendable snapshot, with the other members of its group. It may live on only in its restores. The oldest sorts first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Expendable {
    pub(super) taken_at_ms: u64,
    pub(super) snapshot: SnapshotId,
}

impl Expendable {
    pub(super) fn of(origin: &Origin) -> Option<Self> {
        origin
            .is_expendable
            .then(|| Self { taken_at_ms: origin.taken_at_ms, snapshot: origin.snapshot.clone() })
    }
}

impl Pool {
    /// Asks `is_needed` in its turn, for which it may have waited behind a deletion. Returns the figures then, unless it was not.
    pub(super) fn give_up_if(
        &self,
        victim: &Expendable,
        is_needed: impl FnOnce(Usage) -> bool,
    ) -> Result<Option<Usage>> {
        let id = &victim.snapshot;
        let scope = self.scope_with_restores(id).and(Scope::EXPORTS);
        let _turn = self.turn(scope.clone())?;
        let usage = self.usage()?;
        if !is_needed(usage) {
            return Ok(None);
        }
        let _changing = self.changing(scope.keys);
        let is_same = |origin: &Origin| Expendable::of(origin).as_ref() == Some(victim);
        let snapshot = self
            .records
            .snapshot(id)
            .or_else(|error| if error.is_of_process() { Err(error) } else { Ok(None) })?;
        let members = Vec::from_iter(snapshot.iter().flat_map(SnapshotRecord::members).filter(is_same));
        let mut restores = self.restores_of(id)?;
        restores.retain(|restore| {
            restore.origin.as_ref().is_some_and(is_same) && !self.is_restore_given_up(restore)
        });
        if members.is_empty() && restores.is_empty() {
            // It was deleted meanwhile.
            return Ok(Some(usage));
        }
        if !members.is_empty()
            && let Err(error) = self.records.mark_lost(id)
        {
            tracing::warn!(snapshot = %id, %error, "cannot record the loss; the missing file shows it");
        }
        for member in &members {
            self.store.remove(&self.records.snapshot_file(id, &member.volume))?;
        }
        for restore in &restores {
            self.fail_exports(restore)?;
            self.store.remove(&self.file_of(restore))?;
        }
        let left = size(usage.writable_bytes);
        tracing::error!(snapshot = %id, left, "gave up a snapshot, because the pool is nearly full");
        warn_of(self.witness.note_given_up(id));
        Ok(Some(usage))
    }

    /// The turn for a snapshot's end.
    pub(super) fn scope_with_restores(&self, snapshot: &SnapshotId) -> Scope {
        let restores = self.index().restores_of(&snapshot.whole());
        restores.iter().fold(Scope::DATA.with(snapshot), Scope::with)
    }

    /// The records, as they are now, of the volumes that the index has as restores of a snapshot with this ID.
    pub(super) fn restores_of(&self, snapshot: &SnapshotId) -> Result<Vec<VolumeRecord>> {
        let restores = self.index().restores_of(snapshot);
        restores.iter().filter_map(|volume| self.readable_record(volume).transpose()).collect()
    }

    /// Hosts must not find their subsystem missing meanwhile: they would remove the device.
    pub(super) fn fail_exports(&self, restore: &VolumeRecord) -> Result<()> {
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
        self.load_host(&export.host)?;
        let scratch = self.records.scratch_path("scratch");
        self.records
            .with_room(|| self.nvmet.make_failing(&export.nqn, &scratch, restore.size_bytes, &export.host))
    }

    /// Tries it before the first such snapshot of this process: when space runs short, it is too late to find out.
    pub(super) fn check_can_give_up(&self) -> Result<()> {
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

    /// Earlier releases have only removed the file.
    pub(super) fn is_given_up(&self, member: &Origin) -> bool {
        member.is_expendable
            && (self.records.is_marked_lost(&member.snapshot)
                || !self.has_image(&self.records.snapshot_file(&member.snapshot, &member.volume)))
    }

    /// With its snapshot, or by itself.
    pub(super) fn is_restore_given_up(&self, record: &VolumeRecord) -> bool {
        let is_expendable = record.origin.as_ref().is_some_and(|origin| origin.is_expendable);
        (is_expendable && !self.has_image(&self.file_of(record))) || self.is_revoked(record)
    }

    /// In doubt it is there.
    pub(super) fn has_image(&self, path: &Path) -> bool {
        !matches!(self.store.find(path), Ok(None))
    }

    /// What the server's check says for a day after a snapshot was given up.
    pub(crate) fn recent_loss(&self) -> Option<String> {
        let (snapshot, _) = self.witness.last_given_up().filter(|(_, age)| *age < WARNING_LASTS)?;
        Some(format!(
            "in the last day, the pool ran short of space and gave up snapshot {snapshot}, so a backup has probably failed; \
             {}, or back up fewer volumes at once",
            self.config.how_to_enlarge()
        ))
    }
}
