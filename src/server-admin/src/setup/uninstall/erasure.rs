//! `uninstall --erase-disk`: destroys a pool on a disk that set-up has formatted.
//!
//! A mark beside the settings names the disk from the first change on, so that a second run can complete an interrupted one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use storage_server::{Pool, ServerConfig, is_mount_point};
use uuid::Uuid;

use super::mount_users;
use crate::instance::Instance;
use crate::setup::disk::fstab;
use crate::setup::disk::{Disk, LABEL, LABEL_AFTER_MOVE};
use crate::setup::encryption::{crypttab, luks};
use crate::setup::pair::disk as pair_disk;
use crate::setup::system::{self, tool};
use crate::setup::{encryption, login, pool, say};

/// The kernel and udev release a disk a moment after its last use.
const RELEASE_ATTEMPTS: usize = 30;
const RELEASE_POLL: Duration = Duration::from_secs(1);

pub(in crate::setup) struct Erasure {
    pub(in crate::setup) disk: Disk,
    header: Option<Uuid>,
    /// That of the LUKS header or the file system. `None` if an earlier run has removed it from the disk.
    uuid: Option<String>,
    /// An earlier run has passed all checks, and has stopped the pool.
    pub(in crate::setup) is_resumed: bool,
}

/// It has the disk's UUID and path. Set-up removes it, as the pool may then get new data.
pub(in crate::setup) fn mark(instance: &Instance) -> PathBuf {
    instance.settings().with_extension("erasing")
}

/// Whether an erasure of this disk was interrupted between the removals of the settings and of the mark.
pub(in crate::setup) fn has_left_only_mark(disk: &Path, instance: &Instance) -> bool {
    let Ok(Some(mark)) = system::read(mark(instance)) else { return false };
    let mark = String::from_utf8_lossy(&mark);
    let Some((_, marked)) = mark.split_once(' ') else { return false };
    !instance.settings().exists() && Disk::open(disk).is_ok_and(|disk| disk.is_at(marked))
}

impl Erasure {
    pub(in crate::setup) fn examine(path: &Path, instance: &Instance, config: &ServerConfig) -> Result<Self> {
        let (disk, header) = (Disk::open(path)?, crypttab::find(instance).map(|entry| entry.uuid));
        let is_of_pool = if header.is_some() {
            encryption::own_header(&disk) == header
        } else if let Some(pair) = &config.pair {
            pair_disk::has_pool(&disk, pair)?
        } else {
            disk.tag("LABEL").is_ok_and(|label| label == LABEL || label == LABEL_AFTER_MOVE)
                && fstab::read()?
                    .iter()
                    .any(|entry| entry.target == config.directory && disk.is_named(&entry.source))
        };
        let mark = String::from_utf8_lossy(&system::read(mark(instance))?.unwrap_or_default()).into_owned();
        let marked = mark.split_once(' ');
        if !is_of_pool {
            let is_wiped = marked.is_some_and(|(uuid, path)| disk.is_at(path) && !is_on_any_disk(uuid));
            ensure!(
                is_wiped && !is_mount_point(&config.directory),
                "is not the disk that setup has formatted for this pool; `lsblk --fs` lists the disks"
            );
            return Ok(Self { disk, header, uuid: None, is_resumed: true });
        }
        // The pool must not lose its key and settings over a clone, or over a disk that it has left.
        let unlocked = header.and_then(luks::open_as).map(|name| format!("/dev/mapper/{name}"));
        let used = match &config.pair {
            Some(pair) => pair.disk.exists().then(|| pair.disk.display().to_string()),
            None if is_mount_point(&config.directory) => {
                pool::mount_below(&config.directory)?.map(|(source, _)| source)
            }
            None => None,
        };
        for device in unlocked.into_iter().chain(used) {
            ensure!(disk.carries(Path::new(&device))?, "the pool is on {device}, which is not on this disk");
        }
        let uuid = match (header, &config.pair) {
            (Some(header), _) => header.to_string(),
            (None, Some(pair)) => pair.file_system.clone(),
            (None, None) => disk.tag("UUID")?,
        };
        // The user is removed before the mark is written. With a user, the pool may have served since.
        let is_resumed =
            marked.is_some_and(|(marked, _)| marked == uuid) && login::shell_of(instance).is_none();
        Ok(Self { disk, header, uuid: Some(uuid), is_resumed })
    }

    /// The second key. Disks have the same names on many servers, so the first key fits the wrong machine too.
    pub(in crate::setup) fn refuse_data(&self, config: &ServerConfig, confirmed: Option<&str>) -> Result<()> {
        let Some(uuid) = &self.uuid else { return Ok(()) };
        let key = match (&config.pair, self.header) {
            // Both servers have the same file system.
            (Some(pair), None) => format!("{uuid}-{:?}", pair.side).to_lowercase(),
            _ => uuid.clone(),
        };
        if let Some(confirmed) = confirmed {
            ensure!(
                confirmed.eq_ignore_ascii_case(&key),
                "--with-data: this is not the ID of {}; is this the right server?",
                self.disk
            );
            return Ok(());
        }
        let content = match Pool::open(config.clone()).and_then(|pool| pool.count_content()) {
            Ok([0, 0, 0]) => return Ok(()),
            Ok([volumes, snapshots, deleted]) => {
                format!("has data (volumes: {volumes}, snapshots: {snapshots}, in the trash: {deleted})")
            }
            Err(_) if self.is_resumed => return Ok(()),
            Err(_) => "cannot be read, and may have data".to_owned(),
        };
        let machine = tool("uname", &["--nodename"]).run()?;
        bail!(
            "--erase-disk: the pool on {machine} {content}; to destroy all of it for good, add --with-data {key}"
        )
    }

    pub(in crate::setup) fn refuse_holders(&self, config: &ServerConfig) -> Result<()> {
        if self.uuid.is_none() {
            return Ok(());
        }
        mount_users::refuse(&config.directory)?;
        // With the devices of LUKS and DRBD on it.
        let devices =
            tool("lsblk", &["--noheadings", "--raw", "--output=MAJ:MIN"]).with(&self.disk.path).run()?;
        mount_users::refuse_other_mounts(&Vec::from_iter(devices.split_whitespace()), &config.directory)
    }

    pub(in crate::setup) fn apply(&self, instance: &Instance, config: &ServerConfig) -> Result<()> {
        let disk = &self.disk;
        match &self.uuid {
            Some(uuid) => {
                system::write(&mark(instance), format!("{uuid} {}", disk.path.display()).as_bytes(), 0o600)?;
                self.wipe(instance, &config.directory)?;
            }
            // Nothing on the disk proves any more that it was the pool's.
            None => say(&format!(
                "an earlier run has destroyed the pool; `blkdiscard {disk}` would discard its blocks"
            )),
        }
        if fstab::read()?.iter().any(|entry| entry.target == config.directory) {
            fstab::remove(&config.directory)?;
        }
        if let Some(uuid) = self.header {
            system::remove(&luks::key_file(uuid))?;
            crypttab::set(&instance.mapping(), None)?;
        }
        Ok(())
    }

    fn wipe(&self, instance: &Instance, directory: &Path) -> Result<()> {
        let disk = &self.disk.path;
        if is_mount_point(directory) {
            patiently(|| tool("umount", &[]).with(directory).run())?;
        }
        // The mount of a locked pool is still waiting.
        tool("systemctl", &["stop"]).with(directory).succeeds();
        if let Some(uuid) = self.header {
            tool("systemctl", &["stop", &instance.cryptsetup_unit()]).succeeds();
            patiently(|| {
                luks::open_as(uuid).map(|name| tool("cryptsetup", &["close", &name]).run()).transpose()
            })?;
            tool("cryptsetup", &["erase", "--batch-mode"]).with(disk).run()?;
        }
        // It refuses a disk that is in use.
        patiently(|| tool("wipefs", &["--all"]).with(disk).run())?;
        // Not every disk can discard, and writing zeros could take hours.
        tool("blkdiscard", &[]).with(disk).succeeds();
        Ok(())
    }
}

fn is_on_any_disk(uuid: &str) -> bool {
    tool("blkid", &["--cache-file=/dev/null", &format!("--match-token=UUID={uuid}")]).succeeds()
}

fn patiently<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 1..RELEASE_ATTEMPTS {
        if let Ok(done) = attempt() {
            return Ok(done);
        }
        std::thread::sleep(RELEASE_POLL);
    }
    attempt()
}
