//! Detects a replica whose disk was rolled back, by what the other replicas remember of its promises.
//!
//! A vote and an acknowledgement are promises: the quorum that counted them relies on their being on disk. Each replica
//! remembers, in memory, the promises that it receives, and passes them on. A replica that finds less on its disk than the
//! others remember was restored from an older copy. It records what is missing. If the others are a quorum without it, it
//! abandons its data and joins as a new replica, as after a lost disk. If it is needed for a quorum, it does only what it
//! could do with its whole disk as well: it votes for a replica that has everything that it had, and follows the leader of
//! a later term.
//!
//! The replica that remembers may have been restarted since, and then knows only its own disk. So the restored replica
//! first asks every other voter, and assumes that it lost every entry that another voter has. Those entries include
//! everything that it helped to decide.
//!
//! If no replica remembers more than the disks have, there is nothing to detect: a cluster whose replicas were all restored
//! together continues with what it has.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use openraft::RaftTypeConfig;
use openraft::alias::LeaderIdOf;
use openraft::raft::AppendEntriesRequest;
use openraft::vote::{RaftLeaderId, RaftVote};
use parking_lot::{Mutex, MutexGuard};
use planted::Bug;
use proto::peer::v1 as wire;
use storage::{LogEntry, LogId, TypeConfig, Vote};

use crate::host::{Log, Machine, ReplicaTypes};
use crate::transport::wire::{Appended, entry, position};

/// The last vote or acknowledgement of a replica. A disk that was not rolled back is never behind it: the term only grows,
/// and within a term the log keeps what was acknowledged to that term's leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Promise {
    /// The replica voted or followed in this term.
    pub term: u64,
    /// It acknowledged the log up to here to the leader of that term.
    pub log: Option<LogId>,
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.log {
            Some(log) => write!(f, "term {} and entry {}", self.term, log.index),
            None => write!(f, "term {}", self.term),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Remembered {
    /// A disk that has less than this was rolled back.
    greatest: Promise,
    /// The last entry that it ever acknowledged, in any term. A later leader may have removed it, so it proves no loss; but
    /// if there is a loss, this entry may be lost, too.
    log: Option<LogId>,
}

/// The known promises of all replicas, by ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Promises(BTreeMap<u64, Remembered>);

impl Promises {
    pub(crate) fn record(&mut self, id: u64, promise: Promise) {
        let known = self.0.entry(id).or_default();
        known.greatest = promise.max(known.greatest);
        known.log = promise.log.max(known.log);
    }

    pub(crate) fn of(&self, id: u64) -> Option<Promise> {
        self.0.get(&id).map(|known| known.greatest)
    }

    /// What a disk with `held` lacks.
    pub(crate) fn missing_in(&self, id: u64, held: Promise) -> Option<Promise> {
        let known = self.0.get(&id).filter(|known| known.greatest > held)?;
        Some(Promise { log: known.log, ..known.greatest })
    }

    pub(crate) fn merge(&mut self, others: &Self) {
        for (id, known) in &others.0 {
            self.record(*id, known.greatest);
            let own = self.0.entry(*id).or_default();
            own.log = known.log.max(own.log);
        }
    }

    pub(crate) fn retain(&mut self, members: &BTreeSet<u64>) {
        self.0.retain(|id, _| members.contains(id));
    }

    pub(crate) fn from_message(promises: Vec<wire::KnownPromise>) -> Self {
        let known = |known: wire::KnownPromise| {
            let greatest = Promise::from(known.promise?);
            let log = known.last_acknowledged.map(entry).max(greatest.log);
            Some((known.replica_id, Remembered { greatest, log }))
        };
        Self(promises.into_iter().filter_map(known).collect())
    }

    pub(crate) fn into_message(self) -> Vec<wire::KnownPromise> {
        let known = |(replica_id, known): (u64, Remembered)| wire::KnownPromise {
            replica_id,
            promise: Some(known.greatest.into()),
            last_acknowledged: known.log.map(position),
        };
        self.0.into_iter().map(known).collect()
    }
}

impl Promise {
    /// Whether a replica that lacks this may follow a leader of `term`. A later leader has every decision, and asks each
    /// replica again for what it has.
    pub(crate) fn lets_follow(self, term: u64) -> bool {
        term > self.term
    }

    /// Whether a replica that lacks this may vote for a candidate of `term` whose log ends at `log`.
    pub(crate) fn lets_vote(self, term: u64, log: Option<LogId>) -> bool {
        term > self.term && log >= self.log
    }

    /// The vote with which a replica that lacks this answers a candidate of `term`, unless the term is a later one. Without
    /// it the candidate would retry in its own term for ever.
    pub(crate) fn outvotes(self, id: u64, term: u64) -> Option<Vote> {
        let is_later = self.lets_follow(term);
        (!is_later).then(|| Vote::from_leader_id(LeaderIdOf::<TypeConfig>::new(self.term, id), false))
    }

    /// What is on a disk. The log does not have to contain what a snapshot covers.
    pub(crate) fn held_in<C: ReplicaTypes>(log: &C::Log, machine: &C::Machine) -> Self {
        let (term, last) = log.position();
        Self { term, log: last.max(machine.applied()) }
    }

    /// Whether a disk with `held` lacks some of this.
    pub(crate) fn is_missing_in(self, held: Self) -> bool {
        held.term < self.term || held.log < self.log
    }

    pub(crate) fn into_record(self) -> (u64, Option<LogId>) {
        (self.term, self.log)
    }

    /// The greater term and the greater entry of the two.
    pub(crate) fn and(self, other: Self) -> Self {
        Self { term: self.term.max(other.term), log: self.log.max(other.log) }
    }
}

impl From<(u64, Option<LogId>)> for Promise {
    fn from((term, log): (u64, Option<LogId>)) -> Self {
        Self { term, log }
    }
}

impl From<wire::Promise> for Promise {
    fn from(promise: wire::Promise) -> Self {
        Self { term: promise.term, log: promise.log.map(entry) }
    }
}

impl From<Promise> for wire::Promise {
    fn from(promise: Promise) -> Self {
        Self { term: promise.term, log: promise.log.map(position) }
    }
}

/// The promise in a follower's answer to an append. An error if the answer withdraws the one `before`: openraft treats an
/// acknowledgement as final, and panics or retries for ever when it is withdrawn, so it must not see the answer.
pub(crate) fn promise_in<C>(
    before: Option<Promise>,
    request: &AppendEntriesRequest<C>,
    answer: &Appended,
) -> Result<Option<Promise>, String>
where
    C: RaftTypeConfig<LeaderId = <TypeConfig as RaftTypeConfig>::LeaderId, Vote = Vote, Entry = LogEntry>,
{
    let term = request.vote.leader_id.term;
    match answer {
        Appended::All => Ok(Some(Promise { term, log: request.last_log_id() })),
        Appended::UpTo(last) => Ok(Some(Promise { term, log: *last })),
        Appended::Conflict => {
            let missing = Promise { term, log: request.prev_log_id };
            match before.filter(|before| before.term == term && missing <= *before) {
                Some(before) if !planted::is(Bug::RollbackUnnoticed) => {
                    let index = request.prev_log_id.map_or(0, |log| log.index);
                    Err(format!("it had acknowledged {before}, and now lacks entry {index}"))
                }
                Some(_) | None => Ok(None),
            }
        }
        Appended::HigherVote(_) => Ok(None),
    }
}

/// The promises that this process knows, and the replicas that it has logged about.
#[derive(Debug, Default)]
pub(crate) struct KnownPromises {
    promises: Mutex<Promises>,
    logged: Mutex<BTreeSet<u64>>,
}

impl KnownPromises {
    pub(crate) fn new(promises: Promises) -> Self {
        Self { promises: Mutex::new(promises), logged: Mutex::default() }
    }

    /// Each change is one step, so a panic leaves nothing inconsistent.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Promises> {
        self.promises.lock()
    }

    /// Whether nothing was logged about the replica yet. Both sides retry, and one log line is enough.
    pub(crate) fn log_once(&self, id: u64) -> bool {
        self.logged.lock().insert(id)
    }

    /// Logs once that a replica's disk was rolled back.
    pub(crate) fn report_rollback(&self, id: u64, name: &str, finding: &str) {
        if self.log_once(id) {
            tracing::error!(
                replica = id,
                name,
                finding,
                "the disk of a replica was rolled back: it joins again as a new replica once the others have a leader; \
                 if there is no leader, do not empty any directory, and see docs/recover.md"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::EntryPayload;

    use super::*;

    fn log(term: u64, index: u64) -> Option<LogId> {
        Some(LogId { leader_id: term.into(), index })
    }

    fn promise(term: u64, log: Option<LogId>) -> Promise {
        Promise { term, log }
    }

    #[test]
    fn a_candidate_of_a_lost_term_is_answered_with_that_term() {
        let lost = promise(6, log(6, 9));
        for (term, answered) in [(5, true), (6, true), (7, false)] {
            let vote = lost.outvotes(1, term);
            assert_eq!(
                vote.is_some_and(|vote| vote.leader_id.term == 6 && !vote.committed),
                answered,
                "{term}"
            );
        }
    }

    #[test]
    fn an_acknowledgement_is_never_withdrawn() {
        let leader = LeaderIdOf::<TypeConfig>::new(2, 7);
        let entry = |index| LogEntry { log_id: log(2, index).unwrap(), payload: EntryPayload::Blank };
        let request = |entries: Vec<LogEntry>| AppendEntriesRequest::<TypeConfig> {
            vote: Vote::from_leader_id(leader, true),
            prev_log_id: log(2, 4),
            entries,
            leader_commit: None,
        };
        let heartbeat = request(Vec::new());
        let appended = request(vec![entry(5), entry(6)]);
        let success = Appended::All;
        assert_eq!(promise_in(None, &heartbeat, &success), Ok(Some(promise(2, log(2, 4)))));
        assert_eq!(promise_in(None, &appended, &success), Ok(Some(promise(2, log(2, 6)))));
        let partly = Appended::UpTo(log(2, 5));
        assert_eq!(promise_in(None, &appended, &partly), Ok(Some(promise(2, log(2, 5)))));

        let conflict = Appended::Conflict;
        for harmless in [None, Some(promise(2, log(2, 3))), Some(promise(1, log(1, 9)))] {
            assert_eq!(promise_in(harmless, &heartbeat, &conflict), Ok(None), "{harmless:?}");
        }
        let withdrawn = promise_in(Some(promise(2, log(2, 4))), &heartbeat, &conflict);
        assert!(withdrawn.unwrap_err().contains("now lacks entry 4"));
    }
}
