//! A block device on which every read fails.
//!
//! When an export ends, the node's kernel shrinks the device to nothing. A program that reads it to the end then finds that end,
//! without an error, and a backup tool would store a part of the volume as all of it. So the export has to stay, and to fail.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::durable::{at, if_there};
use crate::tool::tool;

const SECTOR_BYTES: usize = 4096;

/// For direct I/O.
#[repr(align(4096))]
struct Sector([u8; SECTOR_BYTES]);

/// A loop device whose file was cut off: with direct I/O, the kernel fails a read beyond the end of the file. The device disappears
/// when this is dropped and nothing else has it open.
#[derive(Debug)]
pub(crate) struct FailingDevice {
    pub(crate) path: PathBuf,
    _open: File,
}

impl FailingDevice {
    /// `scratch` is a path for a file that takes no space, and exists only during this call.
    pub(crate) fn create(scratch: &Path, size_bytes: u64) -> io::Result<Self> {
        if_there(fs::remove_file(scratch)).map_err(at(scratch))?;
        let file =
            File::options().write(true).create_new(true).mode(0o600).open(scratch).map_err(at(scratch))?;
        file.set_len(size_bytes)?;
        let sectors = format!("--sector-size={SECTOR_BYTES}");
        let attached = losetup(&["--find", "--show", "--direct-io=on", &sectors], scratch);
        fs::remove_file(scratch).map_err(at(scratch))?;
        let path = PathBuf::from(attached?.trim());
        let open = File::options().read(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(&path);
        // Takes effect at the last close.
        losetup(&["--detach"], &path)?;
        let open = open.map_err(at(&path))?;
        file.set_len(0)?;
        match open.read_exact_at(&mut Sector([0; SECTOR_BYTES]).0, 0) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(Self { path, _open: open }),
            other => {
                Err(io::Error::other(format!("a read of {} beyond its file gave {other:?}", path.display())))
            }
        }
    }
}

fn losetup(options: &[&str], path: &Path) -> io::Result<String> {
    tool("losetup", &[options, &[&path.display().to_string()]].concat())
}
