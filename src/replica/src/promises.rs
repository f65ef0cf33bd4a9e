//! Detects a replica whose disk was rolled back, by what the other replicas remember of its promises.
//!
//! A vote and an acknowledgement are promises: the quorum that counted them relies on their being on disk. Each replica
//! remembers, in memory, the promises that it receives, and passes them on. A replica that finds less on its disk than the
//! others remember was restored from an older copy. It records what is missing. If the others are a quorum without it, it
//! abandons its data and joins as a new replica, as after a lost disk. If it is needed for a quorum, it does only what it
//! could do with its whole disk as well: it votes for a replica that has everything that it had, and follows the leader of
//! a later term.
//!
//! The replica that remembers may have been restarted since, and then knows only its own disk. So the restored one first
//! asks every other voter, and counts what any of them has as lost here: everything that it helped to decide is among it.
//!
//! If no replica remembers more than the disks have, there is nothing to detect: a cluster whose replicas were all restored
//! together continues with what it has.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use openraft::RaftTypeConfig;
use openraft::alias::LeaderIdOf;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft::vote::{RaftLeaderId, RaftVote};
use planted::Bug;
use proto::peer::v1 as wire;
use storage::{LogEntry, LogId, TypeConfig, Vote};

use crate::platform::{Log, Machine, Platform};
use crate::report::{Known, Report};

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
    fn missing_in(&self, id: u64, held: Promise) -> Option<Promise> {
        let known = self.0.get(&id).filter(|known| known.greatest > held)?;
        Some(Promise { log: known.log, ..known.greatest })
    }

    /// The last entry that the replica has acknowledged, even if it has voted in a later term since.
    pub(crate) fn last_acknowledged(&self, id: u64) -> Option<LogId> {
        self.0.get(&id)?.log
    }

    /// Adds what the other replicas of `own`'s cluster know.
    pub(crate) fn learn<'a>(&mut self, own: &Report, reports: impl IntoIterator<Item = &'a Report>) {
        for report in reports.into_iter().filter(|report| report.cluster_id.is_some()) {
            if own.cluster_id.is_none() || own.cluster_id == report.cluster_id {
                self.merge(&report.promises);
            }
        }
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
    pub(crate) fn held_in<P: Platform>(log: &P::Log, machine: &P::Machine) -> Self {
        let (term, last) = log.position();
        Self { term, log: last.max(machine.applied()) }
    }

    /// Whether a disk with `held` lacks some of this.
    fn is_missing_in(self, held: Self) -> bool {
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

fn entry(position: wire::LogPosition) -> LogId {
    LogId { leader_id: position.term.into(), index: position.index }
}

fn position(entry: LogId) -> wire::LogPosition {
    wire::LogPosition { term: entry.leader_id.term, index: entry.index }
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
    answer: &AppendEntriesResponse<C>,
) -> Result<Option<Promise>, String>
where
    C: RaftTypeConfig<LeaderId = <TypeConfig as RaftTypeConfig>::LeaderId, Vote = Vote, Entry = LogEntry>,
{
    let term = request.vote.leader_id.term;
    match answer {
        AppendEntriesResponse::Success => {
            let last = request.entries.last().map(|entry| entry.log_id);
            Ok(Some(Promise { term, log: last.or(request.prev_log_id) }))
        }
        AppendEntriesResponse::PartialSuccess(last) => Ok(Some(Promise { term, log: *last })),
        AppendEntriesResponse::Conflict => {
            let missing = Promise { term, log: request.prev_log_id };
            match before.filter(|before| before.term == term && missing <= *before) {
                Some(before) if !planted::is(Bug::RollbackUnnoticed) => {
                    let index = request.prev_log_id.map_or(0, |log| log.index);
                    Err(format!("it had acknowledged {before}, and now lacks entry {index}"))
                }
                Some(_) | None => Ok(None),
            }
        }
        AppendEntriesResponse::HigherVote(_) => Ok(None),
    }
}

/// How far a replica takes part in consensus.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Participation {
    /// Not at all: it does not know yet whether its disk was rolled back.
    None,
    /// Only in what it could do as well if its disk had this.
    Without(Promise),
    Full,
}

impl Participation {
    /// What the disk lacks.
    pub(crate) fn lost(self) -> Option<Promise> {
        if let Self::Without(lost) = self { Some(lost) } else { None }
    }
}

/// The state of a replica's disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DiskState {
    /// Too few other replicas have answered.
    Unknown,
    /// No replica remembers more than is on the disk.
    Complete,
    RolledBack {
        lost: Promise,
        /// The same for people.
        why: String,
        /// What all other voters have together, or the first one that has not reported it.
        others: Result<Promise, String>,
        /// The others are a quorum without this replica, and have a leader: its data is not needed.
        replaceable: bool,
    },
}

impl DiskState {
    /// What the directory has to record as lost.
    pub(crate) fn lost(&self) -> Option<Promise> {
        let Self::RolledBack { lost, others, .. } = self else { return None };
        Some(others.as_ref().map_or(*lost, |others| lost.and(*others)))
    }

    /// How far a replica takes part that keeps its data.
    pub(crate) fn participation(&self) -> Participation {
        match self {
            Self::Complete => Participation::Full,
            Self::RolledBack { lost, others: Ok(others), .. } => Participation::Without(lost.and(*others)),
            Self::RolledBack { others: Err(_), .. } | Self::Unknown => Participation::None,
        }
    }
}

/// Compares what is on the disk of `own`, which is `held`, with what is known of its promises. `own.lost` was found by an
/// earlier check. `held` has to be read after the `reports` were received: a promise made in between would look lost.
pub(crate) fn check_disk<'a>(
    own: &Report,
    held: Promise,
    promises: &Promises,
    reports: impl IntoIterator<Item = &'a Report>,
) -> DiskState {
    if planted::is(Bug::RollbackUnnoticed) {
        return DiskState::Complete;
    }
    let ours = |report: &&Report| own.cluster_id.is_none() || report.cluster_id == own.cluster_id;
    let others: Vec<&Report> = reports.into_iter().filter(ours).collect();
    let newest = others.iter().copied().chain([own]).filter_map(|report| report.membership.as_ref());
    let newest = newest.max_by_key(|known| known.index);
    let reported = promises.missing_in(own.replica_id, held);
    let found_before = own.lost.filter(|lost| lost.is_missing_in(held));
    match reported.into_iter().chain(found_before).reduce(Promise::and) {
        Some(lost) => DiskState::RolledBack {
            lost,
            why: format!(
                "the disk of {} (replica {}) was rolled back: it has {held}, and had acknowledged {lost}",
                own.name, own.replica_id
            ),
            others: of_all_others(own.replica_id, newest, &others),
            replaceable: newest.is_some_and(|known| is_replaceable(own.replica_id, known, &others)),
        },
        None if !own.initialized || have_answered(own, newest, &others) => DiskState::Complete,
        None => DiskState::Unknown,
    }
}

/// What all voters but `id` have together, or the first of them that has not reported it.
fn of_all_others(id: u64, newest: Option<&Known>, others: &[&Report]) -> Result<Promise, String> {
    let voters = newest.into_iter().flat_map(|known| &known.members);
    let mut all = Err("a replica that knows the membership".to_owned());
    for (other, member) in voters.filter(|(other, member)| **other != id && member.voter) {
        let report = others.iter().find(|report| report.replica_id == *other);
        let Some(held) = report.and_then(|report| report.held) else {
            return Err(format!("{} (replica {other})", member.name));
        };
        all = Ok(held.and(all.unwrap_or_default()));
    }
    all
}

/// Whether the others have a quorum and a leader without `id`.
fn is_replaceable(id: u64, known: &Known, others: &[&Report]) -> bool {
    let votes = |report: &&&Report| report.initialized && !report.stays_out && report.replica_id != id;
    let present = others.iter().filter(votes).map(|report| report.replica_id).collect();
    known.is_quorum(&present) && others.iter().any(|report| report.leads)
}

/// Why a leader without a quorum has to start a new term: a replica that it needs can follow only a later one.
pub(crate) fn needs_new_term(own: &Report, term: u64, others: &[&Report]) -> Option<String> {
    let cannot_follow = |report: &&&Report| {
        let lost = report.lost.filter(|lost| !lost.lets_follow(term));
        lost.is_some() && report.cluster_id == own.cluster_id
    };
    let other = others.iter().find(cannot_follow).filter(|_| !own.leads)?;
    Some(format!("{} cannot follow in term {term}, as its disk was rolled back", other.name))
}

/// Whether a quorum, `own` included, has reported. Without a membership the configured replicas count. Requiring more than a
/// quorum would stop two healthy replicas while the third is down; so what only the third one remembers stays undetected
/// for as long.
fn have_answered(own: &Report, newest: Option<&Known>, others: &[&Report]) -> bool {
    let all = others.iter().copied().chain([own]);
    match newest {
        Some(known) => known.is_quorum(&all.map(|report| report.replica_id).collect()),
        None => all.count() > own.configured.len() / 2,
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
        self.promises.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether nothing was logged about the replica yet. Both sides retry, and one log line is enough.
    pub(crate) fn log_once(&self, id: u64) -> bool {
        self.logged.lock().unwrap_or_else(PoisonError::into_inner).insert(id)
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
    use openraft::alias::LeaderIdOf;
    use openraft::entry::EntryPayload;
    use openraft::vote::{RaftLeaderId, RaftVote};
    use storage::{LogEntry, Vote};
    use uuid::Uuid;

    use super::*;
    use crate::report::KnownMember;

    fn log(term: u64, index: u64) -> Option<LogId> {
        Some(LogId { leader_id: term.into(), index })
    }

    fn promise(term: u64, log: Option<LogId>) -> Promise {
        Promise { term, log }
    }

    /// A member of three voters, with data.
    fn member(id: u64) -> Report {
        let known = |id: u64| (id, KnownMember { name: format!("r{id}"), voter: true });
        Report {
            replica_id: id,
            name: format!("r{id}"),
            initialized: true,
            cluster_id: Some(Uuid::from_u128(1)),
            configured: BTreeSet::new(),
            membership: Some(Known {
                index: 1,
                members: [1, 2, 3].map(known).into(),
                voter_sets: vec![[1, 2, 3].into()],
            }),
            leads: false,
            newest_cluster_version: 1,
            promises: Promises::default(),
            stays_out: false,
            lost: None,
            held: Some(promise(2, log(2, 5))),
        }
    }

    fn knows(report: Report, id: u64, promise: Promise) -> Report {
        let mut known = report;
        known.promises.record(id, promise);
        known
    }

    /// What replica 1 finds, which holds term 2 and entry 5 of it.
    fn found(reports: &[Report]) -> DiskState {
        let mut promises = Promises::default();
        promises.learn(&member(1), reports);
        check_disk(&member(1), promise(2, log(2, 5)), &promises, reports)
    }

    #[test]
    fn a_replica_participates_once_a_quorum_remembers_nothing_more() {
        assert_eq!(found(&[]), DiskState::Unknown);
        assert_eq!(found(&[member(2)]), DiskState::Complete);
        assert_eq!(found(&[knows(member(2), 1, promise(2, log(2, 5)))]), DiskState::Complete);
        // It may have had more in an older term, which a later leader removed.
        assert_eq!(found(&[knows(member(2), 1, promise(1, log(1, 9)))]), DiskState::Complete);
        // A replica of another cluster does not count.
        let mut stranger = knows(member(2), 1, promise(9, None));
        stranger.cluster_id = Some(Uuid::from_u128(2));
        assert_eq!(found(&[stranger]), DiskState::Unknown);
        // An empty replica can lose nothing.
        let empty = Report { initialized: false, membership: None, cluster_id: None, ..member(1) };
        assert_eq!(check_disk(&empty, Promise::default(), &Promises::default(), []), DiskState::Complete);
    }

    #[test]
    fn one_report_stops_a_rolled_back_replica_which_keeps_its_data_without_another_leader() {
        for lost in [promise(2, log(2, 6)), promise(3, None), promise(3, log(2, 4))] {
            let witness = knows(member(2), 1, lost);
            let judged = |reports: &[Report]| match found(reports) {
                DiskState::RolledBack { why, replaceable, .. } => {
                    assert!(why.contains("r1 (replica 1) was rolled back"), "{why}");
                    replaceable
                }
                other @ (DiskState::Unknown | DiskState::Complete) => panic!("{other:?}"),
            };
            let leader = Report { leads: true, ..member(3) };
            assert!(!judged(std::slice::from_ref(&witness)));
            assert!(!judged(&[witness.clone(), member(3)]), "there is no leader");
            assert!(
                !judged(&[Report { leads: true, ..witness.clone() }]),
                "it may have led with this one's vote"
            );
            let wiped = Report { replica_id: 9, initialized: false, ..leader.clone() };
            assert!(!judged(&[witness.clone(), wiped]), "a lost disk is no part of a quorum");
            let restored_too = Report { stays_out: true, ..witness.clone() };
            assert!(
                !judged(&[restored_too, leader.clone()]),
                "one that does not vote is no part of it either"
            );
            assert!(judged(&[witness, leader]));
        }
    }

    #[test]
    fn a_later_vote_does_not_hide_what_was_acknowledged_before() {
        let witness = knows(knows(member(2), 1, promise(2, log(2, 9))), 1, promise(3, None));
        let DiskState::RolledBack { lost, .. } = found(std::slice::from_ref(&witness)) else {
            panic!("not detected")
        };
        assert!(!lost.lets_vote(4, log(2, 5)) && lost.lets_vote(4, log(2, 9)), "{lost}");
        let mut reported = Promises::from_message(witness.promises.clone().into_message());
        assert_eq!(reported, witness.promises);
        reported.merge(&Promises::default());
        assert_eq!(reported, witness.promises);
    }

    #[test]
    fn the_loss_is_known_once_every_other_voter_has_reported() {
        let witness = knows(member(2), 1, promise(3, log(2, 6)));
        let ahead = Report { held: Some(promise(4, log(3, 8))), ..member(3) };
        let part = |reports: &[Report]| found(reports).participation();
        assert_eq!(part(&[witness.clone(), ahead.clone()]), Participation::Without(promise(4, log(3, 8))));
        assert_eq!(part(std::slice::from_ref(&witness)), Participation::None, "r3 may have more");
        let older = Report { held: None, ..ahead };
        let DiskState::RolledBack { others: Err(silent), .. } = found(&[witness, older]) else {
            panic!("not detected")
        };
        assert_eq!(silent, "r3 (replica 3)");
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
    fn a_recorded_loss_stays_until_the_disk_has_it_again() {
        let own = |lost| Report { lost: Some(lost), ..member(1) };
        let judge = |own: &Report, held| check_disk(own, held, &Promises::default(), &[member(2)]);
        let lost = promise(6, log(6, 9));
        for held in [promise(5, log(5, 7)), promise(7, log(5, 7)), promise(5, log(6, 9))] {
            let DiskState::RolledBack { lost: found, replaceable: false, .. } = judge(&own(lost), held)
            else {
                panic!("{held} has all of {lost}")
            };
            assert_eq!(found, lost);
        }
        assert_eq!(judge(&own(lost), promise(7, log(7, 8))), DiskState::Complete, "a later leader's entries");
        assert_eq!(judge(&own(lost), promise(6, log(6, 9))), DiskState::Complete);
    }

    #[test]
    fn a_rolled_back_replica_does_only_what_it_could_do_with_its_whole_disk() {
        let lost = promise(6, log(6, 9));
        assert!(!lost.lets_follow(6) && lost.lets_follow(7));
        assert!(!lost.lets_vote(6, log(6, 12)), "it may have voted in that term");
        assert!(!lost.lets_vote(7, log(6, 8)) && !lost.lets_vote(7, log(5, 20)));
        assert!(lost.lets_vote(7, log(6, 9)));
        let stays_out = Report { lost: Some(lost), ..member(2) };
        let leader = member(1);
        assert!(needs_new_term(&leader, 6, &[&member(3), &stays_out]).unwrap().contains("r2 cannot follow"));
        assert_eq!(needs_new_term(&leader, 7, &[&stays_out]), None);
        assert_eq!(needs_new_term(&Report { leads: true, ..leader }, 6, &[&stays_out]), None);
    }

    #[test]
    fn during_a_membership_change_a_quorum_of_each_set_has_to_answer() {
        let sets: Vec<BTreeSet<u64>> = vec![[1, 2, 3].into(), [2, 3, 4].into()];
        let known = Known { index: 1, members: BTreeMap::new(), voter_sets: sets };
        assert!(known.is_quorum(&[2, 3].into()));
        assert!(!known.is_quorum(&[1, 2].into()) && !known.is_quorum(&[3, 4].into()));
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
        let success = AppendEntriesResponse::Success;
        assert_eq!(promise_in(None, &heartbeat, &success), Ok(Some(promise(2, log(2, 4)))));
        assert_eq!(promise_in(None, &appended, &success), Ok(Some(promise(2, log(2, 6)))));
        let partly = AppendEntriesResponse::PartialSuccess(log(2, 5));
        assert_eq!(promise_in(None, &appended, &partly), Ok(Some(promise(2, log(2, 5)))));

        let conflict = AppendEntriesResponse::Conflict;
        for harmless in [None, Some(promise(2, log(2, 3))), Some(promise(1, log(1, 9)))] {
            assert_eq!(promise_in(harmless, &heartbeat, &conflict), Ok(None), "{harmless:?}");
        }
        let withdrawn = promise_in(Some(promise(2, log(2, 4))), &heartbeat, &conflict);
        assert!(withdrawn.unwrap_err().contains("now lacks entry 4"));
    }
}
