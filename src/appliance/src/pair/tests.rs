//! The main rules, one at a time. `chaos/pair-model` plays them together, under faults.

mod faults;

use std::io;
use std::time::Duration;

use types::PairChange::{
    AdmitStandby, Adopt, BeginAdoption, BeginTakeover, ConfirmStandby, GoAlone, Mirror, Promote,
};
use types::Side::{First, Second};
use types::{ClusterId, Incarnation, Pair, PairChange, PairPhase, Side};

use super::*;

const BOOT: Incarnation = Incarnation(7);
const MIRRORED: [PairChange; 2] = [Mirror, ConfirmStandby(BOOT)];
const ADOPTION: PairChange = BeginAdoption { id: 1, above: 0 };
const GONE: Seen<'static> = Seen::SilentFor(Duration::from_secs(60));

fn cluster() -> ClusterId {
    ClusterId::parse("one").unwrap()
}

fn after(pair: Pair, changes: &[PairChange]) -> Pair {
    changes.iter().fold(pair, |pair, change| Pair::after(Some(pair), *change).unwrap())
}

fn mirrored() -> Pair {
    after(Pair::founded_by(1, First), &MIRRORED)
}

fn forced(primary: Side) -> Pair {
    after(mirrored(), &[PairChange::Force { id: 1, primary, above: 0 }])
}

/// Of a connected server that follows the record, with these differences.
fn report(side: Side, pair: Pair, change: impl FnOnce(&mut Report)) -> Report {
    let is_primary = side == pair.primary;
    let facts = Facts {
        incarnation: Some(BOOT),
        is_primary,
        peer_is_primary: !is_primary,
        link: Link::Connected,
        disk: Disk::UpToDate,
        peer_disk: Disk::UpToDate,
        is_exporting: is_primary,
        is_open: Some(is_primary),
        has_stuck_request: Some(false),
        writing: if is_primary { Writing::Prompt } else { Writing::Unknown },
        reading: Reading::Unproven,
        ..Facts::default()
    };
    let note =
        Note { fence: pair.epoch, cluster: Some(cluster()), pair: Some(pair), lineage: 1, ..Note::default() };
    let mut report =
        Report { side, pair_id: 1, note, facts, checks: Checks::default(), is_flushed: true, problem: None };
    change(&mut report);
    report
}

fn cut_off(report: &mut Report) {
    let facts = &mut report.facts;
    (facts.link, facts.peer_disk, facts.peer_is_primary) = (Link::Waiting, Disk::Unknown, false);
    facts.is_suspended = facts.is_primary;
}

fn ask<T>(pair: Pair, reports: &[Report], question: impl FnOnce(Situation<'_>) -> T) -> T {
    let servers = [0, 1].map(|index| reports.get(index).map_or(GONE, Seen::Answer));
    let cluster = &cluster();
    question(Situation {
        cluster,
        pair: Some(pair),
        servers,
        owns_pool: true,
        takes_over_automatically: true,
        unchanged_for: Duration::ZERO,
        misses_pool: false,
    })
}

fn decide(pair: Pair, reports: &[Report]) -> Option<PairChange> {
    ask(pair, reports, |situation| situation.decide())
}

#[test]
fn a_primary_that_can_go_on_is_preferred_to_a_takeover() {
    let (pair, reports) = (mirrored(), Side::BOTH.map(|side| report(side, mirrored(), cut_off)));
    assert_eq!(decide(pair, &reports), Some(GoAlone));
    assert_eq!(decide(pair, &reports[1..]), Some(BeginTakeover));
    assert_eq!(
        ask(pair, &reports[1..], |it| Situation { takes_over_automatically: false, ..it }.decide()),
        None
    );
}

#[test]
fn a_takeover_needs_a_current_standby() {
    let grant = |pair, change: fn(&mut Report)| {
        ask(pair, &[report(Second, pair, change)], |situation| situation.grant(Request::TakeOver))
    };
    assert_eq!(grant(mirrored(), cut_off), Ok(BeginTakeover));
    assert_eq!(grant(after(mirrored(), &[GoAlone]), cut_off), Err(Refused::Stale));
    assert_eq!(grant(mirrored(), |it| it.facts.differing_bytes = 4096), Err(Refused::Stale));
    assert_eq!(grant(mirrored(), |it| it.facts.incarnation = Some(Incarnation(8))), Err(Refused::Rebooted));
    assert_eq!(grant(mirrored(), |it| it.note.fence -= 1), Err(Refused::Changing));
}

#[test]
fn a_standby_is_promoted_after_it_has_cut_the_link_and_flushed() {
    let pair = after(mirrored(), &[BeginTakeover]);
    for (link, is_flushed, expected) in
        [(Link::Off, true, Some(Promote)), (Link::Off, false, None), (Link::Waiting, true, None)]
    {
        let standby = report(Second, pair, |it| (it.facts.link, it.is_flushed) = (link, is_flushed));
        assert_eq!(decide(pair, &[standby]), expected);
    }
}

#[test]
fn a_standby_is_admitted_after_it_has_noted_the_resynchronization() {
    let pair = after(mirrored(), &[GoAlone]);
    for (noted, expected) in [(None, None), (Some(Incarnation(8)), None), (Some(BOOT), Some(AdmitStandby))] {
        let standby = report(Second, pair, |it| it.note.unflushed_in = noted);
        assert_eq!(decide(pair, &[report(First, pair, |_| ()), standby]), expected);
    }
}

#[test]
fn an_adoption_takes_the_newest_record_unless_that_may_lose_writes() {
    let adopting = after(forced(First), &[ADOPTION]);
    let adopt = |first, second, is_ahead| {
        let reports = [(First, first), (Second, second)].map(|(side, pair)| {
            report(side, pair, |it| (it.note.fence, it.note.is_ahead) = (adopting.epoch, is_ahead))
        });
        decide(adopting, &reports)
    };
    let promoted = after(mirrored(), &[BeginTakeover, Promote]);
    assert_eq!(adopt(mirrored(), promoted, false), Some(Adopt { primary: Second, lineage: 1 }));
    assert_eq!(adopt(mirrored(), mirrored(), true), None);
    assert_eq!(adopt(forced(First), forced(Second), false), None);
}

#[test]
fn no_server_is_forced_while_the_founder_serves_without_asking() {
    let pair = after(mirrored(), &[ADOPTION]);
    let empty = report(Second, pair, |it| (it.note.pair, it.facts) = (None, Facts::default()));
    assert_eq!(ask(pair, &[empty], |it| it.grant(Request::Force(Second))), Err(Refused::NotAdopted));
}

/// A machine on which each action succeeds.
struct Recorder {
    facts: Facts,
    actions: Vec<Action>,
    note: Note,
}

impl Machine for Recorder {
    fn facts(&mut self) -> io::Result<Facts> {
        Ok(self.facts)
    }

    fn act(&mut self, action: Action) -> io::Result<()> {
        let facts = &mut self.facts;
        match action {
            Action::Attach => facts.incarnation = Some(Incarnation(9)),
            Action::Forget | Action::Abandon | Action::Bypass => {
                let (Facts { is_open, has_cache, .. }, is_bypassing) = (*facts, action == Action::Bypass);
                *facts = Facts { is_open, has_cache, is_bypassing, ..Facts::default() };
            }
            Action::Unexport => {
                (facts.is_exporting, facts.is_bypassing) = (false, false);
                if facts.maintenance == Maintenance::Asked {
                    facts.maintenance = Maintenance::Reached;
                }
            }
            Action::Connect { .. } => facts.link = Link::Waiting,
            Action::Disconnect => facts.link = Link::Off,
            Action::Promote { .. } | Action::Retire => facts.is_primary = action != Action::Retire,
            Action::Resume => facts.is_suspended = false,
            Action::Export => facts.is_exporting = true,
            Action::Open | Action::Close => facts.is_open = Some(action == Action::Open),
            Action::Flush | Action::Distrust => {}
        }
        self.actions.push(action);
        Ok(())
    }

    fn store(&mut self, note: &Note) -> io::Result<()> {
        self.note = note.clone();
        Ok(())
    }
}

fn start(Report { side, note, facts, .. }: Report) -> (Member, Recorder) {
    (Member::new(1, side, note.clone()), Recorder { facts, actions: Vec::new(), note })
}

/// What a new process does in this state.
fn actions(state: Report, order: Option<Pair>) -> Vec<Action> {
    let (mut member, mut machine) = start(state);
    member.follow(
        &mut machine,
        order
            .map(|pair| Order { cluster: cluster(), pair, advice: Advice::default(), letter: Vec::new() })
            .as_ref(),
    );
    machine.actions
}

#[test]
fn a_suspended_primary_goes_on_only_with_a_permission_that_is_not_late() {
    use Action::{Close, Connect, Disconnect, Open, Resume};
    let alone = after(mirrored(), &[GoAlone]);
    let admitting = after(alone, &[AdmitStandby]);
    assert_eq!(actions(report(First, mirrored(), cut_off), None), [Close]);
    assert_eq!(actions(report(First, mirrored(), cut_off), Some(alone)), [Close, Disconnect, Resume, Open]);
    assert_eq!(actions(report(First, after(admitting, &MIRRORED), cut_off), Some(alone)), [Close]);
    let serving = report(First, alone, |it| it.facts.link = Link::Off);
    assert_eq!(actions(serving, Some(admitting)), [Connect { gives_way: false }]);
}

#[test]
fn a_deposed_primary_closes_its_port_first() {
    let promoted = after(mirrored(), &[BeginTakeover, Promote]);
    assert_eq!(
        actions(report(First, mirrored(), |_| ()), Some(promoted))[..2],
        [Action::Close, Action::Abandon]
    );
}

fn rebooted(report: &mut Report) {
    let (incarnation, disk) = (Some(Incarnation(8)), Disk::Consistent);
    report.facts = Facts { incarnation, disk, is_open: Some(false), has_cache: true, ..Facts::default() };
}

#[test]
fn a_rebooted_primary_goes_on_only_after_the_standby_has_answered() {
    let (pair, primary) = (mirrored(), report(First, mirrored(), rebooted));
    assert_eq!(decide(pair, std::slice::from_ref(&primary)), None);
    assert_eq!(decide(pair, &[primary, report(Second, pair, cut_off)]), Some(GoAlone));
}

#[test]
fn a_rebooted_primary_waits_for_a_leader() {
    let alone = after(mirrored(), &[GoAlone]);
    assert_eq!(actions(report(First, alone, rebooted), None), []);
    let promote = Action::Promote { is_alone: true, is_forced: false };
    assert_eq!(actions(report(First, alone, rebooted), Some(alone)), [promote]);
}

#[test]
fn a_resynchronization_that_was_not_flushed_is_repeated_in_full() {
    let alone = after(mirrored(), &[GoAlone]);
    for unflushed_in in [None, Some(BOOT)] {
        let mut standby = report(Second, alone, rebooted);
        standby.note.unflushed_in = unflushed_in;
        assert_eq!(actions(standby, Some(alone)).contains(&Action::Forget), unflushed_in.is_some());
    }
}

/// The note after the server has run with or without a cache, and has then stopped in this way.
fn note_after(side: Side, has_cache: bool, stop: impl FnOnce(&mut Member, &mut Recorder)) -> Note {
    let (mut member, mut machine) = start(report(side, mirrored(), |it| it.facts.has_cache = has_cache));
    member.follow(&mut machine, None);
    stop(&mut member, &mut machine);
    machine.note
}

/// Whether the server with this note gets a full copy when it returns as the standby.
fn is_replaced(side: Side, note: Note, has_cache: bool) -> bool {
    let alone = Pair { primary: side.other(), ..after(mirrored(), &[GoAlone]) };
    let mut standby = report(side, alone, rebooted);
    (standby.note, standby.facts.has_cache) = (note, has_cache);
    actions(standby, Some(alone)).contains(&Action::Forget)
}

#[test]
fn a_copy_that_had_a_cache_is_replaced_after_an_unclean_stop() {
    for side in Side::BOTH {
        for (had_cache, has_cache) in [(true, true), (true, false), (false, true), (false, false)] {
            assert_eq!(is_replaced(side, note_after(side, had_cache, |_, _| ()), has_cache), had_cache);
        }
        let left = note_after(side, true, |member, machine| member.leave(machine).unwrap());
        assert!(!is_replaced(side, left, true));
    }
}

#[test]
fn a_stop_is_not_clean_after_a_failure_of_the_disk_or_an_earlier_power_cut() {
    let changes: [fn(&mut Facts); 2] =
        [|it| it.disk = Disk::Failed, |it| it.incarnation = Some(Incarnation(6))];
    for change in changes {
        let note = note_after(Second, true, |member, machine| {
            change(&mut machine.facts);
            member.follow(machine, None);
            member.leave(machine).unwrap();
        });
        assert!(is_replaced(Second, note, true));
    }
}

#[test]
fn a_primary_connects_and_retires_only_if_no_request_can_be_stuck() {
    let (admitting, switching) =
        (after(mirrored(), &[GoAlone, AdmitStandby]), after(mirrored(), &[PairChange::BeginSwitchOver]));
    for has_stuck_request in [Some(true), None, Some(false)] {
        let does = |pair, link, action| {
            let primary = report(First, pair, |it| {
                (it.facts.link, it.facts.has_stuck_request) = (link, has_stuck_request)
            });
            actions(primary, Some(pair)).contains(&action)
        };
        let is_clear = has_stuck_request == Some(false);
        assert_eq!(does(admitting, Link::Off, Action::Connect { gives_way: false }), is_clear);
        assert_eq!(does(switching, Link::Connected, Action::Retire), is_clear);
        assert_eq!(does(admitting, Link::Waiting, Action::Disconnect), has_stuck_request == Some(true));
    }
}

#[test]
fn drbd_cannot_reconnect_by_itself_once_io_is_resumed() {
    use Action::{Close, Disconnect, Resume};
    let admitting = after(mirrored(), &[GoAlone, AdmitStandby]);
    assert_eq!(actions(report(First, admitting, cut_off), Some(admitting))[..3], [Close, Disconnect, Resume]);
}

#[test]
fn a_standby_connects_only_once_it_is_admitted() {
    let alone = after(mirrored(), &[GoAlone]);
    assert_eq!(actions(report(Second, alone, rebooted), Some(alone)), []);
    let connect = Action::Connect { gives_way: true };
    assert_eq!(actions(report(Second, alone, rebooted), Some(after(alone, &[AdmitStandby]))), [connect]);
}

/// A leader gives up a switch-over for any problem, and a switch-over is the way to replace a disk.
#[test]
fn a_stuck_request_is_a_problem_of_the_report_and_a_cache_is_not() {
    let problem = |change: fn(&mut Report)| {
        let (mut member, mut machine) = start(report(First, mirrored(), change));
        member.follow(&mut machine, None).problem
    };
    assert_eq!(problem(|it| it.facts.has_stuck_request = Some(true)).as_deref(), Some(STUCK_REQUEST));
    assert_eq!(problem(|it| it.facts.has_cache = true), None);
}

#[test]
fn a_forced_copy_is_distrusted_also_after_an_adoption() {
    let adopted =
        after(forced(Second), &[ADOPTION, Adopt { primary: Second, lineage: forced(Second).lineage }]);
    for pair in [forced(Second), adopted] {
        assert!(actions(report(Second, mirrored(), rebooted), Some(pair)).contains(&Action::Distrust));
    }
}

#[test]
fn a_primary_notes_its_failed_disk_before_it_leaves() {
    let (mut member, mut machine) = start(report(First, mirrored(), |it| it.facts.disk = Disk::Failed));
    member.leave(&mut machine).unwrap();
    assert!(machine.note.is_behind);
}

#[test]
fn messages_keep_each_value_and_refuse_unknown_ones() {
    for pair in [mirrored(), after(forced(Second), &[AdmitStandby])] {
        let advice = Advice { keeps_failed_copy: pair.admits_standby, wants_reading: !pair.admits_standby };
        let order = Order { cluster: cluster(), pair, advice, letter: vec![1] };
        assert_eq!(messages::order(messages::of_order(Some(&order))), Ok(Some(order)));
        let report = report(First, pair, |it| {
            (it.note.unflushed_in, it.note.is_ahead, it.facts.differing_bytes) = (Some(BOOT), true, 4096);
            (it.note.cached_in, it.problem) = (Some(Incarnation(8)), Some("no disk".to_owned()));
            (it.facts.writing, it.facts.maintenance) = (Writing::ShutDown, Maintenance::Reached);
            (it.facts.is_bypassing, it.checks.unreadable_at) = (true, Some(8192));
            it.checks.verification = Some(Verification { age_ms: 1, differing_bytes: 2 });
            it.checks.verification_problem = Some("they differ".to_owned());
            it.checks.letter = vec![1];
            it.checks.has_unsaved_differences = true;
        });
        let mut message = messages::of_report(report.clone());
        assert_eq!(messages::report(message.clone()), Ok(report));
        message.disk = "new".to_owned();
        assert!(messages::report(message).is_err());
    }
    assert_eq!(messages::order(messages::of_order(None)), Ok(None));
}

/// Servers, controllers and `ctl` of different versions exchange these strings.
#[test]
fn released_names_stay() {
    use messages::OperatorAction;
    let sent = |change: &dyn Fn(&mut Report)| {
        let report = report(First, mirrored(), change);
        let message = messages::of_report(report.clone());
        assert_eq!(messages::report(message.clone()), Ok(report));
        message
    };
    assert_eq!(Side::BOTH.map(|side| sent(&|it| it.side = side).side), ["first", "second"]);
    assert_eq!(
        [Link::Off, Link::Waiting, Link::Copying, Link::Verifying, Link::Connected]
            .map(|link| sent(&|it| it.facts.link = link).link),
        ["off", "waiting", "copying", "verifying", "connected"]
    );
    assert_eq!(
        [Disk::Unknown, Disk::Failed, Disk::Incomplete, Disk::Consistent, Disk::UpToDate]
            .map(|disk| sent(&|it| it.facts.disk = disk).disk),
        ["unknown", "failed", "incomplete", "consistent", "up to date"]
    );
    for (phase, name) in [
        (PairPhase::Adopting, "adopting"),
        (PairPhase::Alone, "alone"),
        (PairPhase::Mirrored, "mirrored"),
        (PairPhase::SwitchingOver, "switching over"),
        (PairPhase::TakingOver, "taking over"),
    ] {
        assert_eq!(sent(&|it| it.note.pair = Some(Pair { phase, ..mirrored() })).record.unwrap().phase, name);
    }
    for (action, name) in [
        (OperatorAction::SwitchOver, "switch over"),
        (OperatorAction::TakeOver, "take over"),
        (OperatorAction::Force, "force"),
        (OperatorAction::Adopt, "adopt"),
        (OperatorAction::Forget, "forget"),
    ] {
        assert_eq!((action.name().as_str(), OperatorAction::parse(name)), (name, Some(action)));
    }
    assert_eq!(["take_over", "TakeOver", ""].map(OperatorAction::parse), [None; 3]);
}
