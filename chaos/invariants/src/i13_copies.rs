//! I13: a ready snapshot never changes and is never lost.
//!
//! I14: a copy has what its source had at a moment between request and response, and after that only its own writes. So it
//! exposes no block of another volume.

use std::collections::BTreeMap;

use crate::history::{DataEvent, History};

pub(super) fn check_snapshots(history: &History) -> Vec<String> {
    replay(history).0
}

pub(super) fn check_sources(history: &History) -> Vec<String> {
    replay(history).1
}

/// Returns the violations of I13 and of I14.
fn replay(history: &History) -> (Vec<String>, Vec<String>) {
    let (mut changed, mut foreign) = (Vec::new(), Vec::new());
    let mut contents: BTreeMap<&String, Vec<u64>> = BTreeMap::new();
    let mut sources_of_unread = BTreeMap::new();
    for event in &history.data {
        match event {
            DataEvent::Requested { image, source } => {
                let at_least = source.as_ref().and_then(|source| contents.get(source)).cloned();
                contents.insert(image, at_least.unwrap_or_default());
                sources_of_unread.insert(image, source.as_ref());
            }
            DataEvent::RolledBack => break,
            DataEvent::Written { image, block } => contents.entry(image).or_default().push(*block),
            DataEvent::Read { image, is_snapshot, blocks } => {
                let source = sources_of_unread.remove(image).flatten();
                let [at_least, at_most] = [image, source.unwrap_or(image)]
                    .map(|name| contents.get(name).cloned().unwrap_or_default());
                if !blocks
                    .as_ref()
                    .is_some_and(|found| found.starts_with(&at_least) && at_most.starts_with(found))
                {
                    let list = if *is_snapshot && (source.is_none() || blocks.is_none()) {
                        &mut changed
                    } else {
                        &mut foreign
                    };
                    list.push(format!(
                        "{image} has the blocks {blocks:?}, expected {at_least:?} to {at_most:?}"
                    ));
                }
                contents.insert(image, blocks.clone().unwrap_or_default());
            }
        }
    }
    (changed, foreign)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Block 1 is written before the snapshot is requested, block 2 afterwards. Returns the numbers of violations.
    fn after_reads(reads: &[Option<&[u64]>]) -> (usize, usize) {
        let written = |block| DataEvent::Written { image: "v".to_owned(), block };
        let mut data = vec![
            written(1),
            DataEvent::Requested { image: "s".to_owned(), source: Some("v".to_owned()) },
            written(2),
        ];
        data.extend(reads.iter().map(|blocks| DataEvent::Read {
            image: "s".to_owned(),
            is_snapshot: true,
            blocks: blocks.map(<[u64]>::to_vec),
        }));
        let (changed, foreign) = replay(&History { data, ..History::default() });
        (changed.len(), foreign.len())
    }

    #[test]
    fn a_copy_has_the_earlier_writes_and_may_have_concurrent_ones() {
        assert_eq!(after_reads(&[Some(&[1]), Some(&[1])]), (0, 0));
        assert_eq!(after_reads(&[Some(&[1, 2])]), (0, 0));
        assert_eq!(after_reads(&[Some(&[])]), (0, 1));
        assert_eq!(after_reads(&[Some(&[1, 9])]), (0, 1));
    }

    #[test]
    fn a_snapshot_that_is_taken_again_or_lost_is_reported() {
        assert_eq!(after_reads(&[Some(&[1]), Some(&[1, 2])]), (1, 0));
        assert_eq!(after_reads(&[Some(&[1]), None]), (1, 0));
    }
}
