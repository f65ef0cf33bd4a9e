//! Shortens a new leader's search for the end of a follower's log.
//!
//! openraft bisects the log, with a round trip for each step. The steps before an entry that the follower is known to have
//! are answered without sending them.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use storage::LogId;

/// The last entries of the replicas that voted for this one, with the term of the vote. A voter has synced its log with its
/// vote, and in that term only this replica can change the log.
#[derive(Debug, Default)]
pub(crate) struct VoterLogs(Mutex<BTreeMap<u64, (u64, LogId)>>);

impl VoterLogs {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, (u64, LogId)>> {
        self.0.lock()
    }

    pub(crate) fn record(&self, voter: u64, term: u64, last: LogId) {
        self.lock().insert(voter, (term, last));
    }

    pub(crate) fn take(&self, voter: u64, term: u64) -> Option<LogId> {
        self.lock().remove(&voter).filter(|(voted_in, _)| *voted_in == term).map(|(_, last)| last)
    }
}

/// How to answer a step of the search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Only the follower can answer it.
    Send,
    /// The follower has the entries.
    HasEntries,
    /// The follower has the entry before them. This cannot finish the search.
    HasPrevious,
}

#[derive(Debug)]
pub(crate) struct Search {
    /// An entry that both replicas have.
    common: Option<LogId>,
    skipped_to: Option<LogId>,
}

impl Search {
    pub(crate) fn new(common: Option<LogId>) -> Self {
        Self { common, skipped_to: None }
    }

    /// The step for the entries after `previous`, up to `last`. openraft counts each answer as a confirmation of its
    /// leadership. Reads rely on those, so none may be made up once the leader `serves_reads`.
    pub(crate) fn step(&mut self, previous: Option<LogId>, last: LogId, serves_reads: bool) -> Step {
        let advances = previous > self.skipped_to;
        self.skipped_to = self.skipped_to.max(previous);
        // The common entry itself is always sent: the follower compares its content, to detect a reused ID.
        if serves_reads {
            Step::Send
        } else if Some(last) < self.common {
            Step::HasEntries
        } else if Some(last) <= self.common && advances {
            Step::HasPrevious
        } else {
            Step::Send
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> LogId {
        LogId::new(1.into(), index)
    }

    #[test]
    fn nothing_is_skipped_once_the_leader_serves_reads() {
        let mut search = Search::new(Some(id(100)));
        for (previous, last) in [(None, 7), (Some(50), 58), (Some(92), 100), (Some(92), 100), (Some(93), 101)]
        {
            assert_eq!(search.step(previous.map(id), id(last), true), Step::Send, "after {previous:?}");
        }
        assert_eq!(Search::new(None).step(Some(id(1)), id(2), true), Step::Send);
    }

    #[test]
    fn before_the_first_read_everything_before_the_common_entry_is_skipped() {
        let mut search = Search::new(Some(id(100)));
        assert_eq!(search.step(None, id(7), false), Step::HasEntries);
        assert_eq!(search.step(Some(id(84)), id(92), false), Step::HasEntries);
        assert_eq!(search.step(Some(id(92)), id(100), false), Step::HasPrevious);
        assert_eq!(search.step(Some(id(92)), id(100), false), Step::Send);
        assert_eq!(search.step(Some(id(93)), id(101), false), Step::Send);
        assert_eq!(Search::new(None).step(Some(id(1)), id(2), false), Step::Send);
    }

    #[test]
    fn a_voters_log_counts_only_in_the_term_of_its_vote() {
        let logs = VoterLogs::default();
        logs.record(7, 2, id(10));
        logs.record(8, 3, id(11));
        assert_eq!([7, 8, 9].map(|voter| logs.take(voter, 3)), [None, Some(id(11)), None]);
    }
}
