//! How much of a file's space is its own, by its extents alone.

use std::fs::File;
use std::io;
use std::ops::Range;

use super::Stored;
use crate::extents::{Layout, Place, layout_from};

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

#[cfg(test)]
mod tests {
    use super::*;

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
