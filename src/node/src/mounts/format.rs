//! Creates file systems.
//!
//! The tools are never forced, so they refuse a device that is mounted or in exclusive use. The caller must
//! have proven that the device is empty: `mkfs.ext4` asks about signatures only on a terminal. Options of the
//! StorageClass come last and override these changes to the tools' defaults:
//!
//! - No discard (`-E nodiscard`, `-K`). The device has just been read as zeros, so a discard frees nothing,
//!   and it would be the largest single command that the appliance ever receives.
//! - ext4 reserves no space for root (`-m 0`). The default, 5 %, would be lost to every pod that does not run
//!   as root. Kubernetes' own mounter does the same.
//! - The log of XFS has at most 256 MiB. `mkfs.xfs` zeroes it with one request, and many kernels complete a
//!   larger one only in part. The proof that the device is empty does not read all of it.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use linux::tool::{self, ToolError, ToolOutput};
use types::FsType;

use super::MountError;
use crate::fabric::Device;

/// The extended option of `mke2fs` that turns off discards.
const NO_DISCARD: &str = "nodiscard";
/// The largest log of XFS, and the size of a volume above which `mkfs.xfs` would choose a larger one.
const MAX_XFS_LOG: &str = "size=256m";
const LARGE_XFS_BYTES: u64 = 512 << 30;
/// Timeout, in ms.
const FORMAT_LIMIT_MS: u64 = 600_000;

/// Creates a file system with the options of the StorageClass.
pub(super) async fn format(device: &Device, fs_type: FsType, options: &[String]) -> Result<(), MountError> {
    let limits_log =
        fs_type == FsType::Xfs && can_limit_log(&device.path, device.size_bytes, options).await?;
    mkfs(fs_type, &all_options(fs_type, limits_log, options), &device.path).await?;
    Ok(())
}

async fn mkfs(fs_type: FsType, options: &[String], device: &Path) -> Result<ToolOutput, ToolError> {
    let tool = match fs_type {
        FsType::Ext4 => "mkfs.ext4",
        FsType::Xfs => "mkfs.xfs",
    };
    let mut arguments: Vec<&OsStr> = options.iter().map(OsStr::new).collect();
    arguments.push(device.as_os_str());
    tool::succeed(tool, &arguments, Duration::from_millis(FORMAT_LIMIT_MS)).await
}

/// `mkfs.xfs` refuses a second size, and one that does not fit the class's allocation groups or stripes. So a dry run decides.
async fn can_limit_log(device: &Path, size_bytes: u64, options: &[String]) -> Result<bool, ToolError> {
    if size_bytes <= LARGE_XFS_BYTES {
        return Ok(false);
    }
    let dry_run = [vec!["-N".to_owned()], all_options(FsType::Xfs, true, options)].concat();
    match mkfs(FsType::Xfs, &dry_run, device).await {
        Err(ToolError::Failed { .. }) if !options.is_empty() => Ok(false),
        outcome => outcome.map(|_| true),
    }
}

/// Our defaults, followed by the options of the StorageClass.
fn all_options(fs_type: FsType, limits_log: bool, options: &[String]) -> Vec<String> {
    let defaults: &[&str] = match fs_type {
        FsType::Ext4 => &["-q", "-m", "0", "-E", NO_DISCARD],
        FsType::Xfs if limits_log => &["-q", "-K", "-l", MAX_XFS_LOG],
        FsType::Xfs => &["-q", "-K"],
    };
    let mut all: Vec<String> = defaults.iter().map(|option| (*option).to_owned()).collect();
    let mut is_extended = false;
    for option in options {
        // mke2fs uses only the last `-E`, so ours is repeated in it. A later value within it overrides ours.
        all.push(if is_extended { format!("{NO_DISCARD},{option}") } else { option.clone() });
        is_extended = fs_type == FsType::Ext4 && option == "-E";
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of the log that the real tool would create, with blocks of 4 KiB.
    async fn xfs_log_mib(size_gib: u64, options: &[&str]) -> u64 {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(size_gib << 30).unwrap();
        let options: Vec<_> = options.iter().map(|option| (*option).to_owned()).collect();
        let limits_log = can_limit_log(image.path(), size_gib << 30, &options).await.unwrap();
        let mut arguments = all_options(FsType::Xfs, limits_log, &options);
        arguments.retain(|option| option != "-q");
        arguments.push("-N".to_owned());
        let printed = mkfs(FsType::Xfs, &arguments, image.path()).await.unwrap().stdout;
        let line = printed.lines().find(|line| line.starts_with("log")).unwrap();
        let blocks = line.split([' ', ',']).find_map(|word| word.strip_prefix("blocks=")).unwrap();
        blocks.parse::<u64>().unwrap().div_ceil(256)
    }

    #[tokio::test]
    #[ignore = "needs root or file system tools: tests/all runs it"]
    async fn the_log_of_xfs_can_be_zeroed_with_one_command() {
        for size_gib in [512, 513, 4096] {
            assert_eq!(xfs_log_mib(size_gib, &[]).await, 256);
        }
        assert_eq!(xfs_log_mib(4096, &["-l", "size=128m"]).await, 128);
        assert_eq!(xfs_log_mib(4096, &["-lsize=128m"]).await, 128);
        assert_eq!(xfs_log_mib(4096, &["-d", "agcount=16"]).await, 256);
        assert_eq!(xfs_log_mib(4096, &["-l", "su=64k"]).await, 256);
    }

    #[test]
    fn options_of_the_class_override_single_defaults() {
        let all = |fs_type, options: &[&str]| {
            let options: Vec<_> = options.iter().map(|option| (*option).to_owned()).collect();
            all_options(fs_type, false, &options).join(" ")
        };
        assert_eq!(all(FsType::Xfs, &["-i", "size=512"]), "-q -K -i size=512");
        assert_eq!(all(FsType::Ext4, &["-m", "1"]), "-q -m 0 -E nodiscard -m 1");
        assert_eq!(
            all(FsType::Ext4, &["-E", "lazy_itable_init=0,discard", "-T", "news"]),
            "-q -m 0 -E nodiscard -E nodiscard,lazy_itable_init=0,discard -T news"
        );
    }
}
