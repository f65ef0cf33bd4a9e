//! Copies of files that share their blocks with the original until one of them is written.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::fs::{
    AtFlags, CWD, IFlags, Mode, OFlags, SeekFrom, copy_file_range, fstatfs, ioctl_ficlone, ioctl_getflags,
    ioctl_setflags, linkat, open, seek,
};
use rustix::io::Errno;

use crate::durable::{at, sync_parent};

/// `f_type` of XFS in statfs(2).
const XFS: i64 = 0x5846_5342;

/// The part of a file that [`FileCopy::presync`] locks at a time: at most 4,096 extents.
const PRESYNC_BYTES: usize = 16 << 20;

/// After this much work, waiting writes get a turn of a quarter of that time.
const PRESYNC_SLICE: Duration = Duration::from_millis(20);

/// A copy without a name: it disappears when it is dropped, or the machine crashes.
#[derive(Debug)]
pub(crate) struct FileCopy {
    source: File,
    pub(crate) file: File,
}

impl FileCopy {
    /// An empty file in the file system of `directory`.
    pub(crate) fn begin(source: File, directory: &Path) -> io::Result<Self> {
        let file = File::from(open(
            directory,
            OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
            Mode::RUSR | Mode::WUSR,
        )?);
        // btrfs shares blocks only between files that agree in this flag.
        if let (Ok(wanted), Ok(flags)) = (ioctl_getflags(&source), ioctl_getflags(&file))
            && (wanted ^ flags).contains(IFlags::NOCOW)
        {
            ioctl_setflags(&file, flags ^ IFlags::NOCOW)?;
        }
        Ok(Self { source, file })
    }

    /// Shares the blocks piece by piece, while writes go on. The result is not consistent, but XFS skips the extents that are
    /// shared already, so [`FileCopy::capture`] holds back writes for a fraction of the time. btrfs would gain nothing.
    pub(crate) fn presync(&self) -> io::Result<()> {
        if fstatfs(&self.source)?.f_type != XFS {
            return Ok(());
        }
        let (mut position, mut slice) = (0, Instant::now());
        while let Some(start) = self.data_from(position)? {
            copy_file_range(
                &self.source,
                Some(&mut { start }),
                &self.file,
                Some(&mut { start }),
                PRESYNC_BYTES,
            )?;
            position = start + PRESYNC_BYTES as u64;
            if slice.elapsed() > PRESYNC_SLICE {
                sleep(PRESYNC_SLICE / 4);
                slice = Instant::now();
            }
        }
        Ok(())
    }

    /// Makes the copy equal to the source at one moment: the kernel holds back writes meanwhile.
    pub(crate) fn capture(&self) -> io::Result<()> {
        Ok(ioctl_ficlone(&self.file, &self.source)?)
    }

    /// For simulated pools without reflink. Not consistent if the source is written meanwhile.
    pub(crate) fn copy_bytes(&self) -> io::Result<()> {
        let mut position = 0;
        while let Some(start) = self.data_from(position)? {
            position = seek(&self.source, SeekFrom::Hole(start))?;
            for mut file in [&self.source, &self.file] {
                file.seek(io::SeekFrom::Start(start))?;
            }
            io::copy(&mut (&self.source).take(position - start), &mut &self.file)?;
        }
        self.file.set_len(self.source.metadata()?.len())
    }

    fn data_from(&self, position: u64) -> io::Result<Option<u64>> {
        match seek(&self.source, SeekFrom::Data(position)) {
            Err(Errno::NXIO) => Ok(None),
            start => Ok(Some(start?)),
        }
    }

    /// Gives the copy a durable name. Fails if that exists.
    pub(crate) fn persist(&self, path: &Path) -> io::Result<()> {
        let own = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let linked = linkat(CWD, own, CWD, path, AtFlags::SYMLINK_FOLLOW).map_err(io::Error::from);
        linked.and_then(|()| self.file.sync_all()).map_err(at(path))?;
        sync_parent(path)
    }
}
