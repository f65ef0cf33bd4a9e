//! Replaces a file, so that a power cut leaves either the old or the new one.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use tempfile::NamedTempFile;

/// `create` makes the new file in the directory of `path`. Returns that directory.
pub fn replace<'a>(
    path: &'a Path,
    content: &[u8],
    create: impl FnOnce(&'a Path) -> io::Result<NamedTempFile>,
) -> io::Result<&'a Path> {
    let directory = replace_unsynced(path, content, create)?;
    File::open(directory)?.sync_all()?;
    Ok(directory)
}

/// As [`replace`], but a power cut may bring back the old file until the directory is synced.
pub fn replace_unsynced<'a>(
    path: &'a Path,
    content: &[u8],
    create: impl FnOnce(&'a Path) -> io::Result<NamedTempFile>,
) -> io::Result<&'a Path> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut new = create(directory)?;
    new.write_all(content)?;
    new.as_file().sync_all()?;
    new.persist(path)?;
    Ok(directory)
}
