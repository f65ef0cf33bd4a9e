//! Mounts of the Linux kernel, with util-linux, e2fsprogs and xfsprogs. Needs root.
//!
//! A block target is the device's node in /dev, bind-mounted over an empty file. So it always has the owner,
//! group and mode that the host gives its disks, and it can be opened even if kubelet's directory is mounted
//! `nodev`. Earlier releases created device nodes there; those are still recognised and removed.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use linux::bounded::{Pending, with_timeout};
use linux::content;
use linux::tool::{self, ToolError};
use rustix::fs::{StatVfsMountFlags, major, minor, statvfs};
use types::FsType;

use super::health::{self, usage_of};
use super::{
    BindOptions, BlockTarget, Content, EMPTY_FS_TYPE, EMPTY_SOURCE, Hold, MountEntry, MountError,
    MountOptions, Mounts, Usage, check, discard, format, mountinfo,
};
use crate::fabric::{Device, DeviceId};
use crate::in_use::Roots;

/// Timeout of a mount, in ms: replaying a large journal takes time.
const MOUNT_LIMIT_MS: u64 = 110_000;
/// Timeout for growing a file system, in ms.
const GROW_LIMIT_MS: u64 = 600_000;
/// Timeout for trimming a part of a file system, in ms.
const TRIM_LIMIT_MS: u64 = 120_000;
/// Timeout for reading the state of a file system, in ms. One whose device is lost never responds.
const READ_LIMIT_MS: u64 = 5_000;
/// Mode of the empty file that a device node is mounted over.
const MOUNT_POINT_MODE: u32 = 0o600;
/// Maximum number of device nodes, mounted over each other, that are removed from one path.
const MAX_STACKED_NODES: usize = 8;
/// Messages of mount(8) if the kernel finds a damaged file system. A retry does not help.
const DAMAGE_MESSAGES: [&str; 2] = ["Structure needs cleaning", "Bad message"];
/// Messages of mount(8) if the kernel does not know an option or a feature of the file system: it does not
/// distinguish them. "bad superblock" in the same message is rarely the cause, as the file system was
/// recognised, and checked if it is ext4.
const REFUSAL_MESSAGES: [&str; 2] = ["bad option", "Unknown parameter"];
/// The write bits. A read-only device node of an earlier release has none of them.
const WRITABLE_BITS: u32 = 0o222;

#[derive(Debug, Clone, Default)]
pub(crate) struct KernelMounts {
    roots: Roots,
    pending: Pending,
    /// Apart from `pending`, or a trim would make kubelet's statistics time out.
    trimming: Pending,
}

impl KernelMounts {
    pub(crate) fn new(roots: Roots) -> Self {
        Self { roots, ..Self::default() }
    }
}

#[async_trait]
impl Mounts for KernelMounts {
    async fn table(&self) -> Result<Vec<MountEntry>, MountError> {
        let file = self.roots.proc.join("self/mountinfo");
        let text = fs::read(&file).map_err(MountError::io("read", &file))?;
        let unreadable = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
        // A path that is not UTF-8 is not ours, and must not hide the others.
        mountinfo::parse(&String::from_utf8_lossy(&text))
            .map_err(|reason| MountError::io("parse", &file)(unreadable(reason)))
    }

    async fn hold(&self, device: &Device) -> Result<Hold, MountError> {
        let path = device.path.clone();
        let open = move || {
            let file = File::open(&path)?;
            let rdev = file.metadata()?.rdev();
            Ok((DeviceId::Number { major: major(rdev), minor: minor(rdev) }, file))
        };
        let (id, file) = with_timeout(READ_LIMIT_MS, "open", &device.path, open).await?;
        if id != device.id {
            return Err(MountError::Foreign { path: device.path.clone(), what: "another device now" });
        }
        Ok(Hold { _open: Some(file) })
    }

    async fn content(&self, device: &Device) -> Result<Content, MountError> {
        Ok(content::of_volume(&device.path, device.size_bytes, &self.pending).await?)
    }

    async fn format(&self, device: &Device, fs_type: FsType, options: &[String]) -> Result<(), MountError> {
        format::format(device, fs_type, options).await
    }

    async fn check(&self, device: &Device, fs_type: FsType) -> Result<(), MountError> {
        check::check(device, fs_type).await
    }

    async fn is_claimed(&self, device: &Device) -> Result<bool, MountError> {
        Ok(content::is_claimed(&device.path).await?)
    }

    async fn mount(&self, device: &Device, path: &Path, options: &MountOptions) -> Result<(), MountError> {
        let mut flags = vec![if options.read_only { "ro" } else { "rw" }];
        flags.extend(options.flags.iter().map(String::as_str));
        let flags = flags.join(",");
        let arguments = ["-t", options.fs_type.as_str(), "-o", &flags].map(OsStr::new);
        let arguments = [arguments.as_slice(), &[device.path.as_os_str(), path.as_os_str()]].concat();
        mount(&arguments).await.map_err(|error| match &error {
            ToolError::Failed { error_output, .. } if contains_any(error_output, &DAMAGE_MESSAGES) => {
                let (path, error_output) = (device.path.clone(), error_output.clone());
                MountError::Damaged { path, fs_type: options.fs_type, error_output }
            }
            ToolError::Failed { error_output, .. } if contains_any(error_output, &REFUSAL_MESSAGES) => {
                MountError::Refused {
                    path: device.path.clone(),
                    fs_type: options.fs_type,
                    options: flags.clone(),
                    error_output: error_output.clone(),
                }
            }
            ToolError::Start { .. }
            | ToolError::TimedOut { .. }
            | ToolError::StillRuns { .. }
            | ToolError::Failed { .. } => error.into(),
        })
    }

    async fn mount_empty(&self, device: &Device, path: &Path, flags: &[String]) -> Result<(), MountError> {
        // The size is for the statistics. It takes no memory, as nothing can be written.
        let options = [flags, &[format!("ro,mode=755,size={}", device.size_bytes)]].concat().join(",");
        let source = format!("{EMPTY_SOURCE}{}", device.volume);
        let arguments = ["-t", EMPTY_FS_TYPE, "-o", &options, &source].map(OsStr::new);
        Ok(mount(&[arguments.as_slice(), &[path.as_os_str()]].concat()).await?)
    }

    async fn bind(&self, from: &Path, to: &Path, options: &BindOptions) -> Result<(), MountError> {
        let options = bind_flags("bind", options);
        Ok(mount(&["-o".as_ref(), options.as_ref(), from.as_os_str(), to.as_os_str()]).await?)
    }

    async fn rebind(&self, path: &Path, options: &BindOptions) -> Result<(), MountError> {
        let options = bind_flags("remount,bind", options);
        Ok(mount(&["-o".as_ref(), options.as_ref(), path.as_os_str()]).await?)
    }

    async fn unmount(&self, path: &Path) -> Result<(), MountError> {
        tool::succeed("umount", &[path.as_os_str()], Duration::from_millis(MOUNT_LIMIT_MS)).await?;
        Ok(())
    }

    async fn block_target(&self, path: &Path) -> Result<Option<BlockTarget>, MountError> {
        let metadata = match fs::symlink_metadata(path) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(MountError::io("read the metadata of", path)(error)),
        };
        if metadata.is_file() && metadata.len() == 0 {
            return Ok(None);
        }
        if !metadata.file_type().is_block_device() {
            return Err(MountError::Foreign { path: path.to_path_buf(), what: "not a block device" });
        }
        let rdev = metadata.rdev();
        let mount =
            statvfs(path).map_err(|errno| MountError::io("read the mount flags of", path)(errno.into()))?;
        Ok(Some(BlockTarget {
            device: DeviceId::Number { major: major(rdev), minor: minor(rdev) },
            read_only: metadata.permissions().mode() & WRITABLE_BITS == 0
                || mount.f_flag.contains(StatVfsMountFlags::RDONLY),
        }))
    }

    async fn make_block_target(
        &self,
        device: &Device,
        path: &Path,
        read_only: bool,
    ) -> Result<(), MountError> {
        // An existing file is empty: see `block_target`.
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(MOUNT_POINT_MODE)
            .open(path)
            .map_err(MountError::io("create a mount point at", path))?;
        // The kernel allows writes to a device through a read-only mount. The flag only records how the
        // volume was published; the container runtime restricts access to the device.
        self.bind(&device.path, path, &BindOptions { read_only, flags: Vec::new() }).await
    }

    async fn remove_block_target(&self, path: &Path) -> Result<(), MountError> {
        for _ in 0..MAX_STACKED_NODES {
            let Some(entry) = self.table().await?.into_iter().rfind(|entry| entry.path == path) else {
                break;
            };
            if !entry.is_part() {
                return Err(MountError::Foreign { path: path.to_path_buf(), what: "a mounted file system" });
            }
            // Lazy, because a pod that has opened the path would keep it busy. The pod keeps the device open,
            // which keeps the volume connected.
            let arguments = ["--lazy".as_ref(), path.as_os_str()];
            tool::succeed("umount", &arguments, Duration::from_millis(MOUNT_LIMIT_MS)).await?;
        }
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(MountError::io("remove", path)(error))
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    async fn usage(&self, path: &Path) -> Result<Usage, MountError> {
        let mounted_at = path.to_path_buf();
        Ok(self.pending.with_timeout(READ_LIMIT_MS, "measure", path, move || usage_of(&mounted_at)).await?)
    }

    async fn stopped(&self, entry: &MountEntry) -> Result<Option<String>, MountError> {
        if let Some(why) = health::stopped_by_options(entry) {
            return Ok(Some(why));
        }
        let mounted_at = entry.path.clone();
        let open = move || health::stopped_by_opening(&mounted_at);
        Ok(self.pending.with_timeout(READ_LIMIT_MS, "open", &entry.path, open).await?)
    }

    async fn logged_errors(&self, device: &Device, fs_type: FsType) -> Result<u64, MountError> {
        health::logged_errors(&self.roots.sysfs, device, fs_type)
            .map_err(MountError::io("read the errors of", &device.path))
    }

    async fn trim(&self, entry: &MountEntry, bytes: Range<u64>) -> Result<(), MountError> {
        let mount = entry.clone();
        Ok(self
            .trimming
            .with_timeout(TRIM_LIMIT_MS, "trim", &entry.path, move || discard::free_blocks(&mount, bytes))
            .await?)
    }

    async fn grow(&self, device: &Device, mounted_at: &Path, fs_type: FsType) -> Result<(), MountError> {
        let limit = Duration::from_millis(GROW_LIMIT_MS);
        match fs_type {
            FsType::Ext4 => tool::succeed("resize2fs", &[device.path.as_os_str()], limit).await?,
            FsType::Xfs => {
                tool::succeed("xfs_growfs", &["-d".as_ref(), mounted_at.as_os_str()], limit).await?
            }
        };
        Ok(())
    }
}

/// All options of the bind mount: a remount removes those that are omitted.
fn bind_flags(action: &str, options: &BindOptions) -> String {
    let mut flags = vec![action];
    flags.extend(options.read_only.then_some("ro"));
    flags.extend(options.flags.iter().map(String::as_str));
    flags.join(",")
}

fn contains_any(error_output: &str, messages: &[&str]) -> bool {
    messages.iter().any(|message| error_output.contains(message))
}

async fn mount(arguments: &[&OsStr]) -> Result<(), ToolError> {
    tool::succeed("mount", arguments, Duration::from_millis(MOUNT_LIMIT_MS)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use types::VolumeId;

    #[tokio::test]
    async fn hold_refuses_a_path_of_another_device() {
        // Any device node works; this one always exists.
        let device = |minor| Device {
            volume: VolumeId::parse("pvc-1").unwrap(),
            id: DeviceId::Number { major: 1, minor },
            path: "/dev/null".into(),
            size_bytes: 0,
        };
        let mounts = KernelMounts::default();
        assert!(mounts.hold(&device(3)).await.is_ok());
        let other = mounts.hold(&device(4)).await.unwrap_err().to_string();
        assert!(other.contains("another device now"), "{other}");
    }
}
