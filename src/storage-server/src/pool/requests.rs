//! The pool's requests, except its [changes](super::changes) and its [inventory](super::inventory).

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use appliance::{
    BackendError, BlockPage, BlockQuery, Capacity, Claim, Claimant, Disk, DiskSpec, ExportId, ExportStatus,
    FenceNumber, Host, HostLogin, ImageSource, PoolIdentity, Presence, StoredSnapshot, TrashEntry, Written,
    snapshot_of_entry,
};
use types::{AppliancePath, CopySource, FsType, NodeId, SnapshotId, VolumeId};

use super::census::Cost;
use super::copies::MAX_STALL;
use super::succession::DescriptionPage;
use super::turns::Scope;
use super::{Change, Pool, PreparedCopy, Purpose, Restored};
use crate::error::Result;
use crate::system::Hold;

/// The fence and the owner.
impl Pool {
    pub fn fence(&self) -> Result<FenceNumber, BackendError> {
        self.fence.number()
    }

    /// [`Pool::raise_fence_for`] a caller that names no cluster, which only a pool without an owner admits.
    pub fn raise_fence(&self, to: FenceNumber) -> Result<FenceNumber, BackendError> {
        self.raise_fence_for(None, to)
    }

    /// Raises the fence number, unless it is higher already. Returns the present one, when all earlier changes have ended.
    pub fn raise_fence_for(
        &self,
        claimant: Option<&Claimant>,
        to: FenceNumber,
    ) -> Result<FenceNumber, BackendError> {
        let number = self.fence.raise(claimant, to)?;
        if !self.index.is_patrolled() {
            self.index.complete()?;
            self.space.renew_provisions();
        }
        Ok(number)
    }

    pub fn identity(&self) -> Result<PoolIdentity, BackendError> {
        self.fence.identity()
    }

    /// Changes the owner, unless the identity is no longer the one that was found. Returns the present one.
    pub fn claim(&self, claim: &Claim) -> Result<PoolIdentity, BackendError> {
        self.fence.claim(claim)
    }

    /// Whether the records are known to have every cut.
    pub fn is_current(&self) -> Result<bool> {
        self.fence.is_current()
    }

    /// The time since the newest backup of the ledger was stored, if there is one.
    pub fn ledger_backup_age(&self) -> Result<Option<Duration>, BackendError> {
        Ok(self.records.ledger_backup_age()?)
    }

    /// Refuses a stranger: a new cluster must not push out the backups that its operator is about to restore.
    ///
    /// It is written without a turn, so that no cut waits for it.
    pub fn store_ledger_backup(
        &self,
        claimant: Option<&Claimant>,
        content: &[u8],
        keep: NonZeroU32,
    ) -> Result<(), BackendError> {
        self.fence.identity()?.admit(claimant)?;
        let _mounted = self.records.keep_mounted()?;
        // Half of the reserve, so that they take nothing that a volume was promised.
        let room_bytes = self.space.reserve_bytes()? / 2;
        Ok(self.records.store_ledger_backup(content, keep, room_bytes)?)
    }
}

/// Volumes and space.
impl Pool {
    pub fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError> {
        self.volumes.presence(volume, directory)
    }

    /// All volumes with a readable record, sorted.
    pub fn volumes(&self) -> Result<Vec<Disk>, BackendError> {
        self.volumes.list()
    }

    /// Names of the files in a directory that no volume uses, sorted.
    pub fn unused_files(&self, directory: &AppliancePath) -> Result<Vec<String>, BackendError> {
        self.volumes.unused_files(directory)
    }

    /// The space that the data of one volume takes now, or that of each when it was last read.
    pub fn written(&self, only: Option<&VolumeId>) -> Result<BTreeMap<VolumeId, Written>, BackendError> {
        self.volumes.written(only)
    }

    pub fn capacity(&self) -> Result<Capacity, BackendError> {
        self.index.update()?;
        self.config.reload();
        Ok(self.space.indexed_account()?.capacity())
    }

    /// Touches no disk.
    pub fn check_health(&self, now: Instant) -> Result<(), BackendError> {
        self.health.check(now)
    }
}

/// The trash.
impl Pool {
    /// One entry, or all.
    pub fn trash(&self, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError> {
        self.trash.list(only)
    }

    /// Makes the entry with the ID of `spec` that volume. Its record stays until [`Pool::purge`], so that this can be repeated.
    pub fn undelete(&self, claimant: Option<&Claimant>, spec: &DiskSpec) -> Result<(), BackendError> {
        self.volumes.check_port_of(spec)?;
        self.index.update()?;
        let _turn = self.turns.take(Scope::DATA.with(&spec.volume))?;
        self.records.identity()?.admit(claimant)?;
        self.config.reload();
        self.index.audit(|| {
            self.trash.undelete(spec, |image| {
                let cost = || Cost::of(spec.size.bytes().saturating_sub(self.census.alone_bytes(image)));
                self.space.check_beside_trash(cost, "it stays in the trash")
            })
        })
    }

    /// Makes an entry that was a snapshot a snapshot again. Its record stays until [`Pool::purge`], so that this can be repeated.
    pub fn undelete_snapshot(
        &self,
        claimant: Option<&Claimant>,
        id: &VolumeId,
    ) -> Result<StoredSnapshot, BackendError> {
        let snapshot = snapshot_of_entry(id);
        self.index.update()?;
        let turn = self.turns.take(Scope::DATA.with(&snapshot))?;
        self.records.identity()?.admit(claimant)?;
        self.index.audit(|| self.trash.undelete_snapshot(id))?;
        drop(turn);
        let deleted = || BackendError::conflict(format!("{snapshot} was deleted again meanwhile"));
        self.snapshots.list(Some(&snapshot))?.pop().ok_or_else(deleted)
    }

    /// Fails as the preparation of all of these replacements would now.
    pub fn foresee_replacements(&self, asked: &[(DiskSpec, ImageSource)]) -> Result<(), BackendError> {
        self.config.reload();
        self.replacements.foresee(asked)
    }

    /// The copy for [`Change::PrepareReplacement`].
    pub fn copy_for_replacement(
        &self,
        spec: &DiskSpec,
        source: &ImageSource,
    ) -> Result<PreparedCopy, BackendError> {
        self.replacements.copy(spec, source)
    }

    /// Removes an entry, if it exists. The volume that it may have become stays.
    pub fn purge(
        &self,
        claimant: Option<&Claimant>,
        id: &VolumeId,
        only_if_undeleted: bool,
    ) -> Result<(), BackendError> {
        self.fence.identity()?.admit(claimant)?;
        self.index.audit(|| self.trash.purge(id, only_if_undeleted))
    }
}

/// Copies and snapshots.
impl Pool {
    /// Copies the images at one moment.
    pub fn prepare_copy(
        &self,
        images: &[CopySource],
        purpose: Purpose,
    ) -> Result<PreparedCopy, BackendError> {
        self.prepare_copy_within(images, purpose, MAX_STALL)
    }

    /// The same, with another limit for the time that an attached volume's writes are held back.
    pub fn prepare_copy_within(
        &self,
        images: &[CopySource],
        purpose: Purpose,
        max_stall: Duration,
    ) -> Result<PreparedCopy, BackendError> {
        Ok(self.copies.prepare(images, purpose, max_stall)?)
    }

    /// Keeps copies off the files that a change needs, until the result is dropped. Call it before [`Pool::change_for`].
    pub fn hold_off_copies(&self, change: &Change) -> Result<Vec<Hold>, BackendError> {
        self.copies.hold_off(change)
    }

    /// For each set of attached volumes: why not all of them could get a snapshot that reserves its data.
    pub fn foresee_snapshots(&self, sets: &[Vec<VolumeId>]) -> Result<Vec<Option<String>>, BackendError> {
        self.foresee_snapshots_within(sets, MAX_STALL)
    }

    /// The same for [`Pool::prepare_copy_within`].
    pub fn foresee_snapshots_within(
        &self,
        sets: &[Vec<VolumeId>],
        max_stall: Duration,
    ) -> Result<Vec<Option<String>>, BackendError> {
        Ok(self.copies.foresee_snapshots(sets, max_stall)?)
    }

    /// The file system that an image begins with.
    pub fn file_system_of(&self, image: &CopySource) -> Result<Option<FsType>, BackendError> {
        Ok(self.copies.file_system_of(image)?)
    }

    /// One snapshot, or all; without [`Pool::damaged_snapshots`].
    pub fn snapshots(&self, only: Option<&SnapshotId>) -> Result<Vec<StoredSnapshot>, BackendError> {
        self.snapshots.list(only)
    }

    /// The snapshots whose records cannot be read, each with a message that names the file.
    pub fn damaged_snapshots(&self) -> Result<Vec<(SnapshotId, String)>, BackendError> {
        self.snapshots.damaged()
    }

    pub fn blocks(&self, query: &BlockQuery) -> Result<BlockPage, BackendError> {
        self.snapshots.blocks(query)
    }
}

/// Exports.
impl Pool {
    pub fn exports(&self, volume: Option<&VolumeId>) -> Result<Vec<ExportStatus>, BackendError> {
        self.exports.list(volume)
    }

    pub fn host_login(&self, host: &Host) -> Result<HostLogin, BackendError> {
        self.hosts.login(host)
    }

    /// Makes the kernel's exports those of the records, as after a reboot. A damaged volume does not stop the others.
    ///
    /// A pool that may be an older copy gets no export before a leader has confirmed them.
    pub fn restore(&self) -> Result<Restored> {
        self.exports.restore_if(|| Ok(self.fence.is_current()? || !self.records.has_exports()?))
    }

    /// On a pair, the ledger has vouched for this copy. A server that is the primary for the first time knows nothing against that.
    pub fn restore_after_promotion(&self) -> Result<Restored> {
        self.fence.trust_if_unknown()?;
        self.restore()
    }

    /// For an operator who cannot wait for a leader.
    pub fn restore_unconfirmed(&self) -> Result<Restored> {
        self.exports.restore_if(|| Ok(true))
    }

    /// [`stop`](crate::stop) for a pool that is open.
    pub fn stop(&self) -> Result<()> {
        self.exports.stop()
    }

    /// Ends a node's exports of a volume without the controllers. Returns whether it had one.
    pub fn cut_by_operator(&self, volume: &VolumeId, node: &NodeId) -> Result<bool> {
        self.index.audit(|| self.exports.cut_by_operator(volume, node))
    }

    /// Ends all exports, for a cluster that is lost. Returns their number. Refuses while a host is connected.
    pub fn cut_all_by_operator(&self) -> Result<usize> {
        self.index.audit(|| self.exports.cut_all_by_operator())
    }
}

/// The succession of clusters.
impl Pool {
    pub fn describe(
        &self,
        claimant: Option<&Claimant>,
        descriptions: &BTreeMap<VolumeId, String>,
    ) -> Result<(), BackendError> {
        self.fence.identity()?.admit(claimant)?;
        self.succession.describe(descriptions)
    }

    pub fn descriptions(&self, after: Option<&VolumeId>) -> Result<DescriptionPage, BackendError> {
        self.succession.descriptions(after)
    }

    /// Refuses a stranger, and an export of the present owner.
    pub fn end_former_export(
        &self,
        claimant: Option<&Claimant>,
        export: &ExportId,
    ) -> Result<(), BackendError> {
        self.fence.identity()?.admit(claimant)?;
        self.succession.require_former(export)?;
        Ok(self.index.audit(|| self.exports.end_by_operator(export))?)
    }
}
