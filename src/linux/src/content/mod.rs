//! Determines what is on a block device, and proves that a device is empty.
//!
//! A device counts as empty only if three checks agree: it is not in exclusive use (a formatting tool that
//! outlived its caller may still write to it), `blkid` finds no signature and reports no problem, and there
//! are zeros wherever a file system would have data. A failed read is an error.
//!
//! The first check opens the device exclusively for an instant, before the other checks and again after them.
//! The claim is not kept: every tool started meanwhile for another volume would inherit it until its own
//! program starts, and it would block the tool that formats or checks this device.

mod blank;
mod signatures;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tokio::time::{Instant, sleep};
use types::FsType;

use crate::bounded::{Pending, with_timeout};
use crate::{DeviceError, tool};
use blank::find_data;
use signatures::Signature;

/// Timeout of each check, in ms.
const PROBE_LIMIT_MS: u64 = 60_000;
/// How long a device must be held to count as in use, in ms: udev and others open new devices for a moment.
const SHORT_LIVED_HOLDER_MS: u64 = 2_000;
/// Poll interval during that time, in ms.
const CLAIM_POLL_MS: u64 = 50;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// Proven: no known signature, and zeros wherever a file system would have data.
    Empty,
    /// One supported file system.
    FileSystem(FsType),
    /// Anything else, also if damaged or ambiguous, with a description. Never formatted.
    Unclear(String),
}

/// What the checks found on a device that is not in use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    Content(Content),
    /// No signature, but data at this byte.
    DataAt(u64),
}

/// What a volume's device contains.
pub async fn of_volume(path: &Path, size_bytes: u64, pending: &Pending) -> Result<Content, DeviceError> {
    Ok(match probe_unused(path, size_bytes, &[], pending).await? {
        Probe::Content(content) => content,
        Probe::DataAt(offset) => Content::Unclear(format!("no known signature, but data at byte {offset}")),
    })
}

/// The same checks for a disk that is no volume. `None` if it is in use.
pub async fn probe_disk(path: &Path, size_bytes: u64) -> io::Result<Option<Probe>> {
    // An empty partition has an entry in its disk's table, which is no content.
    match probe_unused(path, size_bytes, &["--no-part-details"], &Pending::default()).await {
        Err(DeviceError::Held { .. }) => Ok(None),
        other => other.map(Some).map_err(io::Error::other),
    }
}

/// `options` are for `blkid`.
async fn probe_unused(
    path: &Path,
    size_bytes: u64,
    options: &[&str],
    pending: &Pending,
) -> Result<Probe, DeviceError> {
    wait_until_free(path).await?;
    let found = probe(path, size_bytes, options, pending).await?;
    wait_until_free(path).await?;
    Ok(found)
}

async fn probe(
    path: &Path,
    size_bytes: u64,
    options: &[&str],
    pending: &Pending,
) -> Result<Probe, DeviceError> {
    let arguments = ["--probe", "--output", "export"].iter().chain(options).map(OsStr::new);
    let arguments = Vec::from_iter(arguments.chain([path.as_os_str()]));
    let probe = tool::run("blkid", &arguments, Duration::from_millis(PROBE_LIMIT_MS)).await?;
    if let Signature::Found(content) = signatures::parse(probe.code, &probe.stdout, &probe.stderr) {
        return Ok(Probe::Content(content));
    }
    if size_bytes == 0 {
        return Ok(Probe::Content(Content::Unclear("the size of the device is 0".to_owned())));
    }
    let device = path.to_path_buf();
    let data_at = pending
        .with_timeout(PROBE_LIMIT_MS, "read", path, move || find_data(&File::open(device)?, size_bytes));
    Ok(data_at.await?.map_or(Probe::Content(Content::Empty), Probe::DataAt))
}

pub async fn is_claimed(path: &Path) -> Result<bool, DeviceError> {
    let device = path.to_path_buf();
    let open = move || {
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
        match rustix::fs::open(&device, flags, Mode::empty()) {
            Ok(_) => Ok(false),
            Err(Errno::BUSY) => Ok(true),
            Err(errno) => Err(errno.into()),
        }
    };
    with_timeout(PROBE_LIMIT_MS, "open", path, open).await
}

/// Waits until the device is not in exclusive use, for at most [`SHORT_LIVED_HOLDER_MS`].
async fn wait_until_free(path: &Path) -> Result<(), DeviceError> {
    let until = Instant::now() + Duration::from_millis(SHORT_LIVED_HOLDER_MS);
    while is_claimed(path).await? {
        if Instant::now() >= until {
            return Err(DeviceError::Held { path: path.to_path_buf() });
        }
        sleep(Duration::from_millis(CLAIM_POLL_MS)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;
    use std::path::PathBuf;
    use std::process::Command;
    use tempfile::TempDir;

    /// Size of the images, in bytes: mkfs.xfs takes no less than 300 MiB. They are sparse.
    const IMAGE_BYTES: u64 = 512 << 20;

    /// Bytes at an offset; a negative offset counts from the end.
    type Mark = (i64, &'static [u8]);

    struct Image {
        file: File,
        path: PathBuf,
        _directory: TempDir,
    }

    fn image(marks: &[Mark]) -> Image {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        let file = File::create_new(&path).unwrap();
        file.set_len(IMAGE_BYTES).unwrap();
        for (offset, bytes) in marks {
            let offset =
                if *offset < 0 { IMAGE_BYTES - offset.unsigned_abs() } else { offset.unsigned_abs() };
            file.write_all_at(bytes, offset).unwrap();
        }
        Image { file, path, _directory: directory }
    }

    /// An image written by this tool.
    fn made_by(tool: &str, arguments: &[&str]) -> Image {
        let image = image(&[]);
        let output = Command::new(tool).args(arguments).arg(&image.path).output().unwrap();
        assert!(output.status.success(), "{tool}: {}", String::from_utf8_lossy(&output.stderr));
        image
    }

    async fn content_of(image: &Image) -> Content {
        of_volume(&image.path, IMAGE_BYTES, &Pending::default()).await.unwrap()
    }

    #[track_caller]
    fn assert_unclear(content: Content, words: &str) {
        match content {
            Content::Unclear(what) => assert!(what.contains(words), "{words:?} is not in {what:?}"),
            other @ (Content::Empty | Content::FileSystem(_)) => panic!("{words}: read as {other:?}"),
        }
    }

    #[tokio::test]
    #[ignore = "needs root or file system tools: tests/all runs it"]
    async fn file_systems_are_recognised() {
        assert_eq!(content_of(&image(&[])).await, Content::Empty);
        for (tool, fs_type) in [("mkfs.ext4", FsType::Ext4), ("mkfs.xfs", FsType::Xfs)] {
            let image = made_by(tool, &["-q"]);
            assert_eq!(content_of(&image).await, Content::FileSystem(fs_type));
        }
        assert_unclear(content_of(&made_by("mkfs.ext4", &["-q", "-t", "ext2"])).await, "ext2");
        assert_unclear(content_of(&made_by("mkfs.ext4", &["-q", "-O", "journal_dev"])).await, "jbd");
        assert_unclear(content_of(&made_by("mkswap", &[])).await, "swap");
    }

    /// Signatures of other formats, as their specifications have them. `blkid` may need more to recognise the
    /// format, but none of them counts as empty.
    #[tokio::test]
    async fn a_device_with_any_signature_is_not_empty() {
        const DOS_PARTITION: &[u8] = &[0, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0];
        const BCACHE: &[u8] = b"\xc6\x85\x73\xf6\x4e\x1a\x45\xca\x82\x65\xf5\x7f\x48\xba\x6d\x81";
        let rows: &[(&str, &[Mark])] = &[
            ("partition table (dos)", &[(446, DOS_PARTITION), (510, b"\x55\xaa")]),
            ("partition table (gpt)", &[(512, b"EFI PART\0\0\x01\0")]),
            ("partition table (gpt), only its copy", &[(-512, b"EFI PART\0\0\x01\0")]),
            ("LUKS", &[(0, b"LUKS\xba\xbe\0\x02")]),
            ("LUKS, only its second header", &[(0x4000, b"SKUL\xba\xbe\0\x02")]),
            ("LVM", &[(512, b"LABELONE"), (536, b"LVM2 001")]),
            ("md 1.2", &[(4096, b"\xfc\x4e\x2b\xa9\x01\0\0\0")]),
            ("md 1.0", &[(-8192, b"\xfc\x4e\x2b\xa9\x01\0\0\0")]),
            ("md 0.90", &[(-65536, b"\xfc\x4e\x2b\xa9\0\0\0\0\x5a\0\0\0")]),
            ("zfs", &[(128 << 10, b"\x0c\xb1\xba\0\0\0\0\0")]),
            ("zfs, only its last label", &[(-(128 << 10), b"\x0c\xb1\xba\0\0\0\0\0")]),
            ("btrfs", &[(65536 + 64, b"_BHRfS_M")]),
            ("btrfs, only its copy", &[((64 << 20) + 64, b"_BHRfS_M")]),
            ("drbd", &[(-4096 + 60, b"\x83\x74\x02\x6d")]),
            ("bcache", &[(4096 + 24, BCACHE)]),
            ("vfat", &[(54, b"FAT16   "), (510, b"\x55\xaa")]),
            ("ntfs", &[(3, b"NTFS    ")]),
            ("vmfs", &[(1 << 20, b"\x0d\xd0\x01\xc0")]),
            ("a single byte", &[((16 << 20) - 1, b"x")]),
        ];
        for (name, marks) in rows {
            let content = content_of(&image(marks)).await;
            assert!(matches!(content, Content::Unclear(_)), "{name} read as {content:?}");
        }
    }

    #[tokio::test]
    #[ignore = "needs root or file system tools: tests/all runs it"]
    async fn a_file_system_without_superblocks_is_not_empty() {
        for (tool, superblock_bytes) in [("mkfs.ext4", 2048), ("mkfs.xfs", 512)] {
            let image = made_by(tool, &["-q"]);
            image.file.write_all_at(&vec![0; superblock_bytes], 0).unwrap();
            assert_unclear(content_of(&image).await, "data at byte");
            // The same without the whole head of the device.
            image.file.write_all_at(&vec![0; 16 << 20], 0).unwrap();
            assert_unclear(content_of(&image).await, "data at byte");
        }
    }

    #[tokio::test]
    async fn an_unreadable_device_is_an_error() {
        let (image, pending) = (image(&[]), Pending::default());
        assert!(of_volume(Path::new("/no/such/device"), 1 << 20, &pending).await.is_err());
        assert!(
            of_volume(&image.path, IMAGE_BYTES + 4096, &pending).await.is_err(),
            "the device is shorter than its size"
        );
        assert_unclear(of_volume(&image.path, 0, &pending).await.unwrap(), "size of the device is 0");
    }
}
