//! Checks the index against the files, for tests and the simulator. It reads the whole pool twice for each request.
//!
//! The index may lag behind what was changed by hand, by another process or by a guest. So the rule is about one request: an
//! entry that matched its files before has to match them afterwards.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::entries::{Entries, Member};
use super::reading::Read;
use super::{Index, Place, SnapshotEntry, Trashed, VolumeEntry};
use crate::pool::turns::Key;
use crate::records::ExportRecord;

/// Why an entry is not known to match its files.
#[derive(Debug)]
enum Mismatch {
    /// A change of its object ran during the comparison.
    Changing,
    Outdated {
        indexed: String,
        read: String,
    },
}

impl Index {
    pub(crate) fn start_auditing(&self) {
        self.is_audited.store(true, Ordering::Relaxed);
    }

    /// Runs `request`. After [`Index::start_auditing`], it panics if that has left the index wrong.
    pub(crate) fn audit<T>(&self, request: impl FnOnce() -> T) -> T {
        if !self.is_audited.load(Ordering::Relaxed) {
            return request();
        }
        let doubts = self.doubts();
        let before = self.mismatches();
        let result = request();
        self.entries().assert_sums();
        // After a doubt, the whole pool is read again anyway.
        if let Some(before) = before
            && let Some(after) = self.mismatches()
            && self.doubts() == doubts
        {
            for (key, mismatch) in after {
                if let Mismatch::Outdated { indexed, read } = mismatch {
                    assert!(
                        before.contains_key(&key),
                        "the index has {key:?} as {indexed}, and the files as {read}"
                    );
                }
            }
        }
        result
    }

    /// `None` if the pool cannot be read, or another process has changed it.
    fn mismatches(&self) -> Option<BTreeMap<Key, Mismatch>> {
        let mut mismatches = BTreeMap::new();
        for key in self.all_keys().ok()? {
            let refreshes = self.entries().refreshes;
            let read = facts_of(&self.read(&key, None).ok()?);
            let entries = self.entries();
            let indexed = indexed_facts(&entries, &key);
            if entries.refreshes != refreshes || entries.changing.contains(&key) {
                mismatches.insert(key, Mismatch::Changing);
            } else if indexed != read {
                mismatches.insert(key, Mismatch::Outdated { indexed, read });
            }
        }
        self.records.has_own_fence().then_some(mismatches)
    }
}

fn facts_of(read: &Read) -> String {
    match read {
        Read::Volume(_, entry) => volume_facts(entry),
        Read::Snapshot(_, entry) => snapshot_facts(entry.as_ref()),
        Read::Trash(_, entry) => trash_facts(entry.as_deref()),
    }
}

fn indexed_facts(entries: &Entries, key: &Key) -> String {
    match key {
        Key::Volume(volume) => volume_facts(&entries.volume(volume).unwrap_or_default()),
        Key::Snapshot(id) => snapshot_facts(entries.snapshot(id).as_deref()),
        Key::Trash(id) => trash_facts(entries.trashed(id).as_deref()),
    }
}

/// Without what only the patrol keeps up to date: the blocks that are written, other images, and the kernel's state.
fn volume_facts(entry: &VolumeEntry) -> String {
    let recorded = entry.recorded.as_ref().map(|recorded| {
        // A preallocation appends without a turn.
        let is_growing = recorded.record.growing_to_bytes() > 0;
        let image = recorded.image.map(|image| (image.id, (!is_growing).then_some(image.size_bytes)));
        (&recorded.record, image, &recorded.problem)
    });
    // The restore of a copied pool stores new inodes, and nothing takes those from the index.
    let exports =
        Vec::from_iter(entry.exports.iter().map(|(export, _)| ExportRecord { inode: 0, ..export.clone() }));
    format!("{:?}", (recorded, &entry.damage, exports, &entry.damaged_exports, entry.base.is_some()))
}

fn snapshot_facts(entry: Option<&SnapshotEntry>) -> String {
    let facts = entry.map(|entry| {
        let members = Vec::from_iter(entry.members.iter().map(|member| {
            let Member { volume, size, data_bytes, is_given_up, image, problem } = member;
            (volume, size, data_bytes, is_given_up, image.map(|image| image.id), problem)
        }));
        (entry.taken_at_ms, entry.reserved_percent, members, &entry.damage, entry.unlisted_bytes)
    });
    format!("{facts:?}")
}

fn trash_facts(entry: Option<&Trashed>) -> String {
    let place = |entry: &Trashed| match &entry.place {
        Place::Trash(image) => format!("in the trash, with {} bytes", image.size_bytes),
        Place::Prepared { .. } => "prepared".to_owned(),
        Place::Back(_) => "undeleted".to_owned(),
        Place::Nowhere => "without an image".to_owned(),
        Place::Unknown(error) => error.clone(),
    };
    format!("{:?}", entry.map(|entry| (&entry.record, place(entry))))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use appliance::FenceNumber;

    use crate::{Pool, ServerConfig};

    #[test]
    #[should_panic(expected = "the index has Volume(")]
    fn a_request_that_changes_a_file_past_the_index_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let config = ServerConfig {
            directory: directory.path().to_owned(),
            simulated_nvmet: Some(directory.path().join("nvmet")),
            ..ServerConfig::default()
        };
        Pool::init(&config).unwrap();
        let pool = Pool::open(config).unwrap().auditing();
        pool.raise_fence(FenceNumber::from_raw(1)).unwrap();
        pool.index.audit(|| fs::write(directory.path().join(".rds-csi/volumes/pvc-1.json"), "").unwrap());
    }
}
