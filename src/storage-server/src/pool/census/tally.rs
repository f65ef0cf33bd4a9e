//! How many images have each block of the disk. A change costs what the image's own part of the disk has in pieces, whatever the
//! size of the pool. There is no IO here.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;

use super::blocks::Blocks;

/// The disk is kept in zones of this size, each of which is rewritten whole.
const ZONE_BYTES: u32 = 64 << 20;

/// How firmly an image keeps its blocks. A block counts for the firmest image that has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// Also the base of a read-only restore.
    Snapshot,
    /// An entry of the trash that holds its room.
    Held,
    /// An entry of the trash that gives way to requests.
    Yielding,
}

const RANKS: [Rank; 3] = [Rank::Snapshot, Rank::Held, Rank::Yielding];

/// The images that have a piece of the disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Holders {
    by_rank: [u32; RANKS.len()],
    /// The exclusive-or of their IDs, which is the ID if there is only one.
    ids: u64,
}

impl Holders {
    fn rank(self) -> Option<Rank> {
        RANKS.into_iter().find(|rank| self.by_rank[*rank as usize] > 0)
    }

    fn only(self) -> Option<u64> {
        (self.by_rank.iter().sum::<u32>() == 1).then_some(self.ids)
    }

    fn moved(mut self, id: u64, from: Option<Rank>, to: Option<Rank>) -> Self {
        if let Some(from) = from {
            self.by_rank[from as usize] -= 1;
            self.ids ^= id;
        }
        if let Some(to) = to {
            self.by_rank[to as usize] += 1;
            self.ids ^= id;
        }
        self
    }
}

/// It lasts until the next piece of its zone.
#[derive(Debug, Clone, Copy)]
struct Piece {
    start: u32,
    holders: Holders,
}

/// What a further image would add.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Its blocks that no image has.
    pub(crate) new_bytes: u64,
    /// Those, and its blocks that only yielding images have.
    pub(crate) firm_bytes: u64,
}

impl Cost {
    pub(crate) fn of(bytes: u64) -> Self {
        Self { new_bytes: bytes, firm_bytes: bytes }
    }

    #[must_use]
    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            new_bytes: self.new_bytes.saturating_add(other.new_bytes),
            firm_bytes: self.firm_bytes.saturating_add(other.firm_bytes),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    zones: BTreeMap<u64, Box<[Piece]>>,
    sums: Sums,
}

#[derive(Debug, Default)]
struct Sums {
    by_rank: [u64; RANKS.len()],
    /// By image: what no other image has.
    alone: BTreeMap<u64, u64>,
}

impl Sums {
    fn change(&mut self, bytes: u64, before: Holders, after: Holders) {
        if let Some(rank) = before.rank() {
            self.by_rank[rank as usize] -= bytes;
        }
        if let Some(rank) = after.rank() {
            self.by_rank[rank as usize] += bytes;
        }
        if let Some(id) = before.only() {
            *self.alone.entry(id).or_default() -= bytes;
        }
        if let Some(id) = after.only() {
            *self.alone.entry(id).or_default() += bytes;
        }
    }
}

impl Tally {
    /// Adds an image, removes it or gives it another rank. `None` stands for an image that is not counted.
    pub(super) fn shift(&mut self, id: u64, blocks: &Blocks, from: Option<Rank>, to: Option<Rank>) {
        self.shift_part(id, blocks, from, to);
        if to.is_none() {
            self.sums.alone.remove(&id);
        }
    }

    /// The same for some of an image's blocks.
    pub(super) fn shift_part(&mut self, id: u64, blocks: &Blocks, from: Option<Rank>, to: Option<Rank>) {
        if from == to {
            return;
        }
        let own = Holders::default().moved(id, None, from);
        self.sums.change(blocks.own_bytes, own, own.moved(id, from, to));
        for (zone, ranges) in by_zone(blocks) {
            let old = self.zones.remove(&zone).unwrap_or_default();
            let new = changed(&old, &ranges, |bytes, before| {
                let after = before.moved(id, from, to);
                self.sums.change(bytes, before, after);
                after
            });
            if !new.is_empty() {
                self.zones.insert(zone, new.into());
            }
        }
    }

    pub(super) fn cost(&self, blocks: &Blocks) -> Cost {
        let mut cost = Cost::of(blocks.own_bytes);
        self.visit(blocks, |bytes, rank| match rank {
            None => cost = cost.and(Cost::of(bytes)),
            Some(Rank::Yielding) => cost.firm_bytes += bytes,
            Some(Rank::Snapshot | Rank::Held) => {}
        });
        cost
    }

    pub(super) fn snapshots_have(&self, blocks: &Blocks) -> bool {
        let mut have_all = true;
        self.visit(blocks, |_, rank| have_all &= rank == Some(Rank::Snapshot));
        have_all
    }

    /// Each part of an image, with its size and the rank for which it counts.
    fn visit(&self, blocks: &Blocks, mut visit: impl FnMut(u64, Option<Rank>)) {
        for (zone, ranges) in by_zone(blocks) {
            let pieces = self.zones.get(&zone).map_or(&[][..], |pieces| pieces);
            walk(pieces, &ranges, |bytes, holders, is_inside| {
                if is_inside {
                    visit(bytes.len() as u64, holders.rank());
                }
            });
        }
    }

    pub(super) fn bytes(&self, rank: Rank) -> u64 {
        self.sums.by_rank[rank as usize]
    }

    pub(super) fn all_bytes(&self) -> u64 {
        self.sums.by_rank.iter().sum()
    }

    pub(super) fn alone_bytes(&self, id: u64) -> u64 {
        self.sums.alone.get(&id).copied().unwrap_or(0)
    }
}

/// Each zone in which an image has blocks, with their ranges from the zone's start.
fn by_zone(blocks: &Blocks) -> impl Iterator<Item = (u64, Vec<Range<u32>>)> {
    let size = u64::from(ZONE_BYTES);
    let split = move |range: Range<u64>| {
        (range.start / size..range.end.div_ceil(size)).map(move |zone| {
            let offset = |position: u64| position.saturating_sub(zone * size).min(size) as u32;
            (zone, offset(range.start)..offset(range.end))
        })
    };
    let mut parts = blocks.ranges().flat_map(split).peekable();
    iter::from_fn(move || {
        let (zone, first) = parts.next()?;
        let mut ranges = vec![first];
        while let Some((_, range)) = parts.next_if(|(next, _)| *next == zone) {
            ranges.push(range);
        }
        Some((zone, ranges))
    })
}

/// A zone's pieces after `change` has given new holders to each part of the ranges. What lies between the ranges is only copied.
fn changed(
    old: &[Piece],
    ranges: &[Range<u32>],
    mut change: impl FnMut(u64, Holders) -> Holders,
) -> Vec<Piece> {
    let holders_of = |pieces: &[Piece]| pieces.last().map(|last| last.holders).unwrap_or_default();
    let begin = |new: &mut Vec<Piece>, start: u32, holders: Holders| {
        new.pop_if(|last| last.start == start);
        if start < ZONE_BYTES && holders != holders_of(new) {
            new.push(Piece { start, holders });
        }
    };
    let mut new = Vec::with_capacity(old.len() + 2 * ranges.len());
    // The pieces before this one begin at the position or before it.
    let mut next = 0;
    for range in ranges {
        let skipped = old[next..].partition_point(|piece| piece.start <= range.start);
        new.extend_from_slice(&old[next..next + skipped]);
        next += skipped;
        let mut position = range.start;
        while position < range.end {
            let edge = old.get(next).map_or(ZONE_BYTES, |piece| piece.start);
            let end = edge.min(range.end);
            begin(&mut new, position, change((end - position).into(), holders_of(&old[..next])));
            position = end;
            next += usize::from(end == edge && next < old.len());
        }
        begin(&mut new, range.end, holders_of(&old[..next]));
    }
    new.extend_from_slice(&old[next..]);
    new
}

/// Visits a whole zone in parts, each with its holders and whether it is in one of the ranges.
fn walk(pieces: &[Piece], ranges: &[Range<u32>], mut visit: impl FnMut(Range<u32>, Holders, bool)) {
    let mut pieces = pieces.iter().peekable();
    let mut ranges = ranges.iter().peekable();
    let mut holders = Holders::default();
    let mut position = 0;
    while position < ZONE_BYTES {
        if let Some(piece) = pieces.next_if(|piece| piece.start <= position) {
            holders = piece.holders;
        }
        while ranges.next_if(|range| range.end <= position).is_some() {}
        let (is_inside, edge) = match ranges.peek() {
            Some(range) if range.start <= position => (true, range.end),
            Some(range) => (false, range.start),
            None => (false, ZONE_BYTES),
        };
        let end = pieces.peek().map_or(edge, |next| next.start.min(edge));
        visit(position..end, holders, is_inside);
        position = end;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Neither a multiple nor a divisor of a zone.
    const BLOCK_BYTES: u64 = 7 << 20;
    const BLOCKS: u64 = 40;
    const OWN_BYTES: u64 = 3;

    fn blocks_of(numbers: &BTreeSet<u64>) -> Blocks {
        Blocks::new(numbers.iter().map(|at| at * BLOCK_BYTES..(at + 1) * BLOCK_BYTES).collect(), OWN_BYTES)
    }

    #[test]
    fn the_sums_are_those_of_counting_block_by_block() {
        let mut random = StdRng::seed_from_u64(1);
        let mut tally = Tally::default();
        let mut images = BTreeMap::<u64, (BTreeSet<u64>, Rank)>::new();
        for _ in 0..500 {
            let id = random.random_range(0..6);
            let fresh = BTreeSet::from_iter((0..BLOCKS).filter(|_| random.random_bool(0.3)));
            let holders = |images: &BTreeMap<u64, (BTreeSet<u64>, Rank)>, at| {
                let found = images.iter().filter(|(_, (numbers, _))| numbers.contains(&at));
                Vec::from_iter(found.map(|(id, (_, rank))| (*rank, *id)))
            };
            let bytes = |holds: &dyn Fn(u64) -> bool| {
                (0..BLOCKS).filter(|at| holds(*at)).count() as u64 * BLOCK_BYTES
            };
            let costs = |least: Option<Rank>| {
                let is_new = |at| holders(&images, at).iter().all(|(rank, _)| Some(*rank) == least);
                OWN_BYTES + bytes(&|at| fresh.contains(&at) && is_new(at))
            };
            let expected = Cost { new_bytes: costs(None), firm_bytes: costs(Some(Rank::Yielding)) };
            assert_eq!(tally.cost(&blocks_of(&fresh)), expected);

            let (numbers, from) =
                images.remove(&id).map_or((fresh, None), |(numbers, rank)| (numbers, Some(rank)));
            let to = RANKS.get(random.random_range(0..5)).copied();
            tally.shift(id, &blocks_of(&numbers), from, to);
            images.extend(to.map(|rank| (id, (numbers, rank))));
            for rank in RANKS {
                let own_bytes = images.values().filter(|image| image.1 == rank).count() as u64 * OWN_BYTES;
                let is_firmest = |at| holders(&images, at).iter().min().is_some_and(|first| first.0 == rank);
                assert_eq!(tally.bytes(rank), own_bytes + bytes(&is_firmest));
            }
            for (id, (_, rank)) in &images {
                assert_eq!(
                    tally.alone_bytes(*id),
                    OWN_BYTES + bytes(&|at| holders(&images, at) == [(*rank, *id)])
                );
            }
        }
        for (id, (numbers, rank)) in &images {
            tally.shift(*id, &blocks_of(numbers), Some(*rank), None);
        }
        assert!(tally.zones.is_empty() && tally.sums.alone.is_empty(), "{tally:?}");
    }
}
