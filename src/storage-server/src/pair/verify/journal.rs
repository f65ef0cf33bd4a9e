//! What verifications keep in the pool. It is mirrored, so a new primary has the same schedule, position and findings.
//!
//! ```text
//! .rds-csi/verification/journal.json
//! .rds-csi/verification/BYTE.SUM.SIDE   one side's version of a block that has differed; the program never removes it
//! ```

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use state_machine::Side;

use super::MAX_DIFFERENCES;
use super::compare::Difference;
use super::owners::Owner;
use crate::config::ServerConfig;
use crate::durable::{self, at, if_there};

const JOURNAL: &str = "journal.json";
/// In the order of [`Difference::sums`].
pub(super) const SIDES: [&str; 2] = ["first", "second"];

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Journal {
    /// The end of the last verification, and the bytes that differed.
    pub(super) last: Option<(SystemTime, u64)>,
    /// Where the verification goes on that has not ended.
    pub(super) position: Option<u64>,
    /// Those that are not repaired.
    pub(super) differences: Vec<Difference>,
    /// By a block's first byte, as of the end of the last verification.
    pub(super) owners: BTreeMap<u64, Vec<Owner>>,
}

impl Journal {
    /// Whether more blocks may differ than are listed.
    pub(super) fn is_cut_short(&self) -> bool {
        self.differences.len() >= MAX_DIFFERENCES
    }

    pub(super) fn has_block_only_on(&self, side: Side) -> bool {
        let readable = [side == Side::First, side == Side::Second];
        self.differences.iter().any(|block| block.sums.map(|sum| sum.is_some()) == readable)
    }

    pub(super) fn differing_bytes(&self) -> u64 {
        self.differences.iter().map(|block| block.bytes.end.saturating_sub(block.bytes.start)).sum()
    }
}

pub(super) struct Directory(PathBuf);

impl Directory {
    pub(super) fn of(config: &ServerConfig) -> Self {
        Self(config.directory.join(".rds-csi/verification"))
    }

    /// After damage to the journal, a new verification finds all again.
    pub(super) fn read(&self) -> io::Result<Journal> {
        let path = self.0.join(JOURNAL);
        let Some(bytes) = if_there(fs::read(&path)).map_err(at(&path))? else {
            return Ok(Journal::default());
        };
        Ok(serde_json::from_slice(&bytes).unwrap_or(Journal { position: Some(0), ..Journal::default() }))
    }

    pub(super) fn write(&self, journal: &Journal) -> io::Result<()> {
        self.create()?;
        durable::replace(&self.0.join(JOURNAL), &serde_json::to_vec(journal)?)
    }

    /// `None` if that side cannot read the block.
    pub(super) fn file_of(&self, block: &Difference, side: usize) -> Option<PathBuf> {
        Some(self.0.join(format!("{}.{:08x}.{}", block.bytes.start, block.sums[side]?, SIDES[side])))
    }

    pub(super) fn save(&self, block: &Difference, contents: &[Vec<u8>; 2]) -> io::Result<()> {
        self.create()?;
        for (side, content) in contents.iter().enumerate() {
            if let Some(path) = self.file_of(block, side) {
                durable::replace(&path, content)?;
            }
        }
        Ok(())
    }

    pub(super) fn load(&self, block: &Difference, side: usize) -> io::Result<Option<Vec<u8>>> {
        let Some(path) = self.file_of(block, side) else { return Ok(None) };
        match fs::read(&path) {
            Ok(content) if Some(crc32fast::hash(&content)) == block.sums[side] => Ok(Some(content)),
            Ok(_) | Err(_) => {
                Err(io::Error::other(format!("{} is missing or damaged; verify again", path.display())))
            }
        }
    }

    /// Without its parent, so that nothing is written to the bare mount point.
    fn create(&self) -> io::Result<()> {
        match fs::create_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result.map_err(at(&self.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_damaged_is_used_and_nothing_is_written_without_the_pool() {
        let root = tempfile::tempdir().unwrap();
        let directory =
            Directory::of(&ServerConfig { directory: root.path().into(), ..ServerConfig::default() });
        directory.write(&Journal::default()).unwrap_err();

        fs::create_dir(root.path().join(".rds-csi")).unwrap();
        let block = Difference { bytes: 0..4, sums: [Some(crc32fast::hash(b"good")), None] };
        directory.save(&block, &[b"good".into(), Vec::new()]).unwrap();
        assert_eq!([0, 1].map(|side| directory.load(&block, side).unwrap()), [Some(b"good".into()), None]);
        fs::write(directory.file_of(&block, 0).unwrap(), "evil").unwrap();
        directory.load(&block, 0).unwrap_err();

        fs::write(directory.0.join(JOURNAL), "{").unwrap();
        assert_eq!(directory.read().unwrap().position, Some(0));
    }
}
