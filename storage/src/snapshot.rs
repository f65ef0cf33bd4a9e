//! Snapshots: one sealed file each, `snapshots/<term>-<index>.snap`.
//!
//! A snapshot is built from the applied state or received from the leader. Once it is on disk, older ones are
//! removed. The log is purged up to the newest snapshot, so an older one cannot replace a damaged one: the
//! replica then has to join again with an empty directory.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::error::StorageError;
use crate::files::{self, Kind, SEAL_BYTES};
use crate::format::{MAX_STATE_BYTES, decode, encode};
use crate::types::SnapshotMeta;

const KIND: Kind = *b"rdssnaps";
const EXTENSION: &str = "snap";
/// Maximum size of an encoded header, in bytes. It contains the membership.
pub(crate) const MAX_HEADER_BYTES: u64 = 64 * 1024;

/// The record of a snapshot's file. The body is the encoded state.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) meta: SnapshotMeta,
    pub(crate) body_bytes: u64,
}

/// The snapshots of one replica.
#[derive(Debug)]
pub(crate) struct SnapshotDir {
    dir: PathBuf,
    /// Allows one writer at a time: a snapshot may arrive from the leader while another one is being built.
    writing: Mutex<()>,
}

impl SnapshotDir {
    /// Creates `dir` if necessary and removes unfinished files.
    pub(crate) fn open(dir: &Path) -> Result<Self, StorageError> {
        files::create_dir(dir)?;
        files::remove_unfinished(dir)?;
        Ok(Self { dir: dir.to_owned(), writing: Mutex::new(()) })
    }

    /// Writes a snapshot durably and removes all but the newest.
    pub(crate) fn write(&self, meta: &SnapshotMeta, body: &[u8]) -> Result<(), StorageError> {
        // A poisoned lock is harmless: a panic leaves only an unfinished file.
        let _writing = self.writing.lock();
        let header = Header { meta: meta.clone(), body_bytes: body.len() as u64 };
        let header = encode("a snapshot's header", &header, MAX_HEADER_BYTES)?;
        let (term, index) = position(meta);
        files::write_sealed(&self.path(term, index), &KIND, &header, body)?;
        let mut present = self.list()?;
        present.pop();
        for (index, term) in present {
            let superseded = self.path(term, index);
            fs::remove_file(&superseded).map_err(StorageError::io("remove", &superseded))?;
        }
        Ok(())
    }

    /// Reads the newest snapshot, if there is one. Fails if it is damaged.
    pub(crate) fn newest(&self) -> Result<Option<(SnapshotMeta, Vec<u8>)>, StorageError> {
        // Without the lock, the file could be removed between listing and reading.
        let _writing = self.writing.lock();
        let Some((index, term)) = self.list()?.pop() else { return Ok(None) };
        let path = self.path(term, index);
        let limit_bytes = MAX_HEADER_BYTES + MAX_STATE_BYTES + SEAL_BYTES;
        let Some(sealed) = files::read_sealed(&path, &KIND, limit_bytes)? else {
            return Err(StorageError::damaged(&path, "it was removed while it was read"));
        };
        let header: Header = decode("its header", &sealed.record, MAX_HEADER_BYTES, &path)?;
        if header.body_bytes != sealed.body.len() as u64 || position(&header.meta) != (term, index) {
            return Err(StorageError::damaged(&path, "its header does not match its name or size"));
        }
        Ok(Some((header.meta, sealed.body)))
    }

    /// Index and term of all snapshots, oldest first.
    fn list(&self) -> Result<Vec<(u64, u64)>, StorageError> {
        let entries = fs::read_dir(&self.dir).map_err(StorageError::io("list", &self.dir))?;
        let mut found = Vec::new();
        for entry in entries {
            let name = entry.map_err(StorageError::io("list", &self.dir))?.file_name();
            found.extend(name.to_str().and_then(parse_name));
        }
        found.sort_unstable();
        Ok(found)
    }

    fn path(&self, term: u64, index: u64) -> PathBuf {
        self.dir.join(format!("{term}-{index}.{EXTENSION}"))
    }
}

/// Parses index and term from a file name.
fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (stem, extension) = name.rsplit_once('.')?;
    let (term, index) = stem.split_once('-')?;
    (extension == EXTENSION).then_some(())?;
    Some((index.parse().ok()?, term.parse().ok()?))
}

/// Term and index of the last entry in a snapshot, or zeros for an empty one.
fn position(meta: &SnapshotMeta) -> (u64, u64) {
    meta.last_log_id.map_or((0, 0), |id| (id.leader_id.term, id.index))
}

#[cfg(test)]
mod tests {
    use openraft::alias::LeaderIdOf;
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::types::{LogId, StoredMembership, TypeConfig};

    fn meta(term: u64, index: u64) -> SnapshotMeta {
        let leader_id = LeaderIdOf::<TypeConfig>::new(term, 1).to_committed();
        SnapshotMeta {
            last_log_id: Some(LogId { leader_id, index }),
            last_membership: StoredMembership::default(),
        }
    }

    #[test]
    fn an_older_snapshot_never_replaces_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDir::open(dir.path()).unwrap();
        assert!(snapshots.newest().unwrap().is_none());
        snapshots.write(&meta(2, 10), b"newer").unwrap();
        snapshots.write(&meta(2, 9), b"older").unwrap();
        assert_eq!(snapshots.newest().unwrap(), Some((meta(2, 10), b"newer".to_vec())));
        assert_eq!(snapshots.list().unwrap(), [(10, 2)]);
        snapshots.write(&meta(3, 11), b"newest").unwrap();
        assert_eq!(snapshots.newest().unwrap(), Some((meta(3, 11), b"newest".to_vec())));
    }

    #[test]
    fn files_with_other_names_are_ignored() {
        for name in ["3-9.tmp", "3.snap", "3-x.snap", "-9.snap", "3-9", ".snap"] {
            assert_eq!(parse_name(name), None, "{name}");
        }
        assert_eq!(parse_name("3-9.snap"), Some((9, 3)));
    }
}
