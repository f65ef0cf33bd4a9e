//! A pair's files outside the pool. A machine has one pool for each port, here 4420:
//!
//! ```text
//! STATE/pair-4420/note.json          the fence number and the last record
//! STATE/pair-4420/metadata           DRBD's bitmap and activity log, or the size of the disk that ends with them
//! STATE/pair-4420/metadata-on-disk   see [`METADATA_ON_DISK`]
//! STATE/pair-4420/secret             authenticates the mirror link
//! STATE/pair-4420/disk-id            the disk that the metadata is about
//! STATE/pair-4420/no-cache           see [`REFUSES_CACHE`]
//! STATE/pair-4420/verified           the bytes that differed in the verification that ended at the file's time
//! /run/rds-csi/pair-4420/            what must not outlive a reboot
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use appliance::pair::Note;

use crate::config::ServerConfig;
use crate::durable::{self, at, if_there};

/// The name of the note's file.
pub const NOTE: &str = "note.json";
/// While this file exists, a disk with a volatile cache is not attached. Set-up writes it for each disk that it accepts, so only a
/// disk that 0.3.0 has set up lacks it.
pub const REFUSES_CACHE: &str = "no-cache";
/// While this file exists, DRBD's metadata is at the end of the pool's disk. Set-up writes it if the file system leaves room there.
pub const METADATA_ON_DISK: &str = "metadata-on-disk";
pub(super) const METADATA: &str = "metadata";
pub(super) const RUNTIME_DIRECTORY: &str = "/run/rds-csi";
/// One sector, which a power cut leaves whole.
const NOTE_BYTES: usize = 512;
/// DRBD accepts 63 characters.
const SECRET_BYTES: usize = 24;

/// An empty transient file, by which a fact outlives the process, or reaches another one.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mark {
    /// The disk was detached on purpose, and has not failed.
    Abandoning,
    Exporting,
    Bypassing,
    /// DRBD's handler has closed the port.
    Closed,
    Maintenance,
    /// The pool was unmounted for that maintenance.
    Unmounted,
    /// The last primary has found more differences than it has saved.
    UnsavedDifferences,
}

impl Mark {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Abandoning => "abandoning",
            Self::Exporting => "exporting",
            Self::Bypassing => "bypassing",
            Self::Closed => "closed",
            Self::Maintenance => "maintenance",
            Self::Unmounted => "unmounted",
            Self::UnsavedDifferences => "unsaved-differences",
        }
    }
}

#[derive(Debug, Clone)]
pub struct PairFiles {
    /// Also the name of DRBD's resource.
    pub(super) name: String,
    state_directory: PathBuf,
}

impl PairFiles {
    pub fn of(config: &ServerConfig) -> Self {
        Self { name: format!("pair-{}", config.listen.port()), state_directory: config.state_directory() }
    }

    /// A file that is kept across reboots.
    pub fn kept(&self, name: &str) -> PathBuf {
        self.state_directory.join(&self.name).join(name)
    }

    pub(super) fn transient(&self, name: &str) -> PathBuf {
        Path::new(RUNTIME_DIRECTORY).join(&self.name).join(name)
    }

    /// Opens a file of [`Self::transient`], and creates it first if it is missing.
    pub(super) fn open_transient(&self, name: &str) -> io::Result<File> {
        let path = self.transient(name);
        path.parent().map_or(Ok(()), durable::create_directory_unsynced)?;
        File::options().append(true).create(true).open(&path).map_err(at(&path))
    }

    pub(super) fn is_marked(&self, mark: Mark) -> bool {
        self.transient(mark.name()).exists()
    }

    pub(super) fn set_mark(&self, mark: Mark, holds: bool) -> io::Result<()> {
        if holds {
            return self.open_transient(mark.name()).map(drop);
        }
        if_there(fs::remove_file(self.transient(mark.name()))).map(drop)
    }

    /// A process that has this file open is killed before the pool is unmounted.
    pub(crate) fn register_user(&self) -> io::Result<File> {
        self.open_transient("users")
    }

    /// Durable, and only for root.
    pub fn keep(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let root = self.state_directory.parent().unwrap_or(Path::new("/"));
        durable::create_directory(root, &self.state_directory.join(&self.name))?;
        durable::replace(&self.kept(name), content)
    }

    /// `None` if there is no such file.
    pub fn note(&self) -> io::Result<Option<Note>> {
        let path = self.kept(NOTE);
        let Some(bytes) = if_there(fs::read(&path)).map_err(at(&path))? else { return Ok(None) };
        let damaged = |error| {
            io::Error::other(format!(
                "{}: {error}; if a later version of rds-csi has written it, upgrade. Otherwise remove it, and run setup again",
                path.display()
            ))
        };
        serde_json::from_slice(&bytes).map(Some).map_err(damaged)
    }

    /// The last process may have been killed before its sync. A system disk that fails must not keep the next one from starting.
    pub(super) fn sync_note(&self) {
        let path = self.kept(NOTE);
        if let Err(error) = path.ancestors().take(2).try_for_each(|path| File::open(path)?.sync_all()) {
            tracing::warn!(%error, path = %path.display(), "cannot sync the pair's note");
        }
    }

    pub(super) fn store_note(&self, note: &Note) -> io::Result<()> {
        let (path, text) = (self.kept(NOTE), format!("{:NOTE_BYTES$}", serde_json::to_string(note)?));
        // In place if possible, which also works on a full file system.
        if text.len() == NOTE_BYTES && fs::metadata(&path).is_ok_and(|found| found.len() == NOTE_BYTES as u64)
        {
            return durable::overwrite(&path, text.as_bytes());
        }
        durable::replace(&path, text.as_bytes())
    }

    /// The next attachment then takes the copy for incomplete.
    pub fn remove_metadata(&self) -> io::Result<()> {
        durable::remove(&self.kept(METADATA))
    }

    /// For another disk, or one whose content is unknown.
    pub fn forget_disk(&self) -> io::Result<()> {
        self.remove_metadata()?;
        durable::remove(&self.kept(METADATA_ON_DISK))
    }

    pub fn new_secret() -> String {
        rand::random::<[u8; SECRET_BYTES]>().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub fn is_secret(text: &str) -> bool {
        text.len() == 2 * SECRET_BYTES && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    }

    pub fn secret(&self) -> io::Result<String> {
        let path = self.kept("secret");
        let text = fs::read_to_string(&path).map_err(at(&path))?.trim().to_owned();
        let damaged =
            || io::Error::other(format!("{} is damaged; copy it from the other server", path.display()));
        Self::is_secret(&text).then_some(text).ok_or_else(damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As 0.3.0 has written it.
    const RELEASED: &str = r#"{"fence":3,"cluster":null,"pair":null,"lineage":1,"unflushed_in":7,"is_ahead":false,"is_behind":false}"#;

    #[test]
    fn the_note_of_a_disk_without_a_cache_is_that_of_the_release() {
        let note: Note = serde_json::from_str(RELEASED).unwrap();
        assert_eq!((note.cached_in, serde_json::to_string(&note).unwrap().as_str()), (None, RELEASED));
    }
}
