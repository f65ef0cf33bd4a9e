//! What verifications keep in the pool. It is mirrored, so a new primary has the same schedule, position and findings.
//!
//! ```text
//! .rds-csi/verification/journal.json
//! .rds-csi/verification/BYTE.SUM.SIDE   one side's version of a block that has differed; the program never removes it
//! ```

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use types::Side;

use super::MAX_DIFFERENCES;
use super::compare::Difference;
use crate::durable::if_there;
use crate::pair::{Files, Item};

const JOURNAL: Item<'_> = Item::InPool("journal.json");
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
    pub(super) owners: BTreeMap<u64, Vec<BlockOwner>>,
}

/// A file that has a block of the disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockOwner {
    /// Inside the pool. The name of a volume's file has its ID.
    pub(in crate::pair) file: String,
    pub(in crate::pair) byte: u64,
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

pub(super) struct Directory<'a>(pub(super) &'a dyn Files);

/// The name of one side's version; `None` if that side cannot read the block.
fn name_of(block: &Difference, side: usize) -> Option<String> {
    Some(format!("{}.{:08x}.{}", block.bytes.start, block.sums[side]?, SIDES[side]))
}

impl Directory<'_> {
    /// After damage to the journal, a new verification finds all again.
    pub(super) fn read(&self) -> io::Result<Journal> {
        let Some(bytes) = if_there(self.0.read(JOURNAL))? else { return Ok(Journal::default()) };
        Ok(serde_json::from_slice(&bytes).unwrap_or(Journal { position: Some(0), ..Journal::default() }))
    }

    pub(super) fn write(&self, journal: &Journal) -> io::Result<()> {
        self.0.write(JOURNAL, &serde_json::to_vec(journal)?)
    }

    /// `None` if that side cannot read the block.
    pub(super) fn file_of(&self, block: &Difference, side: usize) -> Option<PathBuf> {
        Some(self.0.path(Item::InPool(&name_of(block, side)?)))
    }

    pub(super) fn save(&self, block: &Difference, contents: &[Vec<u8>; 2]) -> io::Result<()> {
        for (side, content) in contents.iter().enumerate() {
            if let Some(name) = name_of(block, side) {
                self.0.write(Item::InPool(&name), content)?;
            }
        }
        Ok(())
    }

    pub(super) fn load(&self, block: &Difference, side: usize) -> io::Result<Option<Vec<u8>>> {
        let Some(name) = name_of(block, side) else { return Ok(None) };
        let version = Item::InPool(&name);
        match self.0.read(version) {
            Ok(content) if Some(crc32fast::hash(&content)) == block.sums[side] => Ok(Some(content)),
            Ok(_) | Err(_) => {
                let path = self.0.path(version);
                Err(io::Error::other(format!("{} is missing or damaged; verify again", path.display())))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::ServerConfig;
    use crate::pair::PairFiles;

    #[test]
    fn nothing_damaged_is_used_and_nothing_is_written_without_the_pool() {
        let root = tempfile::tempdir().unwrap();
        let files = PairFiles::of(&ServerConfig { directory: root.path().into(), ..ServerConfig::default() });
        let directory = Directory(&files);
        directory.write(&Journal::default()).unwrap_err();

        fs::create_dir(root.path().join(".rds-csi")).unwrap();
        let block = Difference { bytes: 0..4, sums: [Some(crc32fast::hash(b"good")), None] };
        directory.save(&block, &[b"good".into(), Vec::new()]).unwrap();
        assert_eq!([0, 1].map(|side| directory.load(&block, side).unwrap()), [Some(b"good".into()), None]);
        fs::write(directory.file_of(&block, 0).unwrap(), "evil").unwrap();
        directory.load(&block, 0).unwrap_err();

        fs::write(files.path(JOURNAL), "{").unwrap();
        assert_eq!(directory.read().unwrap().position, Some(0));
    }
}
