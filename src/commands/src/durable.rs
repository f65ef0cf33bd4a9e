//! Replaces a file, so that a power cut leaves either the old or the new one.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use tempfile::NamedTempFile;

/// `create` makes the new file in the directory of `path`. Returns that directory.
pub(crate) fn replace<'a>(
    path: &'a Path,
    content: &[u8],
    create: impl FnOnce(&'a Path) -> io::Result<NamedTempFile>,
) -> io::Result<&'a Path> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut new = create(directory)?;
    new.write_all(content)?;
    new.as_file().sync_all()?;
    new.persist(path)?;
    File::open(directory)?.sync_all()?;
    Ok(directory)
}
