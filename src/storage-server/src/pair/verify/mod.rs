//! Compares the two copies while they serve, and changes neither.
//!
//! DRBD's own verification is not used. It holds back the writes to what it compares, gives a disk up for one bad sector, and
//! makes the next connection overwrite the standby's version of each block that differs.
//!
//! - `compare`: which blocks differ
//! - `servers`, `reader`, `mail`: both copies; this server's; the way to the other server's
//! - `journal`, `report`: what is kept in the pool; the same in words
//! - `repair`: the operator's choice

mod compare;
mod journal;
mod mail;
mod reader;
mod repair;
mod report;
mod servers;

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use appliance::pair::Verification;
use planted::Bug;
use tasks::now;

use super::files::{Item, Mark, PairFiles, VERIFYING};
use super::not_primary;
use super::server::Server;
use crate::config::ServerConfig;
use compare::{CHUNK, Difference, Reread};
pub use journal::BlockOwner;
use journal::{Directory, Journal};
pub(super) use mail::Mailbox;
pub use repair::{Repaired, repair, repair_on};
use servers::{Servers, interrupted};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// A copy with more has to be replaced.
const MAX_DIFFERENCES: usize = 4096;
/// The position is stored after each window, whose size aims at this time.
const WINDOW_TIME: Duration = Duration::from_secs(10);
const SMALLEST_WINDOW: u64 = 4 * CHUNK;
const LARGEST_WINDOW: u64 = 2048 * CHUNK;

/// Compares the whole copies. Returns the differences in one sentence, if there are any.
///
/// A server that does not have the pool only compares, and keeps nothing.
pub fn verify(config: &ServerConfig) -> io::Result<Option<String>> {
    let server = Server::of(config)?;
    let lock = PairFiles::of(config).open_transient(VERIFYING)?;
    if lock.try_lock().is_err() {
        tracing::warn!("waiting for the end of another verification");
        lock.lock()?;
    }
    run(&server, Some(0))
}

/// The same for the schedule, from where the last verification was interrupted. It does nothing beside an operator's command.
pub(super) fn resume_if_due(server: &Server) -> io::Result<()> {
    let lock = server.files.try_lock_verification()?;
    if lock.is_some() && known(server)?.is_due {
        match run(server, None)? {
            None => tracing::info!("verified the copies, which are equal"),
            Some(differences) => tracing::error!(differences, "verified the copies, which differ"),
        }
    }
    Ok(())
}

fn run(server: &Server, start: Option<u64>) -> io::Result<Option<String>> {
    let mut servers = Servers::new(server);
    let directory = servers.has_pool.then_some(Directory(&*server.files));
    let mut journal = directory.as_ref().map(Directory::read).transpose()?.unwrap_or_default();
    journal.position = start.or(journal.position);
    servers.check()?;
    if planted::is(Bug::TakeoverDuringVerification) {
        server.drbd.driver.setup(&["verify", &server.config.listen.port().to_string(), "--start=0"])?;
    }
    let size_bytes = server.drbd.driver.mirrored_bytes().ok_or_else(|| interrupted("DRBD has no disk"))?;
    compare_rest(&mut servers, &mut journal, directory.as_ref(), size_bytes)?;
    if let Some(directory) = &directory {
        let blocks = Vec::from_iter(journal.differences.iter().map(|block| block.bytes.start));
        journal.owners = server.mount.owners(&blocks, &|| servers.check())?;
        journal.position = None;
        journal.last = Some((time_of_day(), journal.differing_bytes()));
        directory.write(&journal)?;
    }
    if let Err(error) = server.files.write(Item::Verified, journal.differing_bytes().to_string().as_bytes()) {
        tracing::warn!(%error, "cannot keep the result in state_directory");
    }
    if directory.is_none() && !journal.differences.is_empty() {
        let amount = report::amount(&journal);
        return Ok(Some(format!(
            "the copies differ in {amount}; verify on the primary, which saves both versions"
        )));
    }
    Ok(report::summary(&server.config, &journal))
}

fn compare_rest(
    servers: &mut Servers<'_>,
    journal: &mut Journal,
    directory: Option<&Directory<'_>>,
    size_bytes: u64,
) -> io::Result<()> {
    let mut start = journal.position.unwrap_or(0);
    let mut window_bytes = SMALLEST_WINDOW;
    // The remedy for such a list is a new copy.
    let expects_overwriting = journal.is_cut_short();
    loop {
        // Those from `start` on are of the last verification, and count until they are compared again.
        let found = journal.differences.iter().filter(|block| block.bytes.start < start).count();
        if start >= size_bytes || found >= MAX_DIFFERENCES {
            return Ok(());
        }
        let window = start..size_bytes.min(start + window_bytes);
        let begun = now();
        let mut blocks = compare::differences(servers, window.clone(), MAX_DIFFERENCES - found)?;
        let factor = WINDOW_TIME.div_duration_f64(now() - begun).clamp(0.5, 4.0);
        window_bytes = ((window_bytes as f64 * factor) as u64)
            .next_multiple_of(CHUNK)
            .clamp(SMALLEST_WINDOW, LARGEST_WINDOW);

        let is_cut_short = found + blocks.len() >= MAX_DIFFERENCES;
        let end =
            blocks.last().map_or(window.end, |last| if is_cut_short { last.bytes.end } else { window.end });
        if let Some(directory) = directory {
            blocks = save(servers, directory, &blocks)?;
        }
        let earlier = Vec::from_iter(
            journal.differences.extract_if(.., |block| (start..end).contains(&block.bytes.start)),
        );
        if !expects_overwriting {
            blocks.extend(compare::overwritten(servers, &earlier)?);
        }
        journal.differences.extend(blocks);
        journal.position = Some(end);
        directory.map_or(Ok(()), |directory| directory.write(journal))?;
        start = end;
    }
}

/// Saves both versions. Returns the blocks that were not written to meanwhile.
fn save(
    servers: &mut Servers<'_>,
    directory: &Directory<'_>,
    blocks: &[Difference],
) -> io::Result<Vec<Difference>> {
    let mut saved = Vec::new();
    let mut suspects = Vec::new();
    let mut keep = |servers: &Servers<'_>, block: Difference, contents: &[Vec<u8>; 2]| {
        servers.check()?;
        directory.save(&block, contents)?;
        saved.push(block);
        io::Result::Ok(())
    };
    for batch in blocks.chunks(mail::MAX_DATA_BLOCKS) {
        for (verdict, block, contents) in reread(servers, batch)? {
            match verdict {
                Reread::Damaged => keep(servers, block, &contents)?,
                Reread::Suspect => suspects.push(block),
                Reread::Written => {}
            }
        }
    }
    for batch in compare::confirmed(servers, suspects)?.chunks(mail::MAX_DATA_BLOCKS) {
        for (verdict, block, contents) in reread(servers, batch)? {
            // A sector that comes and goes a second time counts as damaged.
            if verdict != Reread::Written {
                keep(servers, block, &contents)?;
            }
        }
    }
    Ok(saved)
}

/// What has become of a block, the block with its new sums, and its two contents.
type RereadBlock = (Reread, Difference, [Vec<u8>; 2]);

fn reread(servers: &Servers<'_>, blocks: &[Difference]) -> io::Result<Vec<RereadBlock>> {
    let sum = |content: &Vec<u8>| (!content.is_empty()).then(|| crc32fast::hash(content));
    let mut read = Vec::new();
    for (before, contents) in blocks.iter().zip(servers.contents(&compare::places(blocks))?) {
        let block = Difference { bytes: before.bytes.clone(), sums: contents.each_ref().map(sum) };
        read.push((Reread::of(before.sums, block.sums), block, contents));
    }
    Ok(read)
}

/// The blocks that are known to differ, in words. Empty if there are none.
pub fn list_differences(config: &ServerConfig) -> io::Result<String> {
    let server = Server::of(config)?;
    if !Servers::new(&server).has_pool {
        return Err(not_primary().into());
    }
    let directory = Directory(&*server.files);
    Ok(report::details(&directory, &directory.read()?, server.pair.side))
}

/// What a server knows of its pair's verifications.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) last: Option<Verification>,
    /// Also if one has begun and not ended.
    pub(super) is_due: bool,
    pub(super) differences: Option<String>,
    pub(super) standby_has_bad_sectors: bool,
}

/// Also updates [`Mark::UnsavedDifferences`]. It may wait for the pool's disk.
pub(super) fn known(server: &Server) -> io::Result<Known> {
    let Server { files, pair, .. } = server;
    let has_pool = files.is_marked(Mark::Exporting);
    let journal = if has_pool { Directory(&**files).read()? } else { Journal::default() };
    // Without the pool, the journal reads as empty.
    if has_pool && files.is_marked(Mark::Exporting) {
        files.set_mark(Mark::UnsavedDifferences, journal.is_cut_short())?;
    }
    let is_cut_short = files.is_marked(Mark::UnsavedDifferences);
    let age_of_file = |item| files.modified_at(item).map(age_of);
    let of_server = || Some((age_of_file(Item::Verified)?, files.read_number(Item::Verified)?));
    let last = journal.last.map(|(ended_at, bytes)| (age_of(ended_at), bytes)).or_else(of_server);
    // The first interval begins with the set-up, which writes the secret.
    let age = last.map(|(age, _)| age).or_else(|| age_of_file(Item::Secret));
    let days = pair.verify_every_days;
    let is_old = age.is_some_and(|age| age >= DAY * days.into());
    Ok(Known {
        last: last
            .map(|(age, differing_bytes)| Verification { age_ms: age.as_millis() as u64, differing_bytes }),
        is_due: has_pool && days > 0 && (is_old || journal.position.is_some()),
        differences: report::summary(&server.config, &journal)
            .or(is_cut_short.then(|| report::CUT_SHORT.to_owned())),
        standby_has_bad_sectors: journal.has_block_only_on(pair.side),
    })
}

/// A time in the future counts by its distance, so that a clock that was once wrong does not end the schedule.
fn age_of(time: SystemTime) -> Duration {
    time_of_day().duration_since(time).unwrap_or_else(|ahead| ahead.duration())
}

fn time_of_day() -> SystemTime {
    UNIX_EPOCH + tasks::since_1970()
}
