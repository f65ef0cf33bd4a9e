//! Expendable snapshots reserve only a share of their data. When the file system runs short they are given up, oldest first, with
//! their read-only restores: a backup has to fail before a guest's write does.
//!
//! A file is only ever unlinked, after its exports were moved to a [failing device](crate::failing_device). So a reader gets the
//! right data or an error, and a copy that has begun is whole. An interrupted attempt is completed by the next one.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::thread;
use std::time::Duration;

use appliance::FenceNumber;
use state_machine::SnapshotId;

use super::Pool;
use super::identity::warn_of;
use super::space::{RESERVE_PERCENT, size};
use crate::nvmet::conflict;
use crate::records::{ExportRecord, Origin, SnapshotRecord, VolumeRecord};
use crate::store::Usage;

/// Guests go on writing while a snapshot is given up, so the margin of a small pool is this, up to [`MAX_MARGIN_PERCENT`].
const MIN_MARGIN_BYTES: u64 = 1 << 30;
const MAX_MARGIN_PERCENT: u64 = 10;

/// The next look at the file system comes before guests that write this fast can have reached the margin.
const FASTEST_BYTES_PER_MS: u64 = 10 << 20;
const MIN_PAUSE: Duration = Duration::from_millis(20);
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(1);

const PROBE_BYTES: u64 = 1 << 20;

/// How long the server's check warns after a snapshot was given up.
const WARNING_LASTS: Duration = Duration::from_secs(24 * 3_600);

impl Usage {
    /// Below this much unwritten space, snapshots are given up.
    pub(super) fn margin_bytes(self) -> u64 {
        let percent = self.size_bytes / 100;
        MIN_MARGIN_BYTES.clamp(percent * 2 * RESERVE_PERCENT, percent * MAX_MARGIN_PERCENT)
    }

    /// What can be written before the margin is reached; `None` if it is.
    pub(super) fn spare_bytes(self) -> Option<u64> {
        self.writable_bytes.checked_sub(self.margin_bytes())
    }

    /// Until the next look at the file system.
    pub(super) fn pause(self) -> Duration {
        Duration::from_millis(self.spare_bytes().unwrap_or(0) / FASTEST_BYTES_PER_MS)
            .clamp(MIN_PAUSE, MAX_PAUSE)
    }
}

pub(super) fn given_up(snapshot: &SnapshotId) -> io::Error {
    conflict(format!(
        "snapshot {snapshot} was given up, because the pool ran short of space; delete it and its read-only restores, and \
         repeat the backup when the pool has more room or is written less"
    ))
}

impl Pool {
    /// What a server does on its own, for as long as the process runs. Several processes may do this at once.
    ///
    /// Each task has a thread, as the others can take seconds.
    pub fn guard_space(&self) -> ! {
        thread::scope(|scope| {
            scope.spawn(|| self.guard_restores());
            scope.spawn(|| self.nvmet.keep_barrier_rule());
            self.guard_expendables()
        })
    }

    /// Gives up snapshots whenever space runs short.
    fn guard_expendables(&self) -> ! {
        let (mut nothing_after, mut last_failure) = (None, String::new());
        loop {
            let pause = self.guard_once(&mut nothing_after).unwrap_or_else(|error| {
                if error.to_string() != last_failure {
                    tracing::error!(%error, "cannot give up snapshots");
                    last_failure = error.to_string();
                }
                MAX_PAUSE
            });
            thread::sleep(pause);
        }
    }

    /// Returns the pause. `nothing_after` is a change after which nothing was expendable: a full pool is not read again and again.
    fn guard_once(&self, nothing_after: &mut Option<FenceNumber>) -> io::Result<Duration> {
        // The operator may have unmounted the pool.
        if self.witness.is_stopped() {
            return Ok(MAX_PAUSE);
        }
        let usage = self.store.usage()?;
        if usage.spare_bytes().is_some() {
            return Ok(usage.pause());
        }
        let last_change = self.records.lock_for_reading().and_then(|_lock| self.records.fence())?;
        if *nothing_after == Some(last_change) || self.expendables()?.is_empty() {
            *nothing_after = Some(last_change);
            return Ok(MAX_PAUSE);
        }
        self.give_up_if_short().map(|_| MIN_PAUSE)
    }

    /// Gives up the oldest expendable snapshot if the file system has less than its margin, and returns its ID.
    pub fn give_up_if_short(&self) -> io::Result<Option<SnapshotId>> {
        let _lock = self.records.lock()?;
        let usage = self.store.usage()?;
        if usage.spare_bytes().is_some() {
            return Ok(None);
        }
        // One that cannot be removed must not protect the others.
        let mut result = Ok(None);
        for oldest in self.expendables()? {
            result = self.give_up(&oldest, usage).map(|()| Some(oldest.snapshot));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// With the other members of its group.
    fn give_up(&self, oldest: &Origin, usage: Usage) -> io::Result<()> {
        let is_same = |other: &Origin| {
            other.is_expendable
                && (&other.snapshot, other.taken_at_ms) == (&oldest.snapshot, oldest.taken_at_ms)
        };
        let snapshot = self.records.snapshot(&oldest.snapshot).ok().flatten();
        for member in snapshot.iter().flat_map(SnapshotRecord::members).filter(is_same) {
            self.store.remove(&self.records.snapshot_file(&member.snapshot, &member.volume))?;
        }
        for restore in self.records.volumes()?.iter().filter(|one| one.origin.as_ref().is_some_and(is_same)) {
            if !self.is_restore_given_up(restore) {
                self.fail_exports(restore)?;
                self.store.remove(&self.file_of(restore))?;
            }
        }
        let left = size(usage.writable_bytes);
        tracing::error!(snapshot = %oldest.snapshot, left, "gave up a snapshot, because the pool is nearly full");
        warn_of(self.witness.note_given_up(&oldest.snapshot));
        Ok(())
    }

    /// Hosts must not find their subsystem missing meanwhile: they would remove the device.
    pub(super) fn fail_exports(&self, restore: &VolumeRecord) -> io::Result<()> {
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

    pub(super) fn prepare_failing(&self, export: &ExportRecord, restore: &VolumeRecord) -> io::Result<()> {
        self.load_host(&export.host)?;
        let scratch = self.records.scratch_path();
        self.records
            .with_room(|| self.nvmet.make_failing(&export.nqn, &scratch, restore.size_bytes, &export.host))
    }

    /// Tries it for each new snapshot: when space runs short, it is too late to find out.
    pub(super) fn check_can_give_up(&self) -> io::Result<()> {
        self.nvmet.failing_device(&self.records.scratch_path(), PROBE_BYTES).map(drop).map_err(|error| {
            io::Error::other(format!(
                "reservedPercent needs losetup and the kernel module loop on the server: {error}"
            ))
        })
    }

    /// Those that still take space, by their own files or by those of their restores.
    fn expendables(&self) -> io::Result<BTreeSet<Origin>> {
        let (snapshots, volumes) = (self.records.snapshots()?, self.records.volumes()?);
        let members = snapshots.iter().flat_map(SnapshotRecord::members).filter(|one| !self.is_given_up(one));
        let of_restores = volumes
            .iter()
            .filter(|one| !self.is_restore_given_up(one))
            .filter_map(|restore| restore.origin.clone());
        Ok(members.chain(of_restores).filter(|one| one.is_expendable).collect())
    }

    pub(super) fn is_given_up(&self, member: &Origin) -> bool {
        member.is_expendable && !self.has_image(&self.records.snapshot_file(&member.snapshot, &member.volume))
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
             enlarge the pool, or back up fewer volumes at once"
        ))
    }
}
