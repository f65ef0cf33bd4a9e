//! Changes of the membership, on the leader.
//!
//! A new replica is added as a learner: by an operator, or because a member of its name lost its disk. The leader promotes
//! it once it has caught up, and removes the dead ID of the same name in the same change. If a leader stops in the
//! middle of a change, the next one sees the joint membership and completes it.
//!
//! Each change is bound to the term and to the membership that it was decided on.

pub(crate) mod bootstrap;
pub(crate) mod finalization;
pub(crate) mod past_members;
pub(crate) mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::{ChangeMembers, EntryPayload, Precondition, ServerState};
use parking_lot::{Mutex, MutexGuard};
use planted::Bug;
use proto::peer::v1::change_membership_request::Change as WireChange;
use proto::peer::v1::{
    AdoptRequest, ChangeMembershipRequest, IdentifyRequest, ReplicaAddress, change_membership_reply,
};
use state_machine::{Command, FIRST_VERSION, State};
use storage::{LogId, Membership, ReplicaNode, check_membership_size};
use tasks::Instant;

use crate::config::PeerAddress;
use crate::consensus::Metrics;
use crate::host::{Host, Machine, ReplicaTypes, leader_of};
use crate::leader::forward::{Envelope, LeaderRequest, failed, invalid_answer};
use crate::leader::{Attempt, LeaderTerm, Leadership};
use crate::local::LocalReplica;
use crate::membership::past_members::PastMembers;
use crate::membership::report::{IDENTIFY_TIMEOUT, identify};
use crate::status::{MemberStatus, is_membership_committed, members};
use crate::transport::client::Client;

/// How often the leader checks for learners that have caught up and for incomplete changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A learner with at most this lag is promoted.
const PROMOTION_LAG_ENTRIES: u64 = 64;
/// How often the leader asks whether every member's program knows a newer cluster version, while there is one.
const VERSIONS_INTERVAL: Duration = Duration::from_millis(2_000);
/// How long the leader waits for a change that it makes by itself.
const CHANGE_TIMEOUT: Duration = Duration::from_millis(10_000);
/// How long an empty replica may take to record its cluster.
const ADOPT_TIMEOUT: Duration = Duration::from_millis(2_000);

pub(crate) type Changes = ChangeMembers<u64, ReplicaNode>;

/// An operator's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    Add(PeerAddress),
    Remove(u64),
    Replace(u64),
}

/// The membership, and what the leader knows of the members.
#[derive(Debug, Clone)]
struct View {
    /// The log entry of the membership.
    at: Option<LogId>,
    /// A change is incomplete: two sets of voters decide.
    joint: bool,
    committed: bool,
    last_log_index: u64,
    /// Voters and learners.
    members: Vec<MemberStatus>,
}

impl View {
    fn new<C: ReplicaTypes>(local: &LocalReplica<C>, metrics: &Metrics<C>) -> Self {
        let effective = &metrics.membership_config;
        Self {
            at: *effective.log_id(),
            joint: effective.get_joint_config().len() > 1,
            committed: is_membership_committed(metrics),
            last_log_index: metrics.last_log_index.unwrap_or(0),
            members: members(metrics, &local.settings.timing),
        }
    }

    fn member(&self, id: u64) -> Option<&MemberStatus> {
        self.members.iter().find(|member| member.id == id)
    }

    /// The next change that the leader makes by itself, with a line for the log.
    fn next_change(&self) -> Option<(Changes, String)> {
        if !self.committed {
            return None;
        }
        if self.joint {
            let finish = ChangeMembers::AddVoterIds(BTreeSet::new());
            return Some((finish, "completing a change of the membership".to_owned()));
        }
        let caught_up = |member: &&MemberStatus| {
            let behind = self.last_log_index.saturating_sub(member.matched_index.unwrap_or(0));
            let close = member.matched_index.is_some() && behind <= PROMOTION_LAG_ENTRIES;
            !member.voter && close && member.answering == Some(true)
        };
        let learner = self.members.iter().find(caught_up)?;
        let namesakes =
            self.members.iter().filter(|other| other.name == learner.name && other.id != learner.id);
        let (voters, learners): (Vec<_>, Vec<_>) = namesakes.partition(|other| other.voter);
        let ids =
            |members: &[&MemberStatus]| members.iter().map(|member| member.id).collect::<BTreeSet<u64>>();
        let line =
            format!("promoting replica {} ({}), in place of {:?}", learner.id, learner.name, ids(&voters));
        let changes = vec![
            ChangeMembers::AddVoterIds(BTreeSet::from([learner.id])),
            ChangeMembers::RemoveVoters(ids(&voters)),
            ChangeMembers::RemoveNodes(ids(&learners)),
        ];
        Some((ChangeMembers::Batch(changes), line))
    }

    /// Adds a learner. Other learners of its name are removed: they are its former IDs, from before it lost another disk.
    fn admission(&self, id: u64, peer: PeerAddress) -> Result<Changes, String> {
        peer.check()?;
        let node = ReplicaNode { name: peer.name, address: peer.address };
        let (gone, staying): (Vec<_>, Vec<_>) =
            self.members.iter().partition(|member| !member.voter && member.name == node.name);
        let gone: BTreeSet<u64> = gone.into_iter().map(|member| member.id).collect();
        let present = |member: &MemberStatus| {
            (member.id, ReplicaNode { name: member.name.clone(), address: member.address.clone() })
        };
        let mut nodes: BTreeMap<u64, ReplicaNode> = staying.into_iter().map(present).collect();
        nodes.insert(id, node.clone());
        check_size(nodes)?;
        let learner = ChangeMembers::AddNodes(BTreeMap::from([(id, node)]));
        Ok(if gone.is_empty() {
            learner
        } else {
            ChangeMembers::Batch(vec![ChangeMembers::RemoveNodes(gone), learner])
        })
    }

    /// Removes `id`, unless no quorum would be left; none if it is no member.
    fn removal(&self, id: u64) -> Result<Option<Changes>, String> {
        let Some(member) = self.member(id) else { return Ok(None) };
        if !member.voter {
            return Ok(Some(ChangeMembers::RemoveNodes(BTreeSet::from([id]))));
        }
        let rest: Vec<_> = self.members.iter().filter(|other| other.voter && other.id != id).collect();
        let answering = rest.iter().filter(|other| other.answering == Some(true)).count();
        if answering * 2 <= rest.len() {
            return Err(format!(
                "cannot remove replica {id} ({}) now: of the {} voters that would be left, {answering} answer, \
                 which is no quorum",
                member.name,
                rest.len()
            ));
        }
        Ok(Some(ChangeMembers::RemoveVoters(BTreeSet::from([id]))))
    }
}

/// The step before the removal of a voter, in which both sets decide. openraft would skip it. A disk that is rolled back to a removal
/// which never took effect would then not wait for the report of that voter.
fn joint_step(present: &Membership, changes: &Changes) -> Option<Membership> {
    let ChangeMembers::RemoveVoters(removed) = changes else { return None };
    let voters: BTreeSet<u64> = present.voter_ids().collect();
    let rest = &voters - removed;
    let nodes: BTreeMap<u64, ReplicaNode> = present.nodes().map(|(id, node)| (*id, node.clone())).collect();
    Membership::new(vec![voters, rest], nodes).ok()
}

/// Checks that every membership of these replicas fits into a log entry, also during a change: one that does not stops its
/// leader.
pub(crate) fn check_size(nodes: BTreeMap<u64, ReplicaNode>) -> Result<(), String> {
    let all: BTreeSet<u64> = nodes.keys().copied().collect();
    let largest = Membership::new(vec![all.clone(), all], nodes).map_err(|error| error.to_string())?;
    check_membership_size(largest).map_err(|error| format!("there would be too many replicas: {error}"))
}

/// The membership as this replica has seen it, and its changes while this replica leads.
pub(crate) struct Members<C: ReplicaTypes> {
    local: Arc<LocalReplica<C>>,
    leadership: Arc<Leadership<C>>,
    was_member: AtomicBool,
    past: Mutex<PastMembers>,
    /// One change at a time.
    changing: tokio::sync::Mutex<()>,
}

impl<C: ReplicaTypes> Members<C> {
    pub(crate) fn new(leadership: Arc<Leadership<C>>) -> Self {
        Self {
            local: leadership.local.clone(),
            leadership,
            was_member: AtomicBool::new(false),
            past: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
        }
    }

    /// Remembers the members that Raft has now.
    pub(crate) fn record(&self, seen: &Metrics<C>) {
        if seen.committed_membership_config.get_node(&self.local.id).is_some() {
            self.was_member.store(true, Ordering::Relaxed);
        }
        self.past().record(&seen.membership_config);
    }

    /// Whether this process has seen a committed membership with this replica in it.
    pub(crate) fn was_member(&self) -> bool {
        self.was_member.load(Ordering::Relaxed)
    }

    fn past(&self) -> MutexGuard<'_, PastMembers> {
        self.past.lock()
    }

    /// Promotes learners and completes changes while this replica leads, until it stops.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let mut checked_versions: Option<Instant> = None;
        loop {
            tokio::select! {
                biased;
                () = self.local.stopping.cancelled() => return,
                () = tasks::sleep(CHECK_INTERVAL) => {}
            }
            let Some(leader) = self.leadership.leader_term() else { continue };
            let Ok(_changing) = self.changing.try_lock() else { continue };
            let view = View::new(&self.local, &self.local.metrics());
            let Some((changes, line)) = view.next_change() else {
                if checked_versions.is_none_or(|at| tasks::since(at) >= VERSIONS_INTERVAL) {
                    checked_versions = Some(tasks::now());
                    self.raise_cluster_version(&leader, &view).await;
                }
                continue;
            };
            tracing::info!(replica = self.local.id, term = leader.term, "{line}");
            match tasks::timeout(CHANGE_TIMEOUT, self.submit(leader.term, &view, changes)).await {
                Ok(Attempt::Answered(())) => {}
                Ok(Attempt::Retry(why)) => tracing::warn!(why, "membership not changed"),
                Ok(Attempt::Stopped) => return,
                Err(_) => tracing::warn!("membership not changed in time"),
            }
        }
    }

    /// Raises the cluster version to the newest one that every member's program knows. Learners count, too: they read the
    /// same log.
    async fn raise_cluster_version(&self, leader: &LeaderTerm, view: &View) {
        let present = self.local.machine.read(State::cluster_version);
        let mut common = self.local.host.cluster_version();
        if present >= common || !view.committed || view.joint {
            return;
        }
        let finalization = &self.local.settings.finalization;
        for member in view.members.iter().filter(|member| member.id != self.local.id) {
            let peer = PeerAddress { name: member.name.clone(), address: member.address.clone() };
            match identify::<C>(&self.local.host, &peer, IdentifyRequest::default(), IDENTIFY_TIMEOUT).await {
                Ok(report) if report.replica_id == member.id => {
                    common = common.min(report.newest_cluster_version);
                }
                Ok(_) | Err(_) => return finalization.note_silent(&member.name),
            }
            if common <= present {
                return finalization.note_old(&member.name);
            }
        }
        // A new ledger has no earlier release to go back to.
        if state_machine::check_version(common).is_err()
            || (present != FIRST_VERSION && !finalization.is_due())
        {
            return;
        }
        let command = Command::SetClusterVersion { version: common };
        match tasks::timeout(CHANGE_TIMEOUT, self.leadership.write(leader, command, None)).await {
            Ok(Attempt::Answered(_)) => tracing::info!(version = common, "raised the cluster version"),
            Ok(Attempt::Retry(_) | Attempt::Stopped) | Err(_) => {}
        }
    }

    /// Changes the membership if it is still as in `view`.
    async fn submit(&self, term: u64, view: &View, changes: Changes) -> Attempt<()> {
        let conditions = move |last_membership_log_id: Option<LogId>| {
            [
                Precondition::<C>::CommittedLeaderId { committed_leader_id: leader_of::<C>(term) },
                Precondition::LastMembershipLogId { last_membership_log_id },
            ]
        };
        let (mut at, joint) =
            (view.at, joint_step(self.local.metrics().membership_config.membership(), &changes));
        let changed = self.local.consensus.call(move |raft| async move {
            if let Some(joint) = joint {
                at = Some(raft.append_membership(joint, EntryPayload::Blank, conditions(at)).await?.log_id);
            }
            // Removed voters are not kept as learners.
            raft.change_membership_if(changes, false, conditions(at)).await
        });
        match changed.await {
            Ok(_) => Attempt::Answered(()),
            Err(error) if error.fatal().is_some() => Attempt::Stopped,
            Err(error) => Attempt::Retry(error.to_string()),
        }
    }

    /// Adds a replica at its own request: it has the name of a member, and lost its disk. The error is shown
    /// to operators.
    pub(crate) async fn admit(&self, term: u64, id: u64, peer: PeerAddress) -> Attempt<Result<(), String>> {
        let _changing = self.changing.lock().await;
        let metrics = self.local.metrics();
        if metrics.state != ServerState::Leader {
            return Attempt::Retry("it is not the leader".to_owned());
        }
        let view = View::new(&self.local, &metrics);
        if let Some(member) = view.member(id) {
            let (name, owner) = (&peer.name, &member.name);
            return Attempt::Answered(if name == owner || planted::is(Bug::ForeignDirectory) {
                Ok(())
            } else {
                Err(format!("replica {id} is {owner}, not {name}: empty the directory of {name}"))
            });
        }
        if !view.members.iter().any(|member| member.name == peer.name) {
            let name = &peer.name;
            return Attempt::Answered(Err(format!(
                "{name} is not a member; to add it, run `rds-csi ctl replicas add`"
            )));
        }
        let name = peer.name.clone();
        let changes = match view.admission(id, peer) {
            Ok(changes) => changes,
            Err(why) => return Attempt::Answered(Err(why)),
        };
        tracing::info!(replica = id, name, "adding a replica that lost its data, as a learner");
        match self.submit(term, &view, changes).await {
            Attempt::Answered(()) => Attempt::Answered(Ok(())),
            Attempt::Retry(why) => Attempt::Retry(why),
            Attempt::Stopped => Attempt::Stopped,
        }
    }

    /// Adds the empty replica at an address, at an operator's request.
    async fn add(&self, term: u64, peer: PeerAddress, dead: Option<u64>) -> Attempt<Result<u64, String>> {
        let view = View::new(&self.local, &self.local.metrics());
        if let Err(why) = peer.check() {
            return Attempt::Answered(Err(why));
        }
        let report = match identify::<C>(
            &self.local.host,
            &peer,
            IdentifyRequest::default(),
            IDENTIFY_TIMEOUT,
        )
        .await
        {
            Ok(report) => report,
            Err(why) => return Attempt::Answered(Err(format!("cannot add {}: {why}", peer.name))),
        };
        let id = report.replica_id;
        let Some(cluster_id) = self.local.cluster_id.get() else {
            return Attempt::Retry("it belongs to no cluster yet".to_owned());
        };
        if dead == Some(id) {
            return Attempt::Answered(Err(format!("replica {id} ({}) is not dead: it answers", peer.name)));
        }
        if view.member(id).is_some() {
            return Attempt::Answered(Ok(id));
        }
        if report.initialized || report.cluster_id.is_some_and(|other| other != *cluster_id) {
            let name = &peer.name;
            return Attempt::Answered(Err(format!(
                "{name} has data, of its past or of another cluster; empty its directory first"
            )));
        }
        let changes = match view.admission(id, peer.clone()) {
            Ok(changes) => changes,
            Err(why) => return Attempt::Answered(Err(why)),
        };
        let request = AdoptRequest { cluster_id: cluster_id.as_bytes().to_vec(), to: id };
        let mut client = match self.local.client(&peer.name, &peer.address) {
            Ok(client) => client,
            Err(why) => return Attempt::Answered(Err(why)),
        };
        match tasks::timeout(ADOPT_TIMEOUT, client.adopt(request)).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => return failed(status),
            Err(_) => return Attempt::Retry(format!("{} does not answer", peer.name)),
        }
        tracing::info!(
            replica = id,
            name = peer.name,
            "adding a replica at an operator's request, as a learner"
        );
        match self.submit(term, &view, changes).await {
            Attempt::Answered(()) => Attempt::Answered(Ok(id)),
            Attempt::Retry(why) => Attempt::Retry(why),
            Attempt::Stopped => Attempt::Stopped,
        }
    }

    async fn remove(&self, term: u64, id: u64) -> Attempt<Result<u64, String>> {
        let view = View::new(&self.local, &self.local.metrics());
        if view.joint || !view.committed {
            return Attempt::Retry("another change of the membership is in progress".to_owned());
        }
        let changes = match view.removal(id) {
            Ok(Some(changes)) => changes,
            Ok(None) => {
                // A repeated request succeeds, as long as this process remembers the member.
                let past = self.past();
                let refusal = || format!("replica {id} is not a member; nothing was changed");
                return Attempt::Answered(past.name(id).map(|_| id).ok_or_else(refusal));
            }
            Err(why) => return Attempt::Answered(Err(why)),
        };
        tracing::info!(replica = id, "removing a replica at an operator's request");
        match self.submit(term, &view, changes).await {
            Attempt::Answered(()) => Attempt::Answered(Ok(id)),
            Attempt::Retry(why) => Attempt::Retry(why),
            Attempt::Stopped => Attempt::Stopped,
        }
    }

    async fn replace(&self, term: u64, dead: u64) -> Attempt<Result<u64, String>> {
        let view = View::new(&self.local, &self.local.metrics());
        let Some(member) = view.member(dead) else {
            // A repeated request: the successor has replaced it already.
            let past = self.past();
            let successor = view.members.iter().find(|member| past.name(dead) == Some(&member.name));
            let refusal = || format!("replica {dead} is not a member, and its name is not known");
            return Attempt::Answered(successor.map(|member| member.id).ok_or_else(refusal));
        };
        let peer = PeerAddress { name: member.name.clone(), address: member.address.clone() };
        self.add(term, peer, Some(dead)).await
    }
}

/// A change as a request to the leader.
pub(crate) struct ChangeRequest<'a, C: ReplicaTypes> {
    pub(crate) members: &'a Members<C>,
    pub(crate) change: Change,
}

impl<C: ReplicaTypes> LeaderRequest<C> for ChangeRequest<'_, C> {
    /// The ID that was added or removed, or the refusal.
    type Answer = Result<u64, String>;

    async fn handle(&self, leadership: &Leadership<C>, term: u64) -> Attempt<Self::Answer> {
        if leadership.await_term(term).await.is_none() {
            return Attempt::Retry(format!("this replica does not lead in term {term}"));
        }
        let _changing = self.members.changing.lock().await;
        match &self.change {
            Change::Add(peer) => self.members.add(term, peer.clone(), None).await,
            Change::Remove(id) => self.members.remove(term, *id).await,
            Change::Replace(dead) => self.members.replace(term, *dead).await,
        }
    }

    async fn forward(
        &self,
        _leadership: &Leadership<C>,
        mut leader: Client<C>,
        envelope: Envelope,
    ) -> Attempt<Self::Answer> {
        let Envelope { cluster_id, term, timeout_ms } = envelope;
        let change = Some(match self.change.clone() {
            Change::Add(peer) => WireChange::Add(ReplicaAddress { name: peer.name, address: peer.address }),
            Change::Remove(id) => WireChange::RemoveId(id),
            Change::Replace(dead) => WireChange::ReplaceId(dead),
        });
        let request = ChangeMembershipRequest { cluster_id, term, timeout_ms, change };
        match leader.change_membership(request).await.map(|reply| reply.into_inner().outcome) {
            Ok(Some(change_membership_reply::Outcome::ReplicaId(id))) => Attempt::Answered(Ok(id)),
            Ok(Some(change_membership_reply::Outcome::Refused(why))) => Attempt::Answered(Err(why)),
            Ok(Some(change_membership_reply::Outcome::NotLeader(not_leader))) => {
                Attempt::Retry(not_leader.reason)
            }
            Ok(None) => invalid_answer(),
            Err(status) => failed(status),
        }
    }
}

impl Change {
    pub(crate) fn from_message(change: Option<WireChange>) -> Option<Self> {
        Some(match change? {
            WireChange::Add(peer) => Self::Add(PeerAddress { name: peer.name, address: peer.address }),
            WireChange::RemoveId(id) => Self::Remove(id),
            WireChange::ReplaceId(dead) => Self::Replace(dead),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::MAX_ADDRESS_BYTES;
    use crate::transport::identity::MAX_NAME_BYTES;

    fn member(id: u64, name: &str, voter: bool, matched_index: Option<u64>, answers: bool) -> MemberStatus {
        let (name, address) = (name.to_owned(), format!("{name}:1"));
        MemberStatus { id, name, address, voter, matched_index, answering: Some(answers) }
    }

    /// Two healthy voters and a dead one, with its successor.
    fn view(successor_matched: Option<u64>, successor_answers: bool) -> View {
        let members = vec![
            member(1, "a", true, Some(1000), true),
            member(2, "b", true, Some(1000), true),
            member(3, "c", true, Some(400), false),
            member(4, "c", false, None, false),
            member(5, "c", false, successor_matched, successor_answers),
        ];
        View { at: None, joint: false, committed: true, last_log_index: 1000, members }
    }

    #[test]
    fn a_learner_replaces_the_dead_voter_of_its_name_once_it_has_caught_up() {
        assert_eq!(view(None, true).next_change(), None);
        assert_eq!(view(Some(1000 - PROMOTION_LAG_ENTRIES - 1), true).next_change(), None);
        assert_eq!(view(Some(1000), false).next_change(), None, "it may be down again");
        let (changes, _) = view(Some(1000 - PROMOTION_LAG_ENTRIES), true).next_change().unwrap();
        // One change: with the dead one still in it, a quorum of four would be needed in between.
        let expected = vec![
            ChangeMembers::AddVoterIds(BTreeSet::from([5])),
            ChangeMembers::RemoveVoters(BTreeSet::from([3])),
            ChangeMembers::RemoveNodes(BTreeSet::from([4])),
        ];
        assert_eq!(changes, ChangeMembers::Batch(expected));
    }

    #[test]
    fn an_incomplete_change_is_completed_first() {
        let joint = View { joint: true, ..view(Some(1000), true) };
        let (changes, _) = joint.next_change().unwrap();
        assert_eq!(changes, ChangeMembers::AddVoterIds(BTreeSet::new()));
        let uncommitted = View { committed: false, joint: true, ..view(Some(1000), true) };
        assert_eq!(uncommitted.next_change(), None);
    }

    fn peer(name: &str) -> PeerAddress {
        PeerAddress { name: name.to_owned(), address: format!("{name}:1") }
    }

    #[test]
    fn a_new_learner_replaces_earlier_ones_of_its_name() {
        let added = |id, name: &str| {
            let node = ReplicaNode { name: name.to_owned(), address: format!("{name}:1") };
            ChangeMembers::AddNodes(BTreeMap::from([(id, node)]))
        };
        let view = view(None, false);
        let both = vec![ChangeMembers::RemoveNodes(BTreeSet::from([4, 5])), added(6, "c")];
        assert_eq!(view.admission(6, peer("c")).unwrap(), ChangeMembers::Batch(both));
        assert_eq!(view.admission(6, peer("a")).unwrap(), added(6, "a"), "a voter stays until the promotion");
    }

    #[test]
    fn a_membership_too_large_for_the_log_is_refused() {
        let long = |id: u64| PeerAddress {
            name: format!("{id:>MAX_NAME_BYTES$}"),
            address: format!("{id:>MAX_ADDRESS_BYTES$}"),
        };
        let mut view = View { members: Vec::new(), ..view(None, false) };
        for id in 0..10 {
            view.admission(id, long(id)).unwrap();
            let PeerAddress { name, address } = long(id);
            view.members.push(MemberStatus { name, address, ..member(id, "", true, Some(1), true) });
        }
        assert!(view.admission(10, long(10)).unwrap_err().contains("too many replicas"));
        let too_long = PeerAddress { name: "n".repeat(MAX_NAME_BYTES + 1), address: "n:1".to_owned() };
        assert!(view.admission(10, too_long).unwrap_err().contains("name has 1 to 253 bytes"));
        let too_long = PeerAddress { name: "n".to_owned(), address: "a".repeat(MAX_ADDRESS_BYTES + 1) };
        assert!(view.admission(10, too_long).unwrap_err().contains("the address of n has 262 bytes"));
    }

    #[test]
    fn a_removal_leaves_a_quorum() {
        let view = view(None, false);
        assert_eq!(view.removal(3).unwrap(), Some(ChangeMembers::RemoveVoters(BTreeSet::from([3]))));
        assert_eq!(view.removal(5).unwrap(), Some(ChangeMembers::RemoveNodes(BTreeSet::from([5]))));
        assert!(view.removal(2).unwrap_err().contains("1 answer"));
        assert_eq!(view.removal(9).unwrap(), None);
        let alone = View { members: vec![member(1, "a", true, Some(1), true)], ..view };
        assert!(alone.removal(1).is_err());
    }
}
