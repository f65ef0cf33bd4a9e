//! When the file system runs short, [expendable snapshots](expendable) are given up until its margin is free again: a
//! backup has to fail before a guest's write does.
//!
//! - `victims`, `expendable`: which snapshot is next; how it is given up
//! - `restores`: read-only restores that have written too much

mod expendable;
mod restores;
mod victims;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use types::{SnapshotId, VolumeId};

use super::Shared;
use super::copies::Copies;
use super::exports::Exports;
use super::images::Images;
use super::index::Index;
use super::space::Space;
use super::turns::Turns;
use super::usage::{MAX_PAUSE, MIN_PAUSE, WATCHFUL_PAUSE};
use crate::caller;
use crate::error::Result;
use crate::records::{Origin, Records};
use crate::settings::Settings;
use crate::store::{Held, Store, Usage};
use crate::witness::Witness;
use expendable::Expendable;
pub(super) use restores::{Restores, Reviews};
use victims::Holdings;

/// How long XFS may take to free the blocks of a removed file, which it does in the background.
const FREEING_TIME: Duration = Duration::from_secs(30);
/// If nothing could be gained, the snapshots are measured again after this time, or when this part of the rest was written.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
const REVIEWS_PER_REST: u64 = 16;

/// What the guard remembers between two looks.
#[derive(Debug, Default)]
pub struct Guard {
    relief: Option<Relief>,
    /// When no snapshot would have freed anything, and the unwritten space then.
    futile: Option<(Instant, u64)>,
}

/// Space that was given up, and is not free yet.
#[derive(Debug, Clone, Copy)]
struct Relief {
    coming_bytes: u64,
    since: Instant,
    /// The unwritten space then, and at the last look.
    first_bytes: u64,
    last_bytes: u64,
}

impl Guard {
    /// What has to be freed beyond what is coming.
    fn missing_bytes(&mut self, usage: Usage, now: Instant) -> u64 {
        let left_bytes = usage.writable_bytes;
        // Guests must not use up the rest while the guard waits.
        self.relief
            .take_if(|relief| now - relief.since >= FREEING_TIME || left_bytes < relief.first_bytes / 2);
        let coming_bytes = self.relief.as_mut().map_or(0, |relief| {
            let freed_bytes =
                left_bytes.saturating_sub(std::mem::replace(&mut relief.last_bytes, left_bytes));
            relief.coming_bytes = relief.coming_bytes.saturating_sub(freed_bytes);
            relief.coming_bytes
        });
        usage.margin_bytes().saturating_sub(left_bytes.saturating_add(coming_bytes))
    }

    fn expect(&mut self, bytes: u64, usage: Usage, now: Instant) {
        let coming_bytes = self.relief.map_or(0, |relief| relief.coming_bytes).saturating_add(bytes);
        let left_bytes = usage.writable_bytes;
        self.relief =
            Some(Relief { coming_bytes, since: now, first_bytes: left_bytes, last_bytes: left_bytes });
    }

    fn is_futile(&self, usage: Usage, now: Instant) -> bool {
        self.futile.is_some_and(|(at, left_bytes)| {
            now - at < REVIEW_INTERVAL && usage.writable_bytes >= left_bytes - left_bytes / REVIEWS_PER_REST
        })
    }
}

/// When a victim has to go.
#[derive(Debug, Clone, Copy)]
enum Urgency {
    IsLost,
    BelowMargin,
    /// It may free nothing.
    BelowHalfMargin,
}

/// The images that may share blocks with one volume. Each with its expendable snapshot, or `None` if it stays.
#[derive(Debug, Default)]
struct Family(Vec<(PathBuf, Option<Expendable>)>);

/// The expendable snapshots, as the index has them.
#[derive(Debug, Default)]
struct Candidates {
    families: BTreeMap<VolumeId, Family>,
    shares: BTreeMap<Expendable, u64>,
    /// Those that count as given up, and still have an image.
    interrupted: BTreeSet<Expendable>,
}

#[derive(Debug)]
pub(crate) struct Expendables {
    config: Arc<Settings>,
    records: Arc<Records>,
    store: Arc<dyn Store>,
    images: Images,
    witness: Arc<Witness>,
    turns: Arc<Turns>,
    index: Arc<Index>,
    space: Arc<Space>,
    exports: Arc<Exports>,
    copies: Arc<Copies>,
}

impl Expendables {
    pub(super) fn new(
        shared: &Shared,
        index: Arc<Index>,
        space: Arc<Space>,
        exports: Arc<Exports>,
        copies: Arc<Copies>,
    ) -> Self {
        let Shared { config, records, store, images, witness, turns, .. } = shared.clone();
        Self { config, records, store, images, witness, turns, index, space, exports, copies }
    }

    /// Looks at the file system once. Returns the snapshots that it has given up, and the pause until the next look.
    pub(super) fn guard(
        &self,
        guard: &mut Guard,
        now: impl Fn() -> Instant,
    ) -> Result<(Vec<SnapshotId>, Duration)> {
        // The operator may have unmounted the pool.
        if self.exports.is_stopped() {
            return Ok((Vec::new(), MAX_PAUSE));
        }
        let is_complete = self.index.is_complete();
        let has_expendables = self.index.entries().may_have_expendables();
        let has_work = has_expendables || self.copies.has_waiting();
        if is_complete && self.index.is_patrolled() && !has_work {
            return Ok((Vec::new(), MAX_PAUSE));
        }
        let usage = if has_work { self.space.usage()? } else { self.space.steady_usage()? };
        if self.copies.drop_waiting(usage) {
            guard.futile = None;
            return Ok((Vec::new(), MIN_PAUSE));
        }
        let is_short = guard.missing_bytes(usage, now()) > 0 && !guard.is_futile(usage, now());
        let given_up = if is_short { self.relieve(guard, usage, now)? } else { Vec::new() };
        Ok((given_up, usage.pause().min(WATCHFUL_PAUSE)))
    }

    fn relieve(&self, guard: &mut Guard, first: Usage, now: impl Fn() -> Instant) -> Result<Vec<SnapshotId>> {
        self.index.update()?;
        let Candidates { families, shares, interrupted } = self.candidates();
        let mut holdings = Holdings::new(shares);
        let mut given_up = Vec::new();
        let mut failure = None;
        self.measure_families(families, first, &mut holdings)?;
        let mut interrupted = interrupted.into_iter();
        let mut last_resort = holdings.last_resort();
        loop {
            let (victim, urgency) = if let Some(lost) = interrupted.next() {
                (lost, Urgency::IsLost)
            } else if let Some(victim) = holdings.next() {
                (victim, Urgency::BelowMargin)
            } else {
                guard.futile = Some((now(), self.space.steady_usage()?.writable_bytes));
                let Some(victim) = last_resort.take() else { break };
                (victim, Urgency::BelowHalfMargin)
            };
            let is_needed = |usage: Usage| match urgency {
                Urgency::IsLost => true,
                Urgency::BelowMargin => guard.missing_bytes(usage, now()) > 0,
                Urgency::BelowHalfMargin => guard.missing_bytes(usage, now()) > usage.margin_bytes() / 2,
            };
            match self.give_up_if(&victim, is_needed) {
                Ok(None) => break,
                Ok(Some(usage)) => {
                    guard.expect(holdings.remove(&victim), usage, now());
                    given_up.push(victim.snapshot);
                }
                // One that cannot be removed must not protect the others.
                Err(error) => {
                    holdings.keep(&victim);
                    failure = Some(error);
                }
            }
        }
        if given_up.is_empty()
            && let Some(error) = failure
        {
            return Err(error);
        }
        Ok(given_up)
    }

    fn candidates(&self) -> Candidates {
        let snapshots = self.index.entries().snapshots();
        let restores = self.index.entries().restores();
        let mut found = Candidates::default();
        let mut reserved = BTreeSet::new();
        let mut lost = BTreeSet::new();
        let mut add = |origin: Origin, path: PathBuf| {
            let expendable = Expendable::of(&origin);
            found.families.entry(origin.volume.clone()).or_default().0.push((path, expendable.clone()));
            if reserved.insert(origin.clone())
                && let Some(expendable) = expendable
            {
                *found.shares.entry(expendable).or_default() += origin.reserved_bytes;
            }
        };
        for (origin, member) in snapshots.iter().flat_map(|(id, entry)| entry.origins(id)) {
            if member.is_given_up {
                lost.extend(Expendable::of(&origin));
            }
            if member.image.is_some() {
                add(origin.clone(), self.records.snapshot_file(&origin.snapshot, &origin.volume));
            }
        }
        for restore in
            restores.iter().filter_map(|entry| entry.recorded.as_ref()).filter(|one| one.image.is_some())
        {
            restore
                .record
                .origin
                .iter()
                .for_each(|origin| add(origin.clone(), self.images.file_of(&restore.record)));
        }
        found.families.retain(|_, family| family.0.iter().any(|(_, expendable)| expendable.is_some()));
        for (volume, family) in &mut found.families {
            let entry = self.index.entries().volume(volume).unwrap_or_default();
            family.0.extend(entry.recorded.as_ref().map(|own| (self.images.file_of(&own.record), None)));
        }
        found.interrupted = lost.into_iter().filter(|one| found.shares.contains_key(one)).collect();
        found
    }

    /// Reading all extents takes time, so the families that were written come first. The others are left out if that has found
    /// a snapshot beyond its share. So is the rest once half of the space has gone meanwhile.
    fn measure_families(
        &self,
        families: BTreeMap<VolumeId, Family>,
        first: Usage,
        holdings: &mut Holdings<Expendable>,
    ) -> Result<()> {
        let (written, idle): (Vec<_>, Vec<_>) =
            families.into_values().partition(|family| self.may_be_written(family));
        for families in [written, idle] {
            for Family(images) in families {
                caller::check()?;
                if !holdings.is_empty() && self.store.usage()?.writable_bytes < first.writable_bytes / 2 {
                    return Ok(());
                }
                let paths = Vec::from_iter(images.iter().map(|(path, _)| path.as_path()));
                let held = self
                    .store
                    .holdings(&paths)
                    .inspect_err(|error| tracing::warn!(%error, "cannot measure a snapshot"));
                let Held { within, with_others } = held.unwrap_or_default();
                for (positions, bytes) in within {
                    let holders: Option<_> =
                        positions.iter().map(|position| images[*position].1.clone()).collect();
                    holdings.add(holders.unwrap_or_default(), bytes);
                }
                for (position, bytes) in with_others {
                    images[position].1.iter().for_each(|holder| holdings.add_doubtful(holder, bytes));
                }
            }
            if holdings.has_excess() {
                break;
            }
        }
        Ok(())
    }

    /// Whether the volume is gone, or may have been written since the family's oldest expendable snapshot.
    fn may_be_written(&self, Family(images): &Family) -> bool {
        let oldest_ms =
            images.iter().filter_map(|(_, expendable)| Some(expendable.as_ref()?.taken_at_ms)).min();
        let volume = images.last().filter(|(_, expendable)| expendable.is_none());
        let written_at = volume.and_then(|(path, _)| self.store.find(path).ok()??.modified_at);
        // A file's time is that of the kernel's last tick.
        let taken_at = UNIX_EPOCH + Duration::from_millis(oldest_ms.unwrap_or(0)).saturating_sub(MIN_PAUSE);
        written_at.is_none_or(|at| at >= taken_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its margin is 100.
    fn usage(writable_bytes: u64) -> Usage {
        Usage { size_bytes: 1_000, writable_bytes, own_bytes: 0 }
    }

    #[test]
    fn space_that_is_coming_counts_until_it_is_there_is_overdue_or_half_of_the_rest_is_gone() {
        let second = Duration::from_secs(1);
        for (looks, after, missing_bytes) in [
            (&[90][..], second, 0),
            (&[60], second, 0),
            (&[50], second, 10),
            (&[130, 90], second, 10),
            (&[90], FREEING_TIME, 10),
            (&[44], second, 56),
        ] {
            let mut guard = Guard::default();
            let start = Instant::now();
            guard.expect(40, usage(90), start);
            let found = looks.iter().map(|bytes| guard.missing_bytes(usage(*bytes), start + after));
            assert_eq!(Vec::from_iter(found).pop(), Some(missing_bytes), "{looks:?}");
        }
    }
}
