//! Reads the health and usage of a mounted file system, without writing to it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::io::Errno;
use types::FsType;

use super::{Capacity, MountEntry, Usage};
use crate::fabric::Device;
use crate::fabric::sysfs::{at, unreadable};

/// Mount options that the kernel shows for a file system that has stopped.
const STOPPED_OPTIONS: [&str; 2] = ["shutdown", "emergency_ro"];
/// Directory of ext4 in sysfs.
const EXT4: &str = "fs/ext4";

/// Returns why the file system no longer accepts writes, according to the mount table.
///
/// The first option belongs to the mount itself. `ro` there was requested. `rw` there and `ro` for the file
/// system means that the kernel made it read-only after an error.
pub(super) fn stopped_by_options(entry: &MountEntry) -> Option<String> {
    let has = |wanted: &str| entry.options.iter().any(|option| option == wanted);
    if let Some(option) = STOPPED_OPTIONS.into_iter().find(|option| has(option)) {
        return Some(format!("the kernel reports {option}"));
    }
    let requested_writable = entry.options.first().is_some_and(|option| option == "rw");
    (requested_writable && has("ro")).then(|| "the kernel made it read-only after an error".to_owned())
}

/// Returns why the mounted file system cannot be opened. Can hang if the path to its device is lost.
pub(super) fn stopped_by_opening(path: &Path) -> io::Result<Option<String>> {
    match File::open(path) {
        Ok(_) => Ok(None),
        Err(error) if error.raw_os_error() == Some(Errno::IO.raw_os_error()) => {
            Ok(Some("it returns I/O errors".to_owned()))
        }
        Err(error) => Err(error),
    }
}

/// Number of errors since the last check; 0 for XFS, which does not count them.
pub(super) fn logged_errors(sysfs: &Path, device: &Device, fs_type: FsType) -> io::Result<u64> {
    let (FsType::Ext4, Some(name)) = (fs_type, device.path.file_name()) else { return Ok(0) };
    let mounted = sysfs.join(EXT4);
    // Without this directory every file system would seem to have no errors.
    fs::metadata(&mounted).map_err(at(&mounted))?;
    let file = mounted.join(name).join("errors_count");
    match fs::read_to_string(&file) {
        Ok(text) => text.trim().parse().map_err(|_| unreadable(&file, &text)),
        // It was unmounted in the meantime.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

/// Usage of the file system at `path`: statvfs(3).
pub(super) fn usage_of(path: &Path) -> io::Result<Usage> {
    let seen = rustix::fs::statvfs(path)?;
    let block = seen.f_frsize;
    let filled = |total: u64, free: u64, available: u64, unit: u64| Capacity {
        total: total.saturating_mul(unit),
        used: total.saturating_sub(free).saturating_mul(unit),
        available: available.saturating_mul(unit),
    };
    Ok(Usage {
        bytes: filled(seen.f_blocks, seen.f_bfree, seen.f_bavail, block),
        inodes: filled(seen.f_files, seen.f_ffree, seen.f_favail, 1),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fabric::DeviceId;

    #[test]
    fn logged_errors_are_read_from_sysfs() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = Device {
            volume: types::VolumeId::parse("pvc-1").unwrap(),
            id: DeviceId::Number { major: 259, minor: 1 },
            path: "/dev/nvme1n1".into(),
            size_bytes: 1 << 20,
        };
        let logged = |fs_type| logged_errors(sysfs.path(), &device, fs_type);
        assert!(logged(FsType::Ext4).is_err(), "sysfs has no ext4 directory");
        let mounted = sysfs.path().join("fs/ext4/nvme1n1");
        fs::create_dir_all(&mounted).unwrap();
        assert_eq!(logged(FsType::Ext4).unwrap(), 0, "the file system is not mounted");
        fs::write(mounted.join("errors_count"), "3\n").unwrap();
        assert_eq!(logged(FsType::Ext4).unwrap(), 3);
        assert_eq!(logged(FsType::Xfs).unwrap(), 0, "XFS counts none");
        fs::write(mounted.join("errors_count"), "many\n").unwrap();
        assert!(logged(FsType::Ext4).is_err());
    }

    #[test]
    fn a_requested_read_only_mount_has_not_stopped() {
        let rows = [
            ("rw,relatime,rw", false),
            ("ro,relatime,ro", false),
            ("ro,relatime", false),
            // A read-only bind mount of a writable file system.
            ("ro,noatime,rw", false),
            ("rw,noatime,ro", true),
            ("rw,noatime,rw,shutdown", true),
            ("rw,noatime,rw,emergency_ro", true),
        ];
        let stopped = |options: &str| {
            let options: Vec<_> = options.split(',').map(str::to_owned).collect();
            stopped_by_options(&MountEntry {
                device: DeviceId::Number { major: 259, minor: 1 },
                root: "/".to_owned(),
                path: "/staging".into(),
                fs_type: "ext4".to_owned(),
                read_only: options.iter().any(|option| option == "ro"),
                options,
            })
        };
        for (options, expected) in rows {
            assert_eq!(stopped(options).is_some(), expected, "{options}");
        }
    }
}
