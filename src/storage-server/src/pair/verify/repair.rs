//! Gives both copies one side's version of the blocks that differ.
//!
//! The pool is unmounted meanwhile. So no write comes between the comparison and the repair, and XFS keeps nothing in its cache.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use state_machine::Side;

use super::compare::{Difference, unchanged};
use super::journal::Directory;
use super::servers::{Servers, no_answer};
use super::{LOCK, mail};
use crate::config::ServerConfig;
use crate::pair::{PairFiles, maintenance, not_primary};

/// I/O is not paused for a server that has been silent for longer.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// The longest that I/O waits for the last comparison.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Numbers of blocks.
#[derive(Debug, Default)]
pub struct Repaired {
    pub written: usize,
    /// They have changed since the verification, or neither disk can read them.
    pub skipped: usize,
}

/// `only` has the first bytes of the blocks to repair; if it is empty, all are repaired. A block that only one side can read gets
/// that side's version.
pub fn repair(config: &ServerConfig, keep: Side, only: &[u64]) -> io::Result<Repaired> {
    let files = PairFiles::of(config);
    let directory = Directory::of(config);
    let servers = Servers::new(config)?;
    if !servers.has_pool {
        return Err(not_primary().into());
    }
    servers.check()?;
    let lock = files.open_transient(LOCK)?;
    lock.try_lock().map_err(|_| io::Error::other("a verification is running; wait for its end"))?;
    let mut journal = directory.read()?;
    // A part of one copy can make the other one's file system inconsistent.
    if only.is_empty() && journal.is_cut_short() {
        return Err(io::Error::other(
            "more blocks differ than are listed; replace the bad copy (docs/pair.md)",
        ));
    }
    if only.is_empty() && journal.position.is_some() {
        return Err(io::Error::other("the last verification has not ended; verify first"));
    }
    let mut blocks = journal.differences.clone();
    if let Some(unknown) = only.iter().find(|start| blocks.iter().all(|block| block.bytes.start != **start)) {
        return Err(io::Error::other(format!("--block: no difference is known at byte {unknown}")));
    }
    blocks.retain(|block| only.is_empty() || only.contains(&block.bytes.start));
    if blocks.is_empty() {
        return Ok(Repaired::default());
    }
    let kept = usize::from(keep == Side::Second);
    let mut contents = BTreeMap::new();
    for block in &blocks {
        // Both are read: the version that is overwritten has to be intact in its file.
        let content = directory.load(block, kept)?.or(directory.load(block, 1 - kept)?);
        contents.extend(content.map(|content| (block.bytes.start, content)));
    }
    if mail::silence(&files) > MAX_SILENCE {
        return Err(no_answer());
    }

    let device = maintenance::begin(config)?;
    let written = write(config, &device, &blocks, &contents);
    let ended = maintenance::end(config);
    let written = written?;
    ended?;

    // A list that was cut short must not look complete.
    if !journal.is_cut_short() {
        journal.differences.retain(|block| !blocks.contains(block));
    }
    if journal.differences.is_empty() {
        // A new verification shows whether the disks keep what was written.
        journal.position = Some(0);
    }
    directory.write(&journal)?;
    Ok(Repaired { written, skipped: blocks.len() - written })
}

fn write(
    config: &ServerConfig,
    device: &str,
    blocks: &[Difference],
    contents: &BTreeMap<u64, Vec<u8>>,
) -> io::Result<usize> {
    // From here on, nobody can end the maintenance and mount the pool.
    let mirror = File::options().write(true).custom_flags(OFlags::EXCL.bits().cast_signed()).open(device)?;
    let mut servers = Servers::new(config)?;
    servers.deadline = Some(Instant::now() + MAX_PAUSE);
    let mut written = 0;
    for block in unchanged(&mut servers, blocks)? {
        if let Some(content) = contents.get(&block.bytes.start) {
            mirror.write_all_at(content, block.bytes.start)?;
            written += 1;
        }
    }
    mirror.sync_all().map(|()| written)
}
