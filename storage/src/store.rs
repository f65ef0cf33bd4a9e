//! Opens the directory of a replica.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::sync::Arc;

use crate::error::StorageError;
use crate::files;
use crate::format::{FORMAT_1, FORMAT_2, FORMAT_3, FORMAT_FILE, FORMATS};
use crate::identity::{ABANDONED_FILE, Identity, LOST_FILE};
use crate::log::LogStore;
use crate::machine::MachineStore;
use crate::types::StoredMembership;

const IDENTITY_FILE: &str = "identity";
const LOG_DIR: &str = "log";
const SNAPSHOTS_DIR: &str = "snapshots";
const SET_ASIDE_DIR: &str = "set-aside";
/// Maximum size of a `FORMAT` file, in bytes.
const MAX_FORMAT_BYTES: u64 = 4096;
/// Maximum size of the reason for abandoning a directory, in bytes.
const MAX_REASON_BYTES: u64 = 4096;
/// How much of an unknown `FORMAT` file appears in the error, in characters.
const SHOWN_FORMAT_CHARS: usize = 80;

/// The persistent state of one replica. The directory stays locked until log, state machine and identity are
/// dropped.
#[derive(Debug)]
pub struct Store {
    pub log: LogStore,
    pub machine: MachineStore,
    pub identity: Identity,
    /// If this start emptied an abandoned directory: the reason.
    pub abandoned: Option<String>,
}

impl Store {
    /// Opens the directory, or creates it. Blocks, so do not call it on an async thread.
    pub fn open(dir: &Path) -> Result<Self, StorageError> {
        files::create_dir(dir)?;
        let lock = Arc::new(lock(dir)?);
        files::remove_unfinished(dir)?;
        let abandoned = empty_if_abandoned(dir)?;
        check_format(dir)?;
        let identity = open_identity(dir, &lock)?;
        let (machine, log) = std::thread::scope(|scope| {
            let log = scope.spawn(|| LogStore::open(&dir.join(LOG_DIR), &identity, &lock));
            (MachineStore::open(&dir.join(SNAPSHOTS_DIR), &lock), log.join())
        });
        let (machine, log) = (machine?, log.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        if log.purged() > machine.applied_log_id() {
            let problem = "the log is purged beyond the newest snapshot: a snapshot is missing";
            return Err(StorageError::damaged(dir, problem));
        }
        tracing::info!(
            dir = %dir.display(), replica = identity.replica_id, snapshot = machine.applied_index(),
            "opened the store"
        );
        Ok(Self { log, machine, identity, abandoned })
    }

    /// The last membership, whether or not it is committed.
    pub fn last_membership(&self) -> StoredMembership {
        self.log.memberships().pop().unwrap_or_else(|| self.machine.membership())
    }

    /// Fails if the directory belongs to a replica with another name: two processes with one ID could vote
    /// twice.
    ///
    /// Without a recorded name, the memberships in the log and in the snapshot say which name belongs to this
    /// ID. If none of them has the ID, any name is accepted.
    pub fn check_name(&self, name: &str) -> Result<(), StorageError> {
        let id = self.identity.replica_id;
        let mut memberships = self.log.memberships();
        memberships.push(self.machine.membership());
        let known = memberships.iter().find_map(|known| known.membership().get_node(&id));
        let owner = self.identity.name.as_deref().or(known.map(|node| node.name.as_str()));
        match owner {
            Some(owner) if owner != name => Err(StorageError::OtherReplica {
                path: self.identity.dir().to_owned(),
                replica_id: id,
                owner: owner.to_owned(),
                name: name.to_owned(),
            }),
            Some(_) | None => Ok(()),
        }
    }
}

/// Moves the directory's ledger to `set-aside/NAME` in it, unless that exists. The replica then starts as a new one. Returns whether
/// this call has done it. Blocks.
pub fn set_aside(dir: &Path, name: &str) -> Result<bool, StorageError> {
    files::create_dir(dir)?;
    let _lock = lock(dir)?;
    let all = dir.join(SET_ASIDE_DIR);
    let (done, begun) = (all.join(name), all.join(format!("{name}.incomplete")));
    if fs::exists(&done).map_err(StorageError::io("check", &done))? {
        return Ok(false);
    }
    files::create_dir(&all)?;
    files::create_dir(&begun)?;
    // In this order, what an interruption leaves is either the whole ledger, or is refused, or is none.
    for entry in [SNAPSHOTS_DIR, LOG_DIR, LOST_FILE, ABANDONED_FILE, IDENTITY_FILE, FORMAT_FILE] {
        let path = dir.join(entry);
        if fs::exists(&path).map_err(StorageError::io("check", &path))? {
            fs::rename(&path, begun.join(entry)).map_err(StorageError::io("move", &path))?;
            files::sync_dir(&begun)?;
            files::sync_dir(dir)?;
        }
    }
    fs::rename(&begun, &done).map_err(StorageError::io("move", &begun))?;
    files::sync_dir(&all)?;
    Ok(true)
}

/// Empties an abandoned directory and returns the reason. The marker is removed last, so that the next start
/// completes an interrupted removal.
fn empty_if_abandoned(dir: &Path) -> Result<Option<String>, StorageError> {
    let mark = dir.join(ABANDONED_FILE);
    let Some(why) = files::read(&mark, MAX_REASON_BYTES)? else { return Ok(None) };
    for name in [LOG_DIR, SNAPSHOTS_DIR] {
        let path = dir.join(name);
        if fs::exists(&path).map_err(StorageError::io("check", &path))? {
            fs::remove_dir_all(&path).map_err(StorageError::io("remove", &path))?;
        }
    }
    files::remove_where(dir, |name| name == IDENTITY_FILE || name == LOST_FILE)?;
    files::sync_dir(dir)?;
    files::remove_where(dir, |name| name == ABANDONED_FILE)?;
    files::sync_dir(dir)?;
    Ok(Some(String::from_utf8_lossy(&why).into_owned()))
}

/// Locks the directory itself. The kernel releases the lock when the process ends.
fn lock(dir: &Path) -> Result<File, StorageError> {
    let opened = File::open(dir).map_err(StorageError::io("open", dir))?;
    match opened.try_lock() {
        Ok(()) => Ok(opened),
        Err(TryLockError::WouldBlock) => Err(StorageError::Locked { path: dir.to_owned() }),
        Err(TryLockError::Error(error)) => Err(StorageError::io("lock", dir)(error)),
    }
}

/// Checks the format version, or writes it to an unused directory.
fn check_format(dir: &Path) -> Result<(), StorageError> {
    let path = dir.join(FORMAT_FILE);
    let Some(found) = files::read(&path, MAX_FORMAT_BYTES)? else {
        if is_used(dir)? {
            return Err(StorageError::damaged(dir, "it has data but no FORMAT file"));
        }
        return files::write(&path, &[FORMAT_1.as_bytes()]);
    };
    if [FORMAT_1, FORMAT_2, FORMAT_3].map(str::as_bytes).contains(&&*found) {
        return Ok(());
    }
    if found.is_empty() {
        return Err(StorageError::damaged(&path, "it is empty"));
    }
    let found = String::from_utf8_lossy(&found).trim_end().chars().take(SHOWN_FORMAT_CHARS).collect();
    Err(StorageError::UnknownFormat { path, found, supported: FORMATS })
}

/// Whether a replica has used the directory. Other files are ignored: a new ext4 file system has
/// `lost+found`.
fn is_used(dir: &Path) -> Result<bool, StorageError> {
    for name in [IDENTITY_FILE, LOG_DIR, SNAPSHOTS_DIR] {
        let path = dir.join(name);
        if fs::exists(&path).map_err(StorageError::io("check", &path))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads the identity, or generates one for a new directory. Fails for a log without an identity and for a
/// cluster member without its log: a new ID or a new log would break earlier votes and acknowledgements.
fn open_identity(dir: &Path, lock: &Arc<File>) -> Result<Identity, StorageError> {
    let path = dir.join(IDENTITY_FILE);
    let log_dir = dir.join(LOG_DIR);
    let has_log = fs::exists(&log_dir).map_err(StorageError::io("check", &log_dir))?;
    match Identity::read(&path, lock)? {
        Some(identity) if identity.cluster_id.is_some() && !has_log => {
            Err(StorageError::damaged(dir, "it belongs to a cluster and its log is missing"))
        }
        Some(identity) => Ok(identity),
        None if has_log => Err(StorageError::damaged(dir, "it has a log but no identity")),
        None => Identity::generate(&path, lock),
    }
}
