//! Compares the two copies while they serve, and changes neither.
//!
//! DRBD's own verification is not used. It holds back the writes to what it compares, gives a disk up for one bad sector, and
//! makes the next connection overwrite the standby's version of each block that differs.
//!
//! - `compare`: which blocks differ
//! - `servers`, `reader`, `mail`: both copies; this server's; the way to the other server's
//! - `journal`, `owners`, `report`: what is kept in the pool; the files of a block; both in words
//! - `repair`: the operator's choice

mod compare;
mod journal;
mod mail;
mod owners;
mod reader;
mod repair;
mod report;
mod servers;

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use appliance::pair::Verification;

use super::files::{Mark, PairFiles};
use super::{mirrored_bytes, not_primary};
use crate::config::ServerConfig;
use compare::{CHUNK, Difference};
use journal::{Directory, Journal};
pub(super) use mail::Mailbox;
pub use repair::{Repaired, repair};
use servers::{Servers, interrupted};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// The kept file by which 0.4.0 schedules and reports. A server without the pool reports by it too.
const VERIFIED: &str = "verified";
/// The transient file that a verification or a repair has locked.
const LOCK: &str = "verifying";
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
    config.require_pair()?;
    let lock = PairFiles::of(config).open_transient(LOCK)?;
    if lock.try_lock().is_err() {
        tracing::warn!("waiting for the end of another verification");
        lock.lock()?;
    }
    run(config, Some(0))
}

/// The same for the schedule, from where the last verification was interrupted. It does nothing beside an operator's command.
pub(super) fn resume_if_due(config: &ServerConfig) -> io::Result<()> {
    let lock = PairFiles::of(config).open_transient(LOCK)?;
    if lock.try_lock().is_ok() && known(config)?.is_due {
        match run(config, None)? {
            None => tracing::info!("verified the copies, which are equal"),
            Some(differences) => tracing::error!(differences, "verified the copies, which differ"),
        }
    }
    Ok(())
}

fn run(config: &ServerConfig, start: Option<u64>) -> io::Result<Option<String>> {
    let mut servers = Servers::new(config)?;
    let directory = servers.has_pool.then(|| Directory::of(config));
    let mut journal = directory.as_ref().map(Directory::read).transpose()?.unwrap_or_default();
    journal.position = start.or(journal.position);
    servers.check()?;
    let size_bytes = mirrored_bytes(config.listen.port()).ok_or_else(|| interrupted("DRBD has no disk"))?;
    compare_rest(&mut servers, &mut journal, directory.as_ref(), size_bytes)?;
    if let Some(directory) = &directory {
        journal.owners = owners::find(&config.directory, &journal.differences, || servers.check())?;
        journal.position = None;
        journal.last = Some((SystemTime::now(), journal.differing_bytes()));
        directory.write(&journal)?;
    }
    if let Err(error) = PairFiles::of(config).keep(VERIFIED, journal.differing_bytes().to_string().as_bytes())
    {
        tracing::warn!(%error, "cannot keep the result in state_directory");
    }
    if directory.is_none() && !journal.differences.is_empty() {
        let amount = report::amount(&journal);
        return Ok(Some(format!(
            "the copies differ in {amount}; verify on the primary, which saves both versions"
        )));
    }
    Ok(report::summary(config, &journal))
}

fn compare_rest(
    servers: &mut Servers,
    journal: &mut Journal,
    directory: Option<&Directory>,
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
        let begun = Instant::now();
        let mut blocks = compare::differences(servers, window.clone(), MAX_DIFFERENCES - found)?;
        let factor = WINDOW_TIME.div_duration_f64(begun.elapsed()).clamp(0.5, 4.0);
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
fn save(servers: &Servers, directory: &Directory, blocks: &[Difference]) -> io::Result<Vec<Difference>> {
    let sum = |content: &Vec<u8>| (!content.is_empty()).then(|| crc32fast::hash(content));
    let mut saved = Vec::new();
    for batch in blocks.chunks(mail::MAX_DATA_BLOCKS) {
        for (block, contents) in batch.iter().zip(servers.contents(&compare::places(batch))?) {
            if contents.each_ref().map(sum) == block.sums {
                servers.check()?;
                directory.save(block, &contents)?;
                saved.push(block.clone());
            }
        }
    }
    Ok(saved)
}

/// The blocks that are known to differ, in words. Empty if there are none.
pub fn list_differences(config: &ServerConfig) -> io::Result<String> {
    if !Servers::new(config)?.has_pool {
        return Err(not_primary().into());
    }
    let directory = Directory::of(config);
    Ok(report::details(&directory, &directory.read()?, config.require_pair()?.side))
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
pub(super) fn known(config: &ServerConfig) -> io::Result<Known> {
    let files = PairFiles::of(config);
    let has_pool = files.is_marked(Mark::Exporting);
    let journal = if has_pool { Directory::of(config).read()? } else { Journal::default() };
    // Without the pool, the journal reads as empty.
    if has_pool && files.is_marked(Mark::Exporting) {
        files.set_mark(Mark::UnsavedDifferences, journal.is_cut_short())?;
    }
    let is_cut_short = files.is_marked(Mark::UnsavedDifferences);
    let kept = files.kept(VERIFIED);
    let of_server = || Some((age_of_file(&kept)?, fs::read_to_string(&kept).ok()?.parse().ok()?));
    let last = journal.last.map(|(ended_at, bytes)| (age_of(ended_at), bytes)).or_else(of_server);
    // The first interval begins with the set-up, which writes the secret.
    let age = last.map(|(age, _)| age).or_else(|| age_of_file(&files.kept("secret")));
    let pair = config.require_pair()?;
    let days = pair.verify_every_days;
    let is_old = age.is_some_and(|age| age >= DAY * days.into());
    Ok(Known {
        last: last
            .map(|(age, differing_bytes)| Verification { age_ms: age.as_millis() as u64, differing_bytes }),
        is_due: has_pool && days > 0 && (is_old || journal.position.is_some()),
        differences: report::summary(config, &journal).or(is_cut_short.then(|| report::CUT_SHORT.to_owned())),
        standby_has_bad_sectors: journal.has_block_only_on(pair.side),
    })
}

/// A time in the future counts by its distance, so that a clock that was once wrong does not end the schedule.
fn age_of(time: SystemTime) -> Duration {
    time.elapsed().unwrap_or_else(|ahead| ahead.duration())
}

fn age_of_file(path: &Path) -> Option<Duration> {
    fs::metadata(path).and_then(|found| found.modified()).ok().map(age_of)
}
