#![allow(unreachable_pub)]
//! Which change of a pair the leader commits. Each is conditional on the record's epoch, and rests on reports of that epoch.

use planted::Bug;
use state_machine::{ClusterId, Pair, PairChange, PairPhase, Side};

use super::report::{Disk, Link, Report};

use super::{Refused, Request, Seen};

/// All that a decision depends on.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    pub cluster: &'a ClusterId,
    pub pair: Option<Pair>,
    /// In any order.
    pub servers: [Seen<'a>; 2],
    /// This cluster has claimed the pool, or has taken it over in a restore or a rebuild.
    pub owns_pool: bool,
    pub takes_over_automatically: bool,
}

impl<'a> Situation<'a> {
    fn reports(&self) -> impl Iterator<Item = &'a Report> + use<'a> {
        self.servers.into_iter().filter_map(Seen::report)
    }

    pub fn are_strangers(&self) -> bool {
        let [Some(one), Some(other)] = self.servers.map(Seen::report) else { return false };
        one.side == other.side || one.pair_id != other.pair_id
    }

    /// A silent server's side is unknown, so a side without an answer gets the shortest silence.
    pub fn seen(&self, side: Side) -> Seen<'a> {
        let silences = self.servers.into_iter().filter_map(|seen| match seen {
            Seen::Answer(_) => None,
            Seen::SilentFor(time) => Some(time),
        });
        let answer = self.reports().find(|report| report.side == side);
        answer.map_or_else(|| Seen::SilentFor(silences.min().unwrap_or_default()), Seen::Answer)
    }

    /// The side's report, if it has accepted the present record.
    fn following(&self, side: Side) -> Option<&'a Report> {
        let follows = |report: &&Report| {
            Some(report.note.fence) == self.pair.map(|pair| pair.epoch)
                && report.note.cluster.as_ref() == Some(self.cluster)
        };
        self.seen(side).report().filter(follows)
    }

    /// The cluster whose ledger has adopted the pair after this one, or instead of it.
    pub fn other_cluster(&self) -> Option<&'a ClusterId> {
        let epoch = self.pair.map_or(0, |pair| pair.epoch);
        let later = self.reports().filter(|report| report.note.fence >= epoch);
        later.filter_map(|report| report.note.cluster.as_ref()).find(|cluster| *cluster != self.cluster)
    }

    fn highest_fence(&self) -> u64 {
        self.reports().map(|report| report.note.fence).max().unwrap_or(0)
    }

    /// Whether the ledger's record is about other servers than those in the settings.
    pub fn is_other_pair(&self) -> bool {
        self.pair.is_some_and(|pair| self.reports().any(|report| report.pair_id != pair.id))
    }

    /// Whether a server has a record that this ledger lacks.
    pub fn is_outdated(&self) -> bool {
        self.highest_fence() > self.pair.map_or(0, |pair| pair.epoch)
            || self.other_cluster().is_some()
            || self.is_other_pair()
    }

    /// The record must not be older than the reports.
    pub fn decide(&self) -> Option<PairChange> {
        if self.are_strangers() || self.is_other_pair() {
            return None;
        }
        let Some(pair) = self.pair.filter(|_| !self.is_outdated()) else {
            let is_ours = self.other_cluster().is_none() || self.pair.is_none() && self.owns_pool;
            return self.adoption().ok().filter(|_| is_ours);
        };
        let (primary, standby) = (self.following(pair.primary), self.following(pair.primary.other()));
        let both = primary.zip(standby);
        let both = both.filter(|(one, other)| one.facts.is_mirroring() && other.facts.is_mirroring());
        match pair.phase {
            PairPhase::Adopting => adopt([primary?, standby?]),
            PairPhase::Alone if !pair.admits_standby => {
                let Report { note, facts, .. } = standby?;
                let has_noted = note.unflushed_in.is_some() && note.unflushed_in == facts.incarnation;
                (has_noted && primary?.facts.is_serving()).then_some(PairChange::AdmitStandby)
            }
            PairPhase::Alone => {
                both.filter(|(primary, _)| primary.facts.is_serving()).map(|_| PairChange::Mirror)
            }
            PairPhase::Mirrored => match both {
                None => self.after_loss(&pair),
                Some((_, standby)) if pair.standby.is_none() => {
                    standby.facts.incarnation.filter(|_| standby.is_flushed).map(PairChange::ConfirmStandby)
                }
                Some((_, standby)) => {
                    (pair.standby != standby.facts.incarnation).then_some(PairChange::GoAlone)
                }
            },
            PairPhase::SwitchingOver => self.during_switch_over(&pair, both),
            PairPhase::TakingOver => match self.promotable(&pair) {
                Ok(standby) => {
                    let is_flushed = standby.is_flushed || planted::is(Bug::StalePromotion);
                    (standby.facts.link == Link::Off && is_flushed).then_some(PairChange::Promote)
                }
                Err(Refused::Changing) => None,
                Err(_) => {
                    let is_lost = standby.is_some() || self.seen(pair.primary.other()).is_gone();
                    (is_lost && self.is_primary_sound(&pair)).then_some(PairChange::GoAlone)
                }
            },
        }
    }

    fn during_switch_over(&self, pair: &Pair, both: Option<(&Report, &Report)>) -> Option<PairChange> {
        if let Some((primary, standby)) = both
            && !primary.facts.is_primary
            && !standby.facts.peer_is_primary
            && standby.is_flushed
        {
            return Some(if self.promotable(pair).is_ok() {
                PairChange::Promote
            } else {
                PairChange::GoAlone
            });
        }
        let has_problem = |side| self.following(side).is_some_and(|report| report.problem.is_some());
        let is_stuck = Side::BOTH.into_iter().any(has_problem) || self.seen(pair.primary.other()).is_gone();
        self.after_loss(pair).or(is_stuck.then_some(PairChange::Mirror))
    }

    /// A primary that can go on is preferred to a takeover.
    fn after_loss(&self, pair: &Pair) -> Option<PairChange> {
        let seen = self.seen(pair.primary);
        let primary = self.following(pair.primary);
        if let Some(primary) = primary.filter(|_| self.is_primary_sound(pair)) {
            return (!primary.facts.is_mirroring()).then_some(PairChange::GoAlone);
        }
        let standby = self.promotable(pair).ok()?;
        let is_behind = standby.note.is_ahead || primary.is_some_and(|primary| primary.note.is_behind);
        let is_dead = (seen.is_gone() || primary.is_some()) && !standby.facts.link.is_up();
        (is_behind || is_dead && self.takes_over_automatically).then_some(PairChange::BeginTakeover)
    }

    /// Whether the primary is known to have every acknowledged write. After its reboot, only the standby may know that its disk
    /// had failed.
    fn is_primary_sound(&self, pair: &Pair) -> bool {
        let standby = self.seen(pair.primary.other()).report();
        self.following(pair.primary).is_some_and(|primary| {
            let has_kept_disk = primary.facts.disk == Disk::UpToDate;
            primary.is_sound() && standby.map_or(has_kept_disk, |standby| !standby.note.is_ahead)
        })
    }

    /// The standby's report, if its copy has every acknowledged write.
    pub fn promotable(&self, pair: &Pair) -> Result<&'a Report, Refused> {
        let confirmed = pair.standby.ok_or(Refused::Stale)?;
        self.seen(pair.primary.other()).report().ok_or(Refused::StandbySilent)?;
        let standby = self.following(pair.primary.other()).ok_or(Refused::Changing)?;
        if planted::is(Bug::StalePromotion) {
            return Ok(standby);
        }
        if standby.facts.incarnation != Some(confirmed) || standby.facts.disk != Disk::UpToDate {
            return Err(Refused::Rebooted);
        }
        if standby.facts.differing_bytes > 0 && !standby.note.is_ahead {
            return Err(Refused::Stale);
        }
        Ok(standby)
    }

    fn adoption(&self) -> Result<PairChange, Refused> {
        let second = self.reports().nth(1).ok_or(Refused::Silent)?;
        Ok(PairChange::BeginAdoption { id: second.pair_id, above: self.highest_fence() })
    }

    /// The change with which an operator's request begins. The leader does the rest.
    pub fn grant(&self, request: Request) -> Result<PairChange, Refused> {
        if self.are_strangers() {
            return Err(Refused::Strangers);
        }
        let known = self.pair.filter(|pair| pair.phase != PairPhase::Adopting && !self.is_outdated());
        let serves = |side| self.seen(side).report().is_some_and(|report| report.facts.is_serving());
        match request {
            Request::Adopt => self.adoption(),
            Request::Force(primary) => {
                let own = self.seen(primary).report().ok_or(Refused::Silent)?;
                // Until a ledger has reached the founder, it serves after each boot without asking.
                if own.note.cluster.is_none() || own.note.pair.is_none() {
                    return Err(Refused::NotAdopted);
                }
                if serves(primary.other()) || own.facts.peer_is_primary && own.facts.is_mirroring() {
                    return Err(Refused::PrimaryServes);
                }
                Ok(PairChange::Force { id: own.pair_id, primary, above: self.highest_fence() })
            }
            Request::SwitchOver => {
                let pair = known.ok_or(Refused::NotAdopted)?;
                self.promotable(&pair)?;
                let primary = self.following(pair.primary).map(|report| report.facts);
                if !primary.is_some_and(|facts| facts.is_serving() && facts.is_mirroring()) {
                    return Err(Refused::NotMirroring);
                }
                (pair.phase == PairPhase::Mirrored)
                    .then_some(PairChange::BeginSwitchOver)
                    .ok_or(Refused::Changing)
            }
            Request::TakeOver => {
                let pair = known.ok_or(Refused::NotAdopted)?;
                self.promotable(&pair)?;
                if serves(pair.primary) {
                    return Err(Refused::PrimaryServes);
                }
                (pair.phase != PairPhase::TakingOver)
                    .then_some(PairChange::BeginTakeover)
                    .ok_or(Refused::Changing)
            }
        }
    }
}

/// Only both servers together know the last record: either may have missed one. `None`: an operator has to choose.
fn adopt(reports: [&Report; 2]) -> Option<PairChange> {
    let records = reports.map(|report| report.note.pair);
    // The epochs of forced promotions by two ledgers do not say which came last.
    if let [Some(one), Some(other)] = records
        && one.primary != other.primary
        && [one, other].iter().all(|it| it.epoch == it.lineage && *it != Pair::founded_by(it.id, it.primary))
    {
        return None;
    }
    let last = records.into_iter().flatten().max_by_key(|known| known.epoch)?;
    let standby = &reports.into_iter().find(|report| report.side != last.primary)?.note;
    let is_ahead = standby.is_ahead && standby.lineage == last.lineage;
    (!is_ahead).then_some(PairChange::Adopt { primary: last.primary, lineage: last.lineage })
}
