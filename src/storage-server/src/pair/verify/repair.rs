//! Gives both copies one side's version of the blocks that differ.
//!
//! The pool is unmounted meanwhile. So no write comes between the comparison and the repair, and XFS keeps nothing in its cache.

use std::io;
use std::time::Duration;

use types::Side;

use super::compare::{Difference, unchanged};
use super::journal::Directory;
use super::mail;
use super::servers::{Servers, no_answer};
use crate::config::ServerConfig;
use crate::pair::{Blocks, Server, not_primary};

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
    repair_on(&*Server::of(config)?, keep, only)
}

/// See [`repair`].
pub fn repair_on(server: &Server, keep: Side, only: &[u64]) -> io::Result<Repaired> {
    let directory = Directory(&*server.files);
    let servers = Servers::new(server);
    if !servers.has_pool {
        return Err(not_primary().into());
    }
    servers.check()?;
    let running = || io::Error::other("a verification is running; wait for its end");
    let _lock = server.files.try_lock_verification()?.ok_or_else(running)?;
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
    let mut contents = Blocks::new();
    for block in &blocks {
        // Both are read: the version that is overwritten has to be intact in its file.
        let content = directory.load(block, kept)?.or(directory.load(block, 1 - kept)?);
        contents.extend(content.map(|content| (block.bytes.start, content)));
    }
    if mail::silence(&*server.files) > MAX_SILENCE {
        return Err(no_answer());
    }

    server.begin_maintenance()?;
    let written = write(server, &blocks, contents);
    let ended = server.end_maintenance();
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

fn write(server: &Server, blocks: &[Difference], mut contents: Blocks) -> io::Result<usize> {
    // While this process has the device, nobody can end the maintenance and mount the pool.
    server.drbd.driver.write_device(&mut || {
        let mut servers = Servers::new(server);
        servers.deadline = Some(tasks::now() + MAX_PAUSE);
        let unchanged = unchanged(&mut servers, blocks)?;
        Ok(unchanged.iter().filter_map(|block| contents.remove_entry(&block.bytes.start)).collect())
    })
}
