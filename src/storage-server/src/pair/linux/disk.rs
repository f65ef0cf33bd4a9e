//! Reads the disk past DRBD, and makes sure that DRBD gets the disk that its metadata is about.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, major, minor};
use uuid::Uuid;

use crate::durable::{at, if_there};
use crate::pair::config::PairConfig;
use crate::pair::files::{METADATA, PairFiles};
use crate::tool::tool;

/// A multiple of each disk's sector.
pub(in crate::pair) const BLOCK_BYTES: usize = 4096;
/// The places of `sb_blocksize`, `sb_dblocks` and `sb_uuid` in XFS's superblock.
const BLOCK_SIZE_AT: usize = 4;
const BLOCKS_AT: usize = 8;
const UUID_AT: usize = 32;
/// The kept file with the hardware's name for the disk.
const DISK_ID: &str = "disk-id";
/// Where sysfs has such a name, for the kinds of disk and for their partitions.
const NAMES: [&str; 5] = ["wwid", "device/wwid", "dm/uuid", "md/uuid", "serial"];

/// The UUID of the XFS on a disk; `None` if it has none.
pub fn file_system_on(disk: &Path) -> io::Result<Option<Uuid>> {
    let mut start = [0; UUID_AT + 16];
    File::open(disk).and_then(|mut disk| disk.read_exact(&mut start)).map_err(at(disk))?;
    Ok(start.starts_with(b"XFSB").then(|| Uuid::from_slice(&start[UUID_AT..]).ok()).flatten())
}

/// The size of the XFS that the disk is known to have.
pub fn file_system_bytes(disk: &Path) -> io::Result<u64> {
    Ok(read_number::<4>(disk, 0, BLOCK_SIZE_AT)?.saturating_mul(read_number::<8>(disk, 0, BLOCKS_AT)?))
}

pub(super) fn size_of(disk: &Path) -> io::Result<u64> {
    File::open(disk).and_then(|mut disk| disk.seek(SeekFrom::End(0))).map_err(at(disk))
}

/// Reads whole blocks past the page cache, which knows nothing of DRBD's writes.
pub(in crate::pair) fn read(disk: &Path, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0; bytes + BLOCK_BYTES];
    let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let file = File::options().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(disk);
    file.and_then(|file| file.read_exact_at(&mut buffer[start..][..bytes], offset)).map_err(at(disk))?;
    Ok(buffer[start..][..bytes].to_vec())
}

/// The big-endian number at this place of the block at `offset`.
pub(super) fn read_number<const BYTES: usize>(disk: &Path, offset: u64, place: usize) -> io::Result<u64> {
    Ok(read(disk, offset, BLOCK_BYTES)?[place..][..BYTES]
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// The device lasts until its last user closes it. It passes a flush on as a sync of the file.
pub(super) fn with_loop_device(
    file: &Path,
    options: &[&str],
    work: impl FnOnce(&str) -> io::Result<()>,
) -> io::Result<()> {
    let device = tool("losetup", &[&["--find", "--show"], options, &[&file.display().to_string()]].concat())?;
    let result = work(&device);
    result.and(tool("losetup", &["--detach", &device]).map(drop))
}

/// One in each line.
pub(super) fn loop_devices_of(file: &Path) -> io::Result<String> {
    tool("losetup", &["--list", "--noheadings", "--output=NAME", "--associated", &file.display().to_string()])
}

/// The names of disks may change at a boot, and a resynchronization overwrites all. A disk that was replaced, or a snapshot of
/// this one, has the pool's UUID too, but not what the metadata says.
pub(super) fn check(pair: &PairConfig, files: &PairFiles) -> io::Result<()> {
    let PairConfig { disk, file_system, .. } = pair;
    if file_system_on(disk)?.is_none_or(|found| Uuid::try_parse(file_system) != Ok(found)) {
        return Err(io::Error::other(format!(
            "pair.disk: {} does not have the pool's file system {file_system}; correct the setting. For a new disk, run \
             setup with --join",
            disk.display()
        )));
    }
    let (found, path) = (hardware_name(disk)?, files.kept(DISK_ID));
    match if_there(fs::read_to_string(&path)).map_err(at(&path))? {
        Some(known) if known == found => Ok(()),
        Some(known) if files.kept(METADATA).try_exists()? => Err(io::Error::other(format!(
            "pair.disk: {} is {found:?}, but this server's copy is on {known:?}; remove the other disk. If only the name has \
             changed, remove {}",
            disk.display(),
            path.display()
        ))),
        Some(_) | None => files.keep(DISK_ID, found.as_bytes()),
    }
}

/// Empty for a disk without one.
fn hardware_name(disk: &Path) -> io::Result<String> {
    name_in(&in_sysfs(disk)?)
}

/// Each server has its own key, so a discarded block would read differently on the two, and a verification would take all free
/// space for damage. The limit is set below DRBD, which derives its own limits anew at each connection.
pub(super) fn refuse_discards_on_luks(disk: &Path) -> io::Result<()> {
    let Ok(device) = in_sysfs(disk) else { return Ok(()) };
    let is_encrypted =
        fs::read_to_string(device.join("dm/uuid")).is_ok_and(|kind| kind.starts_with("CRYPT-"));
    let limit = device.join("queue/discard_max_bytes");
    if is_encrypted && fs::read_to_string(&limit).map_err(at(&limit))?.trim() != "0" {
        fs::write(&limit, "0").map_err(at(&limit))?;
    }
    Ok(())
}

fn in_sysfs(disk: &Path) -> io::Result<PathBuf> {
    let number = fs::metadata(disk).map_err(at(disk))?.rdev();
    Ok(format!("/sys/dev/block/{}:{}", major(number), minor(number)).into())
}

/// `device` is the disk's directory in sysfs.
fn name_in(device: &Path) -> io::Result<String> {
    let read = |name: &str| {
        let text = fs::read_to_string(device.join(name));
        text.ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
    };
    // A clone has the same LUKS header. Other mappings keep the name that earlier releases have noted for them.
    if read("dm/name").is_some_and(|name| name.starts_with(crate::LUKS_MAPPING))
        && let Some(below) = fs::read_dir(device.join("slaves")).map_err(at(device))?.next()
    {
        return name_in(&below?.path());
    }
    Ok(match read("partition") {
        None => NAMES.into_iter().find_map(read).unwrap_or_default(),
        Some(partition) => {
            let whole = NAMES.into_iter().find_map(|name| read(&format!("../{name}")));
            format!("{} partition {partition}", whole.unwrap_or_default())
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_setup_has_encrypted_is_named_by_its_hardware() {
        let device = tempfile::tempdir().unwrap();
        let script = "cd $0; mkdir -p dm slaves/vdb; echo CRYPT-1 >dm/uuid; echo S1 >slaves/vdb/serial; echo $1 >dm/name";
        for (mapping, name) in [("rds_csi_luks_large", "S1"), ("other", "CRYPT-1")] {
            tool("sh", &["-ec", script, device.path().to_str().unwrap(), mapping]).unwrap();
            assert_eq!(name_in(device.path()).unwrap(), name);
        }
    }
}
