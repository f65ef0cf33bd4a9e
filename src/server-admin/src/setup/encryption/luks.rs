//! The changes that put a pool on LUKS, made by cryptsetup and systemd.
//!
//! An empty disk reads as noise through a cipher. So the header's label carries the proof of emptiness, until the inside has
//! the mark of a disk that is being formatted.

use std::fmt;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use uuid::Uuid;

use super::crypttab::{self, CRYPTTAB, Entry};
use super::secret::Secret;
use crate::instance::Instance;
use crate::setup::disk::{Disk, State};
use crate::setup::system::{self, Tool, tool};

pub(in crate::setup) const LABEL: &str = "rds-csi-luks";
/// The disk was proven to be empty, and no file system was begun inside.
pub(in crate::setup) const LABEL_OF_NEW: &str = "rds-csi-luks-new";
pub(in crate::setup) const HEADER_BYTES: u64 = 16 << 20;
pub(in crate::setup) const KEYS: &str = "/etc/rds-csi/keys";

pub(in crate::setup) enum LuksStep {
    Format(Disk, Uuid, Secret),
    Open(Disk, Instance, Secret),
    Prepare(Disk, Instance),
    StoreKey(Uuid, Secret),
    RemoveKey(Uuid),
    EnrollTpm(Disk, Secret),
    RemoveTpm(Disk, Secret),
    Register(Entry),
}

/// Named after the disk, so that the key of a new disk never replaces that of an old one.
pub(in crate::setup) fn key_file(uuid: Uuid) -> PathBuf {
    format!("{KEYS}/{uuid}.key").into()
}

/// The name under which the disk with this header is unlocked. It needs no privilege.
pub(in crate::setup) fn open_as(uuid: Uuid) -> Option<String> {
    let prefix = format!("CRYPT-LUKS2-{}-", uuid.simple());
    fs::read_dir("/sys/block").ok()?.flatten().find_map(|device| {
        let found = fs::read_to_string(device.path().join("dm/uuid")).ok()?;
        Some(found.trim().strip_prefix(prefix.as_str())?.to_owned())
    })
}

fn header(disk: &Disk) -> Result<String> {
    tool("cryptsetup", &["luksDump"]).with(&disk.path).run()
}

/// Whether `luksFormat` was interrupted between the header and its first key.
pub(in crate::setup) fn is_keyless(disk: &Disk) -> bool {
    disk.tag("LABEL").is_ok_and(|label| label == LABEL_OF_NEW)
        && header(disk).is_ok_and(|text| !text.contains(": luks2"))
}

pub(in crate::setup) fn has_tpm(disk: &Disk) -> bool {
    header(disk).is_ok_and(|text| text.contains("systemd-tpm2"))
}

pub(in crate::setup) fn opens_by_tpm(disk: &Disk) -> bool {
    has_tpm(disk)
        && tool("cryptsetup", &["open", "--test-passphrase", "--token-only"]).with(&disk.path).succeeds()
}

pub(in crate::setup) fn check_key(disk: &Path, secret: &Secret) -> Result<()> {
    run_with_key(tool("cryptsetup", &["open", "--test-passphrase"]).with(disk), disk, secret)
}

/// Without `secret`, cryptsetup asks at the terminal.
pub(in crate::setup) fn open(disk: &Path, instance: &Instance, secret: Option<&Secret>) -> Result<()> {
    let call = tool("cryptsetup", &["open", "--allow-discards"]).with(disk).with(instance.mapping());
    match secret {
        Some(secret) => run_with_key(call, disk, secret),
        None => call.reading(std::process::Stdio::inherit()).run().map(drop),
    }
}

fn run_with_key(call: Tool, disk: &Path, secret: &Secret) -> Result<()> {
    // The TPM must not make a wrong key seem right.
    let call = call.with("--disable-external-tokens").with("--key-file=-").reading(secret.input()?);
    call.run().map(drop).with_context(|| format!("--encryption-key: does not unlock {}", disk.display()))
}

async fn format(disk: &Disk, uuid: Uuid, secret: &Secret) -> Result<()> {
    ensure!(
        is_keyless(disk) || disk.state(None).await? == State::Erasable,
        "{disk} has changed since it was examined"
    );
    // The default of up to 1 GiB could keep a smaller machine from unlocking the disk.
    tool(
        "cryptsetup",
        &["luksFormat", "--batch-mode", "--type=luks2", "--key-file=-", "--pbkdf-memory=262144"],
    )
    .with(format!("--label={LABEL_OF_NEW}"))
    .with(format!("--uuid={uuid}"))
    .with(format!("--offset={}", HEADER_BYTES / 512))
    // A power cut could tear a larger sector, and the disks of a pair need equal ones.
    .with(format!("--sector-size={}", disk.sector_bytes()?))
    .with(&disk.path)
    .reading(secret.input()?)
    .run()
    .map(drop)
}

fn enroll(disk: &Disk, secret: &Secret, options: &[&str]) -> Result<()> {
    let call = tool("systemd-cryptenroll", options).with("--unlock-key-file=/dev/stdin").with(&disk.path);
    call.reading(secret.input()?).run().map(drop)
}

impl LuksStep {
    pub(in crate::setup) async fn apply(&self) -> Result<()> {
        match self {
            Self::Format(disk, uuid, secret) => format(disk, *uuid, secret).await,
            Self::Open(disk, instance, secret) => open(&disk.path, instance, Some(secret)),
            Self::Prepare(disk, instance) => {
                Disk::open(&instance.mapped_disk())?.mark_noise_as_empty().await?;
                tool("cryptsetup", &["config", "--label", LABEL]).with(&disk.path).run().map(drop)
            }
            Self::StoreKey(uuid, secret) => {
                DirBuilder::new().recursive(true).mode(0o700).create(KEYS).context(KEYS)?;
                system::write(&key_file(*uuid), secret.bytes(), 0o600)?;
                // Also the new directories.
                Ok(rustix::fs::syncfs(File::open(KEYS)?)?)
            }
            Self::RemoveKey(uuid) => system::remove(&key_file(*uuid)),
            Self::EnrollTpm(disk, secret) => enroll(disk, secret, &["--tpm2-device=auto", "--tpm2-pcrs=7"]),
            Self::RemoveTpm(disk, secret) => enroll(disk, secret, &["--wipe-slot=tpm2"]),
            Self::Register(entry) => {
                crypttab::set(&entry.name, Some(&entry.line()))?;
                tool("systemctl", &["daemon-reload"]).run().map(drop)
            }
        }
    }
}

impl fmt::Display for LuksStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Format(disk, ..) => write!(f, "encrypt {disk} with LUKS2"),
            Self::Open(disk, instance, _) => {
                write!(f, "unlock {disk} as {}, which the later steps use", instance.mapped_disk().display())
            }
            Self::Prepare(_, instance) => write!(f, "mark {} as empty", instance.mapped_disk().display()),
            Self::StoreKey(uuid, _) => write!(f, "store the key in {}", key_file(*uuid).display()),
            Self::RemoveKey(uuid) => write!(f, "remove {}", key_file(*uuid).display()),
            Self::EnrollTpm(disk, _) => write!(f, "let this machine's TPM unlock {disk}"),
            Self::RemoveTpm(disk, _) => write!(f, "remove the earlier TPM key from {disk}"),
            Self::Register(entry) => write!(f, "write to {CRYPTTAB}: {}", entry.line()),
        }
    }
}
