//! Compares the two copies while they serve.

use std::fs;
use std::io;
use std::thread::sleep;
use std::time::Duration;

use appliance::pair::{Disk, Link, Verification};

use super::config::PairConfig;
use super::drbd::Drbd;
use super::files::PairFiles;
use crate::config::ServerConfig;

/// Shorter than the leader needs to begin the repair.
const POLL: Duration = Duration::from_millis(50);
pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);
const VERIFIED: &str = "verified";

/// Returns how many bytes differ. The leader then counts the standby as stale, until it has the primary's version of them.
pub fn verify(config: &ServerConfig) -> io::Result<u64> {
    let differing_bytes = compare(&Drbd::of(config)?)?;
    if let Err(error) = PairFiles::of(config).keep(VERIFIED, differing_bytes.to_string().as_bytes()) {
        tracing::warn!(%error, "cannot keep the result for the status");
    }
    Ok(differing_bytes)
}

fn compare(drbd: &Drbd) -> io::Result<u64> {
    if drbd.require_mirror()?.link != Link::Verifying {
        drbd.start_verification()?;
    }
    let mut found = 0;
    loop {
        let facts = drbd.facts()?.unwrap_or_default();
        match facts.link {
            _ if [facts.disk, facts.peer_disk].contains(&Disk::Failed) => {
                return Err(io::Error::other("a disk has failed during the verification; see `ctl pair`"));
            }
            Link::Verifying => found = facts.differing_bytes,
            Link::Connected => return Ok(found.max(facts.differing_bytes)),
            Link::Off | Link::Waiting | Link::Copying if found > 0 => return Ok(found),
            Link::Off | Link::Waiting | Link::Copying => {
                return Err(io::Error::other("the link ended before the verification did; run it again"));
            }
        }
        sleep(POLL);
    }
}

/// A time in the future counts by its distance, so that a clock that was once wrong does not end the schedule.
fn age_of(files: &PairFiles, name: &str) -> Option<Duration> {
    Some(
        fs::metadata(files.kept(name))
            .ok()?
            .modified()
            .ok()?
            .elapsed()
            .unwrap_or_else(|ahead| ahead.duration()),
    )
}

/// The last one that this server has run.
pub(super) fn last(files: &PairFiles) -> Option<Verification> {
    let differing_bytes = fs::read_to_string(files.kept(VERIFIED)).ok()?.parse().ok()?;
    Some(Verification { age_ms: age_of(files, VERIFIED)?.as_millis().try_into().ok()?, differing_bytes })
}

/// The first interval begins with the set-up, which writes the secret.
pub(super) fn is_due(pair: &PairConfig, files: &PairFiles) -> bool {
    let age = age_of(files, VERIFIED).or_else(|| age_of(files, "secret"));
    pair.verify_every_days > 0 && age.is_some_and(|age| age >= DAY * pair.verify_every_days.into())
}
