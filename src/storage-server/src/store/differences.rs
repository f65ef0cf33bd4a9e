//! Where two files that no longer change may differ, by their extents alone. Bytes at the same place on the disk are equal, and so
//! are zeros; everything else counts as different.

use std::fs::File;
use std::io;
use std::ops::Range;

use appliance::BlockPage;

use crate::extents::{Layout, Place, layout_from};

/// One page from `start` on. Without a `base`, and beyond its end, `target` is compared with zeros.
pub(crate) fn page(target: &File, base: Option<&File>, start: u64) -> io::Result<BlockPage> {
    let size = target.metadata()?.len();
    let zeros = Layout { data: Vec::new(), known_until: u64::MAX };
    let layouts = [layout_from(target, start)?, base.map_or(Ok(zeros), |base| layout_from(base, start))?];
    let end = layouts.iter().map(|layout| layout.known_until).fold(size, u64::min);
    Ok(BlockPage { ranges: differing(&layouts, start..end), next_bytes: (end < size).then_some(end) })
}

fn differing(layouts: &[Layout; 2], within: Range<u64>) -> Vec<Range<u64>> {
    let (mut ranges, mut position) = (Vec::<Range<u64>>::new(), within.start);
    while position < within.end {
        let [(one, one_until), (other, other_until)] =
            layouts.each_ref().map(|layout| place_at(layout, position));
        let end = one_until.min(other_until).min(within.end);
        if one != other || one == Some(Place::Unknown) {
            match ranges.last_mut().filter(|last| last.end == position) {
                Some(last) => last.end = end,
                None => ranges.push(position..end),
            }
        }
        position = end;
    }
    ranges
}

/// `None` for zeros. Also returns up to where that holds.
fn place_at(layout: &Layout, position: u64) -> (Option<Place>, u64) {
    match layout.data.get(layout.data.partition_point(|(bytes, _)| bytes.end <= position)) {
        Some((bytes, place)) if bytes.start <= position => (Some(*place), bytes.end),
        Some((bytes, _)) => (None, bytes.start),
        None => (None, u64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a byte: `.` is zero, `?` has an unknown place, and any other letter names a place.
    fn layout(picture: &str) -> Layout {
        let place = |letter| if letter == b'?' { Place::Unknown } else { Place::Shifted(u64::from(letter)) };
        let data = (0..).zip(picture.bytes()).filter(|(_, letter)| *letter != b'.');
        Layout { data: data.map(|(at, letter)| (at..at + 1, place(letter))).collect(), known_until: u64::MAX }
    }

    #[test]
    fn only_zeros_and_a_known_place_count_as_equal() {
        let layouts = [layout("aab..c?.dd"), layout("aaa..c?e")];
        assert_eq!(differing(&layouts, 0..12), [2..3, 6..10]);
        assert_eq!(differing(&layouts, 2..9), [2..3, 6..9]);
    }
}
