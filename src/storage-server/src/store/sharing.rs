//! How much of a file's space is its own, by its extents alone.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use super::{Held, Placed, Stored};
use crate::durable::by_descriptor;
use crate::extents::{Layout, PIECE_EXTENTS, Place, Span, layout_from, spans};
use crate::file_system::FileSystem;

/// All that `file` has allocated, less the data that `base` has at the same position and place.
///
/// The extents' flag "shared" would not do: it does not say with whom.
pub(super) fn own_bytes(file: &File, base: &File) -> io::Result<u64> {
    let (mut left_bytes, mut start) = (Stored::from(&file.metadata()?).allocated_bytes, 0);
    while start < u64::MAX {
        let (one, other) = (layout_from(file, start)?, layout_from(base, start)?);
        let end = one.known_until.min(other.known_until);
        left_bytes = left_bytes.saturating_sub(common_bytes(&one, &other, &(start..end)));
        start = end;
    }
    Ok(left_bytes)
}

fn common_bytes(one: &Layout, other: &Layout, within: &Range<u64>) -> u64 {
    let in_other = |(bytes, place): &(Range<u64>, Place)| -> u64 {
        let (start, end) = (bytes.start.max(within.start), bytes.end.min(within.end));
        let later = other.data.iter().skip(other.data.partition_point(|(found, _)| found.end <= start));
        let same = later.take_while(|(found, _)| found.start < end).filter(|(_, found)| found == place);
        same.map(|(found, _)| found.end.min(end).saturating_sub(found.start.max(start))).sum()
    };
    one.data.iter().filter(|(_, place)| *place != Place::Unknown).map(in_other).sum()
}

/// See [`super::Store::placed`]. Only XFS gets ranges: btrfs keeps a whole extent while any part of it is used.
pub(super) fn placed(file: &File, check: &dyn Fn() -> io::Result<()>) -> io::Result<Placed> {
    let mut ranges = Vec::new();
    if FileSystem::of(Path::new(&by_descriptor(file)))? == FileSystem::Xfs {
        for (number, span) in spans(file).enumerate() {
            if number % PIECE_EXTENTS == 0 {
                check()?;
            }
            if let Span { bytes, place: Place::Shifted(shift), .. } = span? {
                ranges.push(bytes.start.wrapping_add(shift)..bytes.end.wrapping_add(shift));
            }
        }
    }
    Ok(Placed { stored: Stored::from(&file.metadata()?), ranges })
}

/// See [`super::Store::holdings`]. Copies keep their positions, so equal blocks are at the same place in each file.
pub(super) fn holdings(files: &[Option<File>]) -> io::Result<Held> {
    holdings_of(files.iter().map(|file| file.iter().flat_map(spans)).collect())
}

fn holdings_of(mut files: Vec<impl Iterator<Item = io::Result<Span>>>) -> io::Result<Held> {
    let mut current =
        files.iter_mut().map(|spans| spans.next().transpose()).collect::<io::Result<Vec<_>>>()?;
    let (mut held, mut start) = (Held::default(), 0);
    let next_edge =
        |span: &Span, start| if span.bytes.start > start { span.bytes.start } else { span.bytes.end };
    while let Some(end) = current.iter().flatten().map(|span| next_edge(span, start)).min() {
        let mut shared = BTreeMap::<u64, Vec<usize>>::new();
        for (position, span) in current.iter().enumerate() {
            match span.as_ref().filter(|span| span.bytes.start <= start) {
                Some(Span { is_shared: false, .. }) => {
                    *held.within.entry(vec![position]).or_default() += end - start
                }
                Some(Span { place: Place::Shifted(place), .. }) => {
                    shared.entry(*place).or_default().push(position)
                }
                Some(Span { place: Place::Unknown, .. }) | None => {}
            }
        }
        for holders in shared.into_values() {
            match holders[..] {
                [only] => *held.with_others.entry(only).or_default() += end - start,
                _ => *held.within.entry(holders).or_default() += end - start,
            }
        }
        start = end;
        for (span, rest) in current.iter_mut().zip(&mut files) {
            while span.as_ref().is_some_and(|span| span.bytes.end <= start) {
                *span = rest.next().transpose()?;
            }
        }
    }
    Ok(held)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a byte: `.` is a hole, `!` is not shared, and any other letter names a shared place.
    fn spans_of(picture: &str) -> impl Iterator<Item = io::Result<Span>> {
        (0..).zip(picture.bytes()).filter(|(_, letter)| *letter != b'.').map(|(at, letter)| {
            Ok(Span { bytes: at..at + 1, place: Place::Shifted(letter.into()), is_shared: letter != b'!' })
        })
    }

    #[test]
    fn blocks_are_held_by_the_files_that_have_them_unless_another_one_has_them_too() {
        let held = holdings_of(Vec::from(["aa!!..x", "aabb.!y", "a.bb"].map(spans_of))).unwrap();
        let expected = [(vec![0], 2), (vec![0, 1], 1), (vec![0, 1, 2], 1), (vec![1], 1), (vec![1, 2], 2)];
        assert_eq!(held, Held { within: expected.into(), with_others: [(0, 1), (1, 1)].into() });
    }

    #[test]
    fn only_the_same_known_place_within_the_range_is_common() {
        let (a, b, unknown) = (Place::Shifted(1), Place::Shifted(2), Place::Unknown);
        let [one, other] = [
            vec![(0..10, a), (10..12, unknown), (20..30, b)],
            vec![(2..4, a), (4..6, b), (8..10, a), (10..12, unknown), (15..40, b)],
        ]
        .map(|data| Layout { data, known_until: u64::MAX });
        assert_eq!(common_bytes(&one, &other, &(0..u64::MAX)), 2 + 2 + 10);
        assert_eq!(common_bytes(&other, &one, &(3..25)), 1 + 2 + 5);
    }
}
