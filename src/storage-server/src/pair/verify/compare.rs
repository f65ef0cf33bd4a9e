//! Finds the blocks that differ between two copies while both are written to. There is no IO here.
//!
//! Nothing is locked, so a block also differs if a write comes between the two reads. That difference changes or ends. A block
//! counts only if each copy keeps its own content for longer than a pair lets a write stay open.

use std::io;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(super) const BLOCK: u64 = 4096;
/// The unit of the first comparison.
pub(super) const CHUNK: u64 = 1 << 20;
/// The most sums of one question.
pub(super) const MAX_SUMS: usize = 4096;
const CONFIRMATIONS: u32 = 10;
const CONFIRMATION_PAUSE: Duration = Duration::from_secs(2);

/// A checksum; `None` if the disk cannot read the data.
pub(super) type Sum = Option<u32>;

pub(super) trait Copies {
    /// The sums of the first and the second side, for each of [`units`].
    fn sums(&mut self, ranges: &[Range<u64>], unit_bytes: u64) -> io::Result<Vec<[Sum; 2]>>;

    fn wait(&mut self, time: Duration);
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Difference {
    pub(super) bytes: Range<u64>,
    pub(super) sums: [Sum; 2],
}

pub(super) fn units(ranges: &[Range<u64>], unit_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    ranges.iter().flat_map(move |range| {
        let starts = range.clone().step_by(unit_bytes as usize);
        starts.map(move |start| start..range.end.min(start.saturating_add(unit_bytes)))
    })
}

/// The first `limit` blocks of the window that differ, or that a disk cannot read.
pub(super) fn differences(
    copies: &mut impl Copies,
    window: Range<u64>,
    limit: usize,
) -> io::Result<Vec<Difference>> {
    let chunks = places(&unequal(copies, &[window], CHUNK)?);
    let mut found = Vec::new();
    let mut suspects = Vec::new();
    for batch in chunks.chunks(MAX_SUMS / (CHUNK / BLOCK) as usize) {
        for block in unequal(copies, batch, BLOCK)? {
            // Each attempt to read a bad sector can hold its disk up for seconds.
            if block.sums.contains(&None) { found.push(block) } else { suspects.push(block) }
        }
        if suspects.len() >= limit {
            found.extend(confirmed(copies, std::mem::take(&mut suspects))?);
        }
        if found.len() >= limit {
            break;
        }
    }
    found.extend(confirmed(copies, suspects)?);
    found.sort_by_key(|block| block.bytes.start);
    found.truncate(limit);
    Ok(found)
}

/// Those of the blocks that still have the same two sums.
pub(super) fn unchanged(copies: &mut impl Copies, blocks: &[Difference]) -> io::Result<Vec<Difference>> {
    select(copies, blocks, |before, now| before == now)
}

/// Those of which both copies now have the same one of the two versions. A resynchronization does that, also with the bad one.
pub(super) fn overwritten(copies: &mut impl Copies, blocks: &[Difference]) -> io::Result<Vec<Difference>> {
    select(copies, blocks, |before, [first, second]| {
        first == second && before.contains(&first) && !before.contains(&None)
    })
}

fn select(
    copies: &mut impl Copies,
    blocks: &[Difference],
    is_wanted: fn([Sum; 2], [Sum; 2]) -> bool,
) -> io::Result<Vec<Difference>> {
    let mut kept = Vec::new();
    for batch in blocks.chunks(MAX_SUMS) {
        for (block, now) in batch.iter().zip(copies.sums(&places(batch), BLOCK)?) {
            if is_wanted(block.sums, now) {
                kept.push(block.clone());
            }
        }
    }
    Ok(kept)
}

pub(super) fn places(blocks: &[Difference]) -> Vec<Range<u64>> {
    blocks.iter().map(|block| block.bytes.clone()).collect()
}

fn unequal(copies: &mut impl Copies, ranges: &[Range<u64>], unit_bytes: u64) -> io::Result<Vec<Difference>> {
    let all = units(ranges, unit_bytes).zip(copies.sums(ranges, unit_bytes)?);
    let unequal = all.filter(|(_, [first, second])| first != second || first.is_none());
    Ok(unequal.map(|(bytes, sums)| Difference { bytes, sums }).collect())
}

/// Those of the suspects that keep their two sums for long enough, or that become unreadable meanwhile.
pub(super) fn confirmed(
    copies: &mut impl Copies,
    mut suspects: Vec<Difference>,
) -> io::Result<Vec<Difference>> {
    let mut found = Vec::new();
    for round in 0..=CONFIRMATIONS {
        if suspects.is_empty() {
            break;
        }
        if round > 0 {
            copies.wait(CONFIRMATION_PAUSE);
        }
        for batch in std::mem::take(&mut suspects).chunks(MAX_SUMS) {
            for (block, sums) in batch.iter().zip(copies.sums(&places(batch), BLOCK)?) {
                if sums.contains(&None) {
                    found.push(Difference { bytes: block.bytes.clone(), sums });
                } else if sums == block.sums {
                    suspects.push(block.clone());
                }
            }
        }
    }
    found.extend(suspects);
    Ok(found)
}

/// What the read that saves a block says about it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reread {
    Damaged,
    /// A sector has become readable, and the copies differ. That may be a write, so it needs a confirmation.
    Suspect,
    Written,
}

impl Reread {
    pub(super) fn of(before: [Sum; 2], now: [Sum; 2]) -> Self {
        if now == before || now.contains(&None) {
            Self::Damaged
        } else if before.contains(&None) && now[0] != now[1] {
            Self::Suspect
        } else {
            Self::Written
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives a block's two contents by its number and the time in seconds.
    struct Model(fn(u64, u32) -> [Sum; 2], u32);

    impl Copies for Model {
        fn sums(&mut self, ranges: &[Range<u64>], unit_bytes: u64) -> io::Result<Vec<[Sum; 2]>> {
            let sum = |unit: &Range<u64>, side: usize| -> Sum {
                unit.clone().step_by(BLOCK as usize).map(|at| self.0(at / BLOCK, self.1)[side]).sum()
            };
            let sums = Vec::from_iter(units(ranges, unit_bytes).map(|unit| [sum(&unit, 0), sum(&unit, 1)]));
            assert!(sums.len() <= MAX_SUMS);
            Ok(sums)
        }

        fn wait(&mut self, time: Duration) {
            self.1 += time.as_secs() as u32;
        }
    }

    fn found(limit: usize, content: fn(u64, u32) -> [Sum; 2]) -> Vec<u64> {
        let blocks = differences(&mut Model(content, 0), 0..40 * CHUNK + BLOCK, limit).unwrap();
        blocks.iter().map(|block| block.bytes.start / BLOCK).collect()
    }

    #[test]
    fn damage_and_bad_sectors_are_found_among_writes() {
        let content = |block, seconds| match block {
            7 | 10_240 => [Some(1), Some(2)],
            9_000 => [Some(1), None],
            // Damaged, and unreadable before that is confirmed.
            5 => [Some(1), (seconds < 5).then_some(2)],
            10_000 => [None, None],
            // A write that reaches one disk very late.
            8 if seconds < 15 => [Some(1), Some(2)],
            // Written between each two reads.
            10..9_000 => [Some(seconds), Some(seconds + 1)],
            _ => [Some(1), Some(1)],
        };
        assert_eq!(found(6, content), [5, 7, 9_000, 10_000, 10_240]);
    }

    #[test]
    fn a_resynchronized_block_stays_listed_and_only_an_unchanged_one_is_repaired() {
        let known = [0, 1, 2]
            .map(|block| Difference { bytes: block * BLOCK..(block + 1) * BLOCK, sums: [Some(1), Some(2)] });
        let mut now = Model(|block, _| [[1, 2], [1, 1], [3, 3]][block as usize].map(Some), 0);
        assert_eq!(unchanged(&mut now, &known).unwrap(), known[..1]);
        assert_eq!(overwritten(&mut now, &known).unwrap(), known[1..2]);
    }

    #[test]
    fn a_sector_that_becomes_readable_or_unreadable_is_no_write() {
        for (before, now, expected) in [
            ([Some(1), Some(2)], [Some(1), Some(2)], Reread::Damaged),
            ([Some(1), Some(2)], [Some(1), None], Reread::Damaged),
            ([Some(1), None], [Some(1), Some(2)], Reread::Suspect),
            ([Some(1), None], [Some(1), Some(1)], Reread::Written),
            ([Some(1), Some(2)], [Some(3), Some(2)], Reread::Written),
        ] {
            assert_eq!(Reread::of(before, now), expected, "{before:?}, then {now:?}");
        }
    }

    #[test]
    fn the_search_ends_at_its_limit() {
        assert_eq!(found(3, |_, _| [Some(1), Some(2)]), [0, 1, 2]);
    }
}
