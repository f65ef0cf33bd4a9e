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
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use appliance::pair::Note;
use tempfile::NamedTempFile;

use super::server::Files;
use crate::config::ServerConfig;
use crate::durable::{self, at, if_there};
use crate::system::Hold;

/// The name of the note's file.
pub const NOTE: &str = "note.json";
/// While this file exists, a disk with a volatile cache is not attached. Set-up writes it for each disk that it accepts, so only a
/// disk that 0.3.0 has set up lacks it.
pub const REFUSES_CACHE: &str = "no-cache";
/// While this file exists, DRBD's metadata is at the end of the pool's disk. Set-up writes it if the file system leaves room there.
pub const METADATA_ON_DISK: &str = "metadata-on-disk";
pub(super) const METADATA: &str = "metadata";
pub(super) const RUNTIME_DIRECTORY: &str = "/run/rds-csi";
const SECRET: &str = "secret";
const VERIFIED: &str = "verified";
/// The transient file that a verification or a repair has locked.
pub(super) const VERIFYING: &str = "verifying";
/// The transient file with this server's question, which counts while its asker has the file locked.
const QUESTION: &str = "question";
/// One sector, which a power cut leaves whole.
const NOTE_BYTES: usize = 512;
/// DRBD accepts 63 characters.
const SECRET_BYTES: usize = 24;

/// An empty transient file, by which a fact outlives the process, or reaches another one.
#[derive(Debug, Clone, Copy)]
pub enum Mark {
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
    /// DRBD's handler lets this server go on without the other one.
    Permit,
}

/// A small file with content.
#[derive(Debug, Clone, Copy)]
pub enum Item<'a> {
    /// Transient: the number that was drawn at the last attachment.
    Incarnation,
    /// Transient: what DRBD had sent at the last look at a working disk, if there was no link then.
    SentWhileAlone,
    /// Transient: the other server's last letter.
    Inbox,
    /// Set-up writes it.
    Secret,
    /// The file by which 0.4.0 schedules and reports verifications. A server without the pool reports by it too.
    Verified,
    /// The file of this name in the pool's directory for verifications.
    InPool(&'a str),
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
            Self::Permit => "permit",
        }
    }
}

/// The name of the pair's directories, and of DRBD's resource.
pub(super) fn name_of(port: u16) -> String {
    format!("pair-{port}")
}

#[derive(Debug, Clone)]
pub struct PairFiles {
    name: String,
    state_directory: PathBuf,
    /// The directory of [`Item::InPool`].
    in_pool: PathBuf,
}

impl PairFiles {
    pub fn of(config: &ServerConfig) -> Self {
        Self {
            name: name_of(config.listen.port()),
            state_directory: config.state_directory(),
            in_pool: config.directory.join(".rds-csi/verification"),
        }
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
        let path = self.kept(SECRET);
        let text = fs::read_to_string(&path).map_err(at(&path))?.trim().to_owned();
        let damaged =
            || io::Error::other(format!("{} is damaged; copy it from the other server", path.display()));
        Self::is_secret(&text).then_some(text).ok_or_else(damaged)
    }
}

impl Files for PairFiles {
    fn is_marked(&self, mark: Mark) -> bool {
        self.transient(mark.name()).exists()
    }

    fn set_mark(&self, mark: Mark, holds: bool) -> io::Result<()> {
        if holds {
            return self.open_transient(mark.name()).map(drop);
        }
        if_there(fs::remove_file(self.transient(mark.name()))).map(drop)
    }

    fn store_note(&self, note: &Note) -> io::Result<()> {
        let (path, text) = (self.kept(NOTE), format!("{:NOTE_BYTES$}", serde_json::to_string(note)?));
        // In place if possible, which also works on a full file system.
        if text.len() == NOTE_BYTES && fs::metadata(&path).is_ok_and(|found| found.len() == NOTE_BYTES as u64)
        {
            return durable::overwrite(&path, text.as_bytes());
        }
        durable::replace(&path, text.as_bytes())
    }

    fn path(&self, item: Item<'_>) -> PathBuf {
        match item {
            Item::Incarnation => self.transient("incarnation"),
            Item::SentWhileAlone => self.transient("sent-while-alone"),
            Item::Inbox => self.transient("inbox"),
            Item::Secret => self.kept(SECRET),
            Item::Verified => self.kept(VERIFIED),
            Item::InPool(name) => self.in_pool.join(name),
        }
    }

    fn read(&self, item: Item<'_>) -> io::Result<Vec<u8>> {
        let path = self.path(item);
        fs::read(&path).map_err(at(&path))
    }

    fn write(&self, item: Item<'_>, content: &[u8]) -> io::Result<()> {
        match item {
            Item::Incarnation | Item::SentWhileAlone => fs::write(self.path(item), content),
            Item::Inbox => replace_transient(&self.path(item), content).map(drop),
            Item::Secret => self.keep(SECRET, content),
            Item::Verified => self.keep(VERIFIED, content),
            Item::InPool(_) => {
                // Without its parent, so that nothing is written to the bare mount point.
                match fs::create_dir(&self.in_pool) {
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    created => created.map_err(at(&self.in_pool))?,
                }
                durable::replace(&self.path(item), content)
            }
        }
    }

    fn remove(&self, item: Item<'_>) -> io::Result<()> {
        if_there(fs::remove_file(self.path(item))).map(drop)
    }

    fn modified_at(&self, item: Item<'_>) -> Option<SystemTime> {
        fs::metadata(self.path(item)).and_then(|found| found.modified()).ok()
    }

    fn try_lock_verification(&self) -> io::Result<Option<Hold>> {
        let lock = self.open_transient(VERIFYING)?;
        Ok(if lock.try_lock().is_ok() { Some(Box::new(lock)) } else { None })
    }

    fn post_question(&self, question: &[u8]) -> io::Result<Hold> {
        let file = replace_transient(&self.transient(QUESTION), question)?;
        file.lock()?;
        Ok(Box::new(file))
    }

    fn posted_question(&self) -> Option<String> {
        let file = File::open(self.transient(QUESTION)).ok()?;
        if file.try_lock_shared().is_ok() {
            return None;
        }
        io::read_to_string(file).ok()
    }
}

/// In one step, for the other process.
fn replace_transient(path: &Path, content: &[u8]) -> io::Result<File> {
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(content)?;
    Ok(file.persist(path)?)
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
