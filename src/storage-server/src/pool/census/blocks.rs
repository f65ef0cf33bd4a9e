//! Where an image has its blocks, in about three bytes for each range: a pool may have hundreds of millions.

use std::iter;
use std::ops::Range;

use crate::store::Placed;

/// Each range begins and ends at a multiple of this.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug, Clone, Default)]
pub(crate) struct Blocks {
    /// In ascending order: the sectors before each range, and its own, as numbers of variable length.
    packed: Box<[u8]>,
    /// What has no known place, such as the extent map. No other image is taken to share it.
    pub(super) own_bytes: u64,
}

impl Blocks {
    /// Of an image that has not been read.
    pub(super) fn unplaced(bytes: u64) -> Self {
        Self { packed: Box::default(), own_bytes: bytes }
    }

    pub(super) fn of(Placed { stored, ranges }: Placed) -> Self {
        let placed_bytes = ranges.iter().map(|range| range.end - range.start).sum();
        Self::new(ranges, stored.allocated_bytes.saturating_sub(placed_bytes))
    }

    pub(super) fn new(mut ranges: Vec<Range<u64>>, own_bytes: u64) -> Self {
        ranges.sort_unstable_by_key(|range| range.start);
        let sectors = |range: Range<u64>| range.start / SECTOR_BYTES..range.end.div_ceil(SECTOR_BYTES);
        let mut ranges = ranges.into_iter().map(sectors).peekable();
        let mut packed = Vec::new();
        let mut position = 0;
        while let Some(mut range) = ranges.next() {
            while let Some(joined) = ranges.next_if(|next| next.start <= range.end) {
                range.end = range.end.max(joined.end);
            }
            pack(range.start - position, &mut packed);
            pack(range.end - range.start, &mut packed);
            position = range.end;
        }
        Self { packed: packed.into(), own_bytes }
    }

    /// In bytes and in ascending order. No two of them touch.
    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let mut bytes = self.packed.iter().copied();
        let mut end = 0;
        iter::from_fn(move || {
            let start = end + unpack(&mut bytes)? * SECTOR_BYTES;
            end = start + unpack(&mut bytes)? * SECTOR_BYTES;
            Some(start..end)
        })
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
    use super::*;

    #[test]
    fn ranges_are_sorted_and_joined() {
        let far = 1 << 60;
        let blocks = Blocks::new(vec![far..far + 512, 4096..8192, 0..512, 8192..1 << 30, 4608..5120], 0);
        assert_eq!(Vec::from_iter(blocks.ranges()), [0..512, 4096..1 << 30, far..far + 512]);
    }
}
