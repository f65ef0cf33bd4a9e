//! The lines of /etc/fstab.

use std::path::{Path, PathBuf};

use anyhow::Result;

use crate::XFS_OPTION_WITH_CACHE;
use crate::setup::system;

pub(in crate::setup) const FSTAB: &str = "/etc/fstab";

pub(in crate::setup) struct Entry {
    /// A path, or a tag such as `UUID=...`.
    pub(in crate::setup) source: String,
    pub(in crate::setup) target: PathBuf,
}

pub(in crate::setup) fn read() -> Result<Vec<Entry>> {
    let content = system::read(FSTAB)?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&content).lines().filter_map(entry).collect())
}

fn entry(line: &str) -> Option<Entry> {
    let mut fields = line.split_whitespace();
    let source = fields.next().filter(|source| !source.starts_with('#'))?;
    Some(Entry { source: source.replace('"', ""), target: fields.next()?.into() })
}

/// Removes the lines for this mount point, and keeps all others as they are.
pub(in crate::setup) fn remove(directory: &Path) -> Result<()> {
    let content = system::read(FSTAB)?.unwrap_or_default();
    let is_kept =
        |line: &&[u8]| entry(&String::from_utf8_lossy(line)).is_none_or(|entry| entry.target != directory);
    let kept = Vec::from_iter(content.split_inclusive(|byte| *byte == b'\n').filter(is_kept)).concat();
    system::write(Path::new(FSTAB), &kept, 0o644)
}

/// The machine boots without the disk, and the unit waits for it without a limit.
pub(in crate::setup) fn line(uuid: &str, directory: &Path, kind: &str, has_cache: bool) -> String {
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
