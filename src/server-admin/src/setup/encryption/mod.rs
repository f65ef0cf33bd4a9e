//! Decides whether a disk may be encrypted or unlocked, and how it is unlocked at boot.

pub(super) mod crypttab;
pub(crate) mod locked;
pub(super) mod luks;
pub(super) mod secret;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use uuid::Uuid;

use super::disk::{Disk, MIN_BYTES, State};
use super::step::Step;
use super::{software, system};
use crate::instance::Instance;
use crypttab::{CRYPTTAB, Entry};
use luks::{HEADER_BYTES, LABEL, LABEL_OF_NEW, LuksStep};
use secret::Secret;

const TPM: &str = "/dev/tpmrm0";
const DROP_IN: &str = "# multi-user.target must not wait for a locked pool.
[Unit]
DefaultDependencies=no
After=basic.target
Before=shutdown.target
Conflicts=shutdown.target
";

#[derive(Debug, Args)]
pub(super) struct EncryptionArguments {
    /// Put the pool on LUKS, and unlock it at boot in this way
    #[arg(long, value_name = "HOW", requires = "encryption_key")]
    encrypt: Option<Method>,
    /// With --encrypt: a file with the key, as one line of text; - for standard input. Keep a copy: it is also the recovery key
    #[arg(long, value_name = "FILE", requires = "encrypt")]
    pub(super) encryption_key: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Method {
    /// With a copy of the key on the system's disk
    File,
    /// With this machine's TPM 2.0
    Tpm,
    /// With the key, typed at the console or given to `unlock`
    Passphrase,
}

#[derive(Default)]
pub(super) struct Layer {
    /// The device to examine for the pool; `None` while that cannot be read. An empty disk stands in for its later inside.
    pub(super) device: Option<PathBuf>,
    /// What the header will take of such an empty disk.
    pub(super) header_bytes: u64,
    pub(super) is_encrypted: bool,
    /// These steps make the inside readable. The machine is then examined again.
    pub(super) opening: Vec<Step>,
    pub(super) steps: Vec<Step>,
}

impl EncryptionArguments {
    pub(super) async fn examine(
        &self,
        instance: &Instance,
        path: &Path,
        secret: Option<&Secret>,
    ) -> Result<Layer> {
        let layer = match self.encrypt.zip(secret) {
            Some((method, secret)) => as_ordered(instance, path, method, secret).await,
            None => as_it_is(instance, path),
        };
        let mut layer = layer.with_context(|| format!("--disk {}", path.display()))?;
        if layer.is_encrypted {
            let drop_in = format!("/etc/systemd/system/{}.d/encryption.conf", instance.exports_unit());
            layer.steps.extend(software::file(&drop_in, DROP_IN.into(), 0o644)?);
        }
        Ok(layer)
    }
}

/// The UUID of a header that set-up has written.
pub(super) fn own_header(disk: &Disk) -> Option<Uuid> {
    let is_own = has_header(disk) && [LABEL, LABEL_OF_NEW].contains(&disk.tag("LABEL").ok()?.as_str());
    if is_own { Uuid::try_parse(&disk.tag("UUID").ok()?).ok() } else { None }
}

fn has_header(disk: &Disk) -> bool {
    disk.tag("TYPE").is_ok_and(|kind| kind == "crypto_LUKS")
}

/// Without the flags, as for an upgrade.
fn as_it_is(instance: &Instance, path: &Path) -> Result<Layer> {
    let Some(entry) = crypttab::find(instance) else {
        ensure!(
            Disk::open(path).ok().as_ref().and_then(own_header).is_none(),
            "the disk has the LUKS header of an encrypted pool; to keep that pool, add --encrypt and --encryption-key"
        );
        return Ok(Layer { device: Some(path.to_owned()), ..Layer::default() });
    };
    let (disk, mapped) = (Disk::open(path)?, instance.mapped_disk());
    ensure!(
        own_header(&disk) == Some(entry.uuid) || disk.is_at(&mapped.display().to_string()),
        "this pool is encrypted, and on another disk; name that disk, or add --encrypt for its replacement. If the pool is \
         to be unencrypted, remove the line {} from {CRYPTTAB}",
        entry.name
    );
    if let Some(why) = locked::why_locked(instance) {
        bail!(why);
    }
    Ok(Layer { device: Some(mapped), is_encrypted: true, ..Layer::default() })
}

async fn as_ordered(instance: &Instance, path: &Path, method: Method, secret: &Secret) -> Result<Layer> {
    ensure!(
        method != Method::Tpm || Path::new(TPM).exists(),
        "--encrypt tpm: this machine has no TPM 2.0 at {TPM}; enable it in the firmware, or use file or passphrase"
    );
    let disk = Disk::open(path)?;
    let known = own_header(&disk).filter(|_| !luks::is_keyless(&disk));
    let uuid = known.unwrap_or_else(Uuid::new_v4);
    let mut layer = Layer {
        is_encrypted: true,
        opening: software::for_encryption(method == Method::Tpm)?,
        ..Layer::default()
    };
    refuse_other_disks(instance, uuid)?;
    if known.is_none() {
        secret.check_new()?;
        if !luks::is_keyless(&disk) {
            require_empty(&disk).await?;
            (layer.device, layer.header_bytes) = (Some(disk.path.clone()), HEADER_BYTES);
        }
        layer.opening.push(Step::Luks(LuksStep::Format(disk.clone(), uuid, secret.clone())));
    } else if system::has("cryptsetup") {
        luks::check_key(&disk.path, secret)?;
    }
    if luks::open_as(uuid) == Some(instance.mapping()) {
        ensure!(
            disk.carries(&instance.mapped_disk())?,
            "another disk with the same UUID is unlocked for this pool; name that disk, and take the copy out"
        );
    } else {
        disk.refuse_known_users()?;
        ensure!(
            !instance.mapped_disk().exists(),
            "another disk is unlocked for this pool; if that one has failed, stop the pool's units, and run `cryptsetup close {}`",
            instance.mapping()
        );
        layer.opening.push(Step::Luks(LuksStep::Open(disk.clone(), instance.clone(), secret.clone())));
    }
    if known.is_none() || disk.tag("LABEL")? == LABEL_OF_NEW {
        layer.opening.push(Step::Luks(LuksStep::Prepare(disk.clone(), instance.clone())));
    }
    if layer.opening.is_empty() {
        layer.device = Some(instance.mapped_disk());
    }
    layer.steps = for_boot(instance, &disk, uuid, method, secret)?;
    Ok(layer)
}

async fn require_empty(disk: &Disk) -> Result<()> {
    const ONLY_EMPTY: &str = "--encrypt needs an empty disk, and encrypts no existing pool";
    ensure!(
        !has_header(disk),
        "the disk has a LUKS header already, which setup has not written; name an empty disk, or unlock this one yourself \
         and name its mapping without --encrypt"
    );
    ensure!(disk.state(None).await.context(ONLY_EMPTY)? == State::Erasable, "{ONLY_EMPTY}");
    let needed = MIN_BYTES + HEADER_BYTES;
    ensure!(disk.size_bytes >= needed, "LUKS and XFS need {}", text::units::size(needed));
    Ok(())
}

/// The other checks cannot see a pool that is locked.
fn refuse_other_disks(instance: &Instance, uuid: Uuid) -> Result<()> {
    for entry in crypttab::all() {
        if entry.name == instance.mapping() {
            ensure!(
                entry.uuid == uuid || !entry.disk().exists(),
                "this pool is on {}, and setup never replaces a pool; name that disk, or take it out",
                entry.disk().display()
            );
        } else {
            ensure!(entry.uuid != uuid, "{CRYPTTAB} has the disk as {}; check --pool", entry.name);
        }
    }
    Ok(())
}

/// The new way works before the old one is removed.
fn for_boot(
    instance: &Instance,
    disk: &Disk,
    uuid: Uuid,
    method: Method,
    secret: &Secret,
) -> Result<Vec<Step>> {
    let (stored, mut steps) = (system::read(luks::key_file(uuid))?, Vec::new());
    let (has_file, has_tpm) = (method == Method::File, method == Method::Tpm);
    let remove_tpm = || luks::has_tpm(disk).then(|| LuksStep::RemoveTpm(disk.clone(), secret.clone()));
    if has_file && stored.as_deref() != Some(secret.bytes()) {
        steps.push(LuksStep::StoreKey(uuid, secret.clone()));
    }
    if has_tpm && !luks::opens_by_tpm(disk) {
        // systemd would take the key of a lost TPM with the same PCRs for this one's.
        steps.extend(remove_tpm());
        steps.push(LuksStep::EnrollTpm(disk.clone(), secret.clone()));
    }
    let key_file = if has_file { luks::key_file(uuid) } else { PathBuf::from("none") };
    let entry = Entry { name: instance.mapping(), uuid, key_file, has_tpm };
    // Options that the operator has added are not compared.
    if crypttab::find(instance).is_none_or(|found| found.line() != entry.line()) {
        steps.push(LuksStep::Register(entry));
    }
    if !has_file && stored.is_some() {
        steps.push(LuksStep::RemoveKey(uuid));
    }
    if !has_tpm {
        steps.extend(remove_tpm());
    }
    Ok(steps.into_iter().map(Step::Luks).collect())
}
