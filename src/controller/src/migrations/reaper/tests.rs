//! Scenarios of the reaper, with a real ledger, changing leaders and an injected clock.

use state_machine::{MigrationOutcome, OffProof};

use super::testing::{FakeEvidence, IDLE, Ledger, REAP_AFTER, TIMEOUT, in_use, node, volume};
use super::*;
use crate::nodes::sessions::ConnectionState;

mod stale;

/// More effects than this after one event are an endless loop.
const MAX_EFFECTS: usize = 10_000;

/// When the leader crashes, counted in effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Crash {
    Never,
    /// Before the effect is performed.
    Before(usize),
    /// After the effect, and before the reaper has its result.
    After(usize),
}

struct Story {
    ledger: Ledger,
    evidence: FakeEvidence,
    reaper: Reaper,
    term: u64,
    reports: Vec<Report>,
    requests: Vec<BTreeSet<NodeId>>,
    accepted: Vec<Command>,
    refused: usize,
    /// The ledger refuses all proposals of the reaper.
    refuses: bool,
    performed: usize,
    crash: Crash,
}

impl Story {
    fn new(ledger: Ledger) -> Self {
        let mut story = Self {
            ledger,
            evidence: FakeEvidence::default(),
            reaper: Reaper::new(0, REAP_AFTER, Duration::ZERO),
            term: 0,
            reports: Vec::new(),
            requests: Vec::new(),
            accepted: Vec::new(),
            refused: 0,
            refuses: false,
            performed: 0,
            crash: Crash::Never,
        };
        story.next_leader();
        story
    }

    /// Volume 0 migrates from a to b; both are connected.
    fn migrating() -> Self {
        let mut ledger = Ledger::with(1, &["a", "b", "c"]);
        assert!(ledger.attach(0, "a") && ledger.attach(0, "b"));
        Self::new(ledger)
    }

    /// As [`Story::migrating`], at the deadline.
    fn overdue() -> Self {
        let mut story = Self::migrating();
        story.pass(TIMEOUT.as_secs());
        assert_eq!(story.ledger.phase(0), "Overdue");
        story
    }

    fn next_leader(&mut self) {
        self.term += 1;
        self.reaper = Reaper::new(self.term, REAP_AFTER, self.ledger.now);
        self.evidence.drop_sessions();
        self.handle(Event::Timer);
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        let view = View { state: &self.ledger.state, evidence: &self.evidence };
        self.reaper.step(event, self.ledger.now, view)
    }

    fn handle(&mut self, event: Event) {
        let limit = self.performed + MAX_EFFECTS;
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            for effect in self.step(event) {
                let here = self.performed;
                assert!(here < limit, "the reaper repeats {effect:?} without end");
                self.performed += 1;
                if self.crash == Crash::Before(here) {
                    return self.next_leader();
                }
                let follows = self.perform(effect);
                if self.crash == Crash::After(here) {
                    return self.next_leader();
                }
                events.extend(follows);
            }
        }
    }

    fn perform(&mut self, effect: Effect) -> Option<Event> {
        match effect {
            Effect::RequestReports { nodes } => {
                let number = self.evidence.request_reports(&nodes);
                self.requests.push(nodes);
                Some(Event::ReportsRequested { number })
            }
            Effect::Propose { term, command } => {
                assert_eq!(term, self.term);
                if self.refuses {
                    self.refused += 1;
                    return Some(Event::Proposed { answer: Answer::Refused { why: "so".to_owned() } });
                }
                let answer = Answer::from(self.ledger.commit(command.clone()));
                assert_eq!(answer, Answer::Accepted, "{command:?}");
                self.accepted.push(command);
                Some(Event::Proposed { answer })
            }
            Effect::Report(report) => {
                self.reports.push(report);
                None
            }
        }
    }

    /// Lets time pass, with a tick of the ledger each second.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.ledger.now += Duration::from_secs(1);
            self.evidence.now = self.ledger.now;
            self.ledger.commit(Command::Tick);
            self.handle(Event::Changed);
            self.handle(Event::Timer);
        }
    }

    /// The node reports this connection of volume 0.
    fn report(&mut self, name: &str, connection: ConnectionState) {
        self.evidence.report(0, name, connection);
    }

    /// Lets time pass, while both nodes report every second.
    fn pass_reporting(&mut self, seconds: u64, source: &ConnectionState, target: &ConnectionState) {
        for _ in 0..seconds {
            self.report("a", source.clone());
            self.report("b", target.clone());
            self.pass(1);
        }
    }

    fn set_standing(&mut self, name: &str, standing: NodeStatus) {
        self.evidence.standing.insert(node(name), standing);
    }

    /// The nodes that were reaped, in order.
    fn reaped(&self) -> Vec<&str> {
        let decisions = self.accepted.iter().filter_map(|command| {
            let Command::Reap { decision, .. } = command else { return None };
            Some(decision.stale.as_str())
        });
        decisions.collect()
    }

    fn last_report(&self) -> &Report {
        self.reports.last().unwrap()
    }
}

#[test]
fn a_migration_before_its_deadline_is_ignored() {
    let mut story = Story::migrating();
    story.pass_reporting(TIMEOUT.as_secs() - 1, &in_use(), &IDLE);
    assert!(!story.reaper.needs_reports());
    assert_eq!((story.reports, story.requests, story.accepted), (vec![], vec![], vec![]));
}

#[test]
fn only_reports_requested_after_the_deadline_count() {
    let mut story = Story::migrating();
    story.pass_reporting(TIMEOUT.as_secs(), &in_use(), &IDLE);
    assert_eq!(story.ledger.phase(0), "Overdue");
    assert!(story.reaper.needs_reports());
    assert_eq!(story.requests, [BTreeSet::from([node("a"), node("b")])]);
    story.pass(3);
    assert_eq!(story.reaped(), Vec::<&str>::new(), "both reports are from before the deadline");
    assert!(story.last_report().what.contains("no report since the deadline"), "{:?}", story.reports);
    story.report("b", IDLE);
    story.pass(1);
    assert_eq!(story.reaped(), Vec::<&str>::new(), "only one side has reported since");
    story.report("a", in_use());
    story.pass(REAP_AFTER.as_secs());
    assert_eq!(story.reaped(), Vec::<&str>::new(), "it may be about to be unpublished");
    assert!(story.last_report().what.contains("in 10 s, unless it is unpublished"), "{:?}", story.reports);
    story.pass(1);
    assert_eq!(story.reaped(), ["b"]);
    assert_eq!(story.ledger.phase(0), "Reaping");
    story.ledger.report_disconnected(0, "b");
    let ended = &story.ledger.state.ended_migrations()[0];
    assert_eq!(ended.outcome, MigrationOutcome::Timeout);
    assert_eq!(ended.decided_by, "the reaper of term 1, based on node reports");
    assert!(ended.evidence.contains("source a: in use by qemu"), "{}", ended.evidence);
    story.pass(60);
    assert_eq!(story.accepted.len(), 1);
}

#[test]
fn a_slow_migration_in_use_on_both_sides_is_reported_once_and_not_reaped() {
    let mut story = Story::migrating();
    story.pass_reporting(4 * TIMEOUT.as_secs(), &in_use(), &in_use());
    assert_eq!(story.accepted, []);
    let warnings: Vec<_> = story.reports.iter().filter(|report| report.is_warning).collect();
    assert!(
        matches!(&warnings[..], [report] if report.what.contains("both sides are in use")),
        "{warnings:?}"
    );
    assert!(story.reports.len() <= 4, "{:?}", story.reports);
    story.pass_reporting(30, &ConnectionState::Absent, &in_use());
    assert_eq!(story.reaped(), ["a"]);
}

#[test]
fn the_state_in_kubevirt_decides_before_node_reports() {
    let mut story = Story::overdue();
    let running = KubeVirt::Unfinished { phase: "Running".to_owned() };
    story.evidence.kubevirt.insert(volume(0), running);
    story.pass_reporting(120, &in_use(), &IDLE);
    assert_eq!(story.accepted, []);
    let failed = KubeVirt::Ended { lost: Side::Target, how: "failed".to_owned() };
    story.evidence.kubevirt.insert(volume(0), failed);
    story.pass_reporting(5, &in_use(), &in_use());
    assert_eq!(story.accepted, [], "the side without the VM is in use");
    assert!(story.last_report().is_warning, "{:?}", story.last_report());
    story.pass_reporting(REAP_AFTER.as_secs(), &in_use(), &IDLE);
    assert_eq!(story.accepted, [], "it may be about to be unpublished");
    story.pass_reporting(2, &in_use(), &IDLE);
    assert_eq!(story.reaped(), ["b"]);
}

#[test]
fn a_side_with_an_unknown_connection_is_reaped_only_after_silence() {
    let failed = KubeVirt::Ended { lost: Side::Target, how: "failed".to_owned() };
    // It reported use before the deadline, and its session has not expired.
    let mut story = Story::migrating();
    story.evidence.kubevirt.insert(volume(0), failed.clone());
    story.pass_reporting(TIMEOUT.as_secs(), &in_use(), &in_use());
    story.pass(20);
    assert_eq!(story.accepted, []);
    // It reports, but cannot check its connections.
    for _ in 0..100 {
        story.report("b", ConnectionState::Unknown { why: "no sysfs".to_owned() });
        story.pass(1);
    }
    assert_eq!(story.accepted, [], "it is not silent");
    story.pass(28);
    assert_eq!(story.accepted, [], "29 s");
    story.pass(2);
    assert_eq!(story.reaped(), ["b"], "silent for 30 s: the state in KubeVirt is enough");

    // A new leader has received no reports yet.
    let mut story = Story::overdue();
    story.evidence.kubevirt.insert(volume(0), failed);
    story.next_leader();
    story.pass(29);
    assert_eq!(story.accepted, []);
    story.pass(2);
    assert_eq!(story.reaped(), ["b"]);
}

#[test]
fn a_new_leader_continues_after_a_crash_at_any_effect() {
    let run = |crash| {
        let mut story = Story::migrating();
        story.crash = crash;
        for _ in 0..TIMEOUT.as_secs() + 3 * REAP_AFTER.as_secs() {
            story.report("a", in_use());
            story.report("b", IDLE);
            story.pass(1);
        }
        assert_eq!(story.reaped(), ["b"], "{crash:?}: reaped once");
        assert_eq!(story.ledger.phase(0), "Reaping", "{crash:?}");
        story.ledger.report_disconnected(0, "b");
        assert_eq!(story.ledger.holders(0), ["a"]);
        (story.term, story.performed)
    };
    let (_, effects) = run(Crash::Never);
    assert!(effects >= 4, "request, report, proposal, report: {effects}");
    for effect in 0..effects {
        for crash in [Crash::Before(effect), Crash::After(effect)] {
            assert_eq!(run(crash).0, 2, "{crash:?}: one leader crashed");
        }
    }
}

#[test]
fn no_side_is_reaped_while_one_is_being_unpublished() {
    let mut story = Story::overdue();
    story.ledger.unpublish(0, "b");
    story.pass_reporting(30, &in_use(), &IDLE);
    assert_eq!(story.accepted, []);
    story.ledger.report_disconnected(0, "b");
    assert_eq!(story.ledger.state.ended_migrations()[0].outcome, MigrationOutcome::Failed);
}

#[test]
fn a_deleted_node_loses_its_attachments_after_a_minute_of_silence() {
    let mut ledger = Ledger::with(3, &["a", "b"]);
    assert!(ledger.attach(0, "a") && ledger.attach(0, "b") && ledger.attach(1, "b") && ledger.attach(2, "a"));
    let newest = ledger.state.volume(&volume(1)).unwrap().attachments[&node("b")].generation;
    let mut story = Story::new(ledger);
    story.pass(10);
    story.evidence.report(1, "b", IDLE);
    story.set_standing("b", NodeStatus::Missing);
    story.pass(59);
    assert_eq!(story.accepted, []);
    assert_eq!(
        story.reports.len(),
        1 + 1,
        "one for the node, one for the migration that became overdue: {:?}",
        story.reports
    );
    story.pass(1);
    let message_count = story.ledger.state.nodes()[&node("b")].message_count;
    let proof = OffProof::NodeDeleted;
    let is_off = Command::NodeIsOff { node: node("b"), volume: None, up_to: newest, message_count, proof };
    assert_eq!((story.reaped(), story.accepted.last()), (vec!["b"], Some(&is_off)));
    let holders = [story.ledger.holders(0), story.ledger.holders(1), story.ledger.holders(2)];
    assert_eq!(holders, [vec!["a"], vec![], vec!["a"]]);
    story.pass(60);
    assert_eq!(story.accepted.len(), 2);
}

#[test]
fn a_deleted_node_that_reports_within_the_minute_keeps_its_attachments() {
    let mut ledger = Ledger::with(1, &["a"]);
    ledger.attach(0, "a");
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::Missing);
    for _ in 0..5 {
        story.pass(59);
        story.report("a", IDLE);
    }
    assert_eq!(story.accepted, []);
    story.set_standing("a", NodeStatus::Present);
    story.pass(120);
    assert_eq!(story.accepted, [], "the node exists again");
    story.set_standing("a", NodeStatus::Unknown);
    story.pass(120);
    assert_eq!(story.accepted, [], "unknown is not deleted");
}

#[test]
fn silence_restarts_with_a_new_leader_and_after_a_pause() {
    let mut ledger = Ledger::with(1, &["a"]);
    ledger.attach(0, "a");
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::Missing);
    story.pass(59);
    story.next_leader();
    story.pass(59);
    assert_eq!(story.accepted, [], "the second leader has received reports for 59 s");
    // The process is stopped for an hour.
    story.ledger.now += Duration::from_secs(3600);
    story.pass(59);
    assert_eq!(story.accepted, [], "it could not receive reports in that hour");
    story.pass(2);
    assert_eq!(story.accepted.len(), 1);
}

#[test]
fn a_tainted_node_is_off_only_after_its_session_expired() {
    let mut ledger = Ledger::with(2, &["a"]);
    assert!(ledger.attach(0, "a") && ledger.attach(1, "a"));
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::OutOfService);
    for _ in 0..10 {
        story.report("a", in_use());
        story.pass(10);
    }
    assert_eq!(story.accepted, []);
    let warnings: Vec<_> = story.reports.iter().filter(|report| report.is_warning).collect();
    assert!(
        matches!(&warnings[..], [report] if report.what.contains("it is not off")),
        "{:?}",
        story.reports
    );
    story.pass(20);
    assert!(
        matches!(&story.accepted[..], [Command::NodeIsOff { proof: OffProof::OutOfService, .. }]),
        "{:?}",
        story.accepted
    );
    assert!(story.ledger.holders(0).is_empty() && story.ledger.holders(1).is_empty());
}

#[test]
fn a_node_is_declared_off_once_although_its_cut_is_not_confirmed() {
    let mut ledger = Ledger::with_cuts(1, &["a"]);
    assert!(ledger.attach(0, "a"));
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::OutOfService);
    story.pass(60);
    assert!(matches!(&story.accepted[..], [Command::NodeIsOff { .. }]), "{:?}", story.accepted);
    assert!(story.ledger.state.is_being_cut(&volume(0), &node("a")));
}

#[test]
fn silence_restarts_when_the_leader_drops_its_sessions() {
    let mut ledger = Ledger::with(1, &["a"]);
    ledger.attach(0, "a");
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::OutOfService);
    for _ in 0..10 {
        story.report("a", in_use());
        story.pass(10);
    }
    // The leader lost its quorum for a moment and closed all sessions.
    story.evidence.drop_sessions();
    story.pass(29);
    assert_eq!(story.accepted, [], "no report since, but only for 29 s");
    story.pass(1);
    assert_eq!(story.accepted.len(), 1);
}

#[test]
fn a_node_with_new_messages_in_the_ledger_is_not_off() {
    let mut ledger = Ledger::with(2, &["a"]);
    ledger.attach(0, "a");
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::Missing);
    // It reaches another replica, but not the leader.
    for _ in 0..10 {
        story.pass(59);
        story.ledger.report_disconnected(1, "a");
    }
    assert_eq!(story.accepted, []);
    story.pass(61);
    assert_eq!(story.accepted.len(), 1);
}

#[test]
fn silent_nodes_missing_from_kubernetes_do_not_make_it_another_cluster() {
    let mut ledger = Ledger::with(1, &["a", "b", "c", "d", "e"]);
    ledger.attach(0, "a");
    let mut story = Story::new(ledger);
    for name in ["a", "b", "c", "d", "bystander-a", "bystander-b", "bystander-c"] {
        story.set_standing(name, NodeStatus::Missing);
    }
    for _ in 0..7 {
        story.report("e", ConnectionState::Absent);
        story.pass(10);
    }
    assert_eq!(story.accepted.len(), 1, "{:?}", story.reports);
}

#[test]
fn a_side_on_a_node_that_is_off_is_recorded_as_reaped() {
    let mut story = Story::overdue();
    story.set_standing("a", NodeStatus::OutOfService);
    story.pass(31);
    assert_eq!(story.reaped(), ["a"]);
    std::assert_matches!(&story.accepted[..], [Command::Reap { .. }, Command::NodeIsOff { .. }]);
    assert_eq!(story.ledger.state.ended_migrations()[0].outcome, MigrationOutcome::Timeout);
    assert_eq!(story.ledger.holders(0), ["b"]);
}

#[test]
fn without_evidence_requests_become_less_frequent_and_reports_are_not_repeated() {
    let mut story = Story::overdue();
    story.requests.clear();
    story.pass(3600);
    assert_eq!(story.accepted, []);
    // 5, 10, 20, 40, then every 60 s.
    assert!((59..=64).contains(&story.requests.len()), "{}", story.requests.len());
    assert!(story.reports.len() <= 2, "{:?}", story.reports);
    assert!(story.reports.iter().all(|report| !report.is_warning));
}

#[test]
fn requests_are_bounded_and_every_migration_gets_its_turn() {
    let many = 3 * MAX_MIGRATIONS_PER_REQUEST;
    let mut ledger = Ledger::with(many, &["a", "b"]);
    for number in 0..many {
        assert!(ledger.attach(number, "a") && ledger.attach(number, "b"));
    }
    let mut story = Story::new(ledger);
    story.pass(TIMEOUT.as_secs());
    for number in 0..many {
        story.evidence.report(number, "a", in_use());
        story.evidence.report(number, "b", IDLE);
    }
    // Within one second, all migrations of the first request are reaped, one after the other.
    story.pass(REAP_AFTER.as_secs() + 1);
    assert_eq!(story.accepted.len(), MAX_MIGRATIONS_PER_REQUEST, "the others reported before their request");
    for _ in 0..3 {
        for number in 0..many {
            story.evidence.report(number, "a", in_use());
            story.evidence.report(number, "b", IDLE);
        }
        story.pass(REAP_AFTER.as_secs() + 1);
    }
    assert_eq!(story.accepted.len(), many);
}

#[test]
fn a_refused_proposal_is_reported_and_retried_after_a_pause() {
    let mut story = Story::overdue();
    story.refuses = true;
    story.pass_reporting(REAP_AFTER.as_secs() + 31, &in_use(), &IDLE);
    assert!((3..=4).contains(&story.refused), "{}", story.refused);
    let refusals = story.reports.iter().filter(|report| report.what.contains("refused")).count();
    assert_eq!(refusals, 1, "{:?}", story.reports);
    story.refuses = false;
    story.pass_reporting(11, &in_use(), &IDLE);
    assert_eq!(story.reaped(), ["b"]);
}

#[test]
fn there_is_one_proposal_at_a_time_until_its_own_answer() {
    let mut ledger = Ledger::with(2, &["a", "b"]);
    for number in 0..2 {
        assert!(ledger.attach(number, "a") && ledger.attach(number, "b"));
    }
    let mut story = Story::new(ledger);
    story.next_leader();
    story.pass(TIMEOUT.as_secs());
    for number in 0..2 {
        story.evidence.report(number, "a", in_use());
        story.evidence.report(number, "b", IDLE);
    }
    let later = |story: &mut Story, event| {
        story.ledger.now += MAX_EVALUATION_INTERVAL;
        let effects = story.step(event);
        effects.iter().filter(|effect| matches!(effect, Effect::Propose { .. })).count()
    };
    for _ in 0..REAP_AFTER.as_secs() {
        assert_eq!(later(&mut story, Event::Timer), 0);
    }
    assert_eq!(later(&mut story, Event::Timer), 1);
    assert_eq!(later(&mut story, Event::Timer), 0, "the second proposal waits for the answer");
    let own = Event::Proposed { answer: Answer::NotDecided };
    assert_eq!(later(&mut story, own), 1, "the second proposal follows");
}

#[test]
fn no_node_is_off_if_kubernetes_has_none_of_the_nodes() {
    let mut ledger = Ledger::with(1, &["a"]);
    ledger.attach(0, "a");
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::Missing);
    story.set_standing("bystander-a", NodeStatus::Missing);
    let end = story.ledger.now + 2 * off::DELETED_NODE_SILENCE;
    while story.ledger.now < end {
        let wake_at = story.reaper.wake_at();
        (story.ledger.now, story.evidence.now) = (wake_at, wake_at);
        story.handle(Event::Timer);
    }
    assert_eq!(story.accepted, []);
}

#[test]
fn silence_is_noticed_by_the_timer_alone() {
    let mut ledger = Ledger::with(1, &["a"]);
    ledger.attach(0, "a");
    let mut story = Story::new(ledger);
    story.set_standing("a", NodeStatus::Missing);
    let minute = story.ledger.now + off::DELETED_NODE_SILENCE;
    while story.accepted.is_empty() {
        let wake_at = story.reaper.wake_at();
        assert!(wake_at <= minute + MAX_EVALUATION_INTERVAL, "not evaluated again");
        (story.ledger.now, story.evidence.now) = (wake_at, wake_at);
        story.handle(Event::Timer);
    }
    assert!(story.ledger.now >= minute);
}
