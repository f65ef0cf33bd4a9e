//! Where an image has its blocks, in about three bytes for each range: a pool may have hundreds of millions.

use std::iter::{self, Peekable};
use std::mem;
use std::ops::Range;

use crate::store::Placed;

/// Each range begins and ends at a multiple of this.
const SECTOR_BYTES: u64 = 512;

/// When blocks move, only their segments are packed again.
const SEGMENT_RANGES: usize = 64;

/// In ascending order: the sectors before each range, and its own, as numbers of variable length. It is never empty.
type Segment = Box<[u8]>;

#[derive(Debug, Clone, Default)]
pub(crate) struct Blocks {
    /// In ascending order.
    segments: Box<[Segment]>,
    /// The sum of the ranges.
    pub(super) placed_bytes: u64,
    /// What has no known place, such as the extent map. No other image is taken to share it.
    pub(super) own_bytes: u64,
}

impl Blocks {
    /// Of an image that has not been read.
    pub(super) fn unplaced(bytes: u64) -> Self {
        Self { own_bytes: bytes, ..Self::default() }
    }

    pub(super) fn of(Placed { stored, ranges }: Placed) -> Self {
        let placed_bytes = ranges.iter().map(|range| range.end - range.start).sum();
        Self::new(ranges, stored.allocated_bytes.saturating_sub(placed_bytes))
    }

    pub(super) fn new(mut ranges: Vec<Range<u64>>, own_bytes: u64) -> Self {
        ranges.sort_unstable_by_key(|range| range.start);
        let mut packer = Packer::default();
        ranges.into_iter().for_each(|range| packer.push(range));
        Self { own_bytes, ..packer.finish() }
    }

    /// Afterwards the image has all blocks of `has`, and no others of `had`. Returns what it has lost, and what it has gained.
    pub(super) fn follow(&mut self, had: &Self, has: &Self) -> [Self; 2] {
        let [mut all, mut lost, mut gained] = [(); 3].map(|()| Packer::default());
        let mut changes = [had, has].map(|blocks| blocks.ranges().peekable());
        let mut segments = mem::take(&mut self.segments).into_iter().peekable();
        let mut position = 0;
        while position < u64::MAX {
            let segment = segments.next();
            let end =
                segments.peek().and_then(|next| ranges_of(next).next()).map_or(u64::MAX, |first| first.start);
            if changes.iter_mut().all(|ranges| place(ranges, position) >= Place::Before(end)) {
                all.append(segment);
                position = end;
                continue;
            }
            let mut own = ranges_of(segment.as_deref().unwrap_or_default()).peekable();
            while position < end {
                let (was, [doubted, is]) =
                    (place(&mut own, position), changes.each_mut().map(|it| place(it, position)));
                let part = position..end.min(was.edge()).min(doubted.edge()).min(is.edge());
                position = part.end;
                match (was.is_inside(), is.is_inside() || (was.is_inside() && !doubted.is_inside())) {
                    (false, false) => {}
                    (true, false) => lost.push(part),
                    (true, true) => all.push(part),
                    (false, true) => [&mut all, &mut gained].into_iter().for_each(|it| it.push(part.clone())),
                }
            }
        }
        let [lost, gained] = [lost.finish(), gained.finish()];
        self.segments = all.finish().segments;
        self.placed_bytes = self.placed_bytes + gained.placed_bytes - lost.placed_bytes;
        [lost, gained]
    }

    /// In bytes and in ascending order. Two of them touch only after [`Blocks::follow`].
    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.segments.iter().flat_map(|segment| ranges_of(segment))
    }
}

fn ranges_of(segment: &[u8]) -> impl Iterator<Item = Range<u64>> {
    let mut bytes = segment.iter().copied();
    let mut end = 0;
    iter::from_fn(move || {
        let start = end + unpack(&mut bytes)? * SECTOR_BYTES;
        end = start + unpack(&mut bytes)? * SECTOR_BYTES;
        Some(start..end)
    })
}

/// Where a position is in a list of ranges, and where that changes. The greater place is further from a range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Inside(u64),
    Before(u64),
}

impl Place {
    fn is_inside(self) -> bool {
        matches!(self, Self::Inside(_))
    }

    fn edge(self) -> u64 {
        let (Self::Inside(edge) | Self::Before(edge)) = self;
        edge
    }
}

/// Drops the range that `position` has passed.
fn place(ranges: &mut Peekable<impl Iterator<Item = Range<u64>>>, position: u64) -> Place {
    ranges.next_if(|range| range.end <= position);
    match ranges.peek() {
        Some(range) if range.start <= position => Place::Inside(range.end),
        Some(range) => Place::Before(range.start),
        None => Place::Before(u64::MAX),
    }
}

/// Takes ranges in the order of their starts, and joins those that touch.
#[derive(Default)]
struct Packer {
    segments: Vec<Segment>,
    /// The next segment, and the number of its ranges.
    packed: Vec<u8>,
    count: usize,
    placed_bytes: u64,
    /// In sectors: where the packed ranges end, and the range that may still grow.
    end: u64,
    open: Option<Range<u64>>,
}

impl Packer {
    fn push(&mut self, bytes: Range<u64>) {
        let sectors = bytes.start / SECTOR_BYTES..bytes.end.div_ceil(SECTOR_BYTES);
        match &mut self.open {
            Some(open) if sectors.start <= open.end => open.end = open.end.max(sectors.end),
            Some(_) | None => {
                self.close();
                self.open = Some(sectors);
            }
        }
    }

    fn close(&mut self) {
        if let Some(range) = self.open.take() {
            pack(range.start - self.end, &mut self.packed);
            pack(range.end - range.start, &mut self.packed);
            self.end = range.end;
            self.placed_bytes += (range.end - range.start) * SECTOR_BYTES;
            self.count += 1;
        }
        if self.count == SEGMENT_RANGES {
            self.end_segment();
        }
    }

    fn end_segment(&mut self) {
        if self.count > 0 {
            self.segments.push(self.packed.as_slice().into());
            self.packed.clear();
            (self.count, self.end) = (0, 0);
        }
    }

    /// Takes a segment as it is. Its bytes are not counted.
    fn append(&mut self, segment: Option<Segment>) {
        self.close();
        self.end_segment();
        self.segments.extend(segment);
    }

    fn finish(mut self) -> Blocks {
        self.append(None);
        Blocks { segments: self.segments.into(), placed_bytes: self.placed_bytes, own_bytes: 0 }
    }
}

/// Seven bits in each byte, the lowest first. The eighth bit says that more follow.
fn pack(mut number: u64, bytes: &mut Vec<u8>) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn unpack(bytes: &mut impl Iterator<Item = u8>) -> Option<u64> {
    let mut number = 0;
    for (position, byte) in bytes.enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * position);
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Each `x` is a sector.
    fn blocks(picture: &str) -> Blocks {
        let sectors = (0..).zip(picture.bytes()).filter(|(_, letter)| *letter == b'x');
        Blocks::new(sectors.map(|(at, _)| at * SECTOR_BYTES..(at + 1) * SECTOR_BYTES).collect(), 0)
    }

    #[test]
    fn an_image_loses_only_what_it_had_and_gains_only_what_it_lacked() {
        let mut image = blocks("xxxx....xx");
        let [lost, gained] = image.follow(&blocks("..xx..xx.x"), &blocks(".x.x.x.x"));
        let expected = ["xx.x.x.xx", "..x......x", ".....x.x"].map(|picture| blocks(picture).segments);
        assert_eq!([image.segments, lost.segments, gained.segments], expected);
    }

    #[test]
    fn an_image_of_many_segments_follows_as_a_set_of_sectors_does() {
        let mut random = StdRng::seed_from_u64(1);
        let mut some = |runs: usize| {
            let starts = Vec::from_iter((0..runs).map(|_| random.random_range(0..4_000)));
            BTreeSet::from_iter(starts.into_iter().flat_map(|start: u64| start..=start + start % 5))
        };
        let of = |sectors: &BTreeSet<u64>| {
            Blocks::new(sectors.iter().map(|at| at * SECTOR_BYTES..(at + 1) * SECTOR_BYTES).collect(), 0)
        };
        let sectors_of = |blocks: &Blocks| {
            let all =
                Vec::from_iter(blocks.ranges().flat_map(|it| it.start / SECTOR_BYTES..it.end / SECTOR_BYTES));
            assert!(
                all.is_sorted_by(|one, next| one < next)
                    && all.len() as u64 * SECTOR_BYTES == blocks.placed_bytes
            );
            BTreeSet::from_iter(all)
        };
        let mut before = some(800);
        let mut image = of(&before);
        assert!(image.segments.len() > 5);
        for round in 0..300 {
            let (had, has) = (some(round % 7), some(round % 5));
            let after = &(&before - &had) | &has;
            let [lost, gained] = image.follow(&of(&had), &of(&has));
            assert_eq!([&lost, &gained].map(sectors_of), [&before - &after, &after - &before]);
            assert_eq!(sectors_of(&image), after);
            before = after;
        }
    }

    #[test]
    fn ranges_are_sorted_and_joined() {
        let far = 1 << 60;
        let blocks = Blocks::new(vec![far..far + 512, 4096..8192, 0..512, 8192..1 << 30, 4608..5120], 0);
        assert_eq!(Vec::from_iter(blocks.ranges()), [0..512, 4096..1 << 30, far..far + 512]);
    }
}
