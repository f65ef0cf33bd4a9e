//! The lines of /etc/fstab.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::system;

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
pub(super) fn line(uuid: &str, directory: &Path, kind: &str) -> String {
    format!("UUID={uuid} {} {kind} nofail,x-systemd.device-timeout=0 0 0", directory.display())
}
