//! The way from a disk to a mounted pool, unless that would replace or hide anything.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use storage_server::{Pool, ServerConfig};
use uuid::Uuid;

use super::disk::{Disk, State};
use super::step::Step;
use super::system::tool;
use crate::setup::disk::fstab::{self, FSTAB};

const ONE_POOL: &str = "setup never replaces a pool";

/// A new pool in the mount point of a missing disk would be hidden by that disk, with all of its volumes.
pub(crate) fn require_mounted(directory: &Path) -> Result<()> {
    let is_listed = fstab::read()?.iter().any(|entry| entry.target == directory);
    ensure!(
        !is_listed || storage_server::is_mount_point(directory),
        "{FSTAB} has a disk for {0}, which is not mounted; run `mount {0}`",
        directory.display()
    );
    Ok(())
}

pub(super) async fn examine(path: &Path, config: &ServerConfig) -> Result<Vec<Step>> {
    let steps = async { steps(Disk::open(path)?, config).await };
    steps.await.with_context(|| format!("--disk {}", path.display()))
}

async fn steps(disk: Disk, config: &ServerConfig) -> Result<Vec<Step>> {
    let (directory, is_pool) = (&config.directory, Pool::exists(config)?);
    let name = directory.display().to_string();
    ensure!(
        !name.contains(|c: char| c.is_whitespace() || "\\%\"".contains(c)),
        "the pool's directory {name:?} has a space or a special character; choose another one in the settings"
    );
    if let Some((source, target)) = mount_below(directory)? {
        let is_mount_point = target == fs::canonicalize(directory)?;
        if disk.is_at(&source) && (is_mount_point || is_pool) {
            return steps_of_mounted(&disk, directory, is_mount_point, is_pool);
        }
        ensure!(!is_pool, "this machine has its pool in {name} on {source}, and {ONE_POOL}; name that disk");
        ensure!(!is_mount_point, "{source} is mounted at {name}; name that disk, or unmount it");
        let is_empty = fs::read_dir(directory).context(name.clone())?.next().is_none();
        ensure!(is_empty, "{name} has files, which the mount would hide; move them away");
    }
    let state = disk.state(Some(directory)).await?;
    let is_listed = is_in_fstab(&disk, directory)?;
    let (mut steps, uuid) = match state {
        State::Erasable => {
            ensure!(
                !is_listed,
                "the disk is empty, but {FSTAB} has it as the pool's; if that pool is lost, remove the line"
            );
            let uuid = Uuid::new_v4();
            (vec![Step::Format(disk.clone(), uuid, None)], uuid.to_string())
        }
        State::Formatted { is_marked } => {
            (Vec::from_iter(is_marked.then(|| Step::Unmark(disk.clone()))), disk.tag("UUID")?)
        }
    };
    steps.extend(
        (!is_listed).then(|| Step::AddToFstab(fstab::line(&uuid, directory, "xfs", disk.has_cache()))),
    );
    steps.extend([Step::Mount(disk), Step::Init]);
    Ok(steps)
}

fn steps_of_mounted(disk: &Disk, directory: &Path, is_mount_point: bool, is_pool: bool) -> Result<Vec<Step>> {
    let kind = disk.tag("TYPE")?;
    ensure!(
        is_pool || kind == "xfs",
        "the disk has {kind}, but a pool needs XFS; unmount it, and name an empty disk"
    );
    let mut steps = Vec::new();
    if is_mount_point && !is_in_fstab(disk, directory)? {
        steps.push(Step::AddToFstab(fstab::line(&disk.tag("UUID")?, directory, &kind, disk.has_cache())));
    }
    steps.extend((!is_pool).then_some(Step::Init));
    Ok(steps)
}

/// Whether the disk is mounted at `directory` at boot. Fails if another one is, or if this one is meant for something else.
fn is_in_fstab(disk: &Disk, directory: &Path) -> Result<bool> {
    let (here, elsewhere): (Vec<_>, Vec<_>) =
        fstab::read()?.into_iter().partition(|entry| entry.target == directory);
    if let Some(other) = here.iter().find(|entry| !disk.is_named(&entry.source)) {
        bail!(
            "{FSTAB} has another disk for {}, {}, and {ONE_POOL}; name that disk, or remove the line if its pool is lost",
            directory.display(),
            other.source
        );
    }
    if here.is_empty()
        && let Some(entry) = elsewhere.iter().find(|entry| disk.is_named(&entry.source))
    {
        bail!("{FSTAB} has the disk for {}; remove that line, or name another disk", entry.target.display());
    }
    Ok(!here.is_empty())
}

/// The source and the mount point of the file system that has `directory`; `None` if that does not exist.
pub(super) fn mount_below(directory: &Path) -> Result<Option<(String, PathBuf)>> {
    if fs::metadata(directory).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(None);
    }
    let options = ["--noheadings", "--raw", "--nofsroot", "--output=SOURCE,TARGET", "--target"];
    let mounts = tool("findmnt", &options).with(directory).run()?;
    // The last one covers the others.
    let found = mounts.lines().last().and_then(|line| line.split_once(' '));
    let (source, target) =
        found.with_context(|| format!("findmnt shows no mount for {}", directory.display()))?;
    Ok(Some((source.to_owned(), target.into())))
}

pub(super) fn mount(disk: &Disk, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    // systemd waits for udev's link to the new UUID. A machine without udev has no use for it.
    tool("udevadm", &["trigger", "--settle"]).with(&disk.path).succeeds();
    tool("systemctl", &["daemon-reload"]).run()?;
    // As at boot, by the line in fstab. systemd may have been faster.
    let mounted = tool("mount", &[]).with(directory).run();
    if mount_below(directory)?.is_some_and(|(source, _)| disk.is_at(&source)) {
        return Ok(());
    }
    mounted?;
    bail!(
        "{disk} is not mounted at {}; check whether another disk has the same UUID or label",
        directory.display()
    )
}
