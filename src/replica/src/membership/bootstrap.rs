//! How a replica becomes a member: forming a cluster, rejoining after a lost disk, noticing its removal.
//!
//! Every replica asks all others at intervals who they are, and decides what to do; [`decide`] is a pure function. Three
//! rules prevent a split into two clusters:
//!
//! - A cluster is formed only when every configured replica answers, has the same configuration, and has neither voted nor
//!   a log. The one with the lowest name forms it.
//! - Before that, each of them records the new cluster's ID on disk, and a replica never changes it. If two replicas tried
//!   to form a cluster, at most one would get all of them.
//! - A replica without data that finds one with data asks to join, under a new ID. If the others have no quorum, it waits
//!   and reports the problem. A replica with data that no member knows was removed, or is not known yet: it never joins
//!   with its old data.
//!
//! Two checks come first: the directory must not be a copy of another replica's, nor an older copy of its own
//! ([`crate::rollback::promises`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use planted::Bug;
use proto::peer::v1::{AdoptRequest, IdentifyRequest, JoinRequest, join_reply};
use storage::{ReplicaNode, StoredMembership};
use tasks::{Instant, Watched};
use uuid::Uuid;

use crate::config::{PeerAddress, Settings};
use crate::error::Failure;
use crate::host::{Host, ReplicaTypes};
use crate::local::{ClusterView, LocalReplica};
use crate::membership::report::{IDENTIFY_TIMEOUT, Known, Report, identify, parse_cluster_id};
use crate::membership::{Members, check_size};
use crate::rollback::disk_guard::DiskGuard;

/// Pause between two rounds of questions of a replica that is no member yet.
const JOINING_PAUSE: Duration = Duration::from_millis(200);
/// The least pause of a member, and the same in heartbeats.
const MEMBER_PAUSE: Duration = Duration::from_millis(1_000);
const MEMBER_PAUSE_HEARTBEATS: u32 = 20;
/// How often the log repeats a problem.
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);
/// How long a peer may take to record its cluster, or to admit this replica.
const JOIN_TIMEOUT: Duration = Duration::from_millis(6_000);

/// What a replica does next about its membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum JoinDecision {
    /// It is a member; with the problem if there is no quorum.
    Member(Option<String>),
    /// It was removed, according to this replica.
    Removed(String),
    /// Another replica of its name has replaced it: its directory is an old copy.
    Superseded(String),
    /// It runs on another replica's directory.
    Foreign(String),
    /// A member knows it, and the log is about to arrive.
    Expected,
    /// Ask one of these to join; with the problem if they have no quorum.
    Join { ask: Vec<String>, problem: Option<String> },
    /// Form a cluster of these.
    Form(BTreeMap<u64, PeerAddress>),
    /// Wait, for this reason.
    Wait(String),
}

/// Decides from the reports of all replicas. `reports` has an entry for every other configured replica and member, by name;
/// `was_member` is whether this process has been one.
pub(crate) fn decide(
    own: &Report,
    was_member: bool,
    reports: &BTreeMap<String, Result<Report, String>>,
) -> JoinDecision {
    let answers: Vec<&Report> = reports.values().flatten().collect();
    if let Some(why) = foreign(own, &answers) {
        return JoinDecision::Foreign(why);
    }
    let with_data: Vec<&Report> = answers.iter().copied().filter(|report| report.initialized).collect();
    if let Some(known) = own.membership.as_ref().filter(|known| known.members.contains_key(&own.replica_id)) {
        let removed_by = with_data.iter().find(|report| {
            let newer = report.membership.as_ref().is_some_and(|theirs| theirs.index > known.index);
            newer && report.cluster_id == own.cluster_id && !report.has_member(own.replica_id)
        });
        return match removed_by {
            Some(report) if !planted::is(Bug::RollbackUnnoticed) && report.has_name(&own.name) => {
                JoinDecision::Superseded(format!(
                    "the disk of {} was rolled back: according to {}, another replica has replaced replica {}",
                    own.name, report.name, own.replica_id
                ))
            }
            Some(report) => {
                JoinDecision::Removed(format!("{} has a newer membership without this replica", report.name))
            }
            None => JoinDecision::Member(no_quorum(own, known, &answers)),
        };
    }
    if was_member {
        return JoinDecision::Removed("its own log has the removal".to_owned());
    }
    if with_data.iter().any(|report| report.cluster_id == own.cluster_id && report.has_member(own.replica_id))
    {
        return JoinDecision::Expected;
    }
    if own.initialized {
        // If a member has this replica's name, this replica is being admitted in its place, which needs a quorum.
        let has_namesake = |known: &&Known| known.members.values().any(|member| member.name == own.name);
        let problem = newest_membership(&with_data)
            .filter(has_namesake)
            .and_then(|known| no_quorum(own, known, &answers));
        return JoinDecision::Wait(problem.unwrap_or_else(|| not_a_member(&with_data)));
    }
    if !with_data.is_empty() {
        return join(own, &with_data, &answers);
    }
    form(own, reports)
}

/// Whose directory it is, if it is another replica's. An ID always belongs to the same name.
fn foreign(own: &Report, answers: &[&Report]) -> Option<String> {
    if planted::is(Bug::ForeignDirectory) {
        return None;
    }
    let id = own.replica_id;
    let is_ours = |report: &&Report| own.cluster_id.is_none() || report.cluster_id == own.cluster_id;
    let ours = answers.iter().copied().filter(is_ours);
    let known = ours.chain([own]).filter_map(|report| report.membership.as_ref()?.members.get(&id));
    let owner = known.map(|member| member.name.as_str()).next()?;
    (owner != own.name).then(|| {
        format!(
            "replica {id} is {owner}, and this is {name}; empty this directory to let {name} join as a new member",
            name = own.name
        )
    })
}

/// The problem of a replica with data that is no member according to all others `with_data`.
fn not_a_member(with_data: &[&Report]) -> String {
    let members: Vec<&str> = with_data
        .iter()
        .filter(|report| report.membership.is_some())
        .map(|report| report.name.as_str())
        .collect();
    if members.is_empty() {
        return "waiting for the cluster's first membership".to_owned();
    }
    format!(
        "this replica has data, but is no member according to {}: if it was removed while it was down, empty its \
         directory to let it join as a new replica",
        members.join(", ")
    )
}

fn join(own: &Report, with_data: &[&Report], answers: &[&Report]) -> JoinDecision {
    let clusters: BTreeSet<Uuid> =
        with_data.iter().filter_map(|report| report.cluster_id).chain(own.cluster_id).collect();
    if clusters.len() > 1 {
        let names: Vec<_> = with_data.iter().map(|report| report.name.as_str()).collect();
        return JoinDecision::Wait(format!(
            "the replicas belong to different clusters ({}); empty the directory of the one that is wrong",
            names.join(", ")
        ));
    }
    let problem = newest_membership(with_data).and_then(|known| no_quorum(own, known, answers));
    JoinDecision::Join { ask: with_data.iter().map(|report| report.name.clone()).collect(), problem }
}

fn newest_membership<'a>(reports: &[&'a Report]) -> Option<&'a Known> {
    reports.iter().filter_map(|report| report.membership.as_ref()).max_by_key(|known| known.index)
}

/// The problem if there is no leader and the members that still have their data are no quorum.
fn no_quorum(own: &Report, known: &Known, answers: &[&Report]) -> Option<String> {
    let all = || answers.iter().copied().chain([own]);
    if all().any(|report| report.leads) {
        return None;
    }
    let voters: BTreeMap<u64, &str> =
        known.members.iter().filter(|(_, m)| m.voter).map(|(id, m)| (*id, m.name.as_str())).collect();
    let here = |id: &u64| all().any(|report| report.replica_id == *id && report.initialized);
    let missing: Vec<String> = voters
        .iter()
        .filter(|(id, _)| !here(id))
        .map(|(id, name)| format!("{name} (replica {id})"))
        .collect();
    let present = voters.len() - missing.len();
    let needed = voters.len() / 2 + 1;
    if present >= needed {
        return None;
    }
    let replaced: Vec<&str> = all()
        .filter(|report| !known.members.contains_key(&report.replica_id))
        .filter(|report| voters.values().any(|name| *name == report.name))
        .map(|report| report.name.as_str())
        .collect();
    let lost = if replaced.is_empty() {
        String::new()
    } else {
        format!(
            "; {} restarted without data: restore the old directories, or see docs/recover.md",
            replaced.join(", ")
        )
    };
    Some(format!(
        "no quorum: {present} of {} members answer and have their data, {needed} are needed; missing: {}{lost}; \
         no new cluster is formed while a member of the old one answers",
        voters.len(),
        missing.join(", ")
    ))
}

fn form(own: &Report, reports: &BTreeMap<String, Result<Report, String>>) -> JoinDecision {
    let mut silent = Vec::new();
    let mut members = BTreeMap::new();
    for place in &own.configured {
        if place.name == own.name {
            members.insert(own.replica_id, place.clone());
            continue;
        }
        match reports.get(&place.name) {
            Some(Ok(report)) if report.configured != own.configured => {
                return JoinDecision::Wait(format!(
                    "{} is configured with other replicas or addresses than this replica; configure both alike",
                    place.name
                ));
            }
            Some(Ok(report)) => {
                members.insert(report.replica_id, place.clone());
            }
            Some(Err(why)) => silent.push(why.clone()),
            None => silent.push(format!("{} was not asked", place.name)),
        }
    }
    if !silent.is_empty() {
        return JoinDecision::Wait(format!(
            "waiting for all configured replicas, to form a new cluster: {}",
            silent.join("; ")
        ));
    }
    if members.len() != own.configured.len() {
        return JoinDecision::Wait(
            "two replicas have the same ID; empty the directory of one of them".to_owned(),
        );
    }
    // Ordered by name: the first is the lowest.
    let lowest = own.configured.first().map(|place| place.name.clone()).unwrap_or_default();
    if lowest != own.name {
        return JoinDecision::Wait(format!("waiting for {lowest} to form the cluster"));
    }
    let belongs_elsewhere =
        |report: &&Report| report.cluster_id.is_some() && report.cluster_id != own.cluster_id;
    if let Some(other) = reports.values().flatten().find(belongs_elsewhere) {
        return JoinDecision::Wait(format!(
            "{} belongs to a cluster that was not completely formed, and whose other replicas are lost; empty its directory",
            other.name
        ));
    }
    JoinDecision::Form(members)
}

pub(crate) struct Bootstrap<C: ReplicaTypes> {
    pub(crate) local: Arc<LocalReplica<C>>,
    pub(crate) disk: Arc<DiskGuard<C>>,
    pub(crate) members: Arc<Members<C>>,
    /// Why the former content of the directory was abandoned.
    pub(crate) abandoned: Option<String>,
    /// Set each time that another replica reports its start.
    pub(crate) peer_started: Watched<()>,
}

impl<C: ReplicaTypes> Bootstrap<C> {
    /// Keeps the replica a member, until it stops.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let member_pause = MEMBER_PAUSE.max(self.local.settings.timing.heartbeat * MEMBER_PAUSE_HEARTBEATS);
        let mut reminded: Option<Instant> = None;
        let (mut has_started, mut peer_started) = (true, self.peer_started.subscribe());
        loop {
            // Read before the report: a membership that arrives in between must not look like a removal.
            let was_member = self.members.was_member();
            let Some(own) = self.disk.report().await else { return };
            let membership = self.local.metrics().membership_config;
            let request = IdentifyRequest { has_started: std::mem::take(&mut has_started) };
            let reports =
                ask_all::<C>(&self.local.host, &self.local.settings, &membership, request, IDENTIFY_TIMEOUT)
                    .await;
            let decision = decide(&own, was_member, &reports);
            let lost = self.disk.check_disk(&own, &reports).await;
            self.disk.check_followers(&own, &reports);
            let is_member = matches!(decision, JoinDecision::Member(_) | JoinDecision::Expected);
            let is_settled = is_member && self.disk.participates_fully();
            let stays = is_member || matches!(decision, JoinDecision::Wait(_));
            let problem = if stays && lost.is_some() { lost } else { self.carry_out(decision).await };
            self.disk.record_name(&own).await;
            self.disk.raise_format().await;
            let leader_answers = own.leads
                || reports
                    .values()
                    .flatten()
                    .any(|report| report.leads && report.cluster_id == own.cluster_id);
            let problem = explain(problem, leader_answers, self.local.host.certificate_problem());
            let before =
                self.local.set_cluster_view(ClusterView { leader_answers, problem: problem.clone() });
            if let Some(problem) = &problem
                && (before.problem.as_ref() != Some(problem)
                    || reminded.is_none_or(|when| tasks::since(when) >= REMINDER_INTERVAL))
            {
                tracing::warn!(replica = self.local.id, name = self.local.settings.name, "{problem}");
                reminded = Some(tasks::now());
            }
            tokio::select! {
                biased;
                () = self.local.stopping.cancelled() => return,
                _ = peer_started.changed() => {}
                () = tasks::sleep(if is_settled { member_pause } else { JOINING_PAUSE }) => {}
            }
        }
    }

    /// Carries out a decision; returns the problem, if there is one.
    async fn carry_out(&self, decision: JoinDecision) -> Option<String> {
        match decision {
            JoinDecision::Member(problem) => problem,
            JoinDecision::Expected => None,
            JoinDecision::Wait(why) => Some(why),
            JoinDecision::Removed(why) => {
                self.local.leave(why.clone()).await;
                Some(why)
            }
            JoinDecision::Superseded(why) => {
                self.disk.abandon(why.clone()).await;
                Some(why)
            }
            JoinDecision::Foreign(why) => {
                self.local.fail(Failure::Foreign(why.clone()));
                Some(why)
            }
            JoinDecision::Join { ask, problem } => {
                let refusal = self.ask_to_join(&ask).await.err();
                problem.or(refusal)
            }
            JoinDecision::Form(members) => self.form_cluster(members).await.err(),
        }
    }

    async fn ask_to_join(&self, ask: &[String]) -> Result<(), String> {
        let own = self.local.settings.own_address()?.clone();
        let request = JoinRequest {
            replica_id: self.local.id,
            name: own.name,
            address: own.address,
            gave_up: self.abandoned.clone().unwrap_or_default(),
        };
        let mut problems = Vec::new();
        for name in ask {
            let mut client = self.local.client(name, "")?;
            match tasks::timeout(JOIN_TIMEOUT, client.join(request.clone())).await {
                Ok(Ok(reply)) => match reply.into_inner().outcome {
                    Some(join_reply::Outcome::ClusterId(id)) => {
                        let id = parse_cluster_id(&id)?
                            .ok_or_else(|| format!("{name} admitted this replica without a cluster ID"))?;
                        self.local.set_cluster_id(id).await.map_err(|error| error.to_string())?;
                        tracing::info!(replica = self.local.id, cluster = %id, by = name, "joined as a learner");
                        return Ok(());
                    }
                    Some(join_reply::Outcome::Refused(why)) => return Err(why),
                    Some(join_reply::Outcome::NotLeader(not_leader)) => {
                        problems.push(format!("{name}: {}", not_leader.reason));
                    }
                    None => problems.push(format!("{name}: its answer cannot be decoded")),
                },
                Ok(Err(status)) => problems.push(format!("{name}: {}", status.message())),
                Err(_) => problems.push(format!("{name}: no answer")),
            }
        }
        Err(format!("no replica admits this one: {}", problems.join("; ")))
    }

    async fn form_cluster(&self, members: BTreeMap<u64, PeerAddress>) -> Result<(), String> {
        let node = |(id, peer): (&u64, &PeerAddress)| {
            (*id, ReplicaNode { name: peer.name.clone(), address: peer.address.clone() })
        };
        let nodes: BTreeMap<u64, ReplicaNode> = members.iter().map(node).collect();
        check_size(nodes.clone())?;
        let cluster_id = self.local.cluster_id.get().copied().unwrap_or_else(tasks::random_id);
        self.local.set_cluster_id(cluster_id).await.map_err(|error| error.to_string())?;
        for (id, peer) in members.iter().filter(|(id, _)| **id != self.local.id) {
            let mut client = self.local.client(&peer.name, &peer.address)?;
            let request = AdoptRequest { cluster_id: cluster_id.as_bytes().to_vec(), to: *id };
            match tasks::timeout(JOIN_TIMEOUT, client.adopt(request)).await {
                Ok(Ok(_)) => {}
                Ok(Err(status)) => {
                    return Err(format!("{} refuses the new cluster: {}", peer.name, status.message()));
                }
                Err(_) => return Err(format!("{} does not answer", peer.name)),
            }
        }
        tracing::info!(replica = self.local.id, cluster = %cluster_id, members = ?nodes.keys(), "forming a cluster");
        let formed = self.local.consensus.call(|raft| async move { raft.initialize(nodes).await });
        formed.await.map_err(|error| format!("the cluster was not formed: {error}"))
    }
}

/// A replica whose certificate is refused cannot reach the others: that is the problem, not their silence.
fn explain(problem: Option<String>, leader_answers: bool, certificate: Option<String>) -> Option<String> {
    match certificate {
        Some(why) if problem.is_some() || !leader_answers => {
            Some(format!("{why}; the other replicas refuse it, and may be healthy: replace the certificate"))
        }
        Some(_) | None => problem,
    }
}

/// Asks all other configured replicas and members at once who they are.
pub(crate) async fn ask_all<C: ReplicaTypes>(
    host: &C::Host,
    settings: &Settings,
    membership: &StoredMembership,
    request: IdentifyRequest,
    timeout: Duration,
) -> BTreeMap<String, Result<Report, String>> {
    let mut peers: BTreeMap<String, String> =
        settings.peers.iter().map(|peer| (peer.name.clone(), peer.address.clone())).collect();
    for (_, node) in membership.nodes() {
        peers.entry(node.name.clone()).or_insert_with(|| node.address.clone());
    }
    peers.remove(&settings.name);
    let ask = |(name, address): (String, String)| async move {
        let report =
            identify::<C>(host, &PeerAddress { name: name.clone(), address }, request, timeout).await;
        (name, report)
    };
    join_all(peers.into_iter().map(ask)).await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::report::KnownMember;
    use crate::rollback::promises::Promises;

    const CLUSTER: Uuid = Uuid::from_u128(1);

    #[test]
    fn a_refused_certificate_explains_the_missing_quorum() {
        let missing = || Some("no quorum: missing: b, c".to_owned());
        let expired = || Some("this replica's certificate has expired".to_owned());
        assert_eq!(explain(missing(), false, None), missing());
        assert_eq!(explain(None, true, expired()), None);
        for problem in [missing(), None] {
            let message = explain(problem, false, expired()).unwrap();
            assert!(message.contains("has expired") && !message.contains("missing:"), "{message}");
        }
    }

    fn peer(name: &str) -> PeerAddress {
        PeerAddress { name: name.to_owned(), address: format!("{name}:1") }
    }

    /// A replica without data.
    fn empty(replica_id: u64, name: &str) -> Report {
        Report {
            replica_id,
            name: name.to_owned(),
            initialized: false,
            cluster_id: None,
            configured: ["a", "b", "c"].map(peer).into(),
            membership: None,
            leads: false,
            newest_cluster_version: 1,
            promises: Promises::default(),
            stays_out: false,
            lost: None,
            held: None,
        }
    }

    /// A replica that knows `members`, all voters, as of `index`.
    fn member(replica_id: u64, name: &str, index: u64, members: &[(u64, &str)]) -> Report {
        let known = |(id, name): &(u64, &str)| (*id, KnownMember { name: (*name).to_owned(), voter: true });
        Report {
            initialized: true,
            cluster_id: Some(CLUSTER),
            membership: Some(Known {
                index,
                members: members.iter().map(known).collect(),
                voter_sets: vec![members.iter().map(|(id, _)| *id).collect()],
            }),
            ..empty(replica_id, name)
        }
    }

    fn decided(own: &Report, others: &[Report], silent: &[&str]) -> JoinDecision {
        let answered = others.iter().map(|report| (report.name.clone(), Ok(report.clone())));
        let silent = silent.iter().map(|name| ((*name).to_owned(), Err(format!("{name} does not answer"))));
        decide(own, false, &answered.chain(silent).collect())
    }

    fn waits_because(decision: JoinDecision, part: &str) {
        let JoinDecision::Wait(why) = decision else { panic!("{decision:?}") };
        assert!(why.contains(part), "{why}");
    }

    #[test]
    fn the_replica_with_the_lowest_name_forms_the_cluster() {
        let (a, b, c) = (empty(10, "a"), empty(20, "b"), empty(30, "c"));
        let all = BTreeMap::from([(10, peer("a")), (20, peer("b")), (30, peer("c"))]);
        assert_eq!(decided(&a, &[b.clone(), c.clone()], &[]), JoinDecision::Form(all.clone()));
        waits_because(decided(&b, &[a.clone(), c.clone()], &[]), "waiting for a to form");
        waits_because(decided(&a, std::slice::from_ref(&b), &["c"]), "c does not answer");
        waits_because(decided(&a, &[], &["b", "c"]), "waiting for all configured replicas");

        let mut other = c.clone();
        other.configured.insert(peer("d"));
        waits_because(decided(&a, &[b.clone(), other], &[]), "c is configured with other replicas");
        let twin = empty(20, "c");
        waits_because(decided(&a, &[b.clone(), twin], &[]), "the same ID");

        // Interrupted: the same replica may finish it, another one may not.
        let interrupted = Report { cluster_id: Some(CLUSTER), ..b };
        waits_because(decided(&a, &[interrupted.clone(), c.clone()], &[]), "b belongs to a cluster");
        let began = Report { cluster_id: Some(CLUSTER), ..a };
        assert_eq!(decided(&began, &[interrupted, c], &[]), JoinDecision::Form(all));
    }

    #[test]
    fn a_replica_that_has_voted_forms_no_cluster() {
        let voted = Report { initialized: true, cluster_id: Some(CLUSTER), ..empty(10, "a") };
        waits_because(
            decided(&voted, &[empty(20, "b"), empty(30, "c")], &[]),
            "waiting for the cluster's first membership",
        );
    }

    #[test]
    fn an_empty_replica_never_forms_a_cluster_beside_data() {
        let members = [(1, "a"), (2, "b"), (3, "c")];
        let (a, b) = (empty(10, "a"), empty(20, "b"));
        let c = member(3, "c", 5, &members);
        let JoinDecision::Join { ask, problem } = decided(&a, &[b.clone(), c.clone()], &[]) else { panic!() };
        assert_eq!(ask, ["c"]);
        let problem = problem.unwrap();
        for part in [
            "1 of 3",
            "2 are needed",
            "a (replica 1), b (replica 2)",
            "restarted without data",
            "no new cluster",
        ] {
            assert!(problem.contains(part), "{part}: {problem}");
        }
        // A vote without a membership counts as data, too.
        let voted = Report { initialized: true, cluster_id: Some(CLUSTER), ..empty(2, "b") };
        std::assert_matches!(decided(&a, &[voted], &["c"]), JoinDecision::Join { .. });

        // With a quorum of the old ones there is no problem.
        let b = member(2, "b", 5, &members);
        let joins = JoinDecision::Join { ask: vec!["b".to_owned(), "c".to_owned()], problem: None };
        assert_eq!(decided(&a, &[b.clone(), c.clone()], &[]), joins);

        let foreign = Report { cluster_id: Some(Uuid::from_u128(2)), ..c };
        waits_because(decided(&a, &[b, foreign], &[]), "different clusters");
    }

    #[test]
    fn the_last_replica_with_data_reports_that() {
        let members = [(1, "a"), (2, "b"), (3, "c")];
        let c = member(3, "c", 5, &members);
        let JoinDecision::Member(Some(problem)) = decided(&c, &[empty(10, "a"), empty(20, "b")], &[]) else {
            panic!()
        };
        assert!(problem.contains("1 of 3") && problem.contains("a, b restarted without data"), "{problem}");
        let JoinDecision::Member(problem) = decided(&c, &[member(1, "a", 5, &members)], &["b"]) else {
            panic!()
        };
        assert_eq!(problem, None);
        let leader = Report { leads: true, ..c };
        assert_eq!(decided(&leader, &[], &["a", "b"]), JoinDecision::Member(None));
    }

    #[test]
    fn a_removal_counts_only_if_it_is_newer_and_of_the_same_cluster() {
        let own = member(1, "a", 5, &[(1, "a"), (2, "b"), (3, "c")]);
        let without = [(2, "b"), (3, "c")];
        std::assert_matches!(decided(&own, &[member(2, "b", 6, &without)], &["c"]), JoinDecision::Removed(_));
        std::assert_matches!(decided(&own, &[member(2, "b", 4, &without)], &["c"]), JoinDecision::Member(_));
        std::assert_matches!(
            decided(&own, &[member(2, "b", 6, &[(1, "a"), (2, "b")])], &["c"]),
            JoinDecision::Member(_)
        );
        let foreign = Report { cluster_id: Some(Uuid::from_u128(2)), ..member(2, "b", 6, &without) };
        std::assert_matches!(decided(&own, &[foreign], &["c"]), JoinDecision::Member(_));
        // Another one of its name has replaced it: its directory is an old copy.
        let successor = member(2, "b", 6, &[(4, "a"), (2, "b"), (3, "c")]);
        std::assert_matches!(decided(&own, &[successor], &["c"]), JoinDecision::Superseded(_));
        // It was a member, and its own log has the removal.
        let gone = member(1, "a", 6, &without);
        std::assert_matches!(decide(&gone, true, &BTreeMap::new()), JoinDecision::Removed(_));
    }

    #[test]
    fn a_replica_with_the_id_of_another_one_is_stopped() {
        let members = [(1, "a"), (2, "b"), (3, "c")];
        let stopped = |decision: JoinDecision| {
            let JoinDecision::Foreign(why) = decision else { panic!("{decision:?}") };
            assert!(why.contains("replica 2 is b, and this is a"), "{why}");
        };
        // By its own log, and by another one's, if the directory has no membership yet.
        stopped(decided(&member(2, "a", 5, &members), &[], &["b", "c"]));
        let learner = Report { cluster_id: Some(CLUSTER), ..empty(2, "a") };
        stopped(decided(&learner, &[member(3, "c", 5, &members)], &["b"]));
        // IDs of other clusters do not matter.
        let foreign = Report { cluster_id: Some(Uuid::from_u128(2)), ..member(3, "c", 5, &members) };
        assert!(!matches!(decided(&learner, &[foreign], &["b"]), JoinDecision::Foreign(_)));
    }

    #[test]
    fn a_learner_waits_for_its_log() {
        let own = Report { cluster_id: Some(CLUSTER), ..empty(10, "a") };
        let leader = member(2, "b", 7, &[(1, "a"), (2, "b"), (3, "c"), (10, "a")]);
        assert_eq!(decided(&own, std::slice::from_ref(&leader), &["c"]), JoinDecision::Expected);
        // So does one whose log ends before it was added.
        let behind = Report { replica_id: 10, ..member(1, "a", 5, &[(1, "a"), (2, "b"), (3, "c")]) };
        assert_eq!(decided(&behind, &[leader], &["c"]), JoinDecision::Expected);
    }

    #[test]
    fn a_replica_whose_admission_lacks_a_quorum_reports_that() {
        let members = [(1, "a"), (2, "b"), (3, "c")];
        let own = member(9, "a", 6, &members);
        waits_because(decided(&own, &[member(2, "b", 6, &members)], &["c"]), "no quorum: 1 of 3");
    }

    #[test]
    fn a_removed_replica_never_joins_with_its_old_data() {
        let without = [(2, "b"), (3, "c")];
        // It was killed after the removal arrived and before it recorded that.
        let own = member(1, "a", 6, &without);
        waits_because(decided(&own, &[member(2, "b", 6, &without)], &["c"]), "empty its");
        // The same with a vote and uncommitted entries only.
        let own = Report { membership: None, ..own };
        waits_because(decided(&own, &[member(2, "b", 6, &without)], &["c"]), "no member according to b");
        // If no replica knows a membership, the cluster's first one is about to arrive.
        let voted = Report { membership: None, ..member(2, "b", 6, &without) };
        waits_because(decided(&own, &[voted], &["c"]), "waiting for the cluster's first membership");
    }
}
