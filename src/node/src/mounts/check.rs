//! Checks file systems before they are mounted.
//!
//! An ext4 is checked with `e2fsck -p` before each writable mount. `e2fsck` reads the superblock to decide
//! what to do. For a clean file system it reads only the superblock and the group descriptors, in some
//! milliseconds. After a crash it replays the journal. If the kernel has logged errors, it checks everything
//! and repairs what is safe to repair. `-y`, which repairs everything without asking, is never used.
//!
//! XFS has no such check: mounting replays its log. If the mount then fails, an administrator must run
//! `xfs_repair`; `-L`, which discards the log, is never used.
//!
//! A file system that is mounted read-only is not checked. The kernel replays its journal anyway: without
//! that (`noload`, `norecovery`) the reader would see an inconsistent state. No other node is attached that
//! the writes could disturb.

use std::ffi::OsStr;
use std::time::Duration;

use linux::DeviceError;
use linux::tool;
use types::FsType;

use super::MountError;
use crate::fabric::Device;

/// Timeout, in ms: a file system of some TB with logged errors is read completely. kubelet's request times
/// out earlier, and its retries report that the stage is still running.
const CHECK_LIMIT_MS: u64 = 4 * 3_600_000;
/// Bit in the exit status of `e2fsck`: it repaired errors, and the file system is consistent.
const REPAIRED: i32 = 1;
/// Exit status of `e2fsck` if it could not start the check, and its message if the device is in exclusive
/// use.
const OPERATIONAL_ERROR: i32 = 8;
const IN_USE: &str = "is in use";
/// The other bits in the exit status of `e2fsck`: e2fsck(8).
const FAILURES: [(i32, &str); 6] = [
    (2, "the node must be rebooted"),
    (4, "it has errors that must be repaired manually"),
    (8, "operational error"),
    (16, "usage error"),
    (32, "the check was cancelled"),
    (128, "shared library error"),
];

/// Checks the file system, and repairs what is safe to repair.
pub(super) async fn check(device: &Device, fs_type: FsType) -> Result<(), MountError> {
    match fs_type {
        FsType::Xfs => return Ok(()),
        FsType::Ext4 => {}
    }
    let limit = Duration::from_millis(CHECK_LIMIT_MS);
    let output = tool::run("e2fsck", &[OsStr::new("-p"), device.path.as_os_str()], limit).await?;
    if output.code == Some(OPERATIONAL_ERROR) && output.error_output().contains(IN_USE) {
        return Err(MountError::Device(DeviceError::Held { path: device.path.clone() }));
    }
    let Some(failure) = failure(output.code) else {
        if output.code == Some(REPAIRED) {
            let said = output.error_output();
            tracing::warn!(volume = %device.volume, said, "e2fsck repaired the file system");
        }
        return Ok(());
    };
    let error_output = format!("{failure}; output of e2fsck: {}", output.error_output());
    Err(MountError::Damaged { path: device.path.clone(), fs_type, error_output })
}

/// Describes a failure from the exit status of `e2fsck -p`; `None` if the file system can be mounted.
fn failure(code: Option<i32>) -> Option<String> {
    let Some(code) = code else { return Some("e2fsck was terminated by a signal".to_owned()) };
    if code & !REPAIRED == 0 {
        return None;
    }
    let failures: Vec<_> =
        FAILURES.iter().filter(|(bit, _)| code & bit != 0).map(|(_, text)| *text).collect();
    Some(if failures.is_empty() { format!("exit status {code}") } else { failures.join(", ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_clean_or_repaired_file_system_passes() {
        for passes in [0, 1] {
            assert_eq!(failure(Some(passes)), None);
        }
        let rows = [
            (Some(2), "reboot"),
            (Some(3), "reboot"),
            (Some(4), "errors"),
            (Some(5), "errors"),
            (Some(8), "operational error"),
            (Some(12), "errors that must be repaired manually, operational error"),
            (Some(16), "usage error"),
            (Some(32), "cancelled"),
            (Some(64), "exit status 64"),
            (Some(128), "shared library"),
            (None, "signal"),
        ];
        for (code, expected) in rows {
            let text = failure(code).unwrap();
            assert!(text.contains(expected), "{code:?}: {text}");
        }
    }
}
