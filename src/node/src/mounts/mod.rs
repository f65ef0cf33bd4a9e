//! Mounts, file systems and block targets of this node.
//!
//! The kernel's mount table is the only record; there is no state file. [`KernelMounts`] is for production,
//! `FakeMounts` keeps its table in files on a fake machine.

mod check;
mod discard;
#[cfg(feature = "fake")]
mod fake;
mod format;
mod health;
mod kernel;
mod mountinfo;
pub(crate) mod required_tools;
pub(crate) mod trim;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use linux::DeviceError;
pub use linux::content::Content;
use thiserror::Error;
use types::FsType;

#[cfg(feature = "fake")]
pub(crate) use fake::FakeMounts;
pub(crate) use kernel::KernelMounts;

/// For tests/fuzz: the number of mounts in a table of the kernel.
pub fn count_mounts(mountinfo: &str) -> Result<usize, String> {
    mountinfo::parse(mountinfo).map(|mounts| mounts.len())
}

use crate::fabric::{Device, DeviceId};
use linux::tool::ToolError;

/// The file system of [`Mounts::mount_empty`].
const EMPTY_FS_TYPE: &str = "tmpfs";
/// Its source in the kernel's table, before the volume's ID. Later releases have to recognise it.
const EMPTY_SOURCE: &str = "rds-csi-empty-";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountEntry {
    pub device: DeviceId,
    /// The directory of the file system that is mounted; `/` is all of it.
    pub root: String,
    pub path: PathBuf,
    pub fs_type: String,
    /// Options of the mount, then of the file system, as the kernel prints them.
    pub options: Vec<String>,
    /// Whether the mount or its file system is read-only.
    pub read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountOptions {
    pub fs_type: FsType,
    /// Mount flags from the request.
    pub flags: Vec<String>,
    pub read_only: bool,
}

impl MountEntry {
    /// Whether it shows the device's file system, or the empty directory in its place.
    pub(crate) fn is_of(&self, device: &Device) -> bool {
        self.device == device.id
            || matches!(&self.device, DeviceId::EmptyDirectory(volume) if *volume == device.volume)
    }

    pub(crate) fn is_empty_directory(&self) -> bool {
        matches!(self.device, DeviceId::EmptyDirectory(_))
    }

    /// Whether only a part of the file system is mounted, as for the bind mount of a device node.
    pub(crate) fn is_part(&self) -> bool {
        self.root != "/"
    }

    pub(crate) fn has_flags(&self, flags: &[String]) -> bool {
        flags.iter().all(|flag| self.options.contains(flag))
    }
}

/// Options of a bind mount.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BindOptions {
    pub read_only: bool,
    /// Mount flags, as in mount(8).
    pub flags: Vec<String>,
}

/// A block volume at a pod's target path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockTarget {
    /// The device that the path opens.
    pub device: DeviceId,
    /// Whether the volume was published read-only.
    pub read_only: bool,
}

/// An open device. While it exists, the device's path and number are not reused for another device.
#[derive(Debug, Default)]
pub struct Hold {
    _open: Option<File>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    pub bytes: Capacity,
    pub inodes: Capacity,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity {
    pub total: u64,
    pub used: u64,
    /// What users other than root can still allocate.
    pub available: u64,
}

#[derive(Debug, Error)]
pub enum MountError {
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The path has something that the driver did not create.
    #[error("{} is {what}; it is left alone: remove it by hand if nothing needs it", path.display())]
    Foreign {
        path: PathBuf,
        /// Completes "the path is …".
        what: &'static str,
    },
    /// The file system must be repaired before it is mounted.
    #[error(
        "the {} on {} cannot be mounted as it is: {error_output}; repair it by hand with {}; it is not \
         formatted, and no data is discarded",
        fs_type.as_str(), path.display(), repair_tool(fs_type)
    )]
    Damaged {
        path: PathBuf,
        fs_type: FsType,
        /// Message of its tool or the kernel.
        error_output: String,
    },
    /// The kernel refused the mount, and the message does not show the cause.
    #[error(
        "the kernel refused to mount the {} on {} with the options {options}: {error_output}; see the kernel log \
         (dmesg) of this node: for an unknown option, correct mountOptions of the PersistentVolume; for an \
         unknown feature, use a node with a newer kernel; it is not formatted, and no data is discarded",
        fs_type.as_str(), path.display()
    )]
    Refused {
        path: PathBuf,
        fs_type: FsType,
        /// The options given to mount(8).
        options: String,
        /// Message of mount(8).
        error_output: String,
    },
}

impl MountError {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| DeviceError::io(action, path)(source).into()
    }
}

impl From<ToolError> for MountError {
    fn from(error: ToolError) -> Self {
        Self::Device(error.into())
    }
}

fn repair_tool(fs_type: &FsType) -> &'static str {
    match fs_type {
        FsType::Ext4 => "e2fsck",
        FsType::Xfs => "xfs_repair",
    }
}

/// Operations on mounts and file systems. Callers hold the volume's operation lock.
#[async_trait]
pub trait Mounts: Send + Sync + 'static {
    /// All mounts, in the order in which they were made. Of several at one path, the last one is in force.
    async fn table(&self) -> Result<Vec<MountEntry>, MountError>;

    /// Keeps the device open, so that its path and number are not reused if its connection is lost. Not
    /// exclusive. Fails if the path does not open this device.
    async fn hold(&self, device: &Device) -> Result<Hold, MountError>;

    /// Determines what is on the device. [`DeviceError::Held`] if it is in exclusive use.
    async fn content(&self, device: &Device) -> Result<Content, MountError>;

    /// Creates a file system, with options for its tool. Only allowed if the content is [`Content::Empty`].
    async fn format(&self, device: &Device, fs_type: FsType, options: &[String]) -> Result<(), MountError>;

    /// Checks an unmounted file system before a writable mount, and repairs what is safe to repair. Otherwise
    /// the result is [`MountError::Damaged`].
    async fn check(&self, device: &Device, fs_type: FsType) -> Result<(), MountError>;

    /// Whether the device is in exclusive use. Every mount of it is.
    async fn is_claimed(&self, device: &Device) -> Result<bool, MountError>;

    async fn mount(&self, device: &Device, path: &Path, options: &MountOptions) -> Result<(), MountError>;

    /// Mounts an empty, read-only directory in place of the device, which is not opened. Only allowed if the content is
    /// [`Content::Empty`]. The table shows it as [`DeviceId::EmptyDirectory`].
    async fn mount_empty(&self, device: &Device, path: &Path, flags: &[String]) -> Result<(), MountError>;

    /// Bind-mounts `from` at the existing path `to`.
    async fn bind(&self, from: &Path, to: &Path, options: &BindOptions) -> Result<(), MountError>;

    /// Replaces the options of the bind mount at `path`.
    async fn rebind(&self, path: &Path, options: &BindOptions) -> Result<(), MountError>;

    /// Removes the mount in force at `path`.
    async fn unmount(&self, path: &Path) -> Result<(), MountError>;

    /// Returns the block volume at `path`. An empty file, left by an interrupted publish or a reboot, counts
    /// as none. Anything else is [`MountError::Foreign`].
    async fn block_target(&self, path: &Path) -> Result<Option<BlockTarget>, MountError>;

    /// Makes the device available at `path`, where [`Mounts::block_target`] must have returned `None`.
    async fn make_block_target(
        &self,
        device: &Device,
        path: &Path,
        read_only: bool,
    ) -> Result<(), MountError>;

    /// Removes the block volume at `path`, or what remains of one; success if there is none. A process that
    /// has opened the path keeps the device open.
    async fn remove_block_target(&self, path: &Path) -> Result<(), MountError>;

    async fn usage(&self, path: &Path) -> Result<Usage, MountError>;

    /// Returns why the mounted file system has stopped working; `None` if it works.
    async fn stopped(&self, entry: &MountEntry) -> Result<Option<String>, MountError>;

    /// Number of errors that the mounted file system has logged since its last check; 0 if it does not count
    /// them.
    async fn logged_errors(&self, device: &Device, fs_type: FsType) -> Result<u64, MountError>;

    /// Discards the free blocks in this part of a mounted file system.
    async fn trim(&self, entry: &MountEntry, bytes: Range<u64>) -> Result<(), MountError>;

    /// Grows the mounted file system to the size of its device.
    async fn grow(&self, device: &Device, mounted_at: &Path, fs_type: FsType) -> Result<(), MountError>;
}
