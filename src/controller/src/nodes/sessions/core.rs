//! The leader's state about the nodes, and the decisions that follow from it, without IO or a clock.
//!
//! What has to be disconnected is read from the ledger each time. Only what was already ordered, proposed or
//! logged is remembered, so that it is not repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use state_machine::{
    AttachmentPhase, BootId, Command, Generation, NodeId, NodeMoment, Refusal, State, VolumeId,
};

use super::connection::{ConnectionState, Observation, Usage};
use super::reboot::Claims;
use super::report::{Content, Entry, Report};
use super::silence::Silence;

/// A session without a report for this long has expired, and the state of its node is unknown. Three report
/// intervals.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer gap between two events means that the process was paused.
const MAX_EVENT_GAP: Duration = Duration::from_secs(3);
/// How long a node has to carry out a disconnect before it is ordered again.
const DISCONNECT_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How long the time of the last report is kept for a node without a session.
const LAST_REPORT_RETENTION: Duration = Duration::from_secs(600);

/// A session. The replica numbers its sessions in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionId(pub(crate) u64);

#[derive(Debug)]
pub(crate) enum Event {
    /// This replica became leader, and has applied every entry of earlier terms.
    BecameLeader { term: u64 },
    /// This replica lost leadership.
    LostLeadership,
    /// Entries were applied to the ledger.
    LedgerChanged,
    /// Sent at least every second, so that a pause of the process is noticed.
    Tick,
    /// A report arrived. The first one starts the session.
    ReportReceived {
        session: SessionId,
        /// From the certificate or token.
        node: NodeId,
        report: Report,
    },
    /// The connection to the node is lost.
    Ended { session: SessionId, node: NodeId },
}

#[derive(Debug, PartialEq)]
pub(crate) enum Effect {
    /// Order the node to send a new report, and to disconnect volumes.
    Order {
        session: SessionId,
        number: u64,
        /// Volumes to disconnect, with the revoked generation, or [`NOT_ATTACHED`].
        cuts: Vec<(VolumeId, Generation)>,
    },
    /// End the session.
    Close { session: SessionId, why: Refused },
    /// Propose a proof of detachment or a cut, in this term only.
    Propose { term: u64, command: Command },
    /// Propose a fact about the node, in this term only. After a failure, the next report repeats it.
    Record { term: u64, command: Command },
    /// Write a log line.
    Note(Note),
}

/// In an order: the node has no attachment. No attachment has this generation.
pub(crate) const NOT_ATTACHED: Generation = Generation(0);

/// A problem for the log, written once while it lasts.
#[derive(Debug, PartialEq)]
pub(crate) enum Note {
    /// A revoked volume is in use, and stays connected.
    Held { volume: VolumeId, node: NodeId, by: Vec<String> },
    /// A volume is connected on a node without an attachment: the node was wrongly declared off.
    Stray { volume: VolumeId, node: NodeId },
}

/// Why a session is refused or ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refused {
    #[error("this replica is not the leader; connect to another controller")]
    NotLeader,
    #[error("node {0} is not registered; register, then start a new session")]
    NotRegistered(NodeId),
    #[error("node {0} is registered with another boot ID; register again, then start a new session")]
    OtherBoot(NodeId),
    #[error("node {0} is registered with another host NQN; register again, then start a new session")]
    OtherHost(NodeId),
    #[error("two machines are called {0}; register again to get their boot IDs")]
    TwoMachines(NodeId),
    #[error("stale report from node {0}; register again, then start a new session")]
    StaleReport(NodeId),
    #[error("{}", clock_went_back(.0))]
    ClockWentBack(NodeId),
    #[error("node {0} started a newer session, which replaced this one")]
    Superseded(NodeId),
    #[error("the first report of a session must have the host NQN and the volumes")]
    IncompleteFirstReport,
}

/// A term in which this replica leads.
struct LeaderTerm {
    term: u64,
    since: Duration,
    /// Since when reports have been received without a pause, and when the last event was.
    receiving: (Duration, Duration),
    /// The last order that requested new reports.
    requested: Option<u64>,
}

/// When a node checked its volumes.
#[derive(Clone)]
struct ReportTime {
    /// The last order that the node had received by then.
    order: u64,
    /// By the node's boot-time clock.
    moment: NodeMoment,
    /// When the report arrived, by the leader's monotonic clock.
    received_at: Duration,
}

struct Session {
    id: SessionId,
    time: ReportTime,
    content: Content,
    disconnects: BTreeMap<VolumeId, Disconnect>,
}

/// What was already done to disconnect a volume.
#[derive(Debug, Default)]
struct Disconnect {
    ordered_at: Option<Duration>,
    /// The node's time in the last proof that was proposed.
    proposed_ns: Option<u64>,
    /// For a volume without attachment: only a report that answers this order confirms that it is connected.
    confirmed_by: Option<u64>,
    is_logged: bool,
}

/// Why a volume must not stay connected on a node.
enum Reason {
    /// The attachment is being revoked. A proof has to be newer than `last_report_ns`, the node's last message in
    /// the ledger; `provable` says whether this boot of the node can prove it.
    Revoking { generation: Generation, last_report_ns: Option<u64>, provable: bool },
    /// The node has no attachment.
    NotAttached,
}

/// All sessions of this replica.
#[derive(Default)]
pub(crate) struct Sessions {
    leader_term: Option<LeaderTerm>,
    /// The number of the last order. It never restarts while the process runs, so an old answer is never
    /// taken for a new one.
    last_order: u64,
    sessions: BTreeMap<NodeId, Session>,
    /// When each node last reported in this term, and its own time then.
    last_report_at: BTreeMap<NodeId, (Duration, NodeMoment)>,
    /// Nodes whose own time went back within a boot.
    pub(super) clock_went_back: BTreeSet<NodeId>,
    /// The last reports of nodes without a session, kept as long as their entry in `last_report_at`.
    ended: BTreeMap<NodeId, Content>,
    /// New boot IDs that wait until the old boot of their node is silent.
    pub(super) claims: Claims,
    /// Attachments that are being revoked, as of the ledger's last change.
    pub(super) revoking: BTreeMap<NodeId, BTreeSet<VolumeId>>,
    /// How long a node may be silent before it is cut off; `None`: for ever.
    pub(super) cut_after: Option<Duration>,
    pub(super) silence: Silence,
}

impl Sessions {
    pub(crate) fn cutting_after(silence: Duration) -> Self {
        Self { cut_after: Some(silence), ..Self::default() }
    }

    /// Handles one event. `now` is from a monotonic clock.
    pub(crate) fn step(&mut self, event: Event, state: &State, now: Duration) -> Vec<Effect> {
        self.receiving_since(now);
        match event {
            Event::BecameLeader { term } => {
                let mut effects = self.lose_leadership();
                self.leader_term =
                    Some(LeaderTerm { term, since: now, receiving: (now, now), requested: None });
                effects.extend(self.ledger_changed(state, now));
                effects
            }
            Event::LostLeadership => self.lose_leadership(),
            Event::LedgerChanged => self.ledger_changed(state, now),
            Event::Tick => self.propose_cuts(state, now),
            Event::ReportReceived { session, node, report } => {
                let record = state.processors_to_record(&node, &report.boot, report.processors);
                match self.accept(session, &node, report, state, now) {
                    Ok(mut effects) => {
                        if let Some((LeaderTerm { term, .. }, command)) =
                            self.leader_term.as_ref().zip(record)
                        {
                            effects.push(Effect::Record { term: *term, command });
                        }
                        effects.extend(self.reconcile(&node, state, now));
                        effects
                    }
                    Err(why) => {
                        self.end(session, &node, now);
                        vec![Effect::Close { session, why }]
                    }
                }
            }
            Event::Ended { session, node } => {
                self.end(session, &node, now);
                Vec::new()
            }
        }
    }

    /// Requests new reports from these nodes. An [`Observation`] that answers the returned order is newer
    /// than this call.
    pub(crate) fn ask<'a>(
        &mut self,
        nodes: impl IntoIterator<Item = &'a NodeId>,
        now: Duration,
    ) -> (u64, Vec<Effect>) {
        self.last_order += 1;
        let number = self.last_order;
        if let Some(leader_term) = &mut self.leader_term {
            leader_term.requested = Some(number);
        }
        let mut orders = Vec::new();
        for (node, session) in nodes.into_iter().filter_map(|node| self.sessions.get_key_value(node)) {
            self.silence.await_answer(node, now);
            orders.push(Effect::Order { session: session.id, number, cuts: Vec::new() });
        }
        (number, orders)
    }

    /// Whether the volume is connected on the node.
    pub(crate) fn connection(
        &self,
        volume: &VolumeId,
        node: &NodeId,
        state: &State,
        now: Duration,
    ) -> Observation {
        let unknown = |why: String| Observation::unknown(why);
        if self.leader_term.is_none() {
            return unknown("this replica is not the leader".to_owned());
        }
        if self.clock_went_back.contains(node) {
            return unknown(clock_went_back(node));
        }
        let Some(session) = self.sessions.get(node) else {
            return unknown(format!("node {node} has no session with the leader: is its plugin running?"));
        };
        let ReportTime { order, moment, received_at } = &session.time;
        let silent = now.saturating_sub(*received_at);
        if silent >= SESSION_TIMEOUT {
            return unknown(format!("no report from node {node} for {} s", silent.as_secs()));
        }
        if state.conflict(node).is_some() {
            return unknown(format!("two machines are called {node}"));
        }
        if state.nodes().get(node).is_none_or(|known| known.boot != moment.boot) {
            return unknown(format!(
                "the last report of node {node} is from another boot than the registered one"
            ));
        }
        let connection = match session.content.of(volume) {
            None => {
                let attachment = state.volume(volume).and_then(|known| known.attachments.get(node));
                if attachment.is_some_and(|held| !held.is_only_of_boot(&moment.boot)) {
                    let (volume, node) = (volume.clone(), node.clone());
                    return unknown(Refusal::OnOtherMachine { volume, node }.to_string());
                }
                ConnectionState::Absent
            }
            Some(Entry::Connected(usage)) => ConnectionState::Connected(usage),
            Some(Entry::Unseen(why)) => {
                return unknown(format!("node {node} could not check its connections: {why}"));
            }
        };
        Observation { connection, order: *order }
    }

    /// The nodes that may have the volume connected: those whose last report names it, even if their session is
    /// lost. A node that was declared off without a report of its own also counts while its report is incomplete,
    /// and for [`SESSION_TIMEOUT`] after this replica became leader, until it reports. It no longer counts once it
    /// has been silent for [`LAST_REPORT_RETENTION`].
    pub(crate) fn nodes_with(&self, volume: &VolumeId, state: &State, now: Duration) -> BTreeSet<NodeId> {
        let known = state.volume(volume);
        let declared_off = known.map_or(&[][..], |volume| volume.departures.unreported());
        let is_heard = |node: &NodeId| {
            self.last_report_at(node).is_some_and(|at| now.saturating_sub(at) < LAST_REPORT_RETENTION)
        };
        let may_have = |node: &NodeId, content: &Content| match content.of(volume) {
            None => false,
            Some(_) if declared_off.contains(node) => is_heard(node),
            Some(Entry::Connected(_)) => true,
            Some(Entry::Unseen(_)) => known.is_some() && content.names(volume),
        };
        let reports = self.sessions.iter().map(|(node, session)| (node, &session.content)).chain(&self.ended);
        let mut nodes: BTreeSet<NodeId> =
            reports.filter(|(node, content)| may_have(node, content)).map(|(node, _)| node.clone()).collect();
        let leading_for = self.leader_term.as_ref().map(|term| now.saturating_sub(term.since));
        if leading_for.is_some_and(|leading_for| leading_for < SESSION_TIMEOUT) {
            let without_report = declared_off.iter().filter(|node| !self.last_report_at.contains_key(*node));
            nodes.extend(without_report.cloned());
        }
        nodes
    }

    /// When the node last reported; `None` if not in this term, or longer ago than [`LAST_REPORT_RETENTION`].
    pub(crate) fn last_report_at(&self, node: &NodeId) -> Option<Duration> {
        self.last_report_at.get(node).map(|(received_at, _)| *received_at)
    }

    /// Since when this replica has been leader.
    pub(crate) fn leader_since(&self) -> Option<Duration> {
        self.leader_term.as_ref().map(|term| term.since)
    }

    /// Since when this leader has received reports without a pause. After a pause of the whole process,
    /// reports that arrived meanwhile may still be unread.
    pub(super) fn receiving_since(&mut self, now: Duration) -> Option<Duration> {
        let leader_term = self.leader_term.as_mut()?;
        let (since, last) = leader_term.receiving;
        let since = if now.saturating_sub(last) > MAX_EVENT_GAP { now } else { since };
        leader_term.receiving = (since, now);
        Some(since)
    }

    pub(super) fn session_of(&self, node: &NodeId) -> Option<SessionId> {
        self.sessions.get(node).map(|session| session.id)
    }

    pub(crate) fn count(&self) -> usize {
        self.sessions.len()
    }

    fn lose_leadership(&mut self) -> Vec<Effect> {
        self.leader_term = None;
        self.last_report_at.clear();
        self.clock_went_back.clear();
        self.ended.clear();
        self.claims.clear();
        self.silence = Silence::default();
        self.revoking.clear();
        let sessions = std::mem::take(&mut self.sessions);
        let close = |session: Session| Effect::Close { session: session.id, why: Refused::NotLeader };
        sessions.into_values().map(close).collect()
    }

    fn end(&mut self, session: SessionId, node: &NodeId, now: Duration) {
        if self.sessions.get(node).is_some_and(|known| known.id == session) {
            self.silence.await_answer(node, now);
            let session = self.sessions.remove(node);
            self.ended.extend(session.map(|session| (node.clone(), session.content)));
        }
        let sessions = &self.sessions;
        self.last_report_at.retain(|node, (received_at, _)| {
            sessions.contains_key(node) || now.saturating_sub(*received_at) < LAST_REPORT_RETENTION
        });
        self.ended.retain(|node, _| self.last_report_at.contains_key(node));
    }

    /// Stores a report, unless it is stale or from another machine.
    fn accept(
        &mut self,
        id: SessionId,
        node: &NodeId,
        report: Report,
        state: &State,
        now: Duration,
    ) -> Result<Vec<Effect>, Refused> {
        let requested = self.leader_term.as_ref().ok_or(Refused::NotLeader)?.requested;
        // Any boot can replace one that is only known from a backup, and so could a clone until the node has registered.
        let registered = state.nodes().get(node).filter(|known| known.message_count > 0);
        let registered = registered.ok_or_else(|| Refused::NotRegistered(node.clone()))?;
        if state.conflict(node).is_some() {
            return Err(Refused::TwoMachines(node.clone()));
        }
        if registered.boot != report.boot {
            return Err(Refused::OtherBoot(node.clone()));
        }
        let moment = NodeMoment { boot: report.boot, since_boot_ns: report.since_boot_ns };
        let time = ReportTime { order: report.echo, moment: moment.clone(), received_at: now };
        let mut effects = Vec::new();
        match self.sessions.get_mut(node) {
            Some(known) if known.id > id => return Err(Refused::Superseded(node.clone())),
            Some(known) if known.id == id => {
                if known.time.moment.since_boot_ns > time.moment.since_boot_ns {
                    return Err(Refused::StaleReport(node.clone()));
                }
                known.time = time;
                if let Some(content) = report.content {
                    known.content = content.after(Some(&known.content), state);
                }
                // The time that seemed to go back was that of an older session, whose first report arrived
                // late.
                self.clock_went_back.remove(node);
            }
            earlier => {
                let host_nqn = report.host_nqn.ok_or(Refused::IncompleteFirstReport)?;
                if registered.host_nqn != host_nqn {
                    return Err(Refused::OtherHost(node.clone()));
                }
                let before = self.last_report_at.get(node).map(|(_, moment)| moment);
                if before.is_some_and(|before| {
                    before.boot == time.moment.boot && before.since_boot_ns > time.moment.since_boot_ns
                }) {
                    self.clock_went_back.insert(node.clone());
                    return Err(Refused::ClockWentBack(node.clone()));
                }
                self.clock_went_back.remove(node);
                // The node has received no order in this session yet, whatever number it sends.
                let time = ReportTime { order: 0, ..time };
                let content = report.content.ok_or(Refused::IncompleteFirstReport)?;
                let last = earlier.as_ref().map(|earlier| &earlier.content).or(self.ended.get(node));
                let content = content.after(last, state);
                if let Some(earlier) = earlier {
                    let why = Refused::Superseded(node.clone());
                    effects.push(Effect::Close { session: earlier.id, why });
                }
                let session = Session { id, time, content, disconnects: BTreeMap::new() };
                self.sessions.insert(node.clone(), session);
                // A request from before this session began, as a new leader sends it, is waiting for this
                // node too.
                let order = |number| Effect::Order { session: id, number, cuts: Vec::new() };
                effects.extend(requested.map(order));
            }
        }
        match self.last_report_at.get_mut(node) {
            Some(last) => *last = (now, moment),
            None => {
                self.last_report_at.insert(node.clone(), (now, moment));
            }
        }
        self.ended.remove(node);
        self.silence.answer_received(node);
        Ok(effects)
    }

    fn ledger_changed(&mut self, state: &State, now: Duration) -> Vec<Effect> {
        self.revoking.clear();
        if self.leader_term.is_none() {
            return Vec::new();
        }
        for volume in state.volumes().unsettled() {
            for (node, attachment) in &volume.attachments {
                if attachment.phase == AttachmentPhase::Revoking {
                    self.revoking.entry(node.clone()).or_default().insert(volume.id.clone());
                }
            }
        }
        let nodes: Vec<NodeId> = self.revoking.keys().cloned().collect();
        let mut effects: Vec<Effect> =
            nodes.iter().flat_map(|node| self.reconcile(node, state, now)).collect();
        effects.extend(self.propose_cuts(state, now));
        effects
    }

    fn propose_cuts(&mut self, state: &State, now: Duration) -> Vec<Effect> {
        let Some(LeaderTerm { term, .. }) = self.leader_term else { return Vec::new() };
        self.due_cuts(state, now).into_iter().map(|command| Effect::Propose { term, command }).collect()
    }

    /// Compares a node's last report with the ledger: orders disconnects, proposes proofs, logs problems.
    fn reconcile(&mut self, node: &NodeId, state: &State, now: Duration) -> Vec<Effect> {
        let (Some(leader_term), Some(session)) = (&self.leader_term, self.sessions.get_mut(node)) else {
            return Vec::new();
        };
        let is_expired = now.saturating_sub(session.time.received_at) >= SESSION_TIMEOUT;
        let reporting_boot = &session.time.moment.boot;
        let registered_boot = state.nodes().get(node).map(|known| &known.boot);
        if is_expired || registered_boot != Some(reporting_boot) || state.conflict(node).is_some() {
            return Vec::new();
        }
        let candidates = self.revoking.get(node).into_iter().flatten().chain(session.content.connected());
        let unwanted = candidates.filter_map(|volume| {
            Some((volume.clone(), reason_to_disconnect(state, volume, node, reporting_boot)?))
        });
        let unwanted: BTreeMap<VolumeId, Reason> = unwanted.collect();
        session.disconnects.retain(|volume, _| unwanted.contains_key(volume));
        let (mut effects, mut cuts, mut needs_report) = (Vec::new(), Vec::new(), false);
        for (volume, reason) in unwanted {
            let reported = session.content.of(&volume);
            if matches!((&reported, &reason), (Some(Entry::Connected(Usage::Busy)), Reason::NotAttached)) {
                // The operation that is staging it there is about to be refused.
                continue;
            }
            let disconnect = session.disconnects.entry(volume.clone()).or_default();
            if let Reason::NotAttached = reason {
                // The report may be older than the disconnect that ended the attachment: wait for a newer
                // one.
                let number = *disconnect.confirmed_by.get_or_insert_with(|| {
                    needs_report = true;
                    self.last_order + 1
                });
                if session.time.order < number {
                    continue;
                }
                if !std::mem::replace(&mut disconnect.is_logged, true) {
                    effects.push(Effect::Note(Note::Stray { volume: volume.clone(), node: node.clone() }));
                }
            }
            let is_due =
                disconnect.ordered_at.is_none_or(|at| now.saturating_sub(at) >= DISCONNECT_RETRY_INTERVAL);
            match (reported, reason) {
                (Some(Entry::Connected(Usage::Idle)), Reason::Revoking { generation, .. }) if is_due => {
                    disconnect.ordered_at = Some(now);
                    cuts.push((volume, generation));
                }
                (Some(Entry::Connected(Usage::Idle)), Reason::NotAttached) if is_due => {
                    disconnect.ordered_at = Some(now);
                    cuts.push((volume, NOT_ATTACHED));
                }
                (Some(Entry::Connected(Usage::InUse { by })), Reason::Revoking { .. })
                    if !disconnect.is_logged =>
                {
                    disconnect.is_logged = true;
                    effects.push(Effect::Note(Note::Held { volume, node: node.clone(), by }));
                }
                (None, Reason::Revoking { last_report_ns, provable: true, .. })
                    if is_new_proof(&session.time.moment, last_report_ns, disconnect.proposed_ns) =>
                {
                    let moment = session.time.moment.clone();
                    disconnect.proposed_ns = Some(moment.since_boot_ns);
                    let command = Command::ReportDisconnected { volume, node: node.clone(), moment };
                    effects.push(Effect::Propose { term: leader_term.term, command });
                }
                (Some(Entry::Connected(_) | Entry::Unseen(_)) | None, _) => {}
            }
        }
        if needs_report || !cuts.is_empty() {
            self.silence.await_answer(node, now);
            self.last_order += 1;
            effects.push(Effect::Order { session: session.id, number: self.last_order, cuts });
        }
        effects
    }
}

fn clock_went_back(node: &NodeId) -> String {
    format!(
        "node {node} was set back to an earlier state, or cloned with its memory, so its connections may not \
         match what its kernel assumes: reboot it"
    )
}

fn reason_to_disconnect(
    state: &State,
    volume: &VolumeId,
    node: &NodeId,
    reporting_boot: &BootId,
) -> Option<Reason> {
    let known = state.volume(volume)?;
    match known.attachments.get(node) {
        None if state.is_importing() => None,
        // The lost ledger may have attached it after the backup.
        None if state.is_inherited(known.generation) && !known.force_detached.contains_key(node) => None,
        None => Some(Reason::NotAttached),
        Some(attachment) => match attachment.phase {
            AttachmentPhase::Granting | AttachmentPhase::Granted => None,
            AttachmentPhase::Revoking => Some(Reason::Revoking {
                generation: attachment.generation,
                last_report_ns: attachment.reported_in(reporting_boot),
                provable: attachment.is_only_of_boot(reporting_boot) && !state.is_being_cut(volume, node),
            }),
        },
    }
}

/// Whether a report of this moment is newer than the node's last message in the ledger and than the last
/// proposed proof.
fn is_new_proof(moment: &NodeMoment, last_report_ns: Option<u64>, proposed_ns: Option<u64>) -> bool {
    [last_report_ns, proposed_ns].into_iter().flatten().all(|earlier| earlier < moment.since_boot_ns)
}
