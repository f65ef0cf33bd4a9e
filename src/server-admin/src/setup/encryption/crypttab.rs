//! A pool's line in /etc/crypttab, which is the machine's only record that the pool is encrypted.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use uuid::Uuid;

use crate::instance::Instance;
use crate::setup::system;

pub(in crate::setup) const CRYPTTAB: &str = "/etc/crypttab";

pub(in crate::setup) struct Entry {
    pub(in crate::setup) name: String,
    /// That of the LUKS header.
    pub(in crate::setup) uuid: Uuid,
    pub(in crate::setup) key_file: PathBuf,
    pub(in crate::setup) has_tpm: bool,
}

impl Entry {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_whitespace();
        Some(Self {
            name: fields.next().filter(|name| !name.starts_with('#'))?.to_owned(),
            uuid: Uuid::try_parse(fields.next()?.strip_prefix("UUID=")?.trim_matches('"')).ok()?,
            key_file: fields.next().unwrap_or("none").into(),
            has_tpm: fields.next().is_some_and(|options| options.contains("tpm2-device=")),
        })
    }

    /// With `nofail`, the boot goes on beside a prompt or a failure.
    pub(in crate::setup) fn line(&self) -> String {
        let tpm = if self.has_tpm { ",tpm2-device=auto" } else { "" };
        let prompt = if self.has_tpm || self.key_file.is_absolute() { "headless=true" } else { "tries=0" };
        format!(
            "{} UUID={} {} luks,discard,nofail,x-systemd.device-timeout=0,{prompt}{tpm}",
            self.name,
            self.uuid,
            self.key_file.display()
        )
    }

    pub(in crate::setup) fn disk(&self) -> PathBuf {
        format!("/dev/disk/by-uuid/{}", self.uuid).into()
    }
}

pub(in crate::setup) fn all() -> Vec<Entry> {
    let content = fs::read(CRYPTTAB).unwrap_or_default();
    String::from_utf8_lossy(&content).lines().filter_map(Entry::parse).collect()
}

pub(in crate::setup) fn find(instance: &Instance) -> Option<Entry> {
    all().into_iter().find(|entry| entry.name == instance.mapping())
}

/// Replaces or removes the line with this name, and keeps all others as they are.
pub(in crate::setup) fn set(name: &str, line: Option<&str>) -> Result<()> {
    let content = replaced(&system::read(CRYPTTAB)?.unwrap_or_default(), name, line);
    let mode = fs::metadata(CRYPTTAB).map_or(0o644, |found| found.permissions().mode());
    system::write(Path::new(CRYPTTAB), &content, mode)
}

fn replaced(content: &[u8], name: &str, line: Option<&str>) -> Vec<u8> {
    let is_kept = |line: &&[u8]| String::from_utf8_lossy(line).split_whitespace().next() != Some(name);
    let mut kept: Vec<u8> =
        Vec::from_iter(content.split_inclusive(|byte| *byte == b'\n').filter(is_kept)).concat();
    if let Some(line) = line {
        if kept.last().is_some_and(|last| *last != b'\n') {
            kept.push(b'\n');
        }
        kept.extend(line.bytes().chain(*b"\n"));
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_lines_stay() {
        let content = b"# pool\npool old\npool_b other";
        assert_eq!(replaced(content, "pool", Some("pool new")), b"# pool\npool_b other\npool new\n");
        assert_eq!(replaced(content, "pool", None), b"# pool\npool_b other");
    }
}
