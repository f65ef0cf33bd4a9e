//! The lines of /etc/fstab.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::system;
use crate::server::XFS_OPTION_WITH_CACHE;

pub(super) const FSTAB: &str = "/etc/fstab";

pub(super) struct Entry {
    /// A path, or a tag such as `UUID=...`.
    pub(super) source: String,
    pub(super) target: PathBuf,
}

pub(super) fn read() -> Result<Vec<Entry>> {
    let content = system::read(FSTAB)?.unwrap_or_default();
    let entry = |line: &str| {
        let mut fields = line.split_whitespace();
        let source = fields.next().filter(|source| !source.starts_with('#'))?;
        Some(Entry { source: source.replace('"', ""), target: fields.next()?.into() })
    };
    Ok(String::from_utf8_lossy(&content).lines().filter_map(entry).collect())
}

/// The machine boots without the disk, and the unit waits for it without a limit.
pub(super) fn line(uuid: &str, directory: &Path, kind: &str, has_cache: bool) -> String {
    let mut options = vec!["nofail", "x-systemd.device-timeout=0"];
    options.extend((has_cache && kind == "xfs").then_some(XFS_OPTION_WITH_CACHE));
    format!("UUID={uuid} {} {kind} {} 0 0", directory.display(), options.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_xfs_on_a_disk_with_a_cache_gets_larger_log_buffers() {
        let is_tuned =
            |(kind, has_cache)| line("1", Path::new("/pool"), kind, has_cache).contains("logbsize");
        assert_eq!([("xfs", true), ("xfs", false), ("btrfs", true)].map(is_tuned), [true, false, false]);
    }
}
