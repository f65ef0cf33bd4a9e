//! Random actions on a ledger with changing leaders, checked against the real state of the nodes.
//!
//! Never allowed: reaping a side that is in use by the leader's last report; freeing a slot while its node is
//! connected; reaping a migration twice. After the last action, each stale side is detached within
//! [`SETTLE_SECONDS`].
//!
//! One assumption, on which the proofs rest: no node is tainted or deleted while it runs and cannot report. A
//! node that can report again does so at once.

use std::collections::BTreeMap;

use state_machine::AttachmentPhase;

use super::testing::{FakeEvidence, IDLE, Ledger, REAP_AFTER, in_use, node, volume};
use super::*;
use crate::nodes::sessions::{ConnectionState, Observation, Usage};
use proptest::prelude::*;

const NODES: [&str; 3] = ["a", "b", "c"];
const VOLUMES: usize = 2;
/// The interval of node reports.
const REPORT_SECONDS: u64 = 5;
/// The silence of a deleted node, a session timeout, the delay of a reap, and two reports.
const SETTLE_SECONDS: u64 = 60 + 30 + REAP_AFTER.as_secs() + 2 * REPORT_SECONDS;

/// The real state of a node.
#[derive(Debug, Clone)]
struct RealNode {
    runs: bool,
    can_report: bool,
    boot: u64,
    /// Connected volumes, and whether they are in use there.
    connected: BTreeMap<usize, bool>,
    /// The last request for reports that it has received.
    order: u64,
}

#[derive(Debug, Clone)]
enum Action {
    Wait { seconds: u64 },
    Publish { volume: usize, node: usize },
    Unpublish { volume: usize, node: usize },
    Use { volume: usize, node: usize, open: bool },
    Power { node: usize, on: bool },
    Partition { node: usize, is_cut_off: bool },
    SetStanding { node: usize, standing: NodeStatus },
    SetKubeVirt { volume: usize, kubevirt: KubeVirt },
    CrashLeader { after_commit: bool },
}

struct World {
    ledger: Ledger,
    evidence: FakeEvidence,
    nodes: BTreeMap<&'static str, RealNode>,
    reaper: Reaper,
    term: u64,
    /// The leader crashes at its next proposal: after the commit if true, else before.
    crash: Option<bool>,
    reaped: BTreeMap<MigrationId, NodeId>,
}

impl World {
    /// Both volumes migrate from a to b, and are in use on a.
    fn new() -> Self {
        let mut ledger = Ledger::with(VOLUMES, &NODES);
        let real = |open: Option<bool>| RealNode {
            runs: true,
            can_report: true,
            boot: 1,
            connected: open
                .map(|open| (0..VOLUMES).map(|volume| (volume, open)).collect())
                .unwrap_or_default(),
            order: 0,
        };
        for number in 0..VOLUMES {
            assert!(ledger.attach(number, "a") && ledger.attach(number, "b"));
        }
        let nodes = BTreeMap::from([("a", real(Some(true))), ("b", real(Some(false))), ("c", real(None))]);
        let (evidence, reaper) = (FakeEvidence::default(), Reaper::new(0, REAP_AFTER, Duration::ZERO));
        let mut world =
            Self { ledger, evidence, nodes, reaper, term: 0, crash: None, reaped: BTreeMap::new() };
        world.next_leader();
        world
    }

    fn next_leader(&mut self) {
        self.term += 1;
        self.reaper = Reaper::new(self.term, REAP_AFTER, self.ledger.now);
        self.evidence.drop_sessions();
        self.handle(Event::Timer);
    }

    fn handle(&mut self, event: Event) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let view = View { state: &self.ledger.state, evidence: &self.evidence };
            for effect in self.reaper.step(event, self.ledger.now, view) {
                match effect {
                    Effect::RequestReports { nodes } => {
                        let number = self.evidence.request_reports(&nodes);
                        events.push(Event::ReportsRequested { number });
                    }
                    Effect::Propose { command, .. } => {
                        let crash = self.crash.take();
                        if crash == Some(false) {
                            return self.next_leader();
                        }
                        let answer = self.commit_proposal(command);
                        if crash == Some(true) {
                            return self.next_leader();
                        }
                        events.push(Event::Proposed { answer });
                    }
                    Effect::Report(_) => {}
                }
            }
        }
    }

    fn commit_proposal(&mut self, command: Command) -> Answer {
        if let Command::Reap { volume: id, migration, decision } = &command {
            let last = self.evidence.connection(&self.ledger.state, id, &decision.stale);
            let is_in_use = matches!(&last.connection, ConnectionState::Connected(Usage::InUse { .. }));
            assert!(!is_in_use, "{decision:?}, but {last:?}");
            assert_eq!(self.reaped.insert(*migration, decision.stale.clone()), None, "reaped twice");
        }
        Answer::from(self.commit(command))
    }

    /// Commits, and checks that a freed slot's node is not connected.
    fn commit(&mut self, command: Command) -> Response {
        let what = format!("{command:?}");
        self.checked(&what, |ledger| ledger.commit(command))
    }

    fn checked<T>(&mut self, what: &str, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let holders = |ledger: &Ledger| (0..VOLUMES).map(|number| ledger.holders(number)).collect::<Vec<_>>();
        let before = holders(&self.ledger);
        let result = change(&mut self.ledger);
        let after = holders(&self.ledger);
        for (number, holders) in before.iter().enumerate() {
            for name in holders.iter().filter(|name| !after[number].contains(name)) {
                let real = &self.nodes[name.as_str()];
                assert!(
                    !(real.runs && real.connected.contains_key(&number)),
                    "{what} frees volume {number} from {name}, which is connected"
                );
            }
        }
        result
    }

    /// One second: nodes disconnect and report, the ledger's clock ticks, the reaper runs.
    fn second(&mut self) {
        self.ledger.now += Duration::from_secs(1);
        self.evidence.now = self.ledger.now;
        for (place, name) in NODES.into_iter().enumerate() {
            let real = &self.nodes[name];
            if !(real.runs && real.can_report) {
                continue;
            }
            self.disconnect_idle(name);
            if (self.ledger.now.as_secs() + place as u64).is_multiple_of(REPORT_SECONDS) {
                self.report(name);
            }
        }
        self.commit(Command::Tick);
        self.handle(Event::Changed);
        self.handle(Event::Timer);
    }

    /// The node disconnects idle volumes that are being revoked or not attached, and reports it.
    fn disconnect_idle(&mut self, name: &'static str) {
        for number in 0..VOLUMES {
            let attachment = self.ledger.state.volume(&volume(number)).unwrap().attachments.get(&node(name));
            let revoking = attachment.is_some_and(|a| a.phase == AttachmentPhase::Revoking);
            let unattached = attachment.is_none();
            let real = self.nodes.get_mut(name).unwrap();
            if (revoking || unattached) && real.connected.get(&number) != Some(&true) {
                real.connected.remove(&number);
                if revoking {
                    self.checked("a report", |ledger| ledger.report_disconnected(number, name));
                }
            }
        }
    }

    fn report(&mut self, name: &'static str) {
        let real = &self.nodes[name];
        for number in 0..VOLUMES {
            let connection = match real.connected.get(&number) {
                None => ConnectionState::Absent,
                Some(false) => IDLE,
                Some(true) => in_use(),
            };
            let observation = Observation { connection, order: real.order };
            self.evidence.connections.insert((volume(number), node(name)), observation);
        }
        self.evidence.reported_at.insert(node(name), self.evidence.now);
        // The node receives the last request after this report, and answers it with the next one.
        let order = self.evidence.last_order.load(std::sync::atomic::Ordering::SeqCst);
        self.nodes.get_mut(name).unwrap().order = order;
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Wait { seconds } => (0..seconds).for_each(|_| self.second()),
            Action::Publish { volume, node } => {
                let name = NODES[node];
                if self.nodes[name].runs && self.nodes[name].can_report && self.ledger.attach(volume, name) {
                    self.nodes.get_mut(name).unwrap().connected.entry(volume).or_insert(false);
                }
            }
            Action::Unpublish { volume, node } => {
                self.checked("an unpublish", |ledger| ledger.unpublish(volume, NODES[node]));
            }
            Action::Use { volume, node, open } => {
                if let Some(used) = self.nodes.get_mut(NODES[node]).unwrap().connected.get_mut(&volume) {
                    *used = open;
                }
            }
            Action::Power { node, on } => self.power(NODES[node], on),
            Action::Partition { node, is_cut_off } => self.partition(NODES[node], is_cut_off),
            Action::SetStanding { node, standing } => {
                let real = &self.nodes[NODES[node]];
                if real.can_report || !real.runs {
                    self.evidence.standing.insert(super::testing::node(NODES[node]), standing);
                }
            }
            Action::SetKubeVirt { volume, kubevirt } => {
                self.evidence.kubevirt.insert(super::testing::volume(volume), kubevirt);
            }
            Action::CrashLeader { after_commit } => self.crash = Some(after_commit),
        }
    }

    fn partition(&mut self, name: &'static str, is_cut_off: bool) {
        let real = self.nodes.get_mut(name).unwrap();
        real.can_report = !is_cut_off;
        if real.runs && is_cut_off {
            self.evidence.standing.insert(node(name), NodeStatus::Present);
        } else if real.runs {
            self.report(name);
        }
    }

    fn power(&mut self, name: &'static str, on: bool) {
        let real = self.nodes.get_mut(name).unwrap();
        if real.runs == on {
            return;
        }
        real.runs = on;
        real.connected.clear();
        if on {
            let before = real.boot;
            (real.boot, real.order, real.can_report) = (before + 1, 0, true);
            self.checked("a reboot", |ledger| ledger.register(name, Some(before), before + 1));
            self.report(name);
        }
    }

    /// Ends all faults: each volume is in use on one node at most, running nodes report, and the others are
    /// deleted. Then no migration stays overdue.
    fn settle(&mut self) {
        for number in 0..VOLUMES {
            self.evidence.kubevirt.remove(&volume(number));
            let mut kept = false;
            for real in self.nodes.values_mut().filter(|real| real.runs) {
                if let Some(open) = real.connected.get_mut(&number) {
                    *open = *open && !kept;
                    kept |= *open;
                }
            }
        }
        for (name, real) in &mut self.nodes {
            real.can_report = true;
            let standing = if real.runs { NodeStatus::Present } else { NodeStatus::Missing };
            self.evidence.standing.insert(node(name), standing);
        }
        self.crash = None;
        (0..SETTLE_SECONDS).for_each(|_| self.second());
        for number in 0..VOLUMES {
            let migration = self.ledger.migration(number);
            let is_overdue = self.ledger.is_overdue(number);
            let open = self.nodes.values().any(|real| real.connected.get(&number) == Some(&true));
            assert!(
                !is_overdue || self.is_revoking(number) && open,
                "volume {number} stays on two nodes: {migration:?}"
            );
        }
    }

    fn is_revoking(&self, number: usize) -> bool {
        let attachments = &self.ledger.state.volume(&volume(number)).unwrap().attachments;
        attachments.values().any(|attachment| attachment.phase == AttachmentPhase::Revoking)
    }
}

fn action() -> impl Strategy<Value = Action> {
    let (volumes, nodes) = (0..VOLUMES, 0..NODES.len());
    let standing = prop_oneof![
        Just(NodeStatus::Unknown),
        Just(NodeStatus::Present),
        Just(NodeStatus::OutOfService),
        Just(NodeStatus::Missing),
    ];
    let ended = |lost| KubeVirt::Ended { lost, how: "completed".to_owned() };
    let kubevirt = prop_oneof![
        Just(KubeVirt::Unknown { why: "no Kubernetes".to_owned() }),
        Just(KubeVirt::Unfinished { phase: "Running".to_owned() }),
        Just(ended(Side::Source)),
        Just(ended(Side::Target)),
        Just(KubeVirt::NoVm),
    ];
    prop_oneof![
        6 => (1..40u64).prop_map(|seconds| Action::Wait { seconds }),
        2 => (volumes.clone(), nodes.clone()).prop_map(|(volume, node)| Action::Publish { volume, node }),
        1 => (volumes.clone(), nodes.clone()).prop_map(|(volume, node)| Action::Unpublish { volume, node }),
        4 => (volumes.clone(), nodes.clone(), any::<bool>())
            .prop_map(|(volume, node, open)| Action::Use { volume, node, open }),
        1 => (nodes.clone(), any::<bool>()).prop_map(|(node, on)| Action::Power { node, on }),
        2 => (nodes.clone(), any::<bool>()).prop_map(|(node, is_cut_off)| Action::Partition { node, is_cut_off }),
        2 => (nodes, standing).prop_map(|(node, standing)| Action::SetStanding { node, standing }),
        2 => (volumes, kubevirt).prop_map(|(volume, kubevirt)| Action::SetKubeVirt { volume, kubevirt }),
        1 => any::<bool>().prop_map(|after_commit| Action::CrashLeader { after_commit }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn only_stale_sides_are_reaped_and_none_stays(actions in prop::collection::vec(action(), 1..40)) {
        let mut world = World::new();
        for action in actions {
            world.act(action);
        }
        world.settle();
    }
}
