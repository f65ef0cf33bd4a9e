//! Small files, their directories and their locks.

use std::fmt::Debug;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{FallocateFlags, fallocate};

use super::Hold;
use crate::durable::{self, BLOCK_BYTES, at, if_there};
use crate::extents;
use crate::file_system::{FileSystem, is_written_in_place};

/// btrfs keeps a smaller file in its tree, and cannot overwrite it there without free space.
const PADDED_BYTES: usize = 4096;
const USUAL_FILE_BYTES: usize = 1 << 10;

/// A power cut may undo each change of a name until its directory is synced, unless the method says otherwise.
pub trait Disk: Debug + Send + Sync {
    fn file_system(&self, path: &Path) -> io::Result<FileSystem>;

    /// What a path leads to. The error names no path.
    fn find(&self, path: &Path) -> io::Result<Entry>;

    /// At most `max_bytes`. The error names no path.
    fn read(&self, path: &Path, max_bytes: u64) -> io::Result<Vec<u8>>;

    fn read_link(&self, path: &Path) -> io::Result<PathBuf>;

    /// Sorted; none if the directory does not exist.
    fn names(&self, directory: &Path) -> io::Result<Vec<String>>;

    /// Makes one change of names.
    fn change(&self, change: Naming<'_>) -> io::Result<()>;

    /// Makes the changes of a directory's names durable, if it exists.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;

    /// Creates a durable file of zeros that [`Disk::overwrite`] can change without new space. Fails if the path exists.
    fn create(&self, path: &Path, size_bytes: u64) -> io::Result<()>;

    /// Overwrites the start of a file. Its readers have to ignore spaces at its end if `may_pad` is set.
    fn overwrite(&self, path: &Path, content: &[u8], may_pad: bool) -> io::Result<Box<dyn Unsynced>>;

    /// A file in the file system of `directory` that leaves no trace unless it is linked. Its data is on its way to the disk.
    fn draft(&self, directory: &Path, content: &[u8]) -> io::Result<Box<dyn Draft>>;

    /// Durably gives a file so many pieces of space, each of which can be given back alone.
    fn allocate(&self, path: &Path, pieces: u64, piece_bytes: u64) -> io::Result<()>;

    /// Durably cuts a file to this size.
    fn truncate(&self, path: &Path, size_bytes: u64) -> io::Result<()>;

    /// Keeps the file system from being unmounted.
    fn keep_open(&self, path: &Path) -> io::Result<Hold>;

    /// Waits for the other processes that lock this file or directory.
    fn lock(&self, path: &Path) -> io::Result<Hold>;

    fn is_locked(&self, path: &Path) -> bool;
}

#[derive(Debug, Clone, Copy)]
pub enum Naming<'a> {
    /// With its parents, unless it exists.
    Directory(&'a Path),
    /// The path gets a new file, whose content is durable.
    Replace(&'a Path, &'a [u8]),
    /// The path's file, which may be new, gets a content that is not durable.
    Write(&'a Path, &'a [u8]),
    Rename {
        from: &'a Path,
        to: &'a Path,
    },
    /// A second name for a file.
    HardLink {
        file: &'a Path,
        link: &'a Path,
    },
    Symlink {
        target: &'a Path,
        link: &'a Path,
    },
    /// If it exists.
    RemoveFile(&'a Path),
    /// A file, or a directory with its content, if it exists.
    RemoveTree(&'a Path),
}

#[derive(Debug, Clone, Copy)]
pub struct Entry {
    pub is_file: bool,
    pub is_directory: bool,
    pub size_bytes: u64,
    pub allocated_bytes: u64,
    pub modified_at: SystemTime,
}

/// Data that a power cut may lose.
pub trait Unsynced {
    fn sync(&self) -> io::Result<()>;
}

pub trait Draft: Debug + Send {
    /// Waits until the disk has the data, which may stay in its cache.
    fn await_data(&self) -> io::Result<()>;

    /// Fails if the path exists.
    fn link(&self, path: &Path) -> io::Result<()>;

    /// Makes the data durable. With an ordered log, also the file's name and all earlier changes of names.
    fn sync(&self) -> io::Result<()>;
}

/// A call that is repeated syncs again, even if nothing is left to change: the first one may have been killed in between.
impl dyn Disk {
    /// Fails if that is not known.
    pub(crate) fn try_exists(&self, path: &Path) -> io::Result<bool> {
        match self.find(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            found => found.map(|_| true),
        }
    }

    pub(crate) fn exists(&self, path: &Path) -> bool {
        self.find(path).is_ok()
    }

    /// The error names no path.
    pub(crate) fn read_text(&self, path: &Path) -> io::Result<String> {
        String::from_utf8(self.read(path, u64::MAX)?)
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
    }

    pub(crate) fn sync_parent(&self, path: &Path) -> io::Result<()> {
        path.parent().map_or(Ok(()), |parent| self.sync_directory(parent))
    }

    /// Durably creates a directory and its parents below `root`, if they do not exist.
    pub(crate) fn create_directory(&self, root: &Path, path: &Path) -> io::Result<()> {
        self.change(Naming::Directory(path))?;
        path.ancestors().take_while(|ancestor| *ancestor != root).try_for_each(|made| self.sync_parent(made))
    }

    /// Durably replaces `path` by a file with this content.
    pub(crate) fn replace(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.change(Naming::Replace(path, content))?;
        self.sync_parent(path)
    }

    /// Durably removes a file, if it exists.
    pub(crate) fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(Naming::RemoveFile(path))?;
        self.sync_parent(path)
    }
}

/// This machine's file systems.
#[derive(Debug)]
pub(super) struct Local;

impl Disk for Local {
    fn file_system(&self, path: &Path) -> io::Result<FileSystem> {
        FileSystem::of(path)
    }

    fn find(&self, path: &Path) -> io::Result<Entry> {
        let found = path.metadata()?;
        Ok(Entry {
            is_file: found.is_file(),
            is_directory: found.is_dir(),
            size_bytes: found.len(),
            allocated_bytes: found.blocks().saturating_mul(BLOCK_BYTES),
            modified_at: found.modified()?,
        })
    }

    fn read(&self, path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
        let mut content = Vec::with_capacity(USUAL_FILE_BYTES);
        File::open(path)?.take(max_bytes).read_to_end(&mut content).map(|_| content)
    }

    fn read_link(&self, path: &Path) -> io::Result<PathBuf> {
        fs::read_link(path).map_err(at(path))
    }

    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        durable::names(directory)
    }

    fn change(&self, change: Naming<'_>) -> io::Result<()> {
        match change {
            Naming::Directory(path) => durable::create_directory_unsynced(path),
            Naming::Replace(path, content) => durable::replace_unsynced(path, content),
            Naming::Write(path, content) => fs::write(path, content).map_err(at(path)),
            Naming::Rename { from, to } => fs::rename(from, to).map_err(at(from)),
            Naming::HardLink { file, link } => fs::hard_link(file, link).map_err(at(link)),
            Naming::Symlink { target, link } => symlink(target, link).map_err(at(link)),
            Naming::RemoveFile(path) => if_there(fs::remove_file(path)).map(drop).map_err(at(path)),
            Naming::RemoveTree(path) => durable::remove_tree(path),
        }
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        durable::sync_directory(directory)
    }

    fn create(&self, path: &Path, size_bytes: u64) -> io::Result<()> {
        durable::create_sparse(path, size_bytes)
    }

    fn overwrite(&self, path: &Path, content: &[u8], may_pad: bool) -> io::Result<Box<dyn Unsynced>> {
        let (mut file, mut content) =
            (File::options().write(true).open(path).map_err(at(path))?, content.to_vec());
        if may_pad && is_written_in_place(&file) {
            content.resize(content.len().max(PADDED_BYTES), b' ');
        }
        file.write_all(&content).map_err(at(path))?;
        Ok(Box::new((file, path.to_owned())))
    }

    fn draft(&self, directory: &Path, content: &[u8]) -> io::Result<Box<dyn Draft>> {
        let mut file = durable::create_unnamed(directory)?;
        file.write_all(content)?;
        durable::begin_writeback(&file)?;
        Ok(Box::new(file))
    }

    fn allocate(&self, path: &Path, pieces: u64, piece_bytes: u64) -> io::Result<()> {
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        // A copy of the file may have holes.
        let found = file.metadata()?;
        let present = if found.blocks() * BLOCK_BYTES < found.len() { 0 } else { found.len() / piece_bytes };
        // One call for each piece: btrfs frees an extent only as a whole.
        (present..pieces).try_for_each(|piece| {
            fallocate(&file, FallocateFlags::empty(), piece * piece_bytes, piece_bytes)
        })?;
        file.sync_all()
    }

    fn truncate(&self, path: &Path, size_bytes: u64) -> io::Result<()> {
        durable::set_size(path, size_bytes)
    }

    fn keep_open(&self, path: &Path) -> io::Result<Hold> {
        Ok(Box::new(File::open(path)?))
    }

    fn lock(&self, path: &Path) -> io::Result<Hold> {
        durable::lock(path).map(|file| Box::new(file) as Hold)
    }

    fn is_locked(&self, path: &Path) -> bool {
        File::open(path).is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }
}

/// The descriptor that has written is the one that learns of a failure.
impl Unsynced for (File, PathBuf) {
    fn sync(&self) -> io::Result<()> {
        self.0.sync_data().map_err(at(&self.1))
    }
}

impl Draft for File {
    fn await_data(&self) -> io::Result<()> {
        extents::await_writeback(self)
    }

    fn link(&self, path: &Path) -> io::Result<()> {
        durable::link(self, path)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_all()
    }
}
