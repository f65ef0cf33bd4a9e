//! Storage appliances behind one trait: [`RouterOs`] is a MikroTik ROSE Data Server over SSH, [`LinuxServer`]
//! a Linux machine, `Memory` an in-memory appliance for tests. All pass the suite in `tests/conformance`.
//!
//! Every backend keeps three rules (`docs/design.md`, Fencing):
//!
//! - **Changes are fenced.** When a leader begins its term, the appliance starts to reject changes of lower
//!   terms and late duplicates of any change (see `fence`).
//! - **A lost response is resolved by reading the appliance's state**, never by guessing.
//! - **Unknown is never absent.** [`Presence::Absent`] needs a positive, well-formed response; everything
//!   else that cannot be parsed is an error.
//!
//! A backend opens connections on demand, reconnects after a failure and closes them when it is dropped.

mod config;
mod error;
mod exports;

mod fence;
mod identity;
mod inventory;
mod linux;
#[cfg(feature = "fake")]
mod memory;
mod routeros;
#[doc(hidden)]
pub mod rules;
mod snapshots;
mod ssh;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use state_machine::{AppliancePath, ByteSize, FsType, Image, NodeId, Nqn, Slot, SnapshotContent, VolumeId};
use tokio::sync::watch;

pub use config::{ApplianceConfig, ApplianceKind, ConfigErrors};
pub use error::BackendError;
pub use exports::{ExportSpec, ExportStatus, Host, IssuedKey, KeyChange};
pub use fence::MAX_TERM;
#[doc(hidden)]
pub use fence::{FenceIssuer, FenceNumber};
pub use identity::{Claim, Claimant, PoolIdentity};
pub use inventory::{ExportId, ExportReport, Inventory};
#[doc(hidden)]
pub use linux::messages;
pub use linux::{GREETING, LinuxServer, SERVE_COMMAND};
#[cfg(feature = "fake")]
pub use memory::{Memory, MemoryAppliance};
pub use routeros::RouterOs;

#[doc(hidden)]
pub use routeros::fuzzing;
pub use snapshots::{SnapshotSpec, StoredSnapshot};

/// The backend for these settings. It connects on demand, and tells `on_connect` whether each attempt succeeded and how long
/// it took.
pub fn open(
    config: ApplianceConfig,
    on_connect: impl Fn(bool, Duration) + Send + Sync + 'static,
) -> Result<Arc<dyn Backend>, ConfigErrors> {
    Ok(match config.kind {
        ApplianceKind::RouterOs => Arc::new(RouterOs::with_connect_observer(config, on_connect)?),
        ApplianceKind::Linux => Arc::new(LinuxServer::with_connect_observer(config, on_connect)?),
    })
}

/// What an appliance can do beyond creating, growing and removing volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Each attachment has its own export: [`Backend::attach`], [`Backend::cut`].
    pub cuts: bool,
    /// Volumes take space only as they are written, so the pool can fill up under them.
    pub is_thin: bool,
    /// Snapshots and clones: [`Backend::take_snapshot`], [`Backend::clone_volume`].
    pub copies: bool,
}

/// The disk that a volume needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSpec {
    pub volume: VolumeId,
    /// The slot for a new disk: [`VolumeId::slot`] or [`VolumeId::long_slot`]. An existing disk is found in
    /// either.
    pub slot: Slot,
    pub directory: AppliancePath,
    pub size: ByteSize,
    pub nqn: Nqn,
    pub nvme_port: u16,
}

impl DiskSpec {
    pub fn file_path(&self) -> String {
        file_path(&self.directory, &self.volume)
    }
}

pub fn file_path(directory: &AppliancePath, volume: &VolumeId) -> String {
    format!("{directory}/{volume}{FILE_SUFFIX}")
}

/// Returns whether an orphaned disk or file is still unneeded.
pub type IsUnneeded<'a> = &'a (dyn Fn() -> bool + Send + Sync);

/// A disk as reported by the appliance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// Derived from the slot, or from slot and file name.
    pub volume: VolumeId,
    /// With a leading `/`.
    pub file_path: String,
    pub size_bytes: u64,
    /// Exported over NVMe/TCP. With one export for each attachment: none of them is missing.
    pub exported: bool,
    /// `None` if the disk has no subsystem NQN or an invalid one.
    pub nqn: Option<Nqn>,
    pub nvme_port: Option<u16>,
    /// The appliance mounts the disk's file system, or may do so. That can corrupt the volume.
    pub mounted_by_appliance: bool,
    /// Host NQNs that may connect, as the appliance reports them; empty allows any host.
    pub allowed_hosts: String,
}

impl Disk {
    /// Whether nodes can connect to this disk and the appliance itself does not write to it.
    pub fn is_served(&self) -> bool {
        self.exported && !self.mounted_by_appliance
    }

    /// The directory of the disk's file, if the file has the name that [`Backend::create`] gives it.
    pub fn directory(&self) -> Option<AppliancePath> {
        let name = format!("/{}{FILE_SUFFIX}", self.volume);
        AppliancePath::parse(self.file_path.strip_suffix(&name)?).ok()
    }

    /// Why this disk cannot be the one that `spec` describes; `None` if it is that disk, possibly smaller or
    /// not exported yet.
    pub fn conflict_with(&self, spec: &DiskSpec) -> Option<String> {
        let volume = &self.volume;
        if self.volume != spec.volume {
            return Some(format!("the disk belongs to {volume}, not to {}", spec.volume));
        }
        if self.file_path != spec.file_path() {
            return Some(format!(
                "the disk of {volume} has the file {}, not {}",
                self.file_path,
                spec.file_path()
            ));
        }
        if self.exported && self.nqn.as_ref() != Some(&spec.nqn) {
            let found = self.nqn.as_ref().map_or("no NQN", Nqn::as_str);
            return Some(format!("the disk of {volume} is exported as {found}, not as {}", spec.nqn));
        }
        if self.exported && self.nvme_port != Some(spec.nvme_port) {
            return Some(format!("the disk of {volume} is not exported on port {}", spec.nvme_port));
        }
        None
    }
}

/// What exists on an appliance for one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Presence {
    /// The appliance confirmed that there is neither a disk nor a file.
    Absent,
    /// Only the file exists: an interrupted removal leaves this.
    FileOnly,
    /// A disk is in the volume's slot. Its file may be a different one.
    Disk(Disk),
}

/// Space in a storage pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity {
    pub total_bytes: u64,
    /// What new volumes can get.
    pub free_bytes: u64,
    /// What is not written yet. Writes to thin volumes fail when this is used up.
    pub writable_bytes: u64,
    /// What is set aside for snapshots.
    pub snapshot_bytes: u64,
}

impl Capacity {
    /// A pool whose volumes take their space when they are created.
    pub fn allocated(total_bytes: u64, free_bytes: u64) -> Self {
        Self { total_bytes, free_bytes, writable_bytes: free_bytes, snapshot_bytes: 0 }
    }
}

/// A storage appliance.
///
/// All methods may be called concurrently. If a caller drops the future of a call, the result is unknown, as
/// after a lost response; a later call resolves it.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Another client of the same appliance, in which no term has begun.
    ///
    /// Each leadership uses its own client: requests of an earlier leadership of this process keep the
    /// earlier term, so the appliance rejects them whenever they arrive.
    fn for_another_term(&self) -> Arc<dyn Backend>;

    /// Makes the appliance reject changes of lower terms and lets this client make changes under `term`. A
    /// new leader calls it first. Idempotent for the same term. Fails with [`BackendError::StaleTerm`] if a
    /// later term has begun. Until it succeeds, this client cannot change anything.
    async fn begin_term(&self, term: u64) -> Result<(), BackendError>;

    /// The highest term begun on the appliance by any leader of any cluster; 0 if there was none. Read-only.
    async fn highest_term(&self) -> Result<u64, BackendError>;

    /// The pool's ID and owner; `None` if the appliance cannot store them. Read-only.
    async fn identity(&self) -> Result<Option<PoolIdentity>, BackendError> {
        Ok(None)
    }

    /// Changes the pool's owner, unless its identity is no longer the one that was found. Needs no term. Returns the present
    /// identity.
    async fn claim(&self, _claim: &Claim) -> Result<PoolIdentity, BackendError> {
        Err(BackendError::rejected("it cannot store an owner"))
    }

    /// From now on, this client's changes fail with [`BackendError::Foreign`] unless the pool admits the claimant.
    fn act_for(&self, _claimant: Claimant) {}

    /// Changes whenever a connection begins or ends: the appliance may have been rebooted or replaced.
    fn logins(&self) -> Option<watch::Receiver<()>> {
        None
    }

    /// What exists for `volume`, whose file belongs in `directory`. Fails with [`BackendError::Conflict`] if
    /// the slot holds something other than a file-backed disk, or if a disk in a foreign slot uses the file.
    async fn presence(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<Presence, BackendError>;

    /// Creates the disk and its export exactly as specified, and completes a partly created one. Idempotent.
    /// Fails with [`BackendError::Conflict`], without a change, if something else uses the slot or the file.
    async fn create(&self, spec: &DiskSpec) -> Result<(), BackendError>;

    /// Exports an existing disk as specified; never creates one. Idempotent. Fails with
    /// [`BackendError::Conflict`], without a change, if the disk is missing, smaller than `spec.size` or a
    /// different one.
    async fn export(&self, spec: &DiskSpec) -> Result<(), BackendError>;

    /// Allows only these hosts to connect to the disk, if the appliance is configured to restrict hosts.
    /// Idempotent.
    async fn allow_hosts(&self, _spec: &DiskSpec, _hosts: &BTreeSet<Nqn>) -> Result<(), BackendError> {
        Ok(())
    }

    /// Grows the disk to `spec.size`; never shrinks it. Idempotent. Fails with [`BackendError::Conflict`],
    /// without a change, if the disk is missing, larger or a different one.
    async fn resize(&self, spec: &DiskSpec) -> Result<(), BackendError>;

    /// Removes disk and file. Idempotent. Fails with [`BackendError::Conflict`], without a change, if the
    /// disk in the slot uses a different file.
    async fn remove(&self, volume: &VolumeId, directory: &AppliancePath) -> Result<(), BackendError> {
        self.remove_unneeded(volume, directory, &|| true).await
    }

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

    /// Volumes that have a file in `directory`, named as [`Backend::create`] names it, which no disk in any
    /// slot uses. Sorted.
    async fn files_without_disk(&self, directory: &AppliancePath) -> Result<Vec<VolumeId>, BackendError>;

    /// Total and free space of the pool that contains `directory`.
    async fn capacity(&self, directory: &AppliancePath) -> Result<Capacity, BackendError>;

    /// Like [`Backend::create`], with the content that `from` has at one moment. An existing disk keeps its content. Fails
    /// with [`BackendError::Rejected`] if the source is missing, damaged or too large.
    async fn clone_volume(&self, _spec: &DiskSpec, _from: &Image) -> Result<(), BackendError> {
        Err(cannot_copy())
    }

    /// Takes a snapshot of all its volumes at one moment. Idempotent: an existing one keeps its content. Fails with
    /// [`BackendError::Conflict`], without a change, if that one is of other volumes.
    async fn take_snapshot(&self, _spec: &SnapshotSpec) -> Result<SnapshotContent, BackendError> {
        Err(cannot_copy())
    }

    /// Removes the snapshot, unless it is of other volumes. Idempotent. With the ID of a group's member and its one volume,
    /// removes only that member.
    async fn remove_snapshot(&self, _spec: &SnapshotSpec) -> Result<(), BackendError> {
        Err(cannot_copy())
    }

    /// The file system that an image begins with; `None` if it has other data, or none. Fails like [`Backend::clone_volume`].
    async fn file_system_of(&self, _image: &Image) -> Result<Option<FsType>, BackendError> {
        Err(cannot_copy())
    }

    /// All snapshots, sorted.
    async fn snapshots(&self) -> Result<Vec<StoredSnapshot>, BackendError> {
        Ok(Vec::new())
    }

    /// The methods below are rejected unless this has [`Capabilities::cuts`].
    async fn capabilities(&self) -> Result<Capabilities, BackendError> {
        Ok(Capabilities::default())
    }

    /// Creates an attachment's own export of an existing disk. Idempotent. Fails like [`Backend::export`], and if this export
    /// was cut before.
    async fn attach(&self, _spec: &DiskSpec, _export: &ExportSpec) -> Result<(), BackendError> {
        Err(shared_exports())
    }

    /// Removes the export `nqn`, and any other one of the volume to this node. Idempotent. Success proves that no write of the
    /// node is in flight and that it cannot connect again; an error proves nothing.
    async fn cut(&self, _volume: &VolumeId, _node: &NodeId, _nqn: &Nqn) -> Result<(), BackendError> {
        Err(shared_exports())
    }

    /// The exports of one volume, or of all.
    async fn exports(&self, _volume: Option<&VolumeId>) -> Result<Vec<ExportStatus>, BackendError> {
        Err(shared_exports())
    }

    /// `None` if the appliance has none. Read-only.
    async fn inventory(&self) -> Result<Option<Inventory>, BackendError> {
        Ok(None)
    }

    /// Like [`Backend::cut`], but spares other exports to the same node, which may belong to a later attachment.
    async fn end_export(&self, _export: &ExportId) -> Result<(), BackendError> {
        Err(shared_exports())
    }

    /// Answers [`Inventory::needs_confirmation`], and restores the exports that were held back. Fails with
    /// [`BackendError::Conflict`], without a change, if the pool has an export that is not among these.
    async fn confirm_exports(&self, _counted: &BTreeSet<ExportId>) -> Result<(), BackendError> {
        Err(shared_exports())
    }

    /// The key for all exports to this host; `None` if it has none, or connects without a key.
    async fn host_key(&self, _host: &Host) -> Result<Option<IssuedKey>, BackendError> {
        Err(shared_exports())
    }

    async fn change_host_key(&self, _host: &Host, _change: &KeyChange) -> Result<(), BackendError> {
        Err(shared_exports())
    }
}

fn cannot_copy() -> BackendError {
    BackendError::rejected("it cannot copy a volume's data")
}

fn shared_exports() -> BackendError {
    BackendError::rejected("it has one export for each volume, not for each attachment")
}

pub(crate) const FILE_SUFFIX: &str = ".img";

/// The volume that the file `path` belongs to, if it is in `directory` and has a name that this driver gives.
pub(crate) fn volume_of_file(path: &str, directory: &AppliancePath) -> Option<VolumeId> {
    let name = path.trim_start_matches('/').strip_prefix(directory.as_str().trim_start_matches('/'))?;
    parse_driver_volume(name.strip_prefix('/')?.strip_suffix(FILE_SUFFIX)?)
}

/// The volume that a disk belongs to: derived from the slot if that is a volume ID, otherwise from slot and
/// file name.
pub(crate) fn volume_of_disk(slot: &str, file_path: &str) -> Option<VolumeId> {
    parse_driver_volume(slot).or_else(|| {
        let (_, name) = file_path.rsplit_once('/')?;
        parse_driver_volume(name.strip_suffix(FILE_SUFFIX)?).filter(|volume| volume.slot().as_str() == slot)
    })
}

fn parse_driver_volume(id: &str) -> Option<VolumeId> {
    VolumeId::parse(id).ok().filter(|_| id.starts_with(VolumeId::PREFIX))
}

/// The error if a disk in `slot`, which is not a slot of `volume`, uses the file of `volume`.
pub(crate) fn file_in_use_message(volume: &VolumeId, path: &str, slot: &str) -> String {
    format!(
        "the file {path} is used by the disk in slot {slot}; if that is {volume}'s disk, rename it: \
         /disk set [find slot=\"{slot}\"] slot=\"{}\"",
        volume.slot()
    )
}

/// The error if `volume` has no disk and the operation must not create one.
pub(crate) fn missing_disk_message(volume: &VolumeId, path: &str, presence: &Presence) -> String {
    if matches!(presence, Presence::FileOnly) {
        format!(
            "the appliance has no disk for {volume}. Its file, with the data, still exists: {path}. Keep the \
             claim: deleting it removes the file. Back up the file, then add a disk for it in slot {}",
            volume.slot()
        )
    } else {
        format!(
            "the appliance has no disk for {volume}, and its file {path} is missing too: restore the file \
             from a backup or delete the claim"
        )
    }
}
