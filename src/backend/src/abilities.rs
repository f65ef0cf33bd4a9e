//! What an appliance may be able to do, one trait for each ability. A [`Backend`] has those that its appliance has.
//!
//! All methods may be called concurrently. If a caller drops the future of a call, the result is unknown, as
//! after a lost response; a later call resolves it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::watch;
use types::{AppliancePath, CopySource, FsType, HostAddress, NodeId, Nqn, SnapshotContent, VolumeId};

use crate::pair::{Order, Report};
use crate::{
    Backend, BackendError, BlockPage, BlockQuery, Capacity, Claim, Claimant, Disk, DiskSpec, ExportId,
    ExportSpec, ExportStatus, Host, HostLogin, ImageSource, Inventory, Keeping, KeyChange, PoolIdentity,
    Presence, Replacement, SnapshotSpec, StoredSnapshot, TrashEntry, Written,
};

/// Returns whether an orphaned disk or file is still unneeded.
pub type IsUnneeded<'a> = &'a (dyn Fn() -> bool + Send + Sync);

/// Rejects the changes of deposed leaders.
#[async_trait]
pub trait Fencing: Send + Sync {
    /// Another client of the same appliance, in which no term has begun.
    ///
    /// Each leadership uses its own client: requests of an earlier leadership of this process keep the
    /// earlier term, so the appliance rejects them whenever they arrive.
    fn for_another_term(&self) -> Backend;

    /// Makes the appliance reject changes of lower terms and lets this client make changes under `term`. A
    /// new leader calls it first. Idempotent for the same term. Fails with [`BackendError::StaleTerm`] if a
    /// later term has begun. Until it succeeds, this client cannot change anything.
    async fn begin_term(&self, term: u64) -> Result<(), BackendError>;

    /// The highest term begun on the appliance by any leader of any cluster; 0 if there was none. Read-only.
    async fn highest_term(&self) -> Result<u64, BackendError>;
}

/// Creates, grows and removes volumes.
#[async_trait]
pub trait Volumes: Send + Sync {
    /// What exists for `volume`, whose file belongs in `directory`. Fails with [`BackendError::Conflict`] if
    /// something other than a file-backed disk has the volume's name, or if a disk of another name uses the file.
    async fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError>;

    /// Creates the disk and its export exactly as specified, and completes a partly created one. Idempotent.
    /// Fails with [`BackendError::Conflict`], without a change, if something else uses the name or the file.
    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError>;

    /// Exports an existing disk as specified; never creates one. Idempotent. Fails with
    /// [`BackendError::Conflict`], without a change, if the disk is missing, smaller than `spec.size` or a
    /// different one.
    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError>;

    /// Grows the disk to `spec.size`; never shrinks it. Idempotent. Fails with [`BackendError::Conflict`],
    /// without a change, if the disk is missing, larger or a different one.
    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError>;

    /// Removes disk and file. Idempotent. Fails with [`BackendError::Conflict`], without a change, if the
    /// volume's disk uses a different file, or an attachment has its own export of it.
    async fn remove(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        self.remove_unneeded(volume, directory, &|| true).await
    }

    /// Removes what a failed creation has left. Idempotent. Fails with [`BackendError::Conflict`], without a change, if the
    /// appliance knows that the volume was exported, or that another ledger made it.
    async fn undo_create(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError>;

    /// Removes an orphaned disk and file. Each attempt calls `is_unneeded` after it has drawn its fence
    /// number and before it is sent. A volume that is created after that check gets a higher number, so the
    /// removal either takes effect before the creation or is rejected. If the check returns false, fails with
    /// [`BackendError::Conflict`] and sends nothing more.
    async fn remove_unneeded(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        is_unneeded: IsUnneeded<'_>,
    ) -> Result<(), BackendError>;

    /// All disks with a name that some version of the driver gives, sorted by volume. Only the ledger knows
    /// which of them belong to this installation.
    async fn list(&self) -> Result<Vec<Disk>, BackendError>;

    /// Volumes that have a file in `directory`, named as [`Volumes::create`] names it, which no disk of any
    /// name uses. Sorted.
    async fn files_without_disk(&self, directory: &AppliancePath) -> Result<Vec<VolumeId>, BackendError>;

    /// Total and free space of the pool that contains `directory`.
    async fn capacity(&self, directory: &AppliancePath) -> Result<Capacity, BackendError>;

    /// The space that the data of one volume takes, or of each. Empty if volumes take their space when they are created.
    async fn written(&self, _only: Option<&VolumeId>) -> Result<BTreeMap<VolumeId, Written>, BackendError> {
        Ok(BTreeMap::new())
    }
}

/// Stores the pool's ID and owner, and rejects the changes of other clusters.
#[async_trait]
pub trait Ownership: Send + Sync {
    /// The pool's ID and owner; `None` if the server is of release 0.2.0, which cannot store them. Read-only.
    async fn identity(&self) -> Result<Option<PoolIdentity>, BackendError>;

    /// Changes the pool's owner, unless its identity is no longer the one that was found. Needs no term. Returns the present
    /// identity.
    async fn claim(&self, claim: &Claim) -> Result<PoolIdentity, BackendError>;

    /// From now on, this client's changes fail with [`BackendError::Foreign`] unless the pool admits the claimant.
    fn act_for(&self, claimant: Claimant);
}

/// Snapshots and clones.
#[async_trait]
pub trait Copies: Send + Sync {
    /// Like [`Volumes::create`], with the content that `from` has at one moment. An existing disk keeps its content. Fails
    /// with [`BackendError::Rejected`] if the source is missing, damaged or too large.
    async fn clone_volume(&self, spec: &DiskSpec, from: &CopySource) -> Result<(), BackendError>;

    /// Takes a snapshot of all its volumes at one moment. Idempotent: an existing one keeps its content. Fails with
    /// [`BackendError::Conflict`], without a change, if that one is of other volumes.
    async fn take_snapshot(&self, spec: &SnapshotSpec) -> Result<SnapshotContent, BackendError>;

    /// Removes the snapshot, unless it is of other volumes or another moment. Idempotent. With the ID of a group's member and its one volume,
    /// removes only that member.
    async fn remove_snapshot(&self, spec: &SnapshotSpec) -> Result<(), BackendError>;

    /// The file system that an image begins with; `None` if it has other data, or none. Fails like [`Copies::clone_volume`].
    async fn file_system_of(&self, image: &CopySource) -> Result<Option<FsType>, BackendError>;

    /// For each set of attached volumes: why not all of them could get a snapshot now. A server before 0.4.0 rejects the question.
    async fn foresee_snapshots(&self, sets: &[Vec<VolumeId>]) -> Result<Vec<Option<String>>, BackendError>;

    /// All snapshots, sorted.
    async fn snapshots(&self) -> Result<Vec<StoredSnapshot>, BackendError>;
}

/// Tells which blocks of a snapshot a backup has to read.
#[async_trait]
pub trait BlockLists: Send + Sync {
    /// One page of the answer. Read-only. Fails with [`BackendError::Conflict`] if a snapshot is missing or damaged.
    async fn blocks(&self, query: &BlockQuery) -> Result<BlockPage, BackendError>;
}

/// Keeps removed volumes for a while. The removals of [`Volumes`] keep them for the default time, without a label.
#[async_trait]
pub trait Trash: Send + Sync {
    /// Whether it keeps only the volumes that ask for a time, and nothing else. Its entries then expire only by a purge.
    fn is_optional(&self) -> bool {
        false
    }

    /// As [`Volumes::remove`].
    async fn discard(
        &self,
        volume: &VolumeId,
        directory: &AppliancePath,
        keeping: Keeping,
    ) -> Result<(), BackendError>;

    /// As [`Copies::remove_snapshot`], but each removed member becomes an entry, unless it is expendable. Release 0.4.0 would
    /// take such an entry for a volume, so call it only from cluster version 9 on. A server before 0.5.0 keeps nothing.
    async fn discard_snapshot(&self, spec: &SnapshotSpec, keeping: Keeping) -> Result<(), BackendError>;

    /// One entry, or all. Read-only. A server before 0.4.0 rejects the question.
    async fn entries(&self, only: Option<&VolumeId>) -> Result<Vec<TrashEntry>, BackendError>;

    /// Makes the entry with the ID of `spec` that volume. Idempotent, and needs no term. Fails with [`BackendError::Full`] rather
    /// than remove another entry.
    async fn undelete(&self, claimant: Claimant, spec: &DiskSpec) -> Result<(), BackendError>;

    /// Makes an entry that was a snapshot a single snapshot again, with the ID that [`crate::snapshot_of_entry`] gives. Idempotent,
    /// and needs no term.
    async fn undelete_snapshot(
        &self,
        claimant: Claimant,
        id: &VolumeId,
    ) -> Result<StoredSnapshot, BackendError>;

    /// Removes an entry for good, but never what it has become. Ends a replacement that is only prepared. Idempotent, and needs
    /// no term.
    async fn purge(
        &self,
        claimant: Claimant,
        id: &VolumeId,
        only_if_undeleted: bool,
    ) -> Result<(), BackendError>;

    /// Says why [`Trash::prepare_replacement`] would fail now for one of these volumes, also for a lack of room for all of them
    /// together. An export is the last cause that it names. Read-only.
    async fn foresee_replacements(&self, asked: &[(DiskSpec, ImageSource)]) -> Result<(), BackendError>;

    /// Copies the source, and sets aside the room that the volume's present data needs. The volume's data stays as it is, but
    /// the server refuses its attachment, expansion and copies until the replacement is finished or abandoned. Ends an earlier
    /// prepared replacement of the volume. Idempotent, also after the finish.
    ///
    /// Fails without a change: with [`BackendError::Full`]; with [`BackendError::Conflict`] if the volume has an export; with
    /// [`BackendError::Rejected`] if the source is missing, damaged or larger than the volume, or the server is older than 0.5.0.
    async fn prepare_replacement(
        &self,
        spec: &DiskSpec,
        replacement: &Replacement,
    ) -> Result<(), BackendError>;

    /// Swaps the prepared copy in, at one moment. It needs no room, and no source any more. Idempotent. Fails with
    /// [`BackendError::Conflict`], without a change, if the pool does not know the replacement.
    async fn finish_replacement(&self, spec: &DiskSpec, id: &VolumeId) -> Result<(), BackendError>;

    /// Ends a replacement that is only prepared. Idempotent. A finished one stays in effect, and keeps its entry.
    async fn abandon_replacement(&self, spec: &DiskSpec, id: &VolumeId) -> Result<(), BackendError>;
}

/// Keeps backups of the ledger beside the volumes.
#[async_trait]
pub trait LedgerBackups: Send + Sync {
    /// The time since the newest one was stored, if there is one. Read-only.
    async fn newest_age(&self) -> Result<Option<Duration>, BackendError>;

    /// Stores one durably, and then removes all but the last `keep`. Fails with [`BackendError::Foreign`] in another cluster's pool.
    async fn store(&self, content: Vec<u8>, keep: u32) -> Result<(), BackendError>;
}

/// What a cluster leaves in its pool for a successor, and how that one clears the pool. A server before 0.5.0 rejects each call.
#[async_trait]
pub trait Succession: Send + Sync {
    /// Stores these descriptions of volumes, and shows that the pool's owner is alive. Needs no term.
    async fn describe(&self, descriptions: BTreeMap<VolumeId, String>) -> Result<(), BackendError>;

    /// All of them, and the time since the owner has last called [`Succession::describe`]. Read-only.
    async fn descriptions(&self) -> Result<(BTreeMap<VolumeId, String>, Duration), BackendError>;

    /// The newest backup of the ledger, if there is one. Read-only.
    async fn ledger_backup(&self) -> Result<Option<Vec<u8>>, BackendError>;

    /// Idempotent, and needs no term. Fails with [`BackendError::Conflict`] unless an earlier owner of the pool made the export.
    async fn end_former_export(&self, claimant: Claimant, export: &ExportId) -> Result<(), BackendError>;
}

/// Limits a volume's one export to some hosts.
#[async_trait]
pub trait HostLists: Send + Sync {
    /// Allows only these hosts to connect to the disk. Idempotent.
    async fn allow_hosts(&self, spec: &DiskSpec, hosts: &BTreeSet<Nqn>) -> Result<(), BackendError>;
}

/// Gives each attachment its own export, which can be cut.
#[async_trait]
pub trait AttachmentExports: Send + Sync {
    /// Fails unless the appliance responds, and confirms that it has such exports. Read-only.
    async fn probe(&self) -> Result<(), BackendError>;

    /// Creates an attachment's own export of an existing disk. Idempotent. Fails like [`Volumes::export`], and if this export
    /// was cut before.
    async fn attach(&self, spec: &DiskSpec, export: &ExportSpec) -> Result<(), BackendError>;

    /// Removes the export `nqn`, and any other one of the volume to this node. Idempotent. Success proves that no write of the
    /// node is in flight and that it cannot connect again; an error proves nothing. Fails with [`BackendError::Conflict`],
    /// without a change, if the node has a newer export, which this ledger does not know.
    async fn cut(&self, volume: &VolumeId, node: &NodeId, nqn: &Nqn) -> Result<(), BackendError>;

    /// The exports of one volume, or of all.
    async fn exports(&self, volume: Option<&VolumeId>) -> Result<Vec<ExportStatus>, BackendError>;
}

/// Authenticates hosts.
#[async_trait]
pub trait HostKeys: Send + Sync {
    /// The key for all exports to this host; `None` if it has none, or connects without a key.
    async fn host_login(&self, host: &Host) -> Result<HostLogin, BackendError>;

    async fn change_host_key(&self, host: &Host, change: &KeyChange) -> Result<(), BackendError>;
}

/// Lets the leader compare the appliance with the ledger, and repair its exports.
#[async_trait]
pub trait Inspection: Send + Sync {
    /// Everything that the appliance has, at one moment. Read-only.
    async fn inventory(&self) -> Result<Inventory, BackendError>;

    /// The version of the server's program, which is empty before 0.4.0; `None` if it runs no such program. Read-only.
    async fn version(&self) -> Result<Option<String>, BackendError> {
        Ok(None)
    }

    /// The addresses that have storage connections, each with the time since it last sent something. Fails while no host could
    /// connect. Read-only.
    async fn peers(&self) -> Result<BTreeMap<HostAddress, Duration>, BackendError>;

    /// Lets the server close its storage port to other addresses for a while, unless there is a doubt that these are all.
    async fn admit_nodes(
        &self,
        addresses: BTreeSet<IpAddr>,
        doubt: Option<String>,
    ) -> Result<(), BackendError>;

    /// Changes whenever a connection begins or ends: the appliance may have been rebooted or replaced. `None` if the
    /// client does not notice that.
    fn logins(&self) -> Option<watch::Receiver<()>>;

    /// Like [`AttachmentExports::cut`], but spares other exports to the same node, which may belong to a later attachment.
    /// Fails with [`BackendError::Conflict`], without a change, if an earlier owner of the pool made the export.
    async fn end_export(&self, export: &ExportId) -> Result<(), BackendError>;

    /// Answers [`Inventory::needs_confirmation`], and restores the exports that were held back. Fails with
    /// [`BackendError::Conflict`], without a change, if the pool has an export that is not among these.
    async fn confirm_exports(&self, counted: &BTreeSet<ExportId>) -> Result<(), BackendError>;
}

/// One of the two servers that mirror a pool. It has its own fence, so no term is needed.
#[async_trait]
pub trait PairServer: Send + Sync {
    /// As [`Inspection::version`].
    async fn version(&self) -> Result<Option<String>, BackendError> {
        Ok(None)
    }

    /// Returns when the server has done what it can for the order. Without an order, read-only.
    async fn follow(&self, order: Option<&Order>) -> Result<Report, BackendError>;
}
