//! What a server of a pair does. Each step follows from its note and its kernel's state, so the program may be killed at any
//! point. `Member::state` names the state, and `Member::next_step` is the table of transitions. `docs/design.md` (A server's
//! states) has the same states, with their conditions and steps.

use std::io;

use planted::Bug;
use types::{ClusterId, Incarnation, Pair, PairPhase, Side};

use super::report::{Checks, Disk, Facts, Link, Maintenance, Note, Reading, Report, Writing};

/// More than any sequence of steps needs. It ends a round in which the kernel undoes them.
const MAX_STEPS: usize = 16;

/// The problem of a server with [`Facts::has_stuck_request`].
pub const STUCK_REQUEST: &str = "DRBD holds a flush that it will never complete, so one volume can hang, and the server can \
    neither end an export nor connect to the standby; reset the server (docs/pair.md, A stuck flush)";

/// A committed record, and the cluster whose ledger has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    pub cluster: ClusterId,
    pub pair: Pair,
    pub advice: Advice,
    /// The other server's [`Checks::letter`]; empty while that server does not answer.
    pub letter: Vec<u8>,
}

/// What the leader passes from one server to the other. No acknowledged write depends on it, so the ledger does not have it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Advice {
    /// For the standby: the primary's disk has not proven readable, so a copy whose disk has failed may still be needed.
    pub keeps_failed_copy: bool,
    /// For the primary: the standby waits for that proof.
    pub wants_reading: bool,
}

/// A change of the machine. Each can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Gives the disk to DRBD, unconnected, under a new incarnation.
    Attach,
    /// Detaches the disk and replaces DRBD's metadata, so that the next resynchronization copies everything.
    Forget,
    /// With `gives_way`, this copy is overwritten if both have been written to.
    Connect { gives_way: bool },
    /// Cuts the link without telling the other server, so that a primary there suspends its I/O.
    Disconnect,
    /// Empties the disk's volatile cache.
    Flush,
    /// Needs a connected standby that is up to date, unless it `is_alone`. Only with `is_forced` may this copy be incomplete.
    Promote { is_alone: bool, is_forced: bool },
    /// Makes the pool's exports wait until a leader has compared them with the ledger: this copy may lack cuts.
    Distrust,
    /// Completes the suspended I/O without the other server.
    Resume,
    /// Mounts the pool and restores its exports. Returns early if that takes long, or I/O gets suspended.
    Export,
    /// Withdraws the exports, unmounts, and ends a bypass. Returns early like `Export`.
    Unexport,
    /// Opens the port, and takes the floating address.
    Open,
    /// Drops the port's packets in both directions, and gives up the floating address.
    Close,
    /// Like `Unexport`, and stops being the primary.
    Retire,
    /// Like `Retire`, but fails the pending I/O, and ends with the disk detached. Fails while the disk has a request.
    Abandon,
    /// Like `Abandon`, and the next `Export` marks every block as changed and mounts the pool past DRBD.
    Bypass,
}

/// A server's kernel and its state directory.
pub trait Machine {
    fn facts(&mut self) -> io::Result<Facts>;
    fn act(&mut self, action: Action) -> io::Result<()>;
    /// Returns when the note is durable.
    fn store(&mut self, note: &Note) -> io::Result<()>;
}

enum Step {
    Wait,
    Do(Action),
    Remember(Note),
    /// The note says that the action is done.
    Record(Action, Note),
}

#[derive(Clone, Copy)]
enum State {
    Exposed,
    Detached,
    NewlyCached,
    Deposed,
    Bypassed,
    Unassigned,
    Primary(PrimaryState, Pair),
    Standby(StandbyState, Pair),
}

/// Of the server that the record names as the primary, whatever its role in DRBD is.
#[derive(Clone, Copy)]
enum PrimaryState {
    Failed,
    Reconnecting,
    Unpromoted,
    NewlyPromoted,
    Suspended,
    SteppingDown,
    Admitting,
    InMaintenance,
    Barred,
    Unexported,
    Closed,
    Serving,
}

#[derive(Clone, Copy)]
enum StandbyState {
    NewlyAhead,
    Ahead,
    TakingOver,
    Mirroring,
    AwaitingLeader,
    Diskless,
    Kept,
    Unusable,
    Unprepared,
    Prepared,
}

#[derive(Debug)]
pub struct Member {
    side: Side,
    pair_id: u32,
    note: Note,
    /// A leader has sent the note's record to this process. After a reboot, the other server may have been forced to take over.
    is_confirmed: bool,
    /// The link at the last flush.
    flushed_with: Option<Link>,
    advice: Advice,
}

impl Member {
    pub fn new(pair_id: u32, side: Side, note: Note) -> Self {
        // No ledger has known this pair yet, so none can have promoted the other server.
        let is_confirmed = note.cluster.is_none() && note.pair == Some(Pair::founded_by(pair_id, side));
        Self { side, pair_id, note, is_confirmed, flushed_with: None, advice: Advice::default() }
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
        Report { side, pair_id, note, facts, checks: Checks::default(), is_flushed, problem }
    }

    /// Whether a step of either server waits for [`Reading::Readable`] of this one.
    pub fn needs_reading(&self, facts: &Facts) -> bool {
        let is_admitting = self.note.pair.is_some_and(|pair| pair.admits_standby);
        facts.is_source()
            && (self.advice.wants_reading || (self.note.is_suspect || facts.is_bypassing) && is_admitting)
    }

    /// Before a shutdown. To the other server this looks like a death, so the ledger decides who goes on.
    pub fn leave(&mut self, machine: &mut impl Machine) -> io::Result<()> {
        machine.act(Action::Close)?;
        let mut facts = machine.facts()?;
        let can_retire = |facts: &Facts| facts.is_source() && facts.has_stuck_request != Some(true);
        // If that fails, the rest still has to happen.
        while can_retire(&facts) && machine.act(Action::Retire).is_ok() {
            facts = machine.facts()?;
        }
        if facts.is_primary && facts.disk == Disk::Failed && !self.has_lost_nothing(&facts) {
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
        let earlier = |noted: Option<Incarnation>| if noted == facts.incarnation { None } else { noted };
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

    fn accept(
        &mut self,
        machine: &mut impl Machine,
        Order { cluster, pair, advice, .. }: &Order,
    ) -> io::Result<()> {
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
            pair: if names_primary { Some(*pair) } else { self.note.pair },
            ..self.note.clone()
        };
        self.is_confirmed = false;
        self.remember(machine, note)?;
        (self.is_confirmed, self.advice) = (names_primary, *advice);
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
                Step::Wait => return Ok((facts, self.flush(machine, &facts)?)),
                Step::Do(action) => machine.act(action)?,
                Step::Remember(note) => self.remember(machine, note)?,
                Step::Record(action, note) => {
                    machine.act(action)?;
                    self.remember(machine, note)?;
                }
            }
        }
        Err(io::Error::other("DRBD does not keep the state that it was given; see the kernel's log"))
    }

    /// The table of transitions. The conditions of one state's rows are tried from the top.
    fn next_step(&self, facts: &Facts) -> Step {
        use {Action::*, PrimaryState::*, StandbyState::*, State::*, Step::*};

        let note = || self.note.clone();
        let is_idle = is_clear(facts) && !facts.is_busy;
        let is_off = facts.link == Link::Off;
        let differs = facts.link == Link::Connected && facts.differing_bytes > 0;
        match self.state(facts) {
            Exposed => Do(Close),
            Detached => Do(Attach),
            NewlyCached => Remember(Note { cached_in: facts.incarnation, ..note() }),
            Deposed => Do(Abandon),
            Bypassed if !facts.is_busy => Do(Unexport),
            Bypassed | Unassigned => Wait,

            Primary(Failed, pair) if self.is_forced(&pair) => Do(Abandon),
            Primary(Failed, _) if self.has_lost_nothing(facts) && !self.note.is_suspect => {
                Remember(Note { is_suspect: true, ..note() })
            }
            Primary(Failed, _) if self.has_lost_nothing(facts) => Do(Bypass),
            Primary(Failed, _) if facts.is_primary && !self.note.is_behind => {
                Remember(Note { is_behind: true, ..note() })
            }
            Primary(Reconnecting, _) => Do(Disconnect),
            Primary(Unpromoted, pair) if self.may_promote(&pair, facts) => {
                Do(Promote { is_alone: is_alone(&pair), is_forced: self.is_forced(&pair) })
            }
            Primary(NewlyPromoted, pair) if self.is_overruling(&pair) && !facts.is_exporting => {
                Record(Distrust, self.note_of_primary(&pair, facts))
            }
            Primary(NewlyPromoted, pair) => Remember(self.note_of_primary(&pair, facts)),
            Primary(Suspended, pair) if is_alone(&pair) => Do(Resume),
            Primary(SteppingDown, _) if is_idle => Do(Retire),
            Primary(Admitting, _) if self.note.is_suspect => Remember(Note { is_suspect: false, ..note() }),
            Primary(Admitting, _) => Do(Connect { gives_way: false }),
            Primary(InMaintenance, _) if is_idle && facts.maintenance == Maintenance::Asked => Do(Unexport),
            Primary(Unexported, _) if !facts.is_busy => Do(Export),
            Primary(Closed, _) => Do(Open),
            // DRBD copies what its own verification has found only at the next connection.
            Primary(InMaintenance | Serving, pair) if is_alone(&pair) && differs => Do(Disconnect),
            Primary(Failed | Unpromoted | Suspended | SteppingDown, _) => Wait,
            Primary(InMaintenance | Barred | Unexported | Serving, _) => Wait,

            Standby(NewlyAhead, _) => Remember(Note { is_ahead: true, ..note() }),
            Standby(Ahead | TakingOver | Kept, _) if !is_off => Do(Disconnect),
            Standby(Diskless, _) if !self.note.is_behind => Remember(Note { is_behind: true, ..note() }),
            Standby(Diskless, _) => Do(Abandon),
            Standby(Unusable, pair) => Record(Forget, Note { is_suspect: false, ..self.fresh_note(&pair) }),
            Standby(Unprepared, _) => Remember(Note { unflushed_in: facts.incarnation, ..note() }),
            // Before the admission, a primary with a stuck request may still be listening.
            Standby(Prepared, pair) if pair.admits_standby && is_off => Do(Connect { gives_way: true }),
            Standby(Ahead | TakingOver | Mirroring | AwaitingLeader | Kept | Prepared, _) => Wait,
        }
    }

    /// The first state whose condition holds, here and in the next two functions.
    fn state(&self, facts: &Facts) -> State {
        let own = self.note.pair.filter(|pair| pair.primary == self.side);
        let ends_bypass = facts.is_bypassing && !own.is_some_and(|pair| needs_bypass(&pair, facts));
        let may_be_open = own.is_some_and(|pair| may_serve(&pair, facts)) && !ends_bypass;
        match self.note.pair {
            _ if facts.is_open != Some(false) && !may_be_open => State::Exposed,
            _ if facts.incarnation.is_none() => State::Detached,
            _ if facts.has_cache && self.note.cached_in.is_none() => State::NewlyCached,
            _ if facts.is_primary && own.is_none() => State::Deposed,
            _ if ends_bypass && !facts.is_suspended => State::Bypassed,
            Some(pair) if pair.primary == self.side => State::Primary(self.primary_state(&pair, facts), pair),
            Some(pair) => State::Standby(self.standby_state(&pair, facts), pair),
            None => State::Unassigned,
        }
    }

    fn primary_state(&self, pair: &Pair, facts: &Facts) -> PrimaryState {
        match facts {
            Facts { disk: Disk::Failed, .. } => PrimaryState::Failed,
            _ if facts.link != Link::Off && must_not_reconnect(pair, facts) => PrimaryState::Reconnecting,
            Facts { is_primary: false, .. } => PrimaryState::Unpromoted,
            _ if self.note != self.note_of_primary(pair, facts) => PrimaryState::NewlyPromoted,
            Facts { is_suspended: true, .. } => PrimaryState::Suspended,
            _ if pair.phase == PairPhase::SwitchingOver => PrimaryState::SteppingDown,
            Facts { link: Link::Off, .. } if pair.admits_standby && self.can_be_copied(facts) => {
                PrimaryState::Admitting
            }
            _ if facts.maintenance != Maintenance::Off => PrimaryState::InMaintenance,
            _ if !may_serve(pair, facts) => PrimaryState::Barred,
            Facts { is_exporting: false, .. } => PrimaryState::Unexported,
            Facts { is_open: None | Some(false), .. } => PrimaryState::Closed,
            Facts { is_open: Some(true), .. } => PrimaryState::Serving,
        }
    }

    fn standby_state(&self, pair: &Pair, facts: &Facts) -> StandbyState {
        let note = &self.note;
        let is_only_disk =
            facts.peer_is_primary && (facts.disk, facts.peer_disk) == (Disk::UpToDate, Disk::Failed);
        let is_related = pair.lineage == note.lineage;
        match pair.phase {
            _ if is_only_disk && !note.is_ahead => StandbyState::NewlyAhead,
            _ if note.is_ahead && is_related => StandbyState::Ahead,
            PairPhase::TakingOver => StandbyState::TakingOver,
            // A note never has the record of an adoption.
            PairPhase::Mirrored | PairPhase::SwitchingOver | PairPhase::Adopting => StandbyState::Mirroring,
            PairPhase::Alone if !self.is_confirmed => StandbyState::AwaitingLeader,
            PairPhase::Alone if facts.disk == Disk::Failed => StandbyState::Diskless,
            PairPhase::Alone if note.is_behind && self.advice.keeps_failed_copy => StandbyState::Kept,
            PairPhase::Alone if !is_related || note.is_behind || self.has_lost_blocks(facts) => {
                StandbyState::Unusable
            }
            PairPhase::Alone if note.unflushed_in != facts.incarnation => StandbyState::Unprepared,
            PairPhase::Alone => StandbyState::Prepared,
        }
    }

    fn can_be_copied(&self, facts: &Facts) -> bool {
        is_clear(facts)
            && !facts.is_bypassing
            && (!self.note.is_suspect || facts.reading == Reading::Readable)
    }

    /// Whether this server's failed disk is the only copy that counts, and has every acknowledged write.
    fn has_lost_nothing(&self, facts: &Facts) -> bool {
        let is_only_copy = self.note.pair.is_some_and(|pair| pair.primary == self.side && is_alone(&pair));
        is_only_copy && facts.has_failed_alone && !facts.has_cache && !self.note.is_behind
    }

    /// Whether the record is that of a forced promotion which this server has not completed.
    fn is_forced(&self, pair: &Pair) -> bool {
        pair.lineage == pair.epoch && pair.lineage != self.note.lineage
    }

    /// Like `is_forced`, but also after an adoption has replaced that record, and not for the founder's promotion.
    fn is_overruling(&self, pair: &Pair) -> bool {
        ![self.note.lineage, Pair::founded_by(self.pair_id, self.side).lineage].contains(&pair.lineage)
    }

    fn may_promote(&self, pair: &Pair, facts: &Facts) -> bool {
        let is_sound = facts.disk != Disk::Incomplete && !self.note.is_behind;
        self.is_confirmed && may_acknowledge(pair, facts) && (is_sound || self.is_forced(pair))
    }

    /// DRBD crosses a block off before the standby has flushed it, both in a resynchronization and after a write.
    fn has_lost_blocks(&self, facts: &Facts) -> bool {
        let has_ended = |noted: Option<Incarnation>| noted.is_some() && noted != facts.incarnation;
        let has_lost_writes = has_ended(self.note.cached_in) && !planted::is(Bug::CacheTrusted);
        let has_lost_resync = facts.has_cache && has_ended(self.note.unflushed_in);
        (has_lost_writes || has_lost_resync) && !planted::is(Bug::ResyncTrusted)
    }

    /// The note of a copy that begins anew in the record's lineage.
    fn fresh_note(&self, pair: &Pair) -> Note {
        let (lineage, unflushed_in, cached_in) = (pair.lineage, None, None);
        Note { lineage, unflushed_in, cached_in, is_ahead: false, is_behind: false, ..self.note.clone() }
    }

    /// A primary flushes each write before it acknowledges it, so only the cache of its present incarnation counts.
    fn note_of_primary(&self, pair: &Pair, facts: &Facts) -> Note {
        Note { cached_in: self.note.cached_in.and(facts.incarnation), ..self.fresh_note(pair) }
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

fn is_alone(pair: &Pair) -> bool {
    pair.phase == PairPhase::Alone
}

/// Whether no request is stuck, for which the next step could wait.
fn is_clear(facts: &Facts) -> bool {
    facts.has_stuck_request == Some(false) || planted::is(Bug::StuckFlushIgnored)
}

/// A bypass lasts until a standby waits for a copy, and DRBD can read one.
fn needs_bypass(pair: &Pair, facts: &Facts) -> bool {
    is_alone(pair) && !(pair.admits_standby && facts.reading == Reading::Readable)
}

/// DRBD reconnects by itself: to a standby that has missed the record and expects no resynchronization, and also while a request
/// is stuck, which shows only once I/O is resumed.
fn must_not_reconnect(pair: &Pair, facts: &Facts) -> bool {
    if facts.is_suspended {
        return is_alone(pair);
    }
    is_alone(pair) && !pair.admits_standby
        || facts.link == Link::Waiting && facts.has_stuck_request == Some(true)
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
    let is_usable = facts.maintenance == Maintenance::Off && facts.writing != Writing::ShutDown;
    facts.is_source() && may_acknowledge(pair, facts) && is_usable
}
