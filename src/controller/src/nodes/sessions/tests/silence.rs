//! Who is cut off for not answering. The fixture's `cut_after` is 2 s.

use super::*;

/// Node a uses the volume.
fn in_use(mut leader: Fixture) -> Fixture {
    leader.attach("a");
    leader.report_now(1, "a", 0, &[held()]);
    leader
}

impl Fixture {
    fn ask_a(&mut self) -> u64 {
        self.core.ask([&node("a")], self.now).0
    }

    /// The seconds until a cut is proposed, if that happens within `limit`.
    fn seconds_until_cut(&mut self, limit: u64) -> Option<u64> {
        (1..=limit).find(|_| {
            self.now += seconds(1);
            matches!(self.step(Event::Tick)[..], [Effect::Propose { command: Command::Cut { .. }, .. }])
        })
    }
}

#[test]
fn a_node_that_leaves_an_order_unanswered_is_cut_off_from_a_revoked_volume() {
    let mut leader = in_use(Fixture::cutting());
    leader.ask_a();
    leader.unpublish("a", true);
    assert_eq!(leader.seconds_until_cut(100), Some(2));
    assert_eq!(leader.step(Event::LedgerChanged), [], "proposed twice");
    assert_eq!(leader.seconds_until_cut(100), Some(1), "a lost proposal is repeated");
}

#[test]
fn a_node_that_loses_its_session_is_cut_off_from_a_revoked_volume() {
    let mut leader = in_use(Fixture::cutting());
    leader.unpublish("a", true);
    leader.step(Event::Ended { session: SessionId(1), node: node("a") });
    assert_eq!(leader.seconds_until_cut(100), Some(2));
}

#[test]
fn a_node_that_answers_and_uses_the_volume_is_not_cut_off() {
    let mut leader = in_use(Fixture::cutting());
    leader.unpublish("a", true);
    for _ in 0..10 {
        let order = leader.ask_a();
        assert_eq!(leader.seconds_until_cut(1), None);
        leader.report_now(1, "a", order, &[held()]);
        assert_eq!(leader.seconds_until_cut(10), None);
    }
}

#[test]
fn a_node_that_confirms_an_order_has_a_session_timeout_for_its_report() {
    let mut leader = in_use(Fixture::cutting());
    leader.ask_a();
    leader.unpublish("a", true);
    leader.core.silence.answer_received(&node("a"));
    assert_eq!(leader.seconds_until_cut(100), Some(SESSION_TIMEOUT.as_secs() + 2));
}

#[test]
fn a_silent_node_keeps_a_volume_that_is_not_revoked() {
    let mut leader = in_use(Fixture::cutting());
    leader.ask_a();
    leader.step(Event::LedgerChanged);
    assert_eq!(leader.seconds_until_cut(100), None);
}

#[test]
fn a_new_leader_gives_nodes_the_time_to_find_it() {
    let mut leader = in_use(Fixture::cutting());
    leader.ask_a();
    leader.unpublish("a", true);
    leader.step(Event::BecameLeader { term: TERM + 1 });
    leader.ask_a();
    assert_eq!(leader.seconds_until_cut(100), Some(SESSION_TIMEOUT.as_secs() + 2));
}

#[test]
fn a_pause_of_the_leader_is_not_silence_of_the_node() {
    let mut leader = in_use(Fixture::cutting());
    leader.ask_a();
    leader.unpublish("a", true);
    leader.now += seconds(60);
    assert_eq!(leader.step(Event::Tick), []);
}

#[test]
fn nothing_is_cut_on_an_appliance_with_shared_exports() {
    let mut leader = in_use(Fixture::new());
    leader.ask_a();
    leader.unpublish("a", true);
    assert_eq!(leader.seconds_until_cut(100), None);
}
