//! DRBD's metadata. It is at the end of the pool's disk if set-up has found room there. Otherwise it is a file, so that a pool in
//! use needs neither shrinking nor another disk. New metadata says that the copy is incomplete.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use super::disk::{self, BLOCK_BYTES, with_loop_device};
use crate::config::ServerConfig;
use crate::durable::{self, at, if_there};
use crate::file_system::FileSystem;
use crate::pair::files::{METADATA, METADATA_ON_DISK, PairFiles};
use crate::tool::{tool, tool_within};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The bitmap has one bit for each 4 KiB.
const BYTES_PER_BITMAP_BYTE: u64 = 8 * 4096;
/// For the activity log and the superblock.
const FIXED_BYTES_ON_DISK: u64 = 36 << 10;
const FIXED_BYTES_IN_FILE: u64 = 1 << 20;
/// The place and the values of the superblock's magic number: with a clean activity log, and without.
const MAGIC_AT: usize = 60;
const MAGICS: [u64; 2] = [0x8374_026b, 0x8374_026c];
/// Where drbdmeta looks for the size that a disk had before it was enlarged.
const LAST_KNOWN_DIRECTORY: &str = "/var/lib/drbd";
/// For `set-gi`: changes only the flag that makes DRBD distrust its bitmap.
const FULL_SYNC: &str = "::::::::1";
/// The bitmap of a large pool has gigabytes.
const TIMEOUT: Duration = Duration::from_secs(900);

fn bitmap_bytes(disk_bytes: u64) -> u64 {
    disk_bytes.div_ceil(BYTES_PER_BITMAP_BYTE).next_multiple_of(BLOCK)
}

/// What a disk of this size has for the pool if it ends with the metadata.
pub fn bytes_before_metadata(disk_bytes: u64) -> u64 {
    (disk_bytes / BLOCK * BLOCK).saturating_sub(bitmap_bytes(disk_bytes) + FIXED_BYTES_ON_DISK)
}

/// Fails if an update of the metadata's file would need free space. DRBD gives up the pool's disk when such an update fails.
pub fn check_directory_for_metadata(config: &ServerConfig) -> io::Result<()> {
    let directory = config.state_directory();
    match FileSystem::of(directory.ancestors().find(|path| path.exists()).unwrap_or(&directory))? {
        FileSystem::Xfs | FileSystem::Ext4 | FileSystem::Other => Ok(()),
        FileSystem::Btrfs | FileSystem::Zfs => Err(io::Error::other(format!(
            "state_directory: {} is on btrfs or ZFS, where DRBD's metadata cannot be updated once that is full; use a directory on \
             ext4 or XFS",
            directory.display()
        ))),
    }
}

pub(in crate::pair) struct Metadata<'a> {
    pub(super) disk: &'a Path,
    pub(super) files: &'a PairFiles,
    pub(super) minor: u16,
}

impl Metadata<'_> {
    fn is_on_disk(&self) -> io::Result<bool> {
        self.files.kept(METADATA_ON_DISK).try_exists()
    }

    /// What this server's disk has for the pool.
    pub(in crate::pair) fn usable_bytes(&self) -> io::Result<u64> {
        let bytes = disk::size_of(self.disk)?;
        Ok(if self.is_on_disk()? { bytes_before_metadata(bytes) } else { bytes })
    }

    /// Makes the metadata ready, and calls `attach` with its device and its kind.
    pub(super) fn open(&self, attach: impl FnOnce(&str, &str) -> io::Result<()>) -> io::Result<()> {
        if self.is_on_disk()? {
            self.prepare_disk()?;
            return attach(&self.disk.display().to_string(), "internal");
        }
        let path = self.files.kept(METADATA);
        if !path.try_exists()? {
            let next = path.with_extension("next");
            File::create(&next).map_err(at(&next))?;
            self.fill(&next)?;
            with_loop_device(&next, &[], |device| self.call(device, "flex-external", &["create-md"]))?;
            File::open(&next)?.sync_all().and_then(|()| fs::rename(&next, &path)).map_err(at(&path))?;
            durable::sync_parent(&path)?;
        }
        with_loop_device(&path, &[], |device| {
            self.call(device, "flex-external", &["apply-al"])?;
            attach(device, "flexible")
        })
    }

    fn prepare_disk(&self) -> io::Result<()> {
        let (device, bytes) = (self.disk.display().to_string(), disk::size_of(self.disk)?);
        let call = |command: &[&str]| self.call(&device, "internal", command);
        if disk::file_system_bytes(self.disk)? > bytes_before_metadata(bytes) {
            return Err(io::Error::other(format!(
                "pair.disk: the file system on {device} reaches into the place of DRBD's metadata; enlarge the disk"
            )));
        }
        match self.known_bytes()? {
            Some(known) if known == bytes => return call(&["apply-al"]),
            None => call(&["create-md"])?,
            // The disk was enlarged, and DRBD has not moved its metadata to the new end.
            Some(known) => {
                let last_known =
                    Path::new(LAST_KNOWN_DIRECTORY).join(format!("drbd-minor-{}.lkbd", self.minor));
                fs::create_dir_all(LAST_KNOWN_DIRECTORY)?;
                fs::write(&last_known, format!("{known}\t{device}\n")).map_err(at(&last_known))?;
                call(&["check-resize"])?;
                call(&["apply-al"])?;
                // drbdmeta 9.22 reads the old bitmap at the offset of the new one, which shifts its bits.
                call(&["set-gi", FULL_SYNC])?;
            }
        }
        self.files.keep(METADATA, bytes.to_string().as_bytes())
    }

    /// The disk's size when it was last seen to end with the metadata. `None`: what is there does not count.
    fn known_bytes(&self) -> io::Result<Option<u64>> {
        let path = self.files.kept(METADATA);
        let parse = |text: String| text.trim().parse().map_err(io::Error::other);
        if_there(fs::read_to_string(&path).and_then(parse)).map_err(at(&path))
    }

    /// Follows a disk that was enlarged while DRBD has it.
    pub(in crate::pair) fn fit(&self) -> io::Result<()> {
        let (path, bytes) = (self.files.kept(METADATA), disk::size_of(self.disk)?);
        if !self.is_on_disk()? {
            let devices = if self.fill(&path)? { disk::loop_devices_of(&path)? } else { String::new() };
            return devices
                .lines()
                .try_for_each(|device| tool("losetup", &["--set-capacity", device]).map(drop));
        }
        let last_block = (bytes / BLOCK).saturating_sub(1) * BLOCK;
        if self.known_bytes()?.is_some_and(|known| known < bytes)
            && MAGICS.contains(&disk::read_number::<4>(self.disk, last_block, MAGIC_AT)?)
        {
            // In place: the member may have removed the file meanwhile, and it must not come back.
            durable::overwrite(&path, bytes.to_string().as_bytes())?;
        }
        Ok(())
    }

    /// Makes the file long enough for the disk, and returns whether it was shorter.
    fn fill(&self, path: &Path) -> io::Result<bool> {
        let needed = bitmap_bytes(disk::size_of(self.disk)?) + FIXED_BYTES_IN_FILE;
        let missing = needed.saturating_sub(fs::metadata(path).map_err(at(path))?.len());
        if missing > 0 {
            let mut file = File::options().append(true).open(path).map_err(at(path))?;
            // Written, so that a full root file system cannot fail an update.
            io::copy(&mut io::repeat(0).take(missing), &mut file)
                .and_then(|_| file.sync_all())
                .map_err(at(path))?;
        }
        Ok(missing > 0)
    }

    fn call(&self, device: &str, kind: &str, command: &[&str]) -> io::Result<()> {
        let minor = self.minor.to_string();
        tool_within(TIMEOUT, "drbdmeta", &[&["--force", &minor, "v08", device, kind], command].concat())
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As `drbd_md_set_sector_offsets` of Linux 6.12 computes it.
    #[test]
    fn the_metadata_takes_a_block_for_each_128_mib_and_nine_more() {
        for (disk_bytes, taken) in
            [(128 << 20, 10 * BLOCK), ((128 << 20) + 512, 11 * BLOCK + 512), (1 << 40, 8201 * BLOCK)]
        {
            assert_eq!(disk_bytes - bytes_before_metadata(disk_bytes), taken);
        }
    }
}
