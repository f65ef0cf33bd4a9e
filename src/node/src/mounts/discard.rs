//! Discards the free blocks of a mounted file system. `fstrim` takes a path, at which another file system may be mounted by then.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{major, minor};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

use super::MountEntry;
use crate::fabric::DeviceId;

/// A smaller free range stays: each discard costs the appliance a flush, and makes the next write there a slow one.
const MIN_BYTES: u64 = 1 << 20;

/// `struct fstrim_range` of linux/fs.h: the start, the length and the minimum, in bytes.
type TrimRange = [u64; 3];
const FITRIM: Opcode = opcode::read_write::<TrimRange>(b'X', 121);

#[expect(unsafe_code, reason = "ioctl(2); TrimRange has the layout that the kernel reads and writes")]
pub(super) fn free_blocks(entry: &MountEntry, bytes: Range<u64>) -> io::Result<()> {
    let directory = File::open(&entry.path)?;
    let number = directory.metadata()?.dev();
    if entry.device != (DeviceId::Number { major: major(number), minor: minor(number) }) {
        return Err(io::Error::other("another file system is mounted there"));
    }
    let mut range = [bytes.start, bytes.end - bytes.start, MIN_BYTES];
    match unsafe { ioctl(&directory, Updater::<FITRIM, TrimRange>::new(&mut range)) } {
        // The file system is smaller than its device.
        Err(Errno::INVAL) if bytes.start > 0 => Ok(()),
        result => Ok(result?),
    }
}
