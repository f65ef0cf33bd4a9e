//! The directory tree in which the kernel's target is configured. A directory is a *group*, and a file an *attribute*.

use std::fmt::Debug;
use std::fs::{self, Permissions};
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

use super::Hold;
use crate::durable::{self, at, if_there};
use crate::error::PoolError;

const ROOT: &str = "/sys/kernel/config/nvmet";
const TCP_MODULE: &str = "/sys/module/nvmet_tcp";
const EVENT_BUFFER_BYTES: usize = 4096;
/// No attribute is longer, and one read returns all of it.
const ATTRIBUTE_BYTES: usize = 4096;

pub trait Configfs: Debug + Send + Sync {
    /// The target's group, or what the machine lacks.
    fn root(&self) -> Result<PathBuf, PoolError>;

    /// True if a group has each attribute that is written to it, and none before.
    fn takes_any_attribute(&self) -> bool;

    /// Empty if the attribute is not set or does not exist.
    fn read(&self, attribute: &Path) -> io::Result<String>;

    fn write(&self, attribute: &Path, value: &str) -> io::Result<()>;

    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Sorted; none if the group does not exist.
    fn names(&self, group: &Path) -> io::Result<Vec<String>>;

    /// It costs no more in a large group.
    fn has_names(&self, group: &Path) -> io::Result<bool>;

    /// With its parents, unless it exists.
    fn create_group(&self, group: &Path) -> io::Result<()>;

    /// With its attributes, if it exists.
    fn remove_group(&self, group: &Path) -> io::Result<()>;

    /// Lets only root read the group's attributes.
    fn hide(&self, group: &Path) -> io::Result<()>;

    /// The error names no path.
    fn link(&self, group: &Path, link: &Path) -> io::Result<()>;

    fn is_link(&self, path: &Path) -> bool;

    /// If it exists.
    fn unlink(&self, link: &Path) -> io::Result<()>;

    /// Waits for the other processes that lock this group.
    fn lock(&self, group: &Path) -> io::Result<Hold>;

    /// `None` where changes are not reported.
    fn watch(&self, group: &Path) -> Option<Box<dyn Watch>>;
}

pub trait Watch: Debug + Send {
    /// The names that any program has made (true) or removed since the last call, in order. `None` if that is not known.
    fn changes(&self) -> Option<Vec<(String, bool)>>;
}

/// The kernel's tree, or a plain directory in its place: then nothing is exported, and a reader of the directory knows what
/// would be.
#[derive(Debug)]
pub(super) struct Tree {
    pub(super) plain_directory: Option<PathBuf>,
}

impl Configfs for Tree {
    fn root(&self) -> Result<PathBuf, PoolError> {
        match &self.plain_directory {
            Some(directory) => Ok(directory.clone()),
            None if !Path::new(TCP_MODULE).exists() => {
                Err(PoolError::Failed("the kernel module nvmet-tcp is not loaded; run `modprobe nvmet-tcp`. Ubuntu has it in the package \
                     linux-modules-extra, which linux-image-generic keeps installed"
                    .to_owned()))
            }
            None if !Path::new(ROOT).exists() => Err(PoolError::Failed(format!("{ROOT} does not exist; mount configfs"))),
            None => Ok(ROOT.into()),
        }
    }

    fn takes_any_attribute(&self) -> bool {
        self.plain_directory.is_some()
    }

    fn read(&self, attribute: &Path) -> io::Result<String> {
        let mut value = [0; ATTRIBUTE_BYTES];
        let read = fs::File::open(attribute).and_then(|mut file| file.read(&mut value));
        let bytes = if_there(read).map_err(at(attribute))?.unwrap_or(0);
        Ok(String::from_utf8_lossy(&value[..bytes]).trim().to_owned())
    }

    fn write(&self, attribute: &Path, value: &str) -> io::Result<()> {
        fs::write(attribute, value).map_err(at(attribute))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn names(&self, group: &Path) -> io::Result<Vec<String>> {
        durable::names(group)
    }

    fn has_names(&self, group: &Path) -> io::Result<bool> {
        Ok(if_there(fs::read_dir(group)).map_err(at(group))?.is_some_and(|mut names| names.next().is_some()))
    }

    fn create_group(&self, group: &Path) -> io::Result<()> {
        fs::create_dir_all(group).map_err(at(group))
    }

    fn remove_group(&self, group: &Path) -> io::Result<()> {
        let removed =
            if self.plain_directory.is_some() { fs::remove_dir_all(group) } else { fs::remove_dir(group) };
        if_there(removed).map(drop).map_err(at(group))
    }

    fn hide(&self, group: &Path) -> io::Result<()> {
        fs::set_permissions(group, Permissions::from_mode(0o700)).map_err(at(group))
    }

    fn link(&self, group: &Path, link: &Path) -> io::Result<()> {
        symlink(group, link)
    }

    fn is_link(&self, path: &Path) -> bool {
        path.is_symlink()
    }

    fn unlink(&self, link: &Path) -> io::Result<()> {
        if_there(fs::remove_file(link)).map(drop).map_err(at(link))
    }

    fn lock(&self, group: &Path) -> io::Result<Hold> {
        durable::lock(group).map(|file| Box::new(file) as Hold)
    }

    fn watch(&self, group: &Path) -> Option<Box<dyn Watch>> {
        let inode = group.metadata().ok()?.ino();
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok()?;
        inotify::add_watch(&events, group, WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE)
            .ok()?;
        Some(Box::new(Inotify { events, group: group.to_owned(), inode }))
    }
}

#[derive(Debug)]
struct Inotify {
    events: OwnedFd,
    group: PathBuf,
    inode: u64,
}

impl Watch for Inotify {
    fn changes(&self) -> Option<Vec<(String, bool)>> {
        self.group.metadata().ok().filter(|found| found.ino() == self.inode)?;
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let (mut events, mut changes) = (inotify::Reader::new(&self.events, &mut buffer), Vec::new());
        loop {
            let event = match events.next() {
                Ok(event) => event,
                Err(error) => return (error == Errno::AGAIN).then_some(changes),
            };
            // An event without a name is an overflow, or the end of the directory.
            let name = event.file_name()?.to_string_lossy().into_owned();
            changes.push((name, event.events().intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO)));
        }
    }
}
