//! The sparse files behind the disks.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Component, Path, PathBuf};

/// The directory of the sparse files, if there is one.
#[derive(Debug)]
pub(crate) struct Backing {
    directory: Option<PathBuf>,
}

impl Backing {
    pub(crate) fn new(directory: Option<PathBuf>) -> Self {
        Self { directory }
    }

    /// Creates or resizes the file `name`.
    pub(crate) fn resize(&self, name: &str, size_bytes: u64) -> Result<(), String> {
        let Some(path) = self.path(name)? else { return Ok(()) };
        let resized = || -> io::Result<()> {
            if let Some(parent) = path.parent() {
                fs::create_dir_all(parent)?;
            }
            OpenOptions::new().create(true).truncate(false).write(true).open(&path)?.set_len(size_bytes)
        };
        resized().map_err(|error| log_and_format(name, &error))
    }

    /// Removes the file `name`. Succeeds if it does not exist.
    pub(crate) fn remove(&self, name: &str) -> Result<(), String> {
        let Some(path) = self.path(name)? else { return Ok(()) };
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(log_and_format(name, &error)),
            _ => Ok(()),
        }
    }

    /// The path of `name`; never outside the directory.
    pub(crate) fn path(&self, name: &str) -> Result<Option<PathBuf>, String> {
        let Some(directory) = &self.directory else { return Ok(None) };
        let name = Path::new(name);
        if !name.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err("invalid parameter".to_owned());
        }
        Ok(Some(directory.join(name)))
    }
}

fn log_and_format(name: &str, error: &io::Error) -> String {
    tracing::warn!(name, %error, "simulated appliance cannot change a backing file");
    format!("failure: {error}")
}
