//! The leader's node sessions, and how other replicas query them, as in `src/controller/src/sessions`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use controller::cores::sessions::{
    ConnectionState, Effect, Event, NOT_ATTACHED, NotReplaced, Note, Observation, Refused, Report, SessionId,
    Sessions, Usage,
};
use openraft::async_runtime::{WatchReceiver, WatchSender};
use replica::MonotonicClock;
use state_machine::{BootId, Command, NodeId, State, VolumeId};

use super::Replica;
use crate::network::Endpoint;
use crate::node::{LeaderMessage, Order};
use crate::platform::SimClock;
use crate::runtime::{SimInstant, sleep_ms, spawn_in, timeout, with_clock_of};

/// Time limit for a proposal.
const PROPOSAL_LIMIT: Duration = Duration::from_secs(10);
/// How long the leader waits for a report that it requested.
const REPORT_TIMEOUT: Duration = Duration::from_millis(3_000);
/// How long a node has to be silent before a new boot replaces the registered one, as in production. Leaders
/// rarely survive that long, except in seeds without faults of replicas and after the last fault.
const REBOOT_SILENCE: Duration = Duration::from_secs(40);
/// How long a node may leave the leader without an answer before it is cut, as in production.
const CUT_AFTER: Duration = Duration::from_millis(500);
/// Pause between two queries while there is no leader, in ms.
const RETRY_PAUSE_MS: u64 = 50;

/// A session of a node, by the node's own number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StreamId {
    pub(crate) node: usize,
    pub(crate) number: u64,
}

/// A node's newest session, and the newest report in it.
type Newest = (u64, u64);

#[derive(Default)]
struct Inner {
    core: Sessions,
    streams: BTreeMap<SessionId, StreamId>,
    last_session: u64,
    newest: BTreeMap<usize, Newest>,
}

/// The node sessions of one process.
#[derive(Clone)]
pub(crate) struct NodeSessions {
    inner: Arc<Mutex<Inner>>,
}

impl NodeSessions {
    pub(crate) fn new() -> Self {
        let inner = Inner { core: Sessions::cutting_after(CUT_AFTER), ..Inner::default() };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The state of a volume's connection on a node.
    pub(crate) fn connection(&self, volume: &VolumeId, node: &NodeId, state: &State) -> Observation {
        self.lock().core.connection(volume, node, state, SimClock.elapsed())
    }

    /// Time since the node's last report.
    pub(crate) fn silent_for(&self, node: &NodeId) -> Option<Duration> {
        let last_report = self.lock().core.last_report_at(node)?;
        Some(SimClock.elapsed().saturating_sub(last_report))
    }

    /// When this replica became the leader.
    pub(crate) fn leader_since(&self) -> Option<Duration> {
        self.lock().core.leader_since()
    }
}

impl Replica {
    /// Time since the node's last report by this replica's clock; none without a report. Can be called from
    /// any process.
    pub(crate) fn silence_of(&self, node: &NodeId) -> Option<Duration> {
        with_clock_of(self.process, || self.sessions.silent_for(node))
    }

    /// Passes an event to the sessions' core, and carries out the effects.
    pub(crate) fn step_sessions(self: &Arc<Self>, event: Event) {
        let effects =
            self.read_local(|state| self.sessions.lock().core.step(event, state, SimClock.elapsed()));
        self.perform_all(effects);
    }

    /// Requests new reports from nodes.
    pub(crate) fn request_reports<'a>(self: &Arc<Self>, nodes: impl IntoIterator<Item = &'a NodeId>) -> u64 {
        let (number, effects) = self.sessions.lock().core.ask(nodes, SimClock.elapsed());
        self.perform_all(effects);
        number
    }

    /// Receives a node's report. As in a gRPC stream, duplicates and reordered reports are dropped, and so
    /// are those of a session that the node has replaced.
    pub(crate) fn receive_report(
        self: &Arc<Self>,
        stream: StreamId,
        sequence: u64,
        node: NodeId,
        report: Report,
    ) {
        let session = {
            let mut inner = self.sessions.lock();
            let newest = inner.newest.entry(stream.node).or_default();
            if *newest >= (stream.number, sequence) {
                return;
            }
            *newest = (stream.number, sequence);
            let known = inner.streams.iter().find(|(_, known)| **known == stream).map(|(id, _)| *id);
            known.unwrap_or_else(|| {
                inner.last_session += 1;
                let session = SessionId(inner.last_session);
                inner.streams.insert(session, stream);
                session
            })
        };
        self.step_sessions(Event::ReportReceived { session, node, report });
        self.report_count.send_if_modified(|reports| {
            *reports += 1;
            true
        });
    }

    /// Handles the end of a session by the node.
    pub(crate) fn close_session(self: &Arc<Self>, stream: StreamId, node: NodeId) {
        let ended = {
            let mut inner = self.sessions.lock();
            let ended = inner.streams.iter().find(|(_, known)| **known == stream).map(|(id, _)| *id);
            inner.streams.retain(|_, known| *known != stream);
            ended
        };
        if let Some(session) = ended {
            self.step_sessions(Event::Ended { session, node });
        }
    }

    fn perform_all(self: &Arc<Self>, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Order { session, number, cuts } => {
                    for (volume, generation) in &cuts {
                        let why = if *generation == NOT_ATTACHED { "not attached" } else { "revoked" };
                        self.world.log_event(|| {
                            format!("replica {} orders the disconnection of {volume} ({why})", self.id)
                        });
                    }
                    self.send_to_node(session, LeaderMessage::Order(Order { number, cuts }));
                }
                Effect::Close { session, why } => {
                    let again = matches!(
                        why,
                        Refused::NotRegistered(_) | Refused::OtherBoot(_) | Refused::TwoMachines(_)
                    );
                    self.send_to_node(session, LeaderMessage::Closed { register_again: again });
                    self.sessions.lock().streams.remove(&session);
                }
                Effect::Propose { term, command } => self.propose_proof(term, command),
                Effect::Note(Note::Held { volume, node, .. }) => {
                    self.world.log_event(|| format!("replica {}: {volume} is in use on {node}", self.id));
                }
                Effect::Note(Note::Stray { volume, node }) => {
                    self.world
                        .log_event(|| format!("replica {}: {volume} is not attached to {node}", self.id));
                }
            }
        }
    }

    fn send_to_node(&self, session: SessionId, message: LeaderMessage) {
        let Some(stream) = self.sessions.lock().streams.get(&session).copied() else { return };
        let (from, to) = (Endpoint::Replica(self.host), Endpoint::Node(stream.node));
        self.world.send(from, to, move |world| async move {
            world.nodes[stream.node].deliver(stream.number, message);
        });
    }

    fn propose_proof(self: &Arc<Self>, term: u64, command: Command) {
        let replica = self.clone();
        spawn_in(self.process, async move {
            timeout(PROPOSAL_LIMIT, replica.propose_as_leader(term, command)).await;
        });
    }

    /// Runs `ask` on the leader, through the network if that is another replica; none without an answer.
    async fn ask_leader<R, F>(
        self: &Arc<Self>,
        limit: Duration,
        ask: impl Fn(Arc<Self>) -> F + Clone + Send + 'static,
    ) -> Option<R>
    where
        R: Send + 'static,
        F: Future<Output = R> + Send,
    {
        let leader = self.leader_host()?;
        if leader == self.host {
            return Some(ask(self.clone()).await);
        }
        self.world.call(Endpoint::Replica(self.host), leader, limit, ask).await.ok()
    }

    /// The leader's view of the volume's connections on these nodes, or on all nodes that may have one.
    pub(crate) async fn connection_states(
        self: &Arc<Self>,
        volume: &VolumeId,
        nodes: &[NodeId],
        until: SimInstant,
    ) -> Result<Vec<(NodeId, ConnectionState)>, String> {
        loop {
            let limit = until.remaining().min(REPORT_TIMEOUT);
            let (volume, nodes) = (volume.clone(), nodes.to_vec());
            let ask = move |leader: Arc<Self>| {
                let (volume, nodes) = (volume.clone(), nodes.clone());
                async move { leader.local_connection_states(&volume, &nodes, limit).await }
            };
            if let Some(states) = self.ask_leader(limit, ask).await.flatten() {
                return Ok(states);
            }
            if until.remaining() <= Duration::from_millis(RETRY_PAUSE_MS) {
                return Err("no leader answered".to_owned());
            }
            sleep_ms(RETRY_PAUSE_MS).await;
        }
    }

    /// Whether `boot` may replace the node's registered boot, according to the leader.
    pub(crate) async fn may_reboot(
        self: &Arc<Self>,
        node: &NodeId,
        boot: &BootId,
        until: SimInstant,
    ) -> bool {
        let asked = (node.clone(), boot.clone());
        let ask = move |leader: Arc<Self>| {
            let (node, boot) = asked.clone();
            async move {
                let now = SimClock.elapsed();
                let mut sessions = leader.sessions.lock();
                leader.read_local(|state| sessions.core.may_replace(&node, &boot, REBOOT_SILENCE, state, now))
            }
        };
        let answer = self.ask_leader(until.remaining().min(REPORT_TIMEOUT), ask).await;
        if let Some(Err(NotReplaced::TwoMachines(_))) = &answer
            && self.read_local(|state| state.must_record_concurrent_boot(node, boot))
        {
            let beside = Command::DuplicateNodeSeen { node: node.clone(), boot: boot.clone() };
            // If this fails, the next registration repeats it.
            drop(self.propose(beside, until).await);
        }
        matches!(answer, Some(Ok(_)))
    }

    async fn local_connection_states(
        self: &Arc<Self>,
        volume: &VolumeId,
        nodes: &[NodeId],
        limit: Duration,
    ) -> Option<Vec<(NodeId, ConnectionState)>> {
        let leader_since = self.sessions.leader_since()?;
        let until = SimInstant::now() + limit;
        let nodes = if nodes.is_empty() {
            let all = self
                .read_local(|state| self.sessions.lock().core.nodes_with(volume, state, SimClock.elapsed()));
            all.into_iter().collect()
        } else {
            nodes.to_vec()
        };
        let read = |node: &NodeId| self.read_local(|state| self.sessions.connection(volume, node, state));
        let asked: Vec<_> = nodes
            .into_iter()
            .map(|node| {
                let number = match read(&node).connection {
                    ConnectionState::Unknown { .. } => None,
                    ConnectionState::Absent | ConnectionState::Connected(_) => {
                        Some(self.request_reports([&node]))
                    }
                };
                (number, node)
            })
            .collect();
        let mut connection_states = Vec::new();
        for (number, node) in asked {
            let state = self.connection_after(number, volume, &node, until).await;
            connection_states.push((node, state));
        }
        (self.sessions.leader_since() == Some(leader_since)).then_some(connection_states)
    }

    /// Waits for the report that answers `order`. The state of a node that is to be cut for its silence is unknown.
    async fn connection_after(
        &self,
        order: Option<u64>,
        volume: &VolumeId,
        node: &NodeId,
        until: SimInstant,
    ) -> ConnectionState {
        let can_cut = self.read_local(State::appliance_cuts);
        let is_silent = |state: &State| self.sessions.lock().core.is_silent(node, state, SimClock.elapsed());
        let read = || self.read_local(|state| self.sessions.connection(volume, node, state));
        let mut report_count = self.report_count.subscribe();
        let mut state = read();
        while order.is_some_and(|order| !state.answers(order)) {
            if can_cut && self.read_local(is_silent) {
                return ConnectionState::Unknown { why: format!("node {node} does not answer") };
            }
            let is_last = !can_cut || until.remaining() <= CUT_AFTER;
            let limit = if is_last { until.remaining() } else { CUT_AFTER };
            if timeout(limit, report_count.changed()).await.is_none() && is_last {
                break;
            }
            state = read();
        }
        state.connection
    }
}

/// Whether the connection is known to be in use.
pub(crate) fn is_in_use(state: &ConnectionState) -> bool {
    matches!(state, ConnectionState::Connected(Usage::InUse { .. }))
}
