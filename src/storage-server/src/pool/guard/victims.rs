//! Which expendable snapshot is given up next. There is no IO here.

use std::collections::{BTreeMap, BTreeSet};

/// What expendable snapshots hold that nothing else does.
#[derive(Debug)]
pub(super) struct Holdings<S> {
    /// What each one has reserved.
    shares: BTreeMap<S, u64>,
    /// The bytes that become free when all of these snapshots are gone.
    bytes: BTreeMap<BTreeSet<S>, u64>,
    /// What each one shares with the images of another volume, which may be expendable too.
    doubtful: BTreeMap<S, u64>,
}

impl<S: Ord + Clone> Holdings<S> {
    pub(super) fn new(shares: BTreeMap<S, u64>) -> Self {
        Self { shares, bytes: BTreeMap::new(), doubtful: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, holders: BTreeSet<S>, bytes: u64) {
        if !holders.is_empty() && bytes > 0 {
            *self.bytes.entry(holders).or_default() += bytes;
        }
    }

    pub(super) fn add_doubtful(&mut self, holder: &S, bytes: u64) {
        *self.doubtful.entry(holder.clone()).or_default() += bytes;
    }

    /// The snapshots of a volume and of its clone may hold blocks together. If one goes, the next measurement shows that.
    pub(super) fn last_resort(&self) -> Option<S> {
        let most = self.doubtful.iter().rev().max_by_key(|(_, bytes)| **bytes);
        most.filter(|_| self.doubtful.len() > 1).map(|(holder, _)| holder.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Whether a snapshot holds more than its share, alone or with others.
    pub(super) fn has_excess(&self) -> bool {
        self.bytes.keys().any(|holders| self.excess(holders) > 0)
    }

    /// The snapshot that exceeds its share most. It frees nothing only if it holds its blocks together with others, which are
    /// next then. Of equals, the first in their order.
    pub(super) fn next(&self) -> Option<S> {
        if planted::is(planted::Bug::GuardTakesOldest) && !self.is_empty() {
            return self.shares.keys().next().cloned();
        }
        let holders = self.bytes.keys().rev().max_by_key(|holders| self.excess(holders))?;
        holders.iter().rev().max_by_key(|one| self.gain(&BTreeSet::from([(*one).clone()]))).cloned()
    }

    /// It is gone, and the others hold its blocks without it. Returns what it frees.
    pub(super) fn remove(&mut self, gone: &S) -> u64 {
        let freed_bytes = self.gain(&BTreeSet::from([gone.clone()]));
        self.shares.remove(gone);
        for (mut holders, bytes) in std::mem::take(&mut self.bytes) {
            holders.remove(gone);
            self.add(holders, bytes);
        }
        freed_bytes
    }

    /// It cannot be given up, and keeps its blocks.
    pub(super) fn keep(&mut self, kept: &S) {
        self.bytes.retain(|holders, _| !holders.contains(kept));
    }

    fn gain(&self, all: &BTreeSet<S>) -> u64 {
        if all.len() == 1 {
            return self.bytes.get(all).copied().unwrap_or(0);
        }
        // Sets are sorted by their first member.
        let led_by = |first: &S| -> u64 {
            let sets = self.bytes.range(BTreeSet::from([first.clone()])..);
            let sets = sets.take_while(|(holders, _)| holders.first() == Some(first));
            sets.filter(|(holders, _)| holders.is_subset(all)).map(|(_, bytes)| bytes).sum()
        };
        all.iter().map(led_by).sum()
    }

    /// For each of them, if it is above their shares.
    fn excess(&self, all: &BTreeSet<S>) -> i128 {
        let shares: i128 =
            all.iter().filter_map(|one| self.shares.get(one)).map(|bytes| i128::from(*bytes)).sum();
        let excess = i128::from(self.gain(all)) - shares;
        if excess > 0 { (excess / all.len() as i128).max(1) } else { excess }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All victims in their order, each with its gain. Each snapshot has a share of 10.
    fn victims(held: &[(&str, u64)]) -> Vec<(char, u64)> {
        let mut holdings = Holdings::new(('a'..='d').map(|one| (one, 10)).collect());
        held.iter().for_each(|(holders, bytes)| holdings.add(holders.chars().collect(), *bytes));
        Vec::from_iter(std::iter::from_fn(|| {
            holdings.next().map(|victim| (victim, holdings.remove(&victim)))
        }))
    }

    #[test]
    fn the_largest_excess_goes_first_and_what_frees_nothing_never() {
        assert_eq!(victims(&[("a", 9), ("b", 11), ("c", 0), ("d", 50)]), [('d', 50), ('b', 11), ('a', 9)]);
        assert_eq!(victims(&[("a", 20), ("b", 20)]), [('a', 20), ('b', 20)]);
    }

    #[test]
    fn snapshots_that_hold_their_blocks_together_go_one_after_the_other() {
        assert_eq!(victims(&[("a", 9), ("bc", 90)]), [('b', 0), ('c', 90), ('a', 9)]);
        // The first one may be enough.
        assert_eq!(victims(&[("c", 5), ("bc", 90)]), [('c', 5), ('b', 90)]);
    }

    #[test]
    fn one_that_stays_keeps_what_it_holds_with_others() {
        let mut holdings = Holdings::new(BTreeMap::new());
        holdings.add(['a', 'b'].into(), 90);
        holdings.keep(&'a');
        assert_eq!(holdings.next(), None);
    }
}
