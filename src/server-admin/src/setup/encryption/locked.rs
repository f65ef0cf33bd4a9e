//! A locked pool, and `rds-csi storage-server unlock`.
//!
//! Each pool has its own port, which only its exports open. So nodes find a locked pool's port closed, and keep retrying.

use std::fs;
use std::io::IsTerminal;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use commands::output::print;
use storage_server::{Finding, Pool, ServerConfig, Verdict};

use super::crypttab::{self, CRYPTTAB};
use super::luks;
use super::secret::Secret;
use crate::instance::Instance;
use crate::setup::system::tool;

/// `None` if the pool is unlocked or not encrypted. It needs no privilege.
pub(crate) fn why_locked(instance: &Instance) -> Option<String> {
    let entry = crypttab::find(instance).filter(|entry| luks::open_as(entry.uuid).is_none())?;
    let pool = instance.0.as_ref().map(|name| format!(" --pool {name}")).unwrap_or_default();
    Some(if entry.disk().exists() {
        format!("the pool is locked; run `rds-csi storage-server unlock{pool}` on the server")
    } else {
        format!("the pool is locked, and its encrypted disk {} is missing", entry.disk().display())
    })
}

/// The same, but a stale line in crypttab does not stop a pool that has moved to another disk.
pub(crate) fn why_unusable(instance: &Instance, config: &ServerConfig) -> Option<String> {
    why_locked(instance).filter(|_| match &config.pair {
        Some(pair) => !pair.disk.exists(),
        None => !Pool::exists(config).unwrap_or(false),
    })
}

/// `None` if the pool is not encrypted.
pub(crate) fn finding(instance: &Instance) -> Option<Finding> {
    let entry = crypttab::find(instance)?;
    let file = entry.key_file.display();
    let devices = tool("lsblk", &["--raw", "--noheadings", "--output=KNAME,UUID"]).run().unwrap_or_default();
    let clone =
        unused_with(&devices, &entry.uuid.to_string(), Path::new("/sys/class/block")).unwrap_or_default();
    let (verdict, detail) = match why_locked(instance) {
        Some(why) => (Verdict::Failed, why),
        None if !clone.is_empty() => (
            Verdict::Warning,
            format!(
                "/dev/{clone} has the same UUID as the disk that is unlocked, so a boot can unlock either. Find out which of the two \
                 has the newest data, as the last boot may have taken the copy, and take the other one out; \
                 `lsblk --inverse {}` names the unlocked disk",
                instance.mapped_disk().display()
            ),
        ),
        None if entry.has_tpm => (Verdict::Ok, "LUKS, set to be unlocked by the TPM".to_owned()),
        None if !entry.key_file.is_absolute() => {
            (Verdict::Ok, "LUKS; each boot needs the passphrase".to_owned())
        }
        None if entry.key_file.exists() => (Verdict::Ok, format!("LUKS, with the key {file}")),
        None => (
            Verdict::Warning,
            format!("{file} is missing, which the next boot needs; run setup with --encrypt"),
        ),
    };
    Some(Finding { subject: "encryption", verdict, detail })
}

/// A device of `lsblk`'s list that has this UUID, and no device on top. The unlocked disk has one, as has each path of a multipath.
fn unused_with<'a>(devices: &'a str, uuid: &str, sysfs: &Path) -> Option<&'a str> {
    let is_unused = |name: &&str| {
        fs::read_dir(sysfs.join(name).join("holders")).is_ok_and(|mut all| all.next().is_none())
    };
    devices.lines().filter_map(|line| line.strip_suffix(uuid)?.strip_suffix(' ')).find(is_unused)
}

pub(crate) fn unlock(instance: &Instance, config: &ServerConfig, key: Option<&Path>) -> Result<()> {
    let name = instance.mapping();
    let entry = crypttab::find(instance)
        .with_context(|| format!("this pool is not encrypted: {CRYPTTAB} has no line {name}"))?;
    if luks::open_as(entry.uuid).is_some() {
        return print("the pool is already unlocked\n");
    }
    ensure!(entry.disk().exists(), "the encrypted disk {} is missing", entry.disk().display());
    ensure!(
        key.is_some() || std::io::stdin().is_terminal(),
        "--encryption-key: is needed without a terminal"
    );
    let secret = key.map(Secret::read).transpose()?;
    // The stop ends the prompt at the console. The start finds the disk unlocked, or prompts again.
    tool("systemctl", &["stop", &instance.cryptsetup_unit()]).succeeds();
    let opened = luks::open(&entry.disk(), instance, secret.as_ref());
    tool("systemctl", &["start", "--no-block", &instance.cryptsetup_unit()]).succeeds();
    opened?;
    if config.pair.is_none() && tool("systemctl", &["is-enabled", &instance.exports_unit()]).succeeds() {
        tool("systemctl", &["start", &instance.exports_unit()])
            .run()
            .context("the pool is unlocked, but not served")?;
    }
    print("the pool is unlocked\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_device_with_the_uuid_is_a_clone() {
        let sysfs = tempfile::tempdir().unwrap();
        for directory in ["vda/holders", "vdb/holders/dm-0", "vdc/holders"] {
            fs::create_dir_all(sysfs.path().join(directory)).unwrap();
        }
        assert_eq!(unused_with("vda other\nvdb own\nvdc \n", "own", sysfs.path()), None);
        assert_eq!(unused_with("vda other\nvdb own\nvdc own\n", "own", sysfs.path()), Some("vdc"));
    }
}
