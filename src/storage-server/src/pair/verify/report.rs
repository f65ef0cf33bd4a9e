//! The differences in words.

use std::collections::BTreeSet;

use appliance::Remedy;
use types::Side;

use super::journal::{Directory, Journal, SIDES};
use crate::config::ServerConfig;

/// What a server without the pool knows.
pub(super) const CUT_SHORT: &str =
    "the copies differ widely, so no takeover is automatic (docs/pair.md, Verify the copies)";
const MAX_NAMED_FILES: usize = 2;

pub(super) fn amount(journal: &Journal) -> String {
    format!("{} KiB", journal.differing_bytes().div_ceil(1024))
}

/// For the cluster's status; `None` without a difference.
pub(super) fn summary(config: &ServerConfig, journal: &Journal) -> Option<String> {
    if journal.differences.is_empty() {
        return None;
    }
    let owners =
        journal.differences.iter().filter_map(|block| journal.owners.get(&block.bytes.start)).flatten();
    let files = BTreeSet::from_iter(owners.filter_map(|owner| owner.file.rsplit('/').next()));
    let mut named: String = files.iter().take(MAX_NAMED_FILES).map(|file| format!(", in {file}")).collect();
    if files.len() > MAX_NAMED_FILES {
        named += " and others";
    }
    let amount = amount(journal);
    let list = config.command(Remedy::ListDifferences);
    Some(if journal.is_cut_short() {
        format!(
            "the copies differ in at least {amount}{named}, so the verification has stopped, and no takeover is automatic; see {list}, replace the bad copy, and verify"
        )
    } else {
        format!(
            "the copies differ in {amount}{named}; run {list} on the primary, and choose the side to keep"
        )
    })
}

/// Each block with its files and its saved versions. `own` is the primary's side.
pub(super) fn details(directory: &Directory<'_>, journal: &Journal, own: Side) -> String {
    let primary = usize::from(own == Side::Second);
    let mut text = String::new();
    for block in &journal.differences {
        text += &format!("block at byte {}\n", block.bytes.start);
        match journal.owners.get(&block.bytes.start).map(Vec::as_slice) {
            None => text += "  its files are named when the verification ends\n",
            Some([]) => text += "  in no file: free space, or the file system's own data\n",
            Some(owners) => {
                text.extend(owners.iter().map(|it| format!("  in {} at byte {}\n", it.file, it.byte)))
            }
        }
        for (role, side) in [("this server", primary), ("the standby", 1 - primary)] {
            let file = directory.file_of(block, side);
            let version = file.map_or("unreadable".to_owned(), |file| file.display().to_string());
            text += &format!("  {} ({role}): {version}\n", SIDES[side]);
        }
    }
    text
}
