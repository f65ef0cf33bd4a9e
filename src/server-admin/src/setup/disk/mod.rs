//! Decides whether a disk may be erased, and formats it.
//!
//! The proof of emptiness is the same as on the nodes ([`probe_disk`]). An interrupted `mkfs.xfs` leaves a disk that is not empty, so
//! the disk gets a mark before it is formatted. The mark permits a new attempt only if nothing comes before it on the disk, or a
//! superblock that `mkfs.xfs` has not finished. The kernel mounts no such file system, so it has never had data.

pub(super) mod fstab;

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use linux::content::{Content, Probe, probe_disk};
use rustix::fs::OFlags;
use types::FsType;
use uuid::Uuid;

use super::system::tool;
use crate::XFS_FEATURES;

pub(super) const LABEL: &str = "rds-csi";
/// The manual gives it to the new disk of a pool that moves from btrfs.
pub(super) const LABEL_AFTER_MOVE: &str = "rds-csi-xfs";
/// `mkfs.xfs` refuses less.
pub(super) const MIN_BYTES: u64 = 300 << 20;
/// The mark is this text, and the UUID of the new file system.
const MARK: &[u8] = b"rds-csi setup is formatting this disk as ";
const MARK_BYTES: usize = MARK.len() + uuid::fmt::Hyphenated::LENGTH;
/// Free space of a new XFS, within the part that the proof reads completely, and off the boundaries of stripes.
const MARK_AT: u64 = (15 << 20) + (28 << 12);
/// The byte of XFS's superblock that is set until `mkfs.xfs` has finished: `sb_inprogress`.
const IN_PROGRESS_AT: u64 = 126;
/// The label in XFS's superblock: `sb_fname`.
const LABEL_AT: u64 = 108;

#[derive(Clone)]
pub(super) struct Disk {
    pub(super) path: PathBuf,
    pub(super) size_bytes: u64,
    number: u64,
}

/// The states in which a disk that is not in use is accepted.
#[derive(PartialEq, Eq)]
pub(super) enum State {
    /// Proven to be empty, now or by the run that began to format it.
    Erasable,
    /// It has a pool's file system, which is kept.
    Formatted { is_marked: bool },
}

impl Disk {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let found =
            fs::metadata(path).map_err(|error| anyhow::anyhow!("{error}; `lsblk` lists the disks"))?;
        ensure!(found.file_type().is_block_device(), "not a block device; `lsblk` lists the disks");
        let size_bytes = File::open(path)?.seek(SeekFrom::End(0))?;
        Ok(Self { path: std::path::absolute(path)?, size_bytes, number: found.rdev() })
    }

    pub(super) fn is_at(&self, path: &str) -> bool {
        fs::metadata(path)
            .is_ok_and(|found| found.file_type().is_block_device() && found.rdev() == self.number)
    }

    /// Whether `device` is this disk or lies on it. Unlike a UUID, that tells a disk from its clone.
    pub(super) fn carries(&self, device: &Path) -> Result<bool> {
        let options = ["--noheadings", "--raw", "--paths", "--inverse", "--output=NAME"];
        Ok(tool("lsblk", &options).with(device).run()?.lines().any(|name| self.is_at(name)))
    }

    /// Whether a source in fstab means this disk.
    pub(super) fn is_named(&self, source: &str) -> bool {
        let Some((name, value)) = source.split_once('=') else { return self.is_at(source) };
        let name = match name {
            "PARTUUID" => "PART_ENTRY_UUID",
            "PARTLABEL" => "PART_ENTRY_NAME",
            other => other,
        };
        self.tag(name).is_ok_and(|found| found == value)
    }

    /// What `blkid` reads from the disk under this name.
    pub(super) fn tag(&self, name: &str) -> Result<String> {
        tool("blkid", &["--probe", "--output", "value", "--match-tag", name]).with(&self.path).run()
    }

    /// Whether it ends with DRBD's metadata, behind which `blkid` does not see a file system.
    pub(super) fn is_mirrored(&self) -> bool {
        self.tag("TYPE").is_ok_and(|kind| kind == "drbd")
    }

    /// `directory` is where a pool on this disk would be served; `None` if the disk is to be overwritten.
    pub(super) async fn state(&self, directory: Option<&Path>) -> Result<State> {
        self.refuse_known_users()?;
        ensure!(
            !self.is_mirrored(),
            "the disk has DRBD's metadata, so it may have a pair's only current copy; docs/pair.md says how to revive it on a \
             new system, and how to go back to one server"
        );
        let size = text::units::size;
        ensure!(
            self.size_bytes >= MIN_BYTES,
            "the disk has {}, and XFS needs {}",
            size(self.size_bytes),
            size(MIN_BYTES)
        );
        let probe = probe_disk(&self.path, self.size_bytes).await?;
        let probe = probe.context(
            "the disk is in use, as by LVM, md, ZFS or a mount in a container; name an unused disk",
        )?;
        let mark = self.mark()?;
        let content = match probe {
            Probe::Content(Content::Empty) => return Ok(State::Erasable),
            Probe::DataAt(at) if mark.is_some() && (at == MARK_AT || self.has_unfinished_superblock()?) => {
                return Ok(State::Erasable);
            }
            Probe::Content(Content::FileSystem(FsType::Xfs))
                if [LABEL, LABEL_AFTER_MOVE].contains(&&*self.tag("LABEL")?) =>
            {
                let is_marked = mark.is_some();
                let is_unfinished = mark == Some(self.tag("UUID")?) && self.has_unfinished_superblock()?;
                return Ok(if is_unfinished { State::Erasable } else { State::Formatted { is_marked } });
            }
            Probe::Content(Content::FileSystem(kind)) => format!("a file system ({})", kind.as_str()),
            Probe::Content(Content::Unclear(what))
                if self.tag("PTTYPE").is_ok_and(|kind| !kind.is_empty()) =>
            {
                format!("a partition table ({what})")
            }
            Probe::Content(Content::Unclear(what)) => what,
            Probe::DataAt(offset) => format!("no known signature, but data at byte {offset}"),
        };
        let keep = directory.and_then(|directory| self.how_to_keep(directory));
        let advice = keep.map_or("Name".to_owned(), |how| format!("If it has a pool, {how}. Otherwise name"));
        bail!(
            "the disk is not empty: it has {content}. {advice} an empty disk. If nothing on this one is needed, \
             `blkdiscard --force --zeroout {self}` erases it for good"
        )
    }

    /// `None` if what the disk has cannot be or contain a pool.
    fn how_to_keep(&self, directory: &Path) -> Option<String> {
        let directory = directory.display();
        match self.tag("TYPE").unwrap_or_default().as_str() {
            "xfs" | "btrfs" => Some(format!(
                "keep it: run `mkdir -p {directory} && mount {self} {directory}`, and setup again"
            )),
            "LVM2_member" | "linux_raid_member" | "crypto_LUKS" | "zfs_member" => {
                Some("activate the volume or array with the pool, and name that device".to_owned())
            }
            "" if self.tag("PTTYPE").is_ok_and(|kind| !kind.is_empty()) => {
                Some("name the pool's partition".to_owned())
            }
            "" => Some(format!("that is damaged: `xfs_repair -n {self}` examines it, and changes nothing")),
            _ => None,
        }
    }

    /// Names mounts, swap, partitions and devices on top. The proof notices those that this misses.
    pub(super) fn refuse_known_users(&self) -> Result<()> {
        let options = ["--noheadings", "--raw", "--paths", "--output=NAME,TYPE,RO,MOUNTPOINT"];
        let listing = tool("lsblk", &options).with(&self.path).run()?;
        let mut users = Vec::new();
        for line in listing.lines() {
            let [name, kind, read_only, rest @ ..] = &line.split_whitespace().collect::<Vec<_>>()[..] else {
                bail!("cannot parse the output of lsblk: {line}");
            };
            match (rest, self.is_at(name)) {
                (["[SWAP]"], _) => users.push(format!("{name} is active swap")),
                ([place, ..], _) => users.push(format!("{name} is mounted at {place}")),
                ([], true) => ensure!(*read_only == "0", "the disk is read-only"),
                ([], false) if *kind == "part" => users.push(format!("it has the partition {name}")),
                ([], false) => users.push(format!("{name} ({kind}) holds it")),
            }
        }
        ensure!(users.is_empty(), "the disk is in use: {}; name an unused disk", users.join(", "));
        Ok(())
    }

    fn read<const BYTES: usize>(&self, offset: u64) -> Result<[u8; BYTES]> {
        let mut bytes = [0; BYTES];
        File::open(&self.path)?
            .read_exact_at(&mut bytes, offset)
            .with_context(|| format!("cannot read {self}"))?;
        Ok(bytes)
    }

    /// Whether `mkfs.xfs` has begun a pool here and not finished, even if the signature was wiped since.
    fn has_unfinished_superblock(&self) -> Result<bool> {
        Ok(self.read::<{ LABEL.len() }>(LABEL_AT)? == LABEL.as_bytes()
            && self.read::<1>(IN_PROGRESS_AT)? != [0])
    }

    /// The UUID in the mark, if the disk has one.
    fn mark(&self) -> Result<Option<String>> {
        let bytes = self.read::<MARK_BYTES>(MARK_AT)?;
        Ok(bytes.strip_prefix(MARK).map(|uuid| String::from_utf8_lossy(uuid).into_owned()))
    }

    /// Fails if the disk is in use.
    fn write_mark(&self, bytes: &[u8]) -> Result<()> {
        let write = || {
            let exclusive = OFlags::EXCL.bits().cast_signed();
            let disk = OpenOptions::new().write(true).custom_flags(exclusive).open(&self.path)?;
            disk.write_all_at(bytes, MARK_AT)?;
            disk.sync_all()
        };
        write().with_context(|| format!("cannot write to {self}"))
    }

    pub(super) async fn format(&self, uuid: Uuid, size_bytes: Option<u64>) -> Result<()> {
        // The steps since the examination may have taken minutes.
        let is_same =
            Self::open(&self.path)?.number == self.number && self.state(None).await? == State::Erasable;
        ensure!(is_same, "{self} has changed since it was examined");
        if self.mark()?.is_some() {
            // An unfinished superblock has the UUID of the old mark, and would not match the new one.
            tool("wipefs", &["--all"]).with(&self.path).run()?;
        }
        self.write_mark(&[MARK, uuid.to_string().as_bytes()].concat())?;
        // -K: a discard would remove the mark.
        let (features, size) =
            (format!("{XFS_FEATURES},uuid={uuid}"), size_bytes.map(|bytes| format!("-dsize={bytes}")));
        tool("mkfs.xfs", &[&["-q", "-K", "-L", LABEL, "-m", &features], size.as_deref().as_slice()].concat())
            .with(&self.path)
            .run()?;
        self.unmark()
    }

    /// For the inside of a new LUKS header on a disk that was proven to be empty. Afterwards it is [`State::Erasable`].
    pub(super) async fn mark_noise_as_empty(&self) -> Result<()> {
        let probe = probe_disk(&self.path, self.size_bytes).await?;
        let has_content = !matches!(probe, Some(Probe::DataAt(_) | Probe::Content(Content::Empty)));
        ensure!(!has_content, "{self} is in use, or has got a signature since it was encrypted");
        let disk = OpenOptions::new().write(true).open(&self.path)?;
        disk.write_all_at(&vec![0; usize::try_from(MARK_AT)?], 0)
            .with_context(|| format!("cannot write to {self}"))?;
        self.write_mark(&[MARK, Uuid::nil().to_string().as_bytes()].concat())
    }

    pub(super) fn sector_bytes(&self) -> Result<u32> {
        Ok(rustix::fs::ioctl_blksszget(File::open(&self.path)?)?)
    }

    pub(super) fn has_cache(&self) -> bool {
        storage_server::has_volatile_cache(self.number) == Some(true)
    }

    pub(super) fn unmark(&self) -> Result<()> {
        // If the file system has used the place, there is no mark, and the bytes are its own.
        if self.mark()?.is_some() { self.write_mark(&[0; MARK_BYTES]) } else { Ok(()) }
    }
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}
