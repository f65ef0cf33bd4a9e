//! What the reports of the other replicas say about this replica's disk. [`crate::rollback::promises`] has the reasons.

use planted::Bug;

use crate::membership::report::{Known, Report};
use crate::rollback::promises::{Promise, Promises};

impl Promises {
    /// Adds what the other replicas of `own`'s cluster know.
    pub(crate) fn learn<'a>(&mut self, own: &Report, reports: impl IntoIterator<Item = &'a Report>) {
        for report in reports.into_iter().filter(|report| report.cluster_id.is_some()) {
            if own.cluster_id.is_none() || own.cluster_id == report.cluster_id {
                self.merge(&report.promises);
            }
        }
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
///
/// During a change, the new voters count: one of them may have the entry that ends the change, and the old ones may be gone. So
/// a disk that was rolled back to a change which never took effect can be trusted before an old voter has reported.
fn have_answered(own: &Report, newest: Option<&Known>, others: &[&Report]) -> bool {
    let all = others.iter().copied().chain([own]);
    match newest {
        Some(known) => known.is_quorum_after_change(&all.map(|report| report.replica_id).collect()),
        None => all.count() > own.configured.len() / 2,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use storage::LogId;
    use uuid::Uuid;

    use super::*;
    use crate::membership::report::KnownMember;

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

    /// Replica 4 has replaced 2, and then the leader 3 is lost. Only 4 has the entry that ends the change, and needs this vote.
    #[test]
    fn a_replica_that_has_missed_the_end_of_a_change_participates_with_the_new_voters() {
        let in_change = |id| {
            let mut report = member(id);
            report.membership.as_mut().unwrap().voter_sets.push([1, 3, 4].into());
            report
        };
        let found = |other| {
            check_disk(&in_change(1), promise(2, log(2, 5)), &Promises::default(), &[in_change(other)])
        };
        assert_eq!([found(4), found(2)], [DiskState::Complete, DiskState::Unknown]);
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
}
