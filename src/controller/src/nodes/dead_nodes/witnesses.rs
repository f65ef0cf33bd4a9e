//! Whether a node is dead, by its session, its storage connections and its Lease.
//!
//! The first two are counted in rounds, not in time: a leader that was paused, or whose clock jumped, has missed nothing.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use observer::recovery::LeaseAges;
use state_machine::{Connection, HostAddress, NodeId, State};

use super::peers::Peers;

const ROUNDS_PER_SECOND: u32 = 2;
/// The shortest pause between two rounds.
pub(super) const ROUND: Duration = Duration::from_millis(1000 / ROUNDS_PER_SECOND as u64);
/// Probes in a row that a dead node has not answered.
const SILENT_ROUNDS: u32 = 8;
/// The same for another node that may have died with it.
const DOUBTFUL_ROUNDS: u32 = 3;
/// Lists in a row without the node. The kernel's table of sockets is not read at one moment, so one list may miss a connection.
const DISCONNECTED_ROUNDS: u32 = 2;
/// The least time that a node gets to reconnect, where it may only have lost its connections.
const RECONNECT_ROUNDS: u32 = 40;
/// The server notices a death within 10 s. A connection that outlasts the session by this much was a living node's.
const OUTLIVED_ROUNDS: u32 = 30;
/// A node reports a new address within a few rounds.
const STRANGER_ROUNDS: u32 = 20;
/// Linux sends a keep-alive after half of the timeout; older kernels may skip one that follows other traffic.
const KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(1);
/// That of an idle host with the default timeout. Below it, the host's volumes are not looked at.
const USUAL_SILENCE: Duration = Duration::from_secs(3);
/// kubelet's default. A shorter one does not hasten a verdict.
const LEASE_DURATION: Duration = Duration::from_secs(40);
/// A node that fell silent this much earlier is no part of the same failure. It may be off for maintenance.
const UNRELATED: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// A witness has heard the node, or may hear it in a moment.
    Alive,
    /// No witness has heard it, but they cannot be trusted now.
    HeldBack(String),
    Dead,
}

#[derive(Debug, Clone, Copy, Default)]
struct Signs {
    silent_rounds: u32,
    disconnected_rounds: u32,
    /// Since the server last failed.
    was_connected: bool,
    /// Left after a failure that may have been the network's. Nodes do not all return at one moment.
    grace_rounds: u32,
}

impl Signs {
    fn is_connected(self) -> bool {
        self.was_connected && self.disconnected_rounds < DISCONNECTED_ROUNDS
    }
}

/// What one leader has heard.
#[derive(Debug, Default)]
pub(super) struct Witnesses {
    nodes: BTreeMap<NodeId, Signs>,
    /// Why the last list of one of a node's servers is missing.
    server_failures: BTreeMap<NodeId, String>,
    /// An address in the last lists that is not known to be a node's.
    stranger: Option<HostAddress>,
    /// Lists in a row with such an address.
    stranger_rounds: u32,
}

impl Witnesses {
    /// Ends a round, in which the nodes `alive` have sent something.
    pub(super) fn hear(&mut self, ledger: &State, alive: &BTreeSet<NodeId>, peers: &Peers) {
        self.stranger = peers.living.as_ref().and_then(|peers| stranger(ledger, peers));
        self.stranger_rounds = self.stranger.as_ref().map_or(0, |_| self.stranger_rounds.saturating_add(1));
        self.server_failures.clear();
        for node in ledger.nodes().keys() {
            let signs = self.nodes.entry(node.clone()).or_default();
            signs.grace_rounds = signs.grace_rounds.saturating_sub(1);
            signs.silent_rounds =
                if alive.contains(node) { 0 } else { signs.silent_rounds.saturating_add(1) };
            (signs.was_connected, signs.disconnected_rounds) = match peers.for_node(ledger, node) {
                Err(why) => {
                    self.server_failures.insert(node.clone(), why);
                    (false, 0)
                }
                Ok(peers) if ledger.dead_nodes().is_among(node, peers) => (true, 0),
                Ok(_) => (signs.was_connected, signs.disconnected_rounds.saturating_add(1)),
            };
        }
    }

    /// An address that would hold back the recovery of any node.
    pub(super) fn lasting_stranger(&self) -> Option<&HostAddress> {
        self.stranger.as_ref().filter(|_| self.stranger_rounds >= STRANGER_ROUNDS)
    }

    fn signs(&self, node: &NodeId) -> Signs {
        self.nodes.get(node).copied().unwrap_or_default()
    }

    pub(super) fn wants_addresses(&self, ledger: &State, node: &NodeId) -> bool {
        (self.stranger.is_some() || !self.signs(node).is_connected()) && may_be_connected(ledger, node)
    }

    /// The nodes whose Lease is worth asking for, each with the rounds since it became a suspect at the earliest.
    pub(super) fn suspects(&self, ledger: &State) -> BTreeMap<NodeId, u32> {
        let matters = |node: &NodeId| {
            ledger.recovery(node).is_some() || ledger.volumes().attached_to(node).next().is_some()
        };
        let silent = self
            .nodes
            .iter()
            .filter(|(_, signs)| signs.silent_rounds >= SILENT_ROUNDS && !signs.is_connected());
        silent
            .filter(|(node, _)| matters(node))
            .map(|(node, signs)| (node.clone(), signs.silent_rounds - SILENT_ROUNDS))
            .collect()
    }

    /// The verdict on a suspect.
    pub(super) fn judge(
        &mut self,
        ledger: &State,
        node: &NodeId,
        leases: &Result<LeaseAges, String>,
    ) -> Verdict {
        let leases = match leases {
            Ok(leases) => leases,
            Err(why) => return Verdict::HeldBack(format!("Kubernetes does not answer: {why}")),
        };
        let Some(&age) = leases.unchanged_for.get(node) else {
            return Verdict::HeldBack("it has no Lease".to_owned());
        };
        let signs = self.signs(node);
        let has_outlived = signs.silent_rounds.saturating_sub(signs.disconnected_rounds) > OUTLIVED_ROUNDS;
        let may_reconnect = !self.server_failures.contains_key(node)
            && (has_outlived || !signs.was_connected)
            && signs.disconnected_rounds < reconnect_rounds(ledger, node);
        if age.min(leases.reachable_for) < lease_silence(leases, node) || may_reconnect {
            return Verdict::Alive;
        }
        let others = leases.unchanged_for.iter().filter(|(other, since)| {
            *other != node && ledger.recovery(other).is_none() && **since < age + UNRELATED
        });
        let doubt = self.doubt_about_server(ledger, node).or_else(|| {
            let (other, _) = others.clone().find(|(other, since)| **since >= lease_silence(leases, other))?;
            Some(format!("node {other} is silent too, so the network may be at fault"))
        });
        if let Some(why) = doubt {
            self.nodes.insert(node.clone(), Signs { grace_rounds: reconnect_rounds(ledger, node), ..signs });
            return Verdict::HeldBack(why);
        }
        // Of two nodes that die together, one has the older Lease.
        let may_follow = |(other, since): (&NodeId, &Duration)| {
            let rounds = self.signs(other).silent_rounds;
            rounds >= DOUBTFUL_ROUNDS && *since >= ROUND * (rounds - 1)
        };
        if signs.grace_rounds > 0 || others.clone().any(may_follow) { Verdict::Alive } else { Verdict::Dead }
    }

    fn doubt_about_server(&self, ledger: &State, node: &NodeId) -> Option<String> {
        if let Some(why) = self.server_failures.get(node) {
            return Some(format!("the server cannot tell who is connected: {why}"));
        }
        if let Some(address) = &self.stranger {
            return Some(format!(
                "the server has a connection from {address}, which no node has reported as its own"
            ));
        }
        if may_be_connected(ledger, node) && !ledger.dead_nodes().addresses.contains_key(node) {
            return Some(
                "the server has never seen a connection from an address that the node reported".to_owned(),
            );
        }
        let is_expected = |(other, signs): (&NodeId, &Signs)| {
            signs.silent_rounds < SILENT_ROUNDS && may_be_connected(ledger, other)
        };
        (self.nodes.iter().any(is_expected) && !self.nodes.values().any(|signs| signs.is_connected()))
            .then(|| "the other nodes have lost the server too".to_owned())
    }
}

/// Those of the server's peers whose connections live. By NVMe's rules a connection has ended when its keep-alive timeout has passed in
/// silence, but Linux's target closes it up to one more such period later.
pub(super) fn living(ledger: &State, peers: BTreeMap<HostAddress, Duration>) -> BTreeSet<HostAddress> {
    let timeout_of =
        |node: &NodeId| on_servers(ledger, node).map(|volume| volume.parameters.keep_alive_tmo_seconds).max();
    // An unknown address may be that of any node.
    let longest = LazyCell::new(|| ledger.nodes().keys().filter_map(timeout_of).max());
    let has_expired = |address: &HostAddress, silence: Duration| {
        let owners = ledger.dead_nodes().addresses.iter().filter(|(_, own)| own.contains(address));
        let timeout = owners.map(|(node, _)| timeout_of(node)).max().unwrap_or_else(|| *longest);
        timeout.is_some_and(|seconds| silence > Duration::from_secs(seconds.into()) + KEEP_ALIVE_MARGIN)
    };
    let is_alive = |(address, silence): &(HostAddress, Duration)| {
        *silence < USUAL_SILENCE || !has_expired(address, *silence)
    };
    peers.into_iter().filter(is_alive).map(|(address, _)| address).collect()
}

/// One of `peers` that is not known to be a node.
pub(super) fn stranger(ledger: &State, peers: &BTreeSet<HostAddress>) -> Option<HostAddress> {
    let known = BTreeSet::from_iter(ledger.dead_nodes().addresses.values().flatten());
    peers.iter().find(|peer| !known.contains(peer)).cloned()
}

/// Enough for two attempts of the volume that reconnects most slowly.
fn reconnect_rounds(ledger: &State, node: &NodeId) -> u32 {
    let delays = on_servers(ledger, node).map(|volume| volume.parameters.reconnect_delay_seconds);
    delays.map(|seconds| seconds.saturating_mul(2 * ROUNDS_PER_SECOND)).fold(RECONNECT_ROUNDS, u32::max)
}

/// The node's volumes on Linux servers. RouterOS does not say who is connected.
fn on_servers<'a>(ledger: &'a State, node: &'a NodeId) -> impl Iterator<Item = &'a state_machine::Volume> {
    ledger.volumes().attached_to(node).filter(|volume| ledger.is_freed_by_cuts(&volume.id))
}

fn may_be_connected(ledger: &State, node: &NodeId) -> bool {
    let mut attachments = on_servers(ledger, node).filter_map(|volume| volume.attachments.get(node));
    attachments.any(|attachment| attachment.connection != Connection::Disconnected)
}

/// kubelet renews its Lease after a quarter of the duration, and adds up to 4 % at random.
fn lease_silence(leases: &LeaseAges, node: &NodeId) -> Duration {
    leases.durations.get(node).map_or(LEASE_DURATION, |own| LEASE_DURATION.max(*own)) / 4 * 11 / 10
}
