//! The identity of a replica.
//!
//! The ID is generated when a directory is first used, and belongs to that directory. A replica that lost its
//! log must not return with its old ID, because others rely on the votes and acknowledgements of that ID. The
//! directory also belongs to one replica by name: a second process on a copy of it would vote with the same
//! ID.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::RngExt;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::StorageError;
use crate::files::{self, Kind, SEAL_BYTES};
use crate::format::{FORMAT_2, FORMAT_3, FORMAT_FILE, decode_record, encode_record};
use crate::types::LogId;

/// Exists beside the identity if the directory's content was abandoned; contains the reason.
pub(crate) const ABANDONED_FILE: &str = "abandoned";
/// Exists beside the identity if the disk was set back to an earlier state; contains what is missing.
pub(crate) const LOST_FILE: &str = "lost";

const KIND: Kind = *b"rdsident";
const LOST_KIND: Kind = *b"rdsloss1";
/// Maximum size of an encoded identity, in bytes.
const MAX_IDENTITY_BYTES: u64 = 1024;
/// The highest replica ID: JSON readers that use doubles still read it exactly.
const MAX_REPLICA_ID: u64 = (1 << 53) - 1;

/// The identity of a replica. Each change is on disk before its method returns.
#[derive(Debug)]
pub struct Identity {
    /// The Raft ID: random, never zero, and unique to this directory.
    pub replica_id: u64,
    /// The cluster, once the replica has joined one.
    pub cluster_id: Option<Uuid>,
    /// The replica's name, once it was verified and recorded.
    pub name: Option<String>,
    /// The replica was removed from its cluster and must not start with this directory again.
    pub removed: bool,
    /// The term and the last log ID that this replica had acknowledged, but that are missing on this disk.
    pub lost: Option<(u64, Option<LogId>)>,
    path: PathBuf,
    /// Holds the lock on the directory.
    _lock: Arc<File>,
}

/// The identity on disk. Older programs reject version 2, so it is written only when they must no longer use
/// this directory.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Record {
    V1(Stored),
    V2(Stored, String),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    replica_id: u64,
    cluster_id: Option<[u8; 16]>,
    removed: bool,
}

impl Identity {
    /// Reads the identity at `path`, if it exists.
    pub(crate) fn read(path: &Path, lock: &Arc<File>) -> Result<Option<Self>, StorageError> {
        let limit_bytes = MAX_IDENTITY_BYTES + SEAL_BYTES;
        let Some(sealed) = files::read_sealed(path, &KIND, limit_bytes)? else { return Ok(None) };
        let (stored, name) = match decode_record("the identity", &sealed.record, MAX_IDENTITY_BYTES, path)? {
            Record::V1(stored) => (stored, None),
            Record::V2(stored, name) => (stored, Some(name)),
        };
        if stored.replica_id == 0 {
            return Err(StorageError::damaged(path, "its replica id is 0"));
        }
        Ok(Some(Self {
            replica_id: stored.replica_id,
            cluster_id: stored.cluster_id.map(Uuid::from_bytes),
            name,
            removed: stored.removed,
            lost: read_lost(path)?,
            path: path.to_owned(),
            _lock: lock.clone(),
        }))
    }

    /// Generates a new identity and writes it to `path`.
    pub(crate) fn generate(path: &Path, lock: &Arc<File>) -> Result<Self, StorageError> {
        let replica_id = rand::rng().random_range(1..=MAX_REPLICA_ID);
        let (path, lock) = (path.to_owned(), lock.clone());
        let identity =
            Self { replica_id, cluster_id: None, name: None, removed: false, lost: None, path, _lock: lock };
        identity.write(None, None, false)?;
        Ok(identity)
    }

    /// Records the cluster. Setting the same one again has no effect; a different one is rejected.
    pub fn set_cluster_id(&mut self, cluster_id: Uuid) -> Result<(), StorageError> {
        match self.cluster_id {
            Some(present) if present == cluster_id => Ok(()),
            Some(present) => Err(StorageError::OtherCluster { present, requested: cluster_id }),
            None => {
                self.write(Some(cluster_id), self.name.as_deref(), self.removed)?;
                self.cluster_id = Some(cluster_id);
                Ok(())
            }
        }
    }

    /// Records the replica's verified name. From then on, older programs reject the directory.
    pub fn set_name(&mut self, name: &str) -> Result<(), StorageError> {
        if self.name.is_none() {
            files::write(&self.path.with_file_name(FORMAT_FILE), &[FORMAT_2.as_bytes()])?;
            self.write(self.cluster_id, Some(name), self.removed)?;
            self.name = Some(name.to_owned());
        }
        Ok(())
    }

    /// Makes 0.2.0 reject the directory, too. Call it after [`Identity::set_name`].
    pub fn raise_format(&mut self) -> Result<(), StorageError> {
        files::write(&self.path.with_file_name(FORMAT_FILE), &[FORMAT_3.as_bytes()])
    }

    /// Records that the replica was removed from its cluster.
    pub fn mark_removed(&mut self) -> Result<(), StorageError> {
        self.write(self.cluster_id, self.name.as_deref(), true)?;
        self.removed = true;
        Ok(())
    }

    /// Records what is missing on this disk, or that nothing is. The other replicas know it only until they
    /// restart.
    pub fn set_lost(&mut self, lost: Option<(u64, Option<LogId>)>) -> Result<(), StorageError> {
        if lost == self.lost {
            return Ok(());
        }
        let path = self.path.with_file_name(LOST_FILE);
        match &lost {
            Some(lost) => {
                let record = encode_record("the lost log position", lost, MAX_IDENTITY_BYTES)?;
                files::write_sealed(&path, &LOST_KIND, &record, &[])?;
            }
            None => {
                files::remove_where(self.dir(), |name| name == LOST_FILE)?;
                files::sync_dir(self.dir())?;
            }
        }
        self.lost = lost;
        Ok(())
    }

    /// The replica's directory.
    pub(crate) fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Marks the directory as abandoned: the next start empties it, reports the reason `why` and creates a
    /// new replica.
    pub fn abandon(&self, why: &str) -> Result<(), StorageError> {
        files::write(&self.path.with_file_name(ABANDONED_FILE), &[why.as_bytes()])
    }

    fn write(&self, cluster_id: Option<Uuid>, name: Option<&str>, removed: bool) -> Result<(), StorageError> {
        let cluster_id = cluster_id.map(Uuid::into_bytes);
        let stored = Stored { replica_id: self.replica_id, cluster_id, removed };
        let record = match name {
            Some(name) => Record::V2(stored, name.to_owned()),
            None => Record::V1(stored),
        };
        let record = encode_record("the identity", &record, MAX_IDENTITY_BYTES)?;
        files::write_sealed(&self.path, &KIND, &record, &[])
    }
}

fn read_lost(identity: &Path) -> Result<Option<(u64, Option<LogId>)>, StorageError> {
    let path = identity.with_file_name(LOST_FILE);
    let sealed = files::read_sealed(&path, &LOST_KIND, MAX_IDENTITY_BYTES + SEAL_BYTES)?;
    sealed
        .map(|sealed| decode_record("the lost log position", &sealed.record, MAX_IDENTITY_BYTES, &path))
        .transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_paths() -> (tempfile::TempDir, PathBuf, Arc<File>) {
        let dir = tempfile::tempdir().unwrap();
        let lock = Arc::new(File::open(dir.path()).unwrap());
        let path = dir.path().join("identity");
        (dir, path, lock)
    }

    #[test]
    fn version_1_bytes() {
        let stored = Stored { replica_id: 0x0102_0304, cluster_id: Some([7; 16]), removed: true };
        let bytes = encode_record("the identity", &Record::V1(stored), MAX_IDENTITY_BYTES).unwrap();
        let mut expected = vec![0, 0, 0, 0, 4, 3, 2, 1, 0, 0, 0, 0, 1];
        expected.extend([7; 16]);
        expected.push(1);
        assert_eq!(bytes, expected);
    }

    #[test]
    fn version_2_bytes() {
        let stored = Stored { replica_id: 0x0102_0304, cluster_id: None, removed: false };
        let record = Record::V2(stored, "r0".to_owned());
        let bytes = encode_record("the identity", &record, MAX_IDENTITY_BYTES).unwrap();
        let expected = [1, 0, 0, 0, 4, 3, 2, 1, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, b'r', b'0'];
        assert_eq!(bytes, expected);
    }

    #[test]
    fn the_name_is_set_once_and_kept_by_other_changes() {
        let (_dir, path, lock) = new_paths();
        let mut identity = Identity::generate(&path, &lock).unwrap();
        assert_eq!(Identity::read(&path, &lock).unwrap().unwrap().name, None);
        identity.set_name("r0").unwrap();
        identity.set_name("r1").unwrap();
        identity.set_cluster_id(Uuid::from_u128(9)).unwrap();
        identity.mark_removed().unwrap();
        let again = Identity::read(&path, &lock).unwrap().unwrap();
        assert_eq!((again.name.as_deref(), again.removed), (Some("r0"), true));
        assert_eq!(again.cluster_id, Some(Uuid::from_u128(9)));
    }

    #[test]
    fn the_lost_log_position_is_stored_until_it_is_cleared() {
        let (_dir, path, lock) = new_paths();
        let mut identity = Identity::generate(&path, &lock).unwrap();
        for lost in [Some((7, None)), Some((8, Some(LogId { leader_id: 6.into(), index: 9 }))), None] {
            identity.set_lost(lost).unwrap();
            assert_eq!(Identity::read(&path, &lock).unwrap().unwrap().lost, lost);
        }
    }

    #[test]
    fn the_id_never_changes_and_other_fields_are_kept() {
        let (_dir, path, lock) = new_paths();
        assert!(Identity::read(&path, &lock).unwrap().is_none());
        let mut identity = Identity::generate(&path, &lock).unwrap();
        let id = identity.replica_id;
        assert!((1..=MAX_REPLICA_ID).contains(&id));

        let cluster = Uuid::from_u128(9);
        identity.set_cluster_id(cluster).unwrap();
        identity.set_cluster_id(cluster).unwrap();
        let refused = identity.set_cluster_id(Uuid::from_u128(10));
        std::assert_matches!(refused, Err(StorageError::OtherCluster { .. }));
        let again = Identity::read(&path, &lock).unwrap().unwrap();
        assert_eq!((again.replica_id, again.cluster_id, again.removed), (id, Some(cluster), false));

        identity.mark_removed().unwrap();
        let again = Identity::read(&path, &lock).unwrap().unwrap();
        assert_eq!((again.replica_id, again.cluster_id, again.removed), (id, Some(cluster), true));
    }
}
