//! Which change of a pair the leader commits. Each is conditional on the record's epoch, and rests on reports of that epoch.
//! [`Situation::decide`] is the table of transitions. `docs/design.md` (The arbiter's states) has its rows in the same order.

use std::time::Duration;

use planted::Bug;
use thiserror::Error;
use types::{ClusterId, Incarnation, Pair, PairChange, PairPhase, Side};

use super::member::Advice;
use super::report::{Disk, Link, Maintenance, Reading, Report, Writing};

/// After this silence the leader no longer waits for a server. Only availability depends on it.
const GONE_AFTER: Duration = Duration::from_secs(3);
/// A switch-over or a takeover that has not promoted the standby by then goes another way.
const STEP_LIMIT: Duration = Duration::from_secs(90);

/// What the leader has from one server.
#[derive(Debug, Clone, Copy)]
pub enum Seen<'a> {
    /// The answer to a request that has just ended.
    Answer(&'a Report),
    SilentFor(Duration),
}

impl<'a> Seen<'a> {
    pub fn report(self) -> Option<&'a Report> {
        match self {
            Self::Answer(report) => Some(report),
            Self::SilentFor(_) => None,
        }
    }

    pub fn is_gone(self) -> bool {
        matches!(self, Self::SilentFor(time) if time >= GONE_AFTER)
    }
}

/// What an operator asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    SwitchOver,
    TakeOver,
    /// Makes this side the primary, whatever its copy lacks.
    Force(Side),
    /// Takes the pair from another cluster's ledger.
    Adopt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum Refused {
    #[error("this cluster's ledger does not know which server is the primary")]
    NotAdopted,
    #[error(
        "the two servers are not of one pair, or both have the same side; check the addresses in `pair.servers`"
    )]
    Strangers,
    #[error("a server does not answer")]
    Silent,
    #[error("the standby does not answer")]
    StandbySilent,
    #[error(
        "the standby is stale: it lacks writes that the primary has acknowledged, or has not caught up yet"
    )]
    Stale,
    #[error(
        "the standby has rebooted or lost its disk since it last saw the primary, so it may lack acknowledged writes"
    )]
    Rebooted,
    #[error("the standby could not serve; `ctl pair` shows why")]
    Unable,
    #[error(
        "the standby's disk cannot read some blocks; repair them first (docs/pair.md, Verify the copies)"
    )]
    BadSectors,
    #[error("the pool is unmounted for maintenance; end that on the primary first")]
    InMaintenance,
    #[error("the primary does not serve the pool together with the standby")]
    NotMirroring,
    #[error("the other server serves the pool; use a switch-over, or power that server off first")]
    PrimaryServes,
    #[error("the pair is changing its state; try again")]
    Changing,
}

/// What the ledger knows of the pair. From `Adopting` on, that is the record's phase.
#[derive(Clone, Copy)]
enum State {
    Mismatched,
    Foreign,
    Unadopted,
    Adopting,
    Alone,
    /// The phase is alone, and the standby is admitted.
    Resynchronizing,
    /// The phase is mirrored, and the standby is not confirmed yet.
    Confirming,
    Mirrored,
    SwitchingOver,
    TakingOver,
}

#[derive(Clone, Copy)]
enum Primary {
    /// Has every acknowledged write, and mirrors.
    Connected,
    /// Has every acknowledged write, and does not mirror.
    CutOff,
    Behind,
    Dead,
    Unknown,
}

#[derive(Clone, Copy)]
enum Standby {
    Current,
    Stale,
    Unknown,
}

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
    /// For how long this leader has known the record.
    pub unchanged_for: Duration,
    /// The leader has had no answer from the floating address for a while. It tries that during [`Self::misses_primary`].
    pub misses_pool: bool,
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
        let (report, pair) = (self.seen(side).report()?, self.pair?);
        (report.note.fence == pair.epoch && report.note.cluster.as_ref() == Some(self.cluster))
            .then_some(report)
    }

    fn primary(&self) -> Option<&'a Report> {
        self.following(self.pair?.primary)
    }

    fn standby(&self) -> Option<&'a Report> {
        self.following(self.pair?.primary.other())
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

    /// The table of transitions: the first row that matches counts. The record must not be older than the reports.
    pub fn decide(&self) -> Option<PairChange> {
        use PairChange::{
            AdmitStandby, BeginSwitchOver, BeginTakeover, ConfirmStandby, GoAlone, Mirror, Promote,
        };
        use Primary::{Behind, Connected, CutOff, Dead};
        use Standby::{Current, Stale};
        use State::*;

        let is_source = self.primary().is_some_and(|primary| primary.facts.is_source());
        let cannot_write = self.primary().is_some_and(|primary| primary.facts.cannot_write());
        let are_equal = self.are_copies_equal();
        let is_able = self.is_standby_able() && !self.reports().any(|it| it.checks.has_unsaved_differences);
        let is_overdue = self.unchanged_for >= STEP_LIMIT;
        match (self.state(), self.primary_state(), self.standby_state()) {
            (Mismatched | Foreign, _, _) => None,
            (Unadopted, _, _) => self.adoption().ok(),
            (Adopting, _, _) if let (Some(one), Some(other)) = (self.primary(), self.standby()) => {
                adopt([one, other])
            }

            (Alone, _, _) if is_source && self.is_standby_prepared() => Some(AdmitStandby),
            (Resynchronizing, _, _) if is_source && are_equal => Some(Mirror),
            (Confirming, _, _) if are_equal => self.flushed_incarnation().map(ConfirmStandby),

            (Mirrored | SwitchingOver, _, Current) if is_able && cannot_write => Some(BeginTakeover),
            (Mirrored, Connected, Current) if is_able && self.is_unreachable() => Some(BeginSwitchOver),
            (Mirrored, Primary::Unknown, Current) if is_able && self.is_unreachable() => Some(BeginTakeover),
            (Mirrored, _, _) if are_equal && self.has_standby_rebooted() => Some(GoAlone),
            (Mirrored, _, _) if are_equal => None,

            (SwitchingOver, _, Current) if are_equal && self.has_stepped_down() => Some(Promote),
            (SwitchingOver, _, _) if are_equal && self.has_stepped_down() => Some(GoAlone),

            (Confirming | Mirrored | SwitchingOver, CutOff, _) => Some(GoAlone),
            (Mirrored | SwitchingOver, Behind, Current) if is_able => Some(BeginTakeover),
            (Mirrored | SwitchingOver, Dead, Current) if is_able && self.takes_over_automatically => {
                Some(BeginTakeover)
            }
            (SwitchingOver, Primary::Unknown, Current) if is_able && is_overdue => Some(BeginTakeover),
            (SwitchingOver, _, _) if is_overdue || self.has_problem() || self.is_standby_gone() => {
                Some(Mirror)
            }

            (TakingOver, _, Current) if self.has_standby_cut_link() => Some(Promote),
            (TakingOver, Connected | CutOff, Stale) => Some(GoAlone),
            (TakingOver, Connected | CutOff, _) if is_overdue => Some(GoAlone),

            (Adopting | Alone | Resynchronizing | Confirming | Mirrored | SwitchingOver | TakingOver, ..) => {
                None
            }
        }
    }

    /// The first state whose condition holds, here and in the next two functions.
    fn state(&self) -> State {
        let is_foreign = self.other_cluster().is_some();
        match self.pair {
            _ if self.are_strangers() || self.is_other_pair() => State::Mismatched,
            None if is_foreign && !self.owns_pool => State::Foreign,
            None => State::Unadopted,
            Some(_) if is_foreign => State::Foreign,
            Some(_) if self.is_outdated() => State::Unadopted,
            Some(pair) => match pair.phase {
                PairPhase::Adopting => State::Adopting,
                PairPhase::Alone if pair.admits_standby => State::Resynchronizing,
                PairPhase::Alone => State::Alone,
                PairPhase::Mirrored if pair.standby.is_none() => State::Confirming,
                PairPhase::Mirrored => State::Mirrored,
                PairPhase::SwitchingOver => State::SwitchingOver,
                PairPhase::TakingOver => State::TakingOver,
            },
        }
    }

    /// A primary that can go on is neither behind nor dead, so it is preferred to a takeover.
    fn primary_state(&self) -> Primary {
        let Some(pair) = self.pair else { return Primary::Unknown };
        let is_sound = self.is_primary_sound(&pair);
        match (self.primary(), self.standby()) {
            (Some(primary), _) if is_sound && primary.facts.is_mirroring() => Primary::Connected,
            (Some(_), _) if is_sound => Primary::CutOff,
            (Some(primary), _) if primary.note.is_behind => Primary::Behind,
            (_, Some(standby)) if standby.note.is_ahead => Primary::Behind,
            (Some(_), Some(standby)) if !standby.facts.link.is_up() => Primary::Dead,
            (None, Some(standby)) if !standby.facts.link.is_up() && self.seen(pair.primary).is_gone() => {
                Primary::Dead
            }
            _ => Primary::Unknown,
        }
    }

    fn standby_state(&self) -> Standby {
        match self.pair {
            Some(pair) if self.promotable(&pair).is_ok() => Standby::Current,
            _ if self.standby().is_some() || self.is_standby_gone() => Standby::Stale,
            _ => Standby::Unknown,
        }
    }

    /// What goes to both servers with the record.
    pub fn advice(&self) -> Advice {
        Advice {
            keeps_failed_copy: self.primary().is_none_or(|it| it.facts.reading == Reading::Unproven),
            wants_reading: self
                .standby()
                .is_some_and(|it| it.note.is_behind && it.facts.incarnation.is_some()),
        }
    }

    fn is_standby_able(&self) -> bool {
        self.standby().is_some_and(|standby| standby.checks.obstacle.is_none())
    }

    /// Whether the standby gets no answer from the floating address, and the primary gives no reason for that.
    pub fn misses_primary(&self) -> bool {
        let should_answer =
            self.pair.is_some_and(|pair| self.serves(pair.primary) || self.seen(pair.primary).is_gone());
        should_answer && self.standby().is_some_and(|standby| standby.checks.misses_primary)
    }

    /// The standby or the leader alone may have lost the network itself.
    fn is_unreachable(&self) -> bool {
        self.misses_primary() && self.misses_pool
    }

    fn are_copies_equal(&self) -> bool {
        [self.primary(), self.standby()].iter().all(|report| report.is_some_and(|it| it.facts.is_mirroring()))
    }

    fn has_problem(&self) -> bool {
        [self.primary(), self.standby()].iter().flatten().any(|report| report.problem.is_some())
    }

    /// Whether both servers see that there is no primary, and the standby has flushed since.
    fn has_stepped_down(&self) -> bool {
        self.primary().is_some_and(|primary| !primary.facts.is_primary)
            && self.standby().is_some_and(|standby| !standby.facts.peer_is_primary && standby.is_flushed)
    }

    fn is_standby_gone(&self) -> bool {
        self.pair.is_some_and(|pair| self.seen(pair.primary.other()).is_gone())
    }

    /// Whether the standby has noted that its present incarnation gets a resynchronization.
    fn is_standby_prepared(&self) -> bool {
        self.standby()
            .is_some_and(|it| it.note.unflushed_in.is_some() && it.note.unflushed_in == it.facts.incarnation)
    }

    fn flushed_incarnation(&self) -> Option<Incarnation> {
        match self.standby() {
            Some(standby) if standby.is_flushed => standby.facts.incarnation,
            _ => None,
        }
    }

    fn has_standby_rebooted(&self) -> bool {
        let confirmed = self.pair.and_then(|pair| pair.standby);
        self.standby().is_some_and(|standby| standby.facts.incarnation != confirmed)
    }

    /// Whether the standby has cut the link, and has flushed since.
    fn has_standby_cut_link(&self) -> bool {
        self.standby().is_some_and(|it| {
            it.facts.link == Link::Off && (it.is_flushed || planted::is(Bug::StalePromotion))
        })
    }

    /// Whether the primary is known to have every acknowledged write. After its reboot, only the standby may know that its disk
    /// had failed.
    fn is_primary_sound(&self, pair: &Pair) -> bool {
        let standby = self.seen(pair.primary.other()).report();
        self.primary().is_some_and(|primary| {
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

    /// The change with which an operator's request begins: the first row that matches counts. The leader does the rest.
    pub fn grant(&self, request: Request) -> Result<PairChange, Refused> {
        use Request::{Adopt, Force, SwitchOver, TakeOver};
        use State::{Adopting, Foreign, Mirrored, Mismatched, TakingOver, Unadopted};

        let mirrors = self.primary().is_some_and(|it| it.facts.is_serving() && it.facts.is_mirroring());
        let writes =
            self.primary().is_some_and(|it| it.facts.is_serving() && it.facts.writing == Writing::Prompt);
        let is_in_maintenance = self.primary().is_some_and(|it| it.facts.maintenance != Maintenance::Off);
        match (request, self.state(), self.pair) {
            _ if self.are_strangers() => Err(Refused::Strangers),
            (Adopt, _, _) => self.adoption(),
            (Force(primary), _, _) => self.force(primary),

            (_, Mismatched | Foreign | Unadopted | Adopting, _) => Err(Refused::NotAdopted),
            (_, _, Some(pair)) if let Err(refused) = self.promotable(&pair) => Err(refused),
            _ if !self.is_standby_able() => Err(Refused::Unable),

            (SwitchOver, _, _) if is_in_maintenance => Err(Refused::InMaintenance),
            (SwitchOver, _, _) if mirrors && self.misses_primary() && !self.misses_pool => {
                Err(Refused::Unable)
            }
            (SwitchOver, _, _) if !mirrors => Err(Refused::NotMirroring),
            // A primary that meets a bad sector gives its disk up.
            (SwitchOver, _, _) if self.primary().is_some_and(|it| it.checks.standby_has_bad_sectors) => {
                Err(Refused::BadSectors)
            }
            (SwitchOver, Mirrored, _) => Ok(PairChange::BeginSwitchOver),
            (SwitchOver, _, _) => Err(Refused::Changing),

            (TakeOver, _, _) if writes && !self.misses_primary() => Err(Refused::PrimaryServes),
            (TakeOver, TakingOver, _) => Err(Refused::Changing),
            (TakeOver, _, _) => Ok(PairChange::BeginTakeover),
        }
    }

    fn force(&self, primary: Side) -> Result<PairChange, Refused> {
        let own = self.seen(primary).report().ok_or(Refused::Silent)?;
        // Until a ledger has reached the founder, it serves after each boot without asking.
        if own.note.cluster.is_none() || own.note.pair.is_none() {
            return Err(Refused::NotAdopted);
        }
        let has_stalled = self.seen(primary.other()).report().is_some_and(|other| other.facts.cannot_write());
        let is_mirrored_to = own.facts.peer_is_primary && own.facts.is_mirroring();
        if self.serves(primary.other()) || is_mirrored_to && !has_stalled {
            return Err(Refused::PrimaryServes);
        }
        Ok(PairChange::Force { id: own.pair_id, primary, above: self.highest_fence() })
    }

    /// Under whichever record.
    fn serves(&self, side: Side) -> bool {
        self.seen(side).report().is_some_and(|report| report.facts.is_serving())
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
