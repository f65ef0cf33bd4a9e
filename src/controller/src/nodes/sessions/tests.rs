//! The sessions' core with a real ledger and an injected clock.

mod silence;

use std::time::Duration;

use proto::node::v1::{NodeReport, VolumeReport};
use state_machine::{
    AccessMode, AccessType, AppliancePath, AttachmentMode, BootId, ByteSize, Command, Entry as LedgerEntry,
    Generation, HostAddress, LedgerTime, NodeId, NodeMoment, Nqn, Observed, OffProof, Response, State,
    VolumeId, VolumeName, VolumeParameters,
};

use super::connection::{ConnectionState, Observation, Usage};
use super::core::{Effect, Event, NOT_ATTACHED, Note, Refused, SESSION_TIMEOUT, SessionId, Sessions};
use super::reboot::NotReplaced;
use super::report::Report;

const TERM: u64 = 7;
const BOOT: &str = "boot-1";

fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

fn volume() -> VolumeId {
    VolumeId::parse("pvc-00000000-0000-4000-8000-000000000001").unwrap()
}

fn boot(name: &str) -> BootId {
    BootId::parse(name).unwrap()
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A replica's sessions, with the ledger that they read.
struct Fixture {
    state: State,
    core: Sessions,
    now: Duration,
    /// The nodes' boot-time clock.
    since_boot_ns: u64,
}

impl Fixture {
    /// The leader, with two nodes and one volume.
    fn new() -> Self {
        let mut leader = Self::follower();
        assert_eq!(leader.step(Event::BecameLeader { term: TERM }), []);
        leader
    }

    /// The same with an appliance that cuts.
    fn cutting() -> Self {
        let mut state = State::default();
        for command in [
            Command::SetClusterVersion { version: state_machine::CLUSTER_VERSION },
            Command::SetApplianceCuts { enabled: true, appliance: Default::default() },
        ] {
            state.apply(LedgerEntry { at: LedgerTime(0), command });
        }
        let mut leader = Self::follower_with(state);
        leader.step(Event::BecameLeader { term: TERM });
        leader
    }

    fn follower() -> Self {
        Self::follower_with(State::default())
    }

    fn follower_with(state: State) -> Self {
        let mut leader =
            Self { state, core: Sessions::cutting_after(seconds(2)), now: seconds(100), since_boot_ns: 0 };
        for name in ["a", "b"] {
            leader.register(name, BOOT, None);
        }
        let parameters = VolumeParameters::with_defaults(
            AppliancePath::parse("/pool/csi").unwrap(),
            HostAddress::parse("192.0.2.1").unwrap(),
            4420,
        );
        let create = Command::CreateVolume {
            id: volume(),
            name: VolumeName::parse(volume().as_str()).unwrap(),
            required: ByteSize::at_least(1 << 30).unwrap(),
            limit_bytes: None,
            parameters,
            source: None,
            appliance: Default::default(),
            tenant: None,
        };
        let Response::Pending { generation } = leader.apply(create) else { panic!("not created") };
        leader.apply(Command::SlotWasFree { volume: volume(), generation });
        leader.apply(Command::VolumeCreated { volume: volume(), generation });
        leader
    }

    fn attach_and_declare_off(&mut self, name: &str) {
        let up_to = self.attach(name);
        let message_count = self.state.nodes()[&node(name)].message_count;
        let proof = OffProof::Operator { name: "dev".to_owned() };
        self.apply(Command::NodeIsOff { node: node(name), volume: None, up_to, message_count, proof });
    }

    fn nodes_with(&self) -> Vec<NodeId> {
        self.core.nodes_with(&volume(), &self.state, self.now).into_iter().collect()
    }

    fn apply(&mut self, command: Command) -> Response {
        self.state.apply(LedgerEntry { at: LedgerTime(0), command })
    }

    fn register(&mut self, name: &str, id: &str, replaces: Option<&str>) {
        let register = Command::RegisterNode {
            node: node(name),
            boot: boot(id),
            replaces: replaces.map(boot),
            host_nqn: Nqn::parse(&format!("nqn.2014-08.{name}")).unwrap(),
            max_volumes: 0,
        };
        assert_eq!(self.apply(register), Response::Done);
    }

    fn moment(&mut self) -> NodeMoment {
        self.since_boot_ns += 1;
        NodeMoment { boot: boot(BOOT), since_boot_ns: self.since_boot_ns }
    }

    /// Publishes the volume to the node and lets it connect.
    fn attach(&mut self, name: &str) -> Generation {
        let mode = AttachmentMode {
            access_mode: AccessMode::MultiNodeMultiWriter,
            access_type: AccessType::Block,
            read_only: false,
        };
        let (volume, node) = (volume(), node(name));
        let publish = Command::publish(volume.clone(), node.clone(), mode, Observed::default(), None);
        let Response::Attached { generation } = self.apply(publish) else { panic!("not published") };
        self.apply(Command::ExportConfirmed { volume: volume.clone(), node: node.clone(), generation });
        let moment = self.moment();
        let permit = Command::PermitConnect { volume, node, generation, moment };
        assert_eq!(self.apply(permit), Response::Done);
        generation
    }

    fn unpublish(&mut self, name: &str, require_proof: bool) -> Vec<Effect> {
        self.apply(Command::unpublish(volume(), Some(node(name)), require_proof));
        self.step(Event::LedgerChanged)
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        self.core.step(event, &self.state, self.now)
    }

    /// A report of the node's state at this moment.
    fn report(&mut self, name: &str, echo: u64, volumes: &[VolumeReport]) -> NodeReport {
        NodeReport {
            version: String::new(),
            cleaned_up: None,
            storage_addresses: Vec::new(),
            route_sources: Vec::new(),
            paths: None,
            processors: 0,
            node_id: name.to_owned(),
            boot_id: BOOT.to_owned(),
            host_nqn: format!("nqn.2014-08.{name}"),
            since_boot_ns: self.moment().since_boot_ns,
            echo,
            unchanged: false,
            incomplete: String::new(),
            volumes: volumes.to_vec(),
            is_receipt: false,
            io: None,
        }
    }

    fn receive(&mut self, session: u64, report: NodeReport) -> Vec<Effect> {
        let node = node(&report.node_id);
        self.step(Event::ReportReceived {
            session: SessionId(session),
            node,
            report: Report::parse(report).unwrap(),
        })
    }

    /// The node reports this in session `session`.
    fn report_now(&mut self, session: u64, name: &str, echo: u64, volumes: &[VolumeReport]) -> Vec<Effect> {
        let report = self.report(name, echo, volumes);
        self.receive(session, report)
    }

    fn observe(&self, name: &str) -> Observation {
        self.core.connection(&volume(), &node(name), &self.state, self.now)
    }

    fn connection(&self, name: &str) -> ConnectionState {
        self.observe(name).connection
    }

    #[track_caller]
    fn assert_unknown(&self, name: &str, because: &str) {
        match self.connection(name) {
            ConnectionState::Unknown { why } => {
                assert!(why.contains(because), "{because:?} is not in {why:?}");
            }
            known @ (ConnectionState::Absent | ConnectionState::Connected(_)) => panic!("{known:?}"),
        }
    }
}

fn volume_report(connected: bool, held_by: &[&str]) -> VolumeReport {
    VolumeReport {
        volume_id: volume().to_string(),
        connected,
        held_by: held_by.iter().map(|holder| (*holder).to_owned()).collect(),
        ..VolumeReport::default()
    }
}

fn idle() -> VolumeReport {
    volume_report(true, &[])
}

fn held() -> VolumeReport {
    volume_report(true, &["process 7 (qemu-kvm)"])
}

fn busy() -> VolumeReport {
    VolumeReport { busy: true, ..volume_report(false, &[]) }
}

fn order(session: u64, number: u64, cuts: &[Generation]) -> Effect {
    let cuts = cuts.iter().map(|generation| (volume(), *generation)).collect();
    Effect::Order { session: SessionId(session), number, cuts }
}

fn close(session: u64, why: Refused) -> Vec<Effect> {
    vec![Effect::Close { session: SessionId(session), why }]
}

#[test]
fn a_volume_is_connected_absent_or_unknown() {
    let mut leader = Fixture::new();
    leader.assert_unknown("a", "no session");
    assert_eq!(leader.report_now(1, "a", 0, &[]), []);
    assert_eq!(leader.connection("a"), ConnectionState::Absent);
    assert_eq!(leader.core.last_report_at(&node("a")), Some(leader.now));
    leader.assert_unknown("b", "no session");

    for (report, expected) in [
        (idle(), Usage::Idle),
        (held(), Usage::InUse { by: vec!["process 7 (qemu-kvm)".to_owned()] }),
        (busy(), Usage::Busy),
        (VolumeReport { unseen: "why".to_owned(), ..idle() }, Usage::Unseen { why: "why".to_owned() }),
    ] {
        leader.attach("a");
        leader.report_now(1, "a", 0, &[report]);
        assert_eq!(leader.connection("a"), ConnectionState::Connected(expected));
        assert_eq!(leader.nodes_with(), [node("a")]);
    }
    leader.report_now(
        1,
        "a",
        0,
        &[VolumeReport { unseen: "no sysfs".to_owned(), ..volume_report(false, &[]) }],
    );
    leader.assert_unknown("a", "no sysfs");
    let incomplete = NodeReport { incomplete: "no fabric".to_owned(), ..leader.report("a", 0, &[]) };
    leader.receive(1, incomplete);
    leader.assert_unknown("a", "no fabric");
    assert_eq!(leader.nodes_with(), [node("a")], "no report says that its connection has ended");

    leader.report_now(1, "a", 0, &[]);
    let incomplete = NodeReport { incomplete: "no fabric".to_owned(), ..leader.report("a", 0, &[]) };
    leader.receive(1, incomplete);
    assert_eq!(leader.nodes_with(), [], "no report since its end says that it is connected");
    leader.step(Event::Ended { session: SessionId(1), node: node("a") });
    leader.assert_unknown("a", "no session");
}

#[test]
fn a_node_that_may_have_a_volume_connected_is_remembered_after_its_session() {
    let mut leader = Fixture::new();
    leader.report_now(1, "a", 0, &[held()]);
    leader.step(Event::Ended { session: SessionId(1), node: node("a") });
    assert_eq!(leader.nodes_with(), [node("a")]);
    leader.report_now(3, "a", 0, &[]);
    assert_eq!(leader.nodes_with(), []);

    // A new leader has no reports yet. It includes a node that an operator declared off until that node
    // reports.
    let up_to = leader.attach("a");
    leader.attach("b");
    let message_count = leader.state.nodes()[&node("a")].message_count;
    let proof = OffProof::Operator { name: "dev".to_owned() };
    leader.apply(Command::NodeIsOff { node: node("a"), volume: None, up_to, message_count, proof });
    leader.step(Event::LostLeadership);
    leader.step(Event::BecameLeader { term: TERM + 1 });
    assert_eq!(leader.nodes_with(), [node("a")]);
    leader.now += SESSION_TIMEOUT;
    assert_eq!(leader.nodes_with(), [], "a node that is silent for so long is not waited for");
}

#[test]
fn an_incomplete_report_of_a_new_session_does_not_end_a_connection() {
    let mut leader = Fixture::new();
    leader.report_now(1, "a", 0, &[held()]);
    leader.step(Event::Ended { session: SessionId(1), node: node("a") });

    for session in [2, 3] {
        let incomplete = NodeReport { incomplete: "no fabric".to_owned(), ..leader.report("a", 0, &[]) };
        leader.receive(session, incomplete);
        assert_eq!(leader.nodes_with(), [node("a")]);
    }
}

#[test]
fn the_last_report_of_a_node_that_was_declared_off_counts_for_ten_minutes() {
    let mut leader = Fixture::new();
    leader.attach_and_declare_off("a");
    leader.report_now(1, "a", 0, &[held()]);
    leader.step(Event::Ended { session: SessionId(1), node: node("a") });

    leader.now += Duration::from_secs(599);
    assert_eq!(leader.nodes_with(), [node("a")]);
    leader.now += Duration::from_secs(1);
    assert_eq!(leader.nodes_with(), []);
}

#[test]
fn a_node_that_was_declared_off_may_have_the_volume_until_it_can_read_its_connections() {
    let mut leader = Fixture::new();
    leader.attach_and_declare_off("a");

    let incomplete = NodeReport { incomplete: "no fabric".to_owned(), ..leader.report("a", 0, &[]) };
    leader.receive(1, incomplete);
    leader.assert_unknown("a", "no fabric");
    assert_eq!(leader.nodes_with(), [node("a")]);

    leader.report_now(1, "a", 0, &[]);
    assert_eq!(leader.nodes_with(), []);
}

#[test]
fn a_session_expires_after_thirty_seconds_without_a_report() {
    let mut leader = Fixture::new();
    leader.attach("a");
    leader.report_now(1, "a", 0, &[held()]);
    leader.now += SESSION_TIMEOUT - Duration::from_millis(1);
    std::assert_matches!(leader.connection("a"), ConnectionState::Connected(_));
    leader.now += Duration::from_millis(1);
    leader.assert_unknown("a", "no report from node a for 30 s");
    // A revocation does not use the expired report either.
    assert_eq!(leader.unpublish("a", true), []);
    let again = NodeReport { unchanged: true, ..leader.report("a", 0, &[]) };
    leader.receive(1, again);
    assert!(
        matches!(leader.connection("a"), ConnectionState::Connected(Usage::InUse { .. })),
        "unchanged since the last full report"
    );
}

#[test]
fn sessions_do_not_outlive_a_term() {
    let mut leader = Fixture::new();
    leader.report_now(1, "a", 0, &[]);
    assert_eq!(leader.core.last_report_at(&node("a")), Some(leader.now));
    assert_eq!(leader.step(Event::LostLeadership), close(1, Refused::NotLeader));
    leader.assert_unknown("a", "not the leader");
    assert_eq!(leader.report_now(2, "a", 0, &[]), close(2, Refused::NotLeader));
    leader.now += seconds(5);
    assert_eq!(leader.step(Event::BecameLeader { term: TERM + 1 }), []);
    leader.assert_unknown("a", "no session");
    assert_eq!(leader.core.last_report_at(&node("a")), None);
    assert_eq!(leader.core.leader_since(), Some(leader.now));
    // This also holds if the next term follows without a loss of leadership in between.
    leader.report_now(3, "a", 0, &[]);
    assert_eq!(leader.step(Event::BecameLeader { term: TERM + 2 }), close(3, Refused::NotLeader));
    leader.assert_unknown("a", "no session");
}

#[test]
fn the_time_of_the_last_report_is_kept_for_a_while_after_the_session() {
    let mut leader = Fixture::new();
    let reported_at = leader.now;
    leader.report_now(1, "a", 0, &[]);
    leader.now += seconds(60);
    leader.step(Event::Ended { session: SessionId(1), node: node("a") });
    assert_eq!(leader.core.last_report_at(&node("a")), Some(reported_at));
    leader.now += seconds(600);
    leader.report_now(2, "b", 0, &[]);
    leader.step(Event::Ended { session: SessionId(2), node: node("b") });
    assert_eq!(leader.core.last_report_at(&node("a")), None);
    assert_eq!(leader.core.last_report_at(&node("b")), Some(leader.now));
}

#[test]
fn only_a_report_newer_than_the_request_answers_it() {
    let mut leader = Fixture::new();
    assert_eq!(leader.core.ask([&node("a")], leader.now), (1, vec![]), "no session");
    // The node cannot have received order 99 in this session.
    leader.report_now(1, "a", 99, &[]);
    assert!(!leader.observe("a").answers(1));
    let (number, effects) = leader.core.ask([&node("a")], leader.now);
    assert_eq!((number, effects), (2, vec![order(1, 2, &[])]));
    leader.report_now(1, "a", 1, &[]);
    assert!(!leader.observe("a").answers(number), "a report from before the request");
    leader.report_now(1, "a", 2, &[]);
    assert!(leader.observe("a").answers(number));
    leader.report_now(2, "b", 0, &[]);
    let both = [node("a"), node("b")];
    let (number, effects) = leader.core.ask(&both, leader.now);
    assert_eq!((number, effects), (3, vec![order(1, 3, &[]), order(2, 3, &[])]));
    leader.report_now(1, "a", 3, &[]);
    assert!(leader.observe("a").answers(3) && !leader.observe("b").answers(3));
    // Numbers continue over terms, so that an old answer never matches a new request.
    leader.step(Event::LostLeadership);
    leader.step(Event::BecameLeader { term: TERM + 1 });
    assert_eq!(leader.core.ask(&both, leader.now).0, 4);
}

#[test]
fn a_session_that_starts_after_a_request_receives_it_too() {
    let mut leader = Fixture::new();
    assert_eq!(leader.report_now(1, "b", 0, &[]), [], "no request yet");
    let (number, _) = leader.core.ask([&node("a")], leader.now);
    assert_eq!(leader.report_now(2, "a", 0, &[]), [order(2, number, &[])]);
    assert!(!leader.observe("a").answers(number), "the first report is older than the order");
    assert_eq!(leader.report_now(2, "a", number, &[]), []);
    assert!(leader.observe("a").answers(number));
    // There was no request yet in the next term.
    leader.step(Event::BecameLeader { term: TERM + 1 });
    assert_eq!(leader.report_now(3, "a", 0, &[]), []);
}

#[test]
fn a_session_needs_a_registered_node_and_a_complete_first_report() {
    let mut leader = Fixture::new();
    assert_eq!(leader.report_now(1, "z", 0, &[]), close(1, Refused::NotRegistered(node("z"))));
    let other_boot = NodeReport { boot_id: "boot-0".to_owned(), ..leader.report("a", 0, &[]) };
    assert_eq!(leader.receive(2, other_boot), close(2, Refused::OtherBoot(node("a"))));
    let other_host = NodeReport { host_nqn: "nqn.2014-08.b".to_owned(), ..leader.report("a", 0, &[]) };
    assert_eq!(leader.receive(3, other_host), close(3, Refused::OtherHost(node("a"))));
    let without_host = NodeReport { host_nqn: String::new(), ..leader.report("a", 0, &[]) };
    assert_eq!(leader.receive(4, without_host), close(4, Refused::IncompleteFirstReport));
    let without_volumes = NodeReport { unchanged: true, ..leader.report("a", 0, &[]) };
    assert_eq!(leader.receive(5, without_volumes), close(5, Refused::IncompleteFirstReport));
    assert_eq!(leader.core.count(), 0);
    assert_eq!(leader.core.last_report_at(&node("a")), None, "a refused report does not count");
}

#[test]
fn a_node_out_of_a_backup_has_to_register_before_its_session() {
    let mut leader = Fixture::new();
    let piece = Box::new(std::mem::take(&mut leader.state));
    leader.apply(Command::SetClusterVersion { version: 2 });
    assert_eq!(
        leader.apply(Command::Restore { backup: "night".to_owned(), piece, volumes: Some(1) }),
        Response::Done
    );
    assert!(leader.state.nodes().contains_key(&node("a")), "the backup has the node");
    assert_eq!(leader.report_now(1, "a", 0, &[]), close(1, Refused::NotRegistered(node("a"))));
    leader.register("a", BOOT, None);
    leader.report_now(2, "a", 0, &[]);
    assert_eq!(leader.core.count(), 1);
}

#[test]
fn the_newest_session_of_a_node_counts() {
    let mut leader = Fixture::new();
    leader.report_now(1, "a", 0, &[]);
    leader.attach("a");
    let superseded = || Refused::Superseded(node("a"));
    assert_eq!(leader.report_now(2, "a", 0, &[idle()]), close(1, superseded()));
    assert_eq!(leader.report_now(1, "a", 0, &[]), close(1, superseded()));
    assert!(matches!(leader.connection("a"), ConnectionState::Connected(_)), "the newer session stays");
    leader.step(Event::Ended { session: SessionId(1), node: node("a") });
    assert!(
        matches!(leader.connection("a"), ConnectionState::Connected(_)),
        "the end of the older session does not end it"
    );
    let stale = NodeReport { since_boot_ns: 1, ..leader.report("a", 0, &[]) };
    assert_eq!(leader.receive(2, stale), close(2, Refused::StaleReport(node("a"))));
    leader.assert_unknown("a", "no session");
}

#[test]
fn a_report_of_another_boot_is_not_used() {
    let mut leader = Fixture::new();
    leader.attach("a");
    leader.report_now(1, "a", 0, &[held()]);
    leader.register("a", "boot-2", Some(BOOT));
    leader.assert_unknown("a", "another boot");
    assert_eq!(leader.unpublish("a", true), []);
    assert_eq!(leader.report_now(1, "a", 0, &[]), close(1, Refused::OtherBoot(node("a"))));
}

#[test]
fn a_revoked_volume_is_disconnected_once_idle_and_its_absence_is_the_proof() {
    let mut leader = Fixture::new();
    let generation = leader.attach("a");
    assert_eq!(leader.report_now(1, "a", 0, &[held()]), [], "the attachment is valid");
    let note = Effect::Note(Note::Held {
        volume: volume(),
        node: node("a"),
        by: vec!["process 7 (qemu-kvm)".to_owned()],
    });
    assert_eq!(leader.unpublish("a", true), [note]);
    assert_eq!(leader.report_now(1, "a", 0, &[held()]), [], "it is logged once");
    assert_eq!(leader.report_now(1, "a", 0, &[busy()]), [], "the node plugin is working on it");
    assert_eq!(leader.report_now(1, "a", 0, &[VolumeReport { unseen: "why".to_owned(), ..idle() }]), []);
    assert_eq!(
        leader.report_now(
            1,
            "a",
            0,
            &[VolumeReport { unseen: "why".to_owned(), ..volume_report(false, &[]) }]
        ),
        []
    );
    assert_eq!(leader.report_now(1, "a", 0, &[idle()]), [order(1, 1, &[generation])]);
    assert_eq!(leader.report_now(1, "a", 1, &[idle()]), [], "it was ordered just now");
    leader.now += seconds(3);
    assert_eq!(leader.report_now(1, "a", 1, &[idle()]), [order(1, 2, &[generation])]);

    let gone = leader.report("a", 2, &[]);
    let moment = NodeMoment { boot: boot(BOOT), since_boot_ns: gone.since_boot_ns };
    let command = Command::ReportDisconnected { volume: volume(), node: node("a"), moment };
    assert_eq!(leader.receive(1, gone), [Effect::Propose { term: TERM, command: command.clone() }]);
    assert_eq!(leader.step(Event::LedgerChanged), [], "it is proposed once");
    assert!(
        matches!(leader.report_now(1, "a", 2, &[]).as_slice(), [Effect::Propose { .. }]),
        "and again for a later report"
    );
    assert_eq!(leader.apply(command), Response::Done);
    assert!(leader.state.volume(&volume()).unwrap().attachments.is_empty());
    assert_eq!(leader.step(Event::LedgerChanged), []);
    assert_eq!(leader.report_now(1, "a", 2, &[]), []);
}

#[test]
fn an_absence_before_the_last_permission_to_connect_is_no_proof() {
    let mut leader = Fixture::new();
    let stale = leader.report("a", 0, &[]);
    leader.attach("a");
    leader.receive(1, stale);
    std::assert_matches!(leader.connection("a"), ConnectionState::Absent);
    assert_eq!(leader.unpublish("a", true), []);
    std::assert_matches!(leader.report_now(1, "a", 0, &[]).as_slice(), [Effect::Propose { .. }]);
}

#[test]
fn a_report_before_the_revocation_proves_it_at_once() {
    let mut leader = Fixture::new();
    leader.attach("a");
    assert_eq!(
        leader.report_now(1, "a", 0, &[]),
        [],
        "the attachment is valid: kubelet may be about to stage it"
    );
    std::assert_matches!(leader.unpublish("a", true).as_slice(), [Effect::Propose { .. }]);
}

#[test]
fn a_new_leader_continues_with_pending_disconnects() {
    let mut leader = Fixture::follower();
    let generation = leader.attach("a");
    assert_eq!(leader.unpublish("a", true), []);
    assert_eq!(leader.step(Event::BecameLeader { term: TERM }), []);
    assert_eq!(leader.report_now(1, "a", 0, &[idle()]), [order(1, 1, &[generation])]);
}

#[test]
fn a_connection_that_a_lost_ledger_may_have_granted_is_kept() {
    for command in
        [Command::RaiseEpoch { epoch: 1 }, Command::BeginRebuild { appliances: [Default::default()].into() }]
    {
        let mut leader = Fixture::cutting();
        leader.apply(command);
        assert_eq!(leader.report_now(1, "a", 0, &[idle()]), []);
        assert_eq!(leader.report_now(1, "a", 1, &[idle()]), []);
    }
}

#[test]
fn a_connection_without_attachment_is_disconnected_after_a_second_report() {
    let mut leader = Fixture::new();
    leader.attach("a");
    leader.report_now(1, "a", 0, &[idle()]);
    // The unpublish trusted the orchestrator, which was wrong.
    assert_eq!(leader.unpublish("a", false), []);
    assert_eq!(leader.report_now(1, "a", 0, &[busy()]), [], "the stage in progress will be refused");
    assert_eq!(
        leader.report_now(1, "a", 0, &[idle()]),
        [order(1, 1, &[])],
        "the report may be older than the detachment"
    );
    assert_eq!(leader.report_now(1, "a", 0, &[idle()]), []);
    let note = Effect::Note(Note::Stray { volume: volume(), node: node("a") });
    assert_eq!(leader.report_now(1, "a", 1, &[held()]), [note], "in use: logged, and not disconnected");
    assert_eq!(leader.report_now(1, "a", 1, &[idle()]), [order(1, 2, &[NOT_ATTACHED])]);
    leader.now += seconds(3);
    let generation = leader.attach("a");
    assert_eq!(leader.report_now(1, "a", 2, &[idle()]), [], "it is attached again");
    assert_eq!(leader.unpublish("a", true), [order(1, 3, &[generation])]);

    // A volume that is not in the ledger does not belong to this installation.
    let foreign = VolumeReport { volume_id: "pvc-elsewhere".to_owned(), ..idle() };
    assert_eq!(leader.report_now(2, "b", 0, std::slice::from_ref(&foreign)), []);
    assert_eq!(leader.report_now(2, "b", 9, &[foreign]), []);
}

impl Fixture {
    /// Whether a new boot of node a may replace the registered one after some seconds.
    fn replace_after(&mut self, after_seconds: u64, id: &str) -> Result<(), NotReplaced> {
        for _ in 0..after_seconds {
            self.now += seconds(1);
            self.step(Event::Tick);
        }
        self.core.may_replace(&node("a"), &boot(id), seconds(15), &self.state, self.now)
    }
}

#[track_caller]
fn assert_waits(answer: Result<(), NotReplaced>) {
    assert!(matches!(answer, Err(NotReplaced::Wait(_))), "{answer:?}");
}

#[test]
fn a_new_boot_replaces_one_that_was_silent_long_enough() {
    let mut leader = Fixture::new();
    leader.report_now(1, "a", 0, &[]);
    assert_waits(leader.replace_after(5, "boot-2"));
    assert_waits(leader.replace_after(9, "boot-2"));
    assert_eq!(leader.replace_after(1, "boot-2"), Ok(()));
    assert_eq!(leader.replace_after(0, BOOT), Ok(()), "a restarted plugin replaces nothing");
}

#[test]
fn a_report_of_the_old_boot_while_the_new_one_waits_proves_two_machines() {
    let mut leader = Fixture::new();
    leader.report_now(1, "a", 0, &[]);
    assert_waits(leader.replace_after(5, "boot-2"));
    leader.now += seconds(1);
    leader.report_now(1, "a", 0, &[]);
    let Err(NotReplaced::TwoMachines(refusal)) = leader.replace_after(1, "boot-2") else {
        panic!("replaced")
    };
    assert!(refusal.to_string().contains(&format!("boot-2 and {BOOT}")), "{refusal}");
    assert_waits(leader.replace_after(1, "boot-3"));
}

#[test]
fn after_two_machines_ran_a_new_boot_waits_for_the_longest_reboot() {
    let mut leader = Fixture::new();
    leader.apply(Command::SetClusterVersion { version: state_machine::CLUSTER_VERSION });
    let beside = Command::DuplicateNodeSeen { node: node("a"), boot: boot("boot-2") };
    assert_eq!(leader.apply(beside), Response::Done);
    assert_eq!(leader.replace_after(15, "boot-2"), Ok(()), "the ledger knows its machine");
    assert_waits(leader.replace_after(0, "boot-3"));
    for (at_ms, answer) in [(74_999, false), (75_000, true)] {
        leader.state.apply(LedgerEntry { at: LedgerTime(at_ms), command: Command::Tick });
        assert_eq!(leader.replace_after(0, "boot-3").is_ok(), answer, "after {at_ms} ms");
    }
}

#[test]
fn silence_counts_only_while_the_leader_receives_reports() {
    let mut leader = Fixture::new();
    assert_waits(leader.replace_after(14, "boot-2"));
    assert_eq!(leader.replace_after(1, "boot-2"), Ok(()));
    // The whole process was paused: unread reports may be waiting.
    leader.now += seconds(60);
    assert_waits(leader.replace_after(0, "boot-2"));
    leader.step(Event::LostLeadership);
    assert_waits(leader.replace_after(60, "boot-2"));
}

#[test]
fn a_nodes_processors_are_recorded_once_the_cluster_version_allows_it() {
    let mut leader = Fixture::follower();
    leader.step(Event::BecameLeader { term: TERM });
    let report = |leader: &mut Fixture| {
        let report = NodeReport { processors: 4, ..leader.report("a", 0, &[]) };
        leader.receive(1, report)
    };
    assert_eq!(report(&mut leader), []);
    leader.apply(Command::SetClusterVersion { version: 9 });
    let command = Command::RecordProcessors { node: node("a"), boot: boot(BOOT), count: 4 };
    assert_eq!(report(&mut leader), [Effect::Record { term: TERM, command: command.clone() }]);
    leader.apply(command);
    assert_eq!(report(&mut leader), []);
}
