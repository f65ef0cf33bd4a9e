//! When the file system runs short, [expendable snapshots](super::expendable) are given up until its margin is free again: a
//! backup has to fail before a guest's write does.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant, UNIX_EPOCH};

use state_machine::{SnapshotId, VolumeId};

use super::Pool;
use super::expendable::Expendable;
use super::victims::Holdings;
use crate::caller;
use crate::error::Result;
use crate::records::Origin;
use crate::store::{Held, Usage};

/// The next look at the file system comes before guests that write this fast can have reached the margin.
const FASTEST_BYTES_PER_MS: u64 = 10 << 20;
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// The longest pause while there are expendable snapshots: zeroing takes space without writing it, at any speed.
pub(super) const WATCHFUL_PAUSE: Duration = Duration::from_millis(100);
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(1);

/// How long XFS may take to free the blocks of a removed file, which it does in the background.
const FREEING_TIME: Duration = Duration::from_secs(30);
/// If nothing could be gained, the snapshots are measured again after this time, or when this part of the rest was written.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);
const REVIEWS_PER_REST: u64 = 16;

impl Usage {
    /// Until the next look at the file system.
    pub(super) fn pause(self) -> Duration {
        Duration::from_millis(self.spare_bytes().unwrap_or(0) / FASTEST_BYTES_PER_MS)
            .clamp(MIN_PAUSE, MAX_PAUSE)
    }
}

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

impl Pool {
    /// Looks at the file system once. Returns the snapshots that it has given up, and the pause until the next look.
    pub fn guard_space(
        &self,
        guard: &mut Guard,
        now: impl Fn() -> Instant,
    ) -> Result<(Vec<SnapshotId>, Duration)> {
        // The operator may have unmounted the pool.
        if self.is_stopped() {
            return Ok((Vec::new(), MAX_PAUSE));
        }
        let (is_complete, has_expendables) = {
            let index = self.index();
            (index.is_complete(), index.may_have_expendables())
        };
        let has_work = has_expendables || self.has_waiting_copies();
        if is_complete && self.is_patrolled() && !has_work {
            return Ok((Vec::new(), MAX_PAUSE));
        }
        let usage = if has_work { self.usage()? } else { self.steady_usage()? };
        if self.drop_waiting_copies(usage) {
            guard.futile = None;
            return Ok((Vec::new(), MIN_PAUSE));
        }
        let is_short = guard.missing_bytes(usage, now()) > 0 && !guard.is_futile(usage, now());
        let given_up = if is_short { self.relieve(guard, usage, now)? } else { Vec::new() };
        Ok((given_up, usage.pause().min(WATCHFUL_PAUSE)))
    }

    fn relieve(&self, guard: &mut Guard, first: Usage, now: impl Fn() -> Instant) -> Result<Vec<SnapshotId>> {
        self.update_index()?;
        let Candidates { families, shares, interrupted } = self.candidates();
        let (mut holdings, mut given_up, mut failure) = (Holdings::new(shares), Vec::new(), None);
        self.measure_families(families, first, &mut holdings)?;
        let (mut interrupted, mut last_resort) = (interrupted.into_iter(), holdings.last_resort());
        loop {
            let (victim, urgency) = if let Some(lost) = interrupted.next() {
                (lost, Urgency::IsLost)
            } else if let Some(victim) = holdings.next() {
                (victim, Urgency::BelowMargin)
            } else {
                guard.futile = Some((now(), self.steady_usage()?.writable_bytes));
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
        failure.filter(|_| given_up.is_empty()).map_or(Ok(given_up), Err)
    }

    fn candidates(&self) -> Candidates {
        let snapshots = self.index().snapshots();
        let restores = self.index().restores();
        let (mut found, mut reserved, mut lost) = (Candidates::default(), BTreeSet::new(), BTreeSet::new());
        let mut add = |origin: Origin, path: PathBuf| {
            let expendable = Expendable::of(&origin);
            found.families.entry(origin.volume.clone()).or_default().0.push((path, expendable.clone()));
            if let Some(expendable) = expendable.filter(|_| reserved.insert(origin.clone())) {
                *found.shares.entry(expendable).or_default() += origin.reserved_bytes;
            }
        };
        for (origin, member) in snapshots.iter().flat_map(|(id, entry)| entry.origins(id)) {
            lost.extend(Expendable::of(&origin).filter(|_| member.is_given_up));
            if member.has_image {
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
                .for_each(|origin| add(origin.clone(), self.file_of(&restore.record)));
        }
        found.families.retain(|_, family| family.0.iter().any(|(_, expendable)| expendable.is_some()));
        for (volume, family) in &mut found.families {
            let entry = self.index().volume(volume).unwrap_or_default();
            family.0.extend(entry.recorded.as_ref().map(|own| (self.file_of(&own.record), None)));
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
            let (mut guard, start) = (Guard::default(), Instant::now());
            guard.expect(40, usage(90), start);
            let found = looks.iter().map(|bytes| guard.missing_bytes(usage(*bytes), start + after));
            assert_eq!(Vec::from_iter(found).pop(), Some(missing_bytes), "{looks:?}");
        }
    }
}
