//! How long a side has to be stale before it is reaped, and when that time restarts.

use super::*;

#[test]
fn an_overdue_migration_that_ends_by_an_unpublish_has_succeeded() {
    for kubevirt in [None, Some(KubeVirt::Ended { lost: Side::Source, how: "succeeded".to_owned() })] {
        let mut story = Story::overdue();
        story.pass_reporting(TIMEOUT.as_secs(), &in_use(), &in_use());
        // The VM is on the target: kubelet has unmounted the volume, and the attacher is slow.
        story.evidence.kubevirt.extend(kubevirt.map(|kubevirt| (volume(0), kubevirt)));
        story.pass_reporting(REAP_AFTER.as_secs() - 1, &IDLE, &in_use());
        story.ledger.unpublish(0, "a");
        story.pass_reporting(60, &IDLE, &in_use());
        story.ledger.report_disconnected(0, "a");
        assert_eq!(story.accepted, []);
        assert_eq!(story.ledger.state.ended_migrations()[0].outcome, MigrationOutcome::Success);
    }
}

#[test]
fn the_stale_time_restarts_after_any_interruption() {
    let almost = REAP_AFTER.as_secs() - 1;
    let mut story = Story::overdue();
    for _ in 0..10 {
        story.pass_reporting(almost, &in_use(), &IDLE);
        story.pass_reporting(1, &in_use(), &in_use());
        story.pass_reporting(almost, &IDLE, &in_use());
    }
    assert_eq!(story.accepted, [], "in use in between, and alternating sides");
    // The process was paused: the side may have been in use meanwhile.
    story.pass_reporting(almost, &in_use(), &IDLE);
    story.ledger.now += Duration::from_secs(60);
    story.pass_reporting(almost, &in_use(), &IDLE);
    assert_eq!(story.accepted, []);
    // A new leader starts at zero.
    story.next_leader();
    story.pass_reporting(almost, &in_use(), &IDLE);
    assert_eq!(story.accepted, []);
    story.pass_reporting(3, &in_use(), &IDLE);
    assert_eq!(story.reaped(), ["b"]);
}

#[test]
fn an_old_listing_delays_the_reaping_and_does_not_restart_the_stale_time() {
    let mut story = Story::overdue();
    story
        .evidence
        .kubevirt
        .insert(volume(0), KubeVirt::Ended { lost: Side::Target, how: "failed".to_owned() });
    story.evidence.is_listing_old = true;
    story.pass_reporting(3 * REAP_AFTER.as_secs(), &in_use(), &IDLE);
    assert_eq!(story.accepted, []);
    story.evidence.is_listing_old = false;
    story.pass_reporting(2, &in_use(), &IDLE);
    assert_eq!(story.reaped(), ["b"]);
}
