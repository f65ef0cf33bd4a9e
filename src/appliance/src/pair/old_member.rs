#![allow(unreachable_pub, dead_code)]
//! What a server of a pair does. Each step follows from its note and its kernel's state, so the program may be killed at any
//! point.

use std::io;

use planted::Bug;
use state_machine::{ClusterId, Incarnation, Pair, PairPhase, Side};

use super::report::{Disk, Facts, Link, Note, Report};

/// More than any sequence of steps needs. It ends a round in which the kernel undoes them.
const MAX_STEPS: usize = 16;

use super::{Action, Machine, Order, STUCK_REQUEST};

pub(super) enum Step {
    Do(Action),
    Remember(Note),
    /// The note says that the action is done.
    Record(Action, Note),
}

#[derive(Debug)]
pub struct Member {
    side: Side,
    pair_id: u32,
    pub(super) note: Note,
    /// A leader has sent the note's record to this process. After a reboot, the other server may have been forced to take over.
    pub(super) is_confirmed: bool,
    /// The link at the last flush.
    pub(super) flushed_with: Option<Link>,
}

impl Member {
    pub fn new(pair_id: u32, side: Side, note: Note) -> Self {
        // No ledger has known this pair yet, so none can have promoted the other server.
        let is_confirmed = note.cluster.is_none() && note.pair == Some(Pair::founded_by(pair_id, side));
        Self { side, pair_id, note, is_confirmed, flushed_with: None }
    }

    /// Accepts the order unless it is late, and does all that can be done now. Call it often, also without an order.
    pub fn follow(&mut self, machine: &mut impl Machine, order: Option<&Order>) -> Report {
        let accepted = order.map_or(Ok(()), |order| self.accept(machine, order));
        let (facts, is_flushed, problem) = match self.settle(machine) {
            Ok((facts, is_flushed)) => (facts, is_flushed, accepted.err()),
            Err(error) => (machine.facts().unwrap_or_default(), false, Some(error)),
        };
        let (side, pair_id, note) = (self.side, self.pair_id, self.note.clone());
        let stuck = (facts.has_stuck_request == Some(true)).then(|| STUCK_REQUEST.to_owned());
        let problem = problem.map(|error| error.to_string()).or(stuck);
        Report { side, pair_id, note, facts, is_flushed, problem }
    }

    /// Before a shutdown. To the other server this looks like a death, so the ledger decides who goes on.
    pub fn leave(&mut self, machine: &mut impl Machine) -> io::Result<()> {
        machine.act(Action::Close)?;
        let facts = machine.facts()?;
        let is_stopped = facts.is_suspended || facts.has_stuck_request == Some(true);
        if facts.is_primary && !is_stopped && facts.disk != Disk::Failed {
            // If that fails, the rest still has to happen.
            let _ = machine.act(Action::Retire);
        }
        if facts.is_primary && facts.disk == Disk::Failed {
            self.remember(machine, Note { is_behind: true, ..self.note.clone() })?;
        }
        let emptied = self.empty_cache(machine, &facts);
        machine.act(Action::Abandon).and(emptied)
    }

    /// Leaves, and then goes on as the next process would.
    pub fn restart(&mut self, machine: &mut impl Machine) -> io::Result<()> {
        let left = self.leave(machine);
        *self = Self::new(self.pair_id, self.side, self.note.clone());
        left
    }

    /// Makes this stop a clean one, after which the copy is not replaced.
    fn empty_cache(&mut self, machine: &mut impl Machine, facts: &Facts) -> io::Result<()> {
        let earlier = |noted: Option<Incarnation>| noted.filter(|_| noted != facts.incarnation);
        let (unflushed_in, cached_in) = (earlier(self.note.unflushed_in), earlier(self.note.cached_in));
        let flushed = Note { unflushed_in, cached_in, ..self.note.clone() };
        if flushed == self.note {
            return Ok(());
        }
        machine.act(Action::Disconnect)?;
        machine.act(Action::Flush)?;
        // A disk that has failed may have lost its cache before the flush.
        if machine.facts()?.disk == Disk::Failed { Ok(()) } else { self.remember(machine, flushed) }
    }

    fn accept(&mut self, machine: &mut impl Machine, Order { cluster, pair }: &Order) -> io::Result<()> {
        let is_of_another = self.note.cluster.as_ref().is_some_and(|known| known != cluster);
        let is_late = pair.epoch < self.note.fence || pair.epoch == self.note.fence && is_of_another;
        if pair.id != self.pair_id || is_late && !planted::is(Bug::LatePermission) {
            return Ok(());
        }
        let names_primary = pair.phase != PairPhase::Adopting;
        if names_primary && pair.primary != self.side && machine.facts()?.is_open != Some(false) {
            machine.act(Action::Close)?;
        }
        let note = Note {
            fence: pair.epoch,
            cluster: Some(cluster.clone()),
            pair: names_primary.then_some(*pair).or(self.note.pair),
            ..self.note.clone()
        };
        self.is_confirmed = false;
        self.remember(machine, note)?;
        self.is_confirmed = names_primary;
        Ok(())
    }

    fn remember(&mut self, machine: &mut impl Machine, note: Note) -> io::Result<()> {
        if note != self.note {
            machine.store(&note)?;
            self.note = note;
        }
        Ok(())
    }

    /// Returns the last facts, and whether the disk was flushed after them.
    fn settle(&mut self, machine: &mut impl Machine) -> io::Result<(Facts, bool)> {
        for _ in 0..MAX_STEPS {
            let facts = machine.facts()?;
            match self.next_step(&facts) {
                None => return Ok((facts, self.flush(machine, &facts)?)),
                Some(Step::Do(action)) => machine.act(action)?,
                Some(Step::Remember(note)) => self.remember(machine, note)?,
                Some(Step::Record(action, note)) => {
                    machine.act(action)?;
                    self.remember(machine, note)?;
                }
            }
        }
        Err(io::Error::other("DRBD does not keep the state that it was given; see the kernel's log"))
    }

    pub(super) fn next_step(&self, facts: &Facts) -> Option<Step> {
        let own = self.note.pair.filter(|pair| pair.primary == self.side);
        if facts.is_open != Some(false) && !own.is_some_and(|pair| may_serve(&pair, facts)) {
            return Some(Step::Do(Action::Close));
        }
        match own {
            _ if facts.incarnation.is_none() => Some(Step::Do(Action::Attach)),
            _ if facts.has_cache && self.note.cached_in.is_none() => {
                Some(Step::Remember(Note { cached_in: facts.incarnation, ..self.note.clone() }))
            }
            Some(pair) => self.as_primary(&pair, facts),
            None if facts.is_primary => Some(Step::Do(Action::Abandon)),
            None => self.as_standby(&self.note.pair?, facts),
        }
    }

    fn as_primary(&self, pair: &Pair, facts: &Facts) -> Option<Step> {
        let is_alone = pair.phase == PairPhase::Alone;
        let is_forced = pair.lineage == pair.epoch && pair.lineage != self.note.lineage;
        // Also if an adoption has replaced the record of the forced promotion.
        let is_overruling =
            ![self.note.lineage, Pair::founded_by(self.pair_id, self.side).lineage].contains(&pair.lineage);
        let settled = Note {
            lineage: pair.lineage,
            unflushed_in: None,
            // A primary flushes each write before it acknowledges it.
            cached_in: self.note.cached_in.and(facts.incarnation),
            is_ahead: false,
            is_behind: false,
            ..self.note.clone()
        };
        let is_clear = facts.has_stuck_request == Some(false) || planted::is(Bug::StuckFlushIgnored);
        let action = if facts.disk == Disk::Failed {
            if !is_forced {
                let is_news = facts.is_primary && !self.note.is_behind;
                return is_news.then(|| Step::Remember(Note { is_behind: true, ..self.note.clone() }));
            }
            Action::Abandon
        } else if facts.link != Link::Off && must_not_reconnect(pair, facts) {
            Action::Disconnect
        } else if !facts.is_primary {
            let is_sound = facts.disk != Disk::Incomplete && !self.note.is_behind;
            if !(self.is_confirmed && may_acknowledge(pair, facts) && (is_sound || is_forced)) {
                return None;
            }
            Action::Promote { is_alone, is_forced }
        } else if is_overruling && !facts.is_exporting {
            return Some(Step::Record(Action::Distrust, settled));
        } else if self.note != settled {
            return Some(Step::Remember(settled));
        } else if facts.is_suspended {
            is_alone.then_some(Action::Resume)?
        } else if pair.phase == PairPhase::SwitchingOver {
            is_clear.then_some(Action::Retire)?
        } else if !may_serve(pair, facts) {
            return None;
        } else if !facts.is_exporting {
            Action::Export
        } else if facts.is_open != Some(true) {
            Action::Open
        } else if pair.admits_standby && facts.link == Link::Off {
            is_clear.then_some(Action::Connect { gives_way: false })?
        } else if is_alone && facts.link == Link::Connected && facts.differing_bytes > 0 {
            // DRBD copies what a verification has found only at the next connection.
            Action::Disconnect
        } else {
            return None;
        };
        Some(Step::Do(action))
    }

    fn as_standby(&self, pair: &Pair, facts: &Facts) -> Option<Step> {
        let note = &self.note;
        let is_only_disk =
            facts.peer_is_primary && (facts.disk, facts.peer_disk) == (Disk::UpToDate, Disk::Failed);
        if is_only_disk && !note.is_ahead {
            return Some(Step::Remember(Note { is_ahead: true, ..note.clone() }));
        }
        let is_related = pair.lineage == note.lineage;
        if note.is_ahead && is_related || pair.phase == PairPhase::TakingOver {
            return (facts.link != Link::Off).then_some(Step::Do(Action::Disconnect));
        }
        if pair.phase != PairPhase::Alone || !self.is_confirmed {
            return None;
        }
        // DRBD crosses a block off before the standby has flushed it, both in a resynchronization and after a write.
        let has_ended = |noted: Option<Incarnation>| noted.is_some() && noted != facts.incarnation;
        let has_lost_blocks = (has_ended(note.cached_in) && !planted::is(Bug::CacheTrusted)
            || facts.has_cache && has_ended(note.unflushed_in))
            && !planted::is(Bug::ResyncTrusted);
        if !is_related || note.is_behind || has_lost_blocks {
            let (lineage, unflushed_in, cached_in) = (pair.lineage, None, None);
            return Some(Step::Record(
                Action::Forget,
                Note { lineage, unflushed_in, cached_in, is_ahead: false, is_behind: false, ..note.clone() },
            ));
        }
        if note.unflushed_in != facts.incarnation {
            return Some(Step::Remember(Note { unflushed_in: facts.incarnation, ..note.clone() }));
        }
        if facts.disk == Disk::Failed {
            return Some(Step::Do(Action::Abandon));
        }
        // Until then, a primary with a stuck request may still be listening.
        (pair.admits_standby && facts.link == Link::Off)
            .then_some(Step::Do(Action::Connect { gives_way: true }))
    }

    /// A standby may hold acknowledged writes in its disk's cache: DRBD waits for neither a resynchronization nor an empty flush
    /// to be durable there. So it flushes before the ledger relies on it, and when the link changes.
    fn flush(&mut self, machine: &mut impl Machine, facts: &Facts) -> io::Result<bool> {
        let Some(pair) = self.note.pair.filter(|pair| pair.primary != self.side) else { return Ok(false) };
        let is_confirmed = pair.standby.is_some() && pair.standby == facts.incarnation;
        let is_quiet = match pair.phase {
            PairPhase::Adopting | PairPhase::Alone => true,
            PairPhase::Mirrored => {
                is_confirmed && self.note.unflushed_in.is_none() && self.flushed_with == Some(facts.link)
            }
            PairPhase::SwitchingOver | PairPhase::TakingOver => false,
        };
        if is_quiet || facts.disk != Disk::UpToDate {
            return Ok(false);
        }
        machine.act(Action::Flush)?;
        self.flushed_with = Some(facts.link);
        if is_confirmed {
            self.remember(machine, Note { unflushed_in: None, ..self.note.clone() })?;
        }
        Ok(true)
    }
}

/// DRBD reconnects by itself: to a standby that has missed the record and expects no resynchronization, and also while a request
/// is stuck, which shows only once I/O is resumed.
fn must_not_reconnect(pair: &Pair, facts: &Facts) -> bool {
    let is_alone = pair.phase == PairPhase::Alone;
    if facts.is_suspended {
        return is_alone;
    }
    is_alone && !pair.admits_standby || facts.link == Link::Waiting && facts.has_stuck_request == Some(true)
}

/// Whether the record lets its primary acknowledge writes in this state.
fn may_acknowledge(pair: &Pair, facts: &Facts) -> bool {
    match pair.phase {
        PairPhase::Alone => true,
        PairPhase::Mirrored => facts.link.is_up() && facts.peer_disk == Disk::UpToDate,
        PairPhase::Adopting | PairPhase::SwitchingOver | PairPhase::TakingOver => false,
    }
}

/// Nodes that stay connected to a server that cannot answer would wait for their I/O timeout, and then count a failure.
/// The port is also closed for `Resume`, which fails the I/O if the disk has just failed.
fn may_serve(pair: &Pair, facts: &Facts) -> bool {
    facts.is_primary && facts.disk == Disk::UpToDate && may_acknowledge(pair, facts) && !facts.is_suspended
}
