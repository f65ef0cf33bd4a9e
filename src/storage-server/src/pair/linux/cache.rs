//! Whether a disk can lose a write that it has completed. DRBD 8.4 is safe only on one that cannot (`docs/pair.md`, Disks).

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

use crate::durable::{at, names};
use crate::pair::files::{PairFiles, REFUSES_CACHE};

pub const CACHE_REMEDY: &str = "a pair needs a disk with power-loss protection that says `write through`, or a SATA disk whose \
    cache `hdparm -W0` switches off at each boot (docs/pair.md, Disks)";

/// How many devices may lie on top of each other.
const MAX_DEPTH: usize = 16;

/// Why the disk counts as having a volatile write cache. `None` only if the kernel shows that it has none.
pub fn volatile_cache(disk: &Path) -> Option<String> {
    shown_cache(disk).unwrap_or_else(|error| {
        Some(format!("cannot tell whether the disk has a volatile write cache: {error}"))
    })
}

fn shown_cache(disk: &Path) -> io::Result<Option<String>> {
    let number = fs::metadata(disk).map_err(at(disk))?.rdev();
    examine(Path::new(&format!("/sys/dev/block/{}:{}", major(number), minor(number))), MAX_DEPTH)
}

/// Whether the kernel shows a cache that [`check`] refuses. A disk that has vanished shows none: DRBD handles its failure.
pub(super) fn has_come_on(disk: &Path, files: &PairFiles) -> bool {
    files.kept(REFUSES_CACHE).exists() && shown_cache(disk).is_ok_and(|why| why.is_some())
}

/// Fails if set-up has accepted the disk without a cache, and it has one now.
pub(in crate::pair) fn check(disk: &Path, files: &PairFiles) -> io::Result<()> {
    match volatile_cache(disk) {
        Some(why) if files.kept(REFUSES_CACHE).try_exists()? => {
            Err(io::Error::other(format!("pair.disk: is not used, because {why}; {CACHE_REMEDY}")))
        }
        Some(_) | None => Ok(()),
    }
}

fn read(path: &Path) -> io::Result<String> {
    fs::read_to_string(path).map(|text| text.trim().to_owned()).map_err(at(path))
}

/// `device` is a directory in sysfs.
fn examine(device: &Path, depth: usize) -> io::Result<Option<String>> {
    let depth = depth.checked_sub(1).ok_or_else(|| io::Error::other("too many devices lie below it"))?;
    let mut device = fs::canonicalize(device).map_err(at(device))?;
    if device.join("partition").try_exists()? {
        device.pop();
    }
    let name = device.file_name().unwrap_or_default().display();
    let label = read(&device.join("queue/write_cache"))?;
    if label != "write through" {
        return Ok(Some(format!("{name} has a volatile write cache (it says `{label}`)")));
    }
    if is_relabelled(&device)? {
        return Ok(Some(format!(
            "{name} has a volatile write cache, and was only relabelled as `write through`, which drops its flushes"
        )));
    }
    let below = device.join("slaves");
    let mut found = names(&below)?.into_iter().map(|name| examine(&below.join(name), depth));
    found.find_map(Result::transpose).transpose()
}

/// A write to `queue/write_cache` changes nothing else: the kernel offers FUA only with a cache, the drivers of SCSI and virtio
/// keep their own answer, and a loop device still writes to the page cache.
fn is_relabelled(device: &Path) -> io::Result<bool> {
    let scsi = device.join("device/scsi_disk");
    let drivers: Vec<PathBuf> =
        names(&scsi)?.iter().map(|name| scsi.join(name)).chain([device.to_owned()]).collect();
    for path in drivers.iter().map(|driver| driver.join("cache_type")) {
        if path.try_exists()? && read(&path)?.starts_with("write back") {
            return Ok(true);
        }
    }
    Ok(read(&device.join("queue/fua"))? != "0" || device.join("loop").try_exists()?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// What is found in a simulated sysfs, in which the volume `dm-0` lies on a partition of `sda`. Only `changes` show a cache.
    fn found(changes: &[(&str, &str)]) -> io::Result<Option<String>> {
        let root = tempfile::tempdir().unwrap();
        let sound = [
            ("dm-0/queue/write_cache", "write through"),
            ("dm-0/queue/fua", "0"),
            ("sda/queue/write_cache", "write through"),
            ("sda/queue/fua", "0"),
            ("sda/device/scsi_disk/0:0:0:0/cache_type", "write through"),
            ("sda/sda1/partition", "1"),
        ];
        for (name, text) in sound.iter().chain(changes) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        fs::create_dir(root.path().join("dm-0/slaves")).unwrap();
        symlink("../../sda/sda1", root.path().join("dm-0/slaves/sda1")).unwrap();
        examine(&root.path().join("dm-0"), MAX_DEPTH)
    }

    #[test]
    fn a_cache_is_found_on_each_layer_and_behind_a_label() {
        assert_eq!(found(&[]).unwrap(), None);
        for (file, text, device, words) in [
            ("dm-0/queue/write_cache", "write back", "dm-0", "it says `write back`"),
            ("sda/queue/write_cache", "write back", "sda", "it says `write back`"),
            ("dm-0/queue/fua", "1", "dm-0", "only relabelled"),
            ("sda/queue/fua", "1", "sda", "only relabelled"),
            (
                "sda/device/scsi_disk/0:0:0:0/cache_type",
                "write back, no read (daft)",
                "sda",
                "only relabelled",
            ),
            ("sda/cache_type", "write back", "sda", "only relabelled"),
            ("sda/loop/backing_file", "/image", "sda", "only relabelled"),
        ] {
            let why = found(&[(file, text)]).unwrap().unwrap_or_default();
            assert!(why.starts_with(device) && why.contains(words), "{file}: {why}");
        }
    }

    #[test]
    fn a_disk_about_which_the_kernel_says_nothing_counts_as_having_a_cache() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(volatile_cache(file.path()).unwrap().starts_with("cannot tell"));
    }
}
