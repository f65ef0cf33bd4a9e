//! Servers that are neither healthy nor dead.

use Action::{Bypass, Close, Connect, Export, Forget, Open, Unexport};
use PairChange::BeginSwitchOver;

use super::*;

const LONG: Duration = Duration::from_secs(600);

fn both(pair: Pair, primary: impl FnOnce(&mut Report), standby: impl FnOnce(&mut Report)) -> [Report; 2] {
    [report(First, pair, primary), report(Second, pair, standby)]
}

/// Long after the last change, and without automatic takeover.
fn decide_later(pair: Pair, reports: &[Report], misses_pool: bool) -> Option<PairChange> {
    ask(pair, reports, |it| {
        Situation { unchanged_for: LONG, misses_pool, takes_over_automatically: false, ..it }.decide()
    })
}

fn grant(reports: &[Report], request: Request) -> Result<PairChange, Refused> {
    ask(mirrored(), reports, |it| it.grant(request))
}

#[test]
fn a_primary_that_cannot_write_is_replaced_and_a_doubtful_one_may_be() {
    for (writing, decided, granted) in [
        (Writing::Prompt, None, Err(Refused::PrimaryServes)),
        (Writing::Unknown, None, Ok(BeginTakeover)),
        (Writing::Late, None, Ok(BeginTakeover)),
        (Writing::Stalled, Some(BeginTakeover), Ok(BeginTakeover)),
        (Writing::ShutDown, Some(BeginTakeover), Ok(BeginTakeover)),
    ] {
        let reports = both(mirrored(), |it| it.facts.writing = writing, |_| ());
        assert_eq!(decide_later(mirrored(), &reports, false), decided, "{writing:?}");
        assert_eq!(grant(&reports, Request::TakeOver), granted, "{writing:?}");
        assert_eq!(grant(&reports, Request::Force(Second)).is_ok(), decided.is_some(), "{writing:?}");
    }
}

#[test]
fn a_file_system_that_is_shut_down_is_hidden_from_the_nodes() {
    assert_eq!(actions(report(First, mirrored(), |it| it.facts.writing = Writing::ShutDown), None), [Close]);
}

#[test]
fn a_lost_network_needs_two_witnesses() {
    let (pair, misses) = (mirrored(), |it: &mut Report| it.checks.misses_primary = true);
    let reports = both(pair, |_| (), misses);
    assert_eq!(decide_later(pair, &reports, true), Some(BeginSwitchOver));
    assert_eq!(decide_later(pair, &reports[1..], true), Some(BeginTakeover));
    assert_eq!(decide_later(pair, &reports, false), None);
    assert_eq!(grant(&reports, Request::SwitchOver), Err(Refused::Unable));
    assert_eq!(grant(&reports, Request::TakeOver), Ok(BeginTakeover));
    assert_eq!(decide_later(pair, &both(pair, |_| (), |_| ()), true), None);
    assert_eq!(decide_later(pair, &both(pair, |it| it.facts.is_open = Some(false), misses), true), None);
}

#[test]
fn no_change_of_the_primary_waits_for_ever() {
    let (switching, taking) = (after(mirrored(), &[BeginSwitchOver]), after(mirrored(), &[BeginTakeover]));
    let (busy, unflushed) =
        (both(switching, |_| (), |_| ()), both(taking, cut_off, |it| it.is_flushed = false));
    for (pair, reports, way_out) in [
        (switching, &busy[..], Mirror),
        (switching, &busy[1..], BeginTakeover),
        (taking, &unflushed[..], GoAlone),
    ] {
        assert_eq!((decide(pair, reports), decide_later(pair, reports, false)), (None, Some(way_out)));
    }
}

#[test]
fn a_standby_that_could_not_serve_is_promoted_only_by_force() {
    let unable = |it: &mut Report| it.checks.obstacle = Some("no target".to_owned());
    let mut reports = both(mirrored(), |it| it.facts.writing = Writing::Stalled, unable);
    assert_eq!(decide(mirrored(), &reports), None);
    assert_eq!(
        [Request::SwitchOver, Request::TakeOver].map(|it| grant(&reports, it)),
        [Err(Refused::Unable); 2]
    );
    cut_off(&mut reports[1]);
    assert_eq!(decide(mirrored(), &reports[1..]), None);
    assert!(grant(&reports[1..], Request::Force(Second)).is_ok());
}

#[test]
fn a_standby_with_unsaved_differences_is_promoted_only_by_an_operator() {
    for (are_unsaved, decision) in [(false, Some(BeginTakeover)), (true, None)] {
        let mut reports = both(mirrored(), |_| (), |_| ());
        reports[1].checks.has_unsaved_differences = are_unsaved;
        assert_eq!(grant(&reports, Request::SwitchOver), Ok(BeginSwitchOver));
        cut_off(&mut reports[1]);
        assert_eq!(decide(mirrored(), &reports[1..]), decision);
        assert_eq!(grant(&reports[1..], Request::TakeOver), Ok(BeginTakeover));
    }
}

#[test]
fn a_standby_with_bad_sectors_replaces_only_a_primary_that_has_failed() {
    let mut reports = both(mirrored(), |it| it.checks.standby_has_bad_sectors = true, |_| ());
    assert_eq!(grant(&reports, Request::SwitchOver), Err(Refused::BadSectors));
    reports[0].facts.writing = Writing::Stalled;
    assert_eq!(decide(mirrored(), &reports), Some(BeginTakeover));
}

#[test]
fn a_primary_that_does_not_serve_still_gets_a_standby() {
    let alone = after(mirrored(), &[GoAlone]);
    let unmounted = |it: &mut Report| (it.facts.is_exporting, it.facts.link) = (false, Link::Off);
    let reports = both(alone, unmounted, |it| it.note.unflushed_in = Some(BOOT));
    assert_eq!(decide(alone, &reports), Some(AdmitStandby));
    assert_eq!(
        actions(reports[0].clone(), Some(after(alone, &[AdmitStandby])))[0],
        Connect { gives_way: false }
    );
}

#[test]
fn a_failed_copy_is_kept_until_the_other_one_has_proven_readable() {
    let pair = after(mirrored(), &[GoAlone]);
    for (reading, is_overwritten) in
        [(Reading::Unproven, false), (Reading::Readable, true), (Reading::Unsupported, true)]
    {
        let [primary, standby] =
            both(pair, |it| it.facts.reading = reading, |it| it.facts.disk = Disk::Failed);
        let (mut member, mut machine) = start(standby);
        let mut follow = |reports: &[Report]| {
            let advice = ask(pair, reports, |it| it.advice());
            (
                member.follow(
                    &mut machine,
                    Some(&Order { cluster: cluster(), pair, advice, letter: Vec::new() }),
                ),
                advice,
            )
        };
        let (standby, _) = follow(&[]);
        assert!(follow(&[primary, standby]).1.wants_reading);
        assert_eq!(machine.actions.contains(&Forget), is_overwritten, "{reading:?}");
    }
}

#[test]
fn a_failed_disk_is_used_again_only_if_it_has_every_write() {
    let alone = after(mirrored(), &[GoAlone]);
    for (pair, has_failed_alone, expected) in
        [(alone, true, true), (alone, false, false), (mirrored(), true, false)]
    {
        let failed = report(First, pair, |it| {
            (it.facts.disk, it.facts.has_failed_alone) = (Disk::Failed, has_failed_alone)
        });
        assert_eq!(actions(failed, Some(pair)).starts_with(&[Close, Bypass]), expected);
    }
}

#[test]
fn a_pool_that_is_mounted_past_drbd_is_never_connected() {
    let admitting = after(mirrored(), &[GoAlone, AdmitStandby]);
    let does = |pair, reading| {
        let bypass = |it: &mut Report| {
            (it.facts.is_bypassing, it.facts.link, it.facts.reading) = (true, Link::Off, reading)
        };
        actions(report(First, pair, bypass), Some(pair))
    };
    assert_eq!(does(admitting, Reading::Unproven), []);
    assert_eq!(
        does(admitting, Reading::Readable),
        [Close, Unexport, Connect { gives_way: false }, Export, Open]
    );
    assert_eq!(does(after(admitting, &[Mirror]), Reading::Unproven), [Close, Unexport]);
}

#[test]
fn a_disk_that_has_failed_is_copied_only_after_the_proof_also_without_a_bypass() {
    let admitting = after(mirrored(), &[GoAlone, AdmitStandby]);
    let failed =
        report(First, admitting, |it| (it.facts.disk, it.facts.has_failed_alone) = (Disk::Failed, true));
    let (mut member, mut machine) = start(failed);
    let note = member.follow(&mut machine, None).note;
    for (reading, expected) in
        [(Reading::Unproven, &[][..]), (Reading::Readable, &[Connect { gives_way: false }])]
    {
        let again = report(First, admitting, |it| {
            (it.note, it.facts.link, it.facts.reading) = (note.clone(), Link::Off, reading)
        });
        assert!(member.needs_reading(&again.facts));
        assert_eq!(actions(again, Some(admitting)), expected);
    }
}

#[test]
fn maintenance_unmounts_the_pool_and_keeps_the_mirror() {
    let (mut member, mut machine) =
        start(report(First, mirrored(), |it| it.facts.maintenance = Maintenance::Asked));
    let reports =
        [member.follow(&mut machine, None), report(Second, mirrored(), |it| it.checks.misses_primary = true)];
    assert_eq!(machine.actions, [Close, Unexport]);
    assert_eq!(decide_later(mirrored(), &reports, true), None);
    assert_eq!(grant(&reports, Request::SwitchOver), Err(Refused::InMaintenance));
}

#[test]
fn a_report_of_the_last_release_claims_nothing_new() {
    let mut message = messages::of_report(report(First, mirrored(), |_| ()));
    (message.writing, message.reading, message.maintenance) = Default::default();
    let facts = messages::report(message).unwrap().facts;
    assert!(facts.is_serving() && (facts.writing, facts.reading) == (Writing::Unknown, Reading::Unsupported));
}
