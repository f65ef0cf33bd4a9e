//! Reads sysfs(5), where entries can disappear while they are read.

use std::fs;
use std::io;
use std::path::Path;

use rustix::io::Errno;

/// A block device's major and minor number.
pub(crate) type Number = (u32, u32);

/// The major number of file systems without a block device, such as tmpfs.
pub(crate) const UNNAMED_MAJOR: u32 = 0;

/// Whether a block device with this number exists. Always true for file systems without one.
pub(crate) fn has_device(sysfs: &Path, number: Number) -> io::Result<bool> {
    let (major, minor) = number;
    if major == UNNAMED_MAJOR {
        return Ok(true);
    }
    let devices = sysfs.join("dev/block");
    // Without this check, every device would seem to be gone if sysfs is not mounted.
    fs::metadata(&devices).map_err(at(&devices))?;
    let device = devices.join(format!("{major}:{minor}"));
    device.try_exists().map_err(at(&device))
}

/// The sorted names in a directory; none if it does not exist.
pub(crate) fn names_in(directory: &Path) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(at(directory)(error)),
    };
    let mut names = Vec::new();
    for entry in entries {
        names.push(entry.map_err(at(directory))?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Whether `parent` is a directory with this entry.
pub(crate) fn has(parent: &Path, entry: &str) -> io::Result<bool> {
    match fs::symlink_metadata(parent.join(entry)) {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(false)
        }
        Err(error) => Err(at(parent)(error)),
    }
}

/// An attribute without its trailing newline; `None` if it does not exist, or its device was just removed.
pub(crate) fn read_if_there(file: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(file) {
        Ok(text) => Ok(Some(text.trim_end().to_owned())),
        Err(error) if Errno::from_io_error(&error).is_some_and(is_gone) => Ok(None),
        Err(error) => Err(at(file)(error)),
    }
}

/// Whether the attribute was removed before it was opened (`ENOENT`) or after (`ENODEV`).
pub(crate) fn is_gone(errno: Errno) -> bool {
    [Errno::NOENT, Errno::NODEV].contains(&errno)
}

/// Adds the path to an error.
pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

pub(crate) fn unreadable(file: &Path, text: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{} has the unexpected content {text:?}", file.display()),
    )
}

/// `<major>:<minor>`
pub(crate) fn parse_number(text: &str) -> Option<Number> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
