//! Keeps a running replica whose disk may have been rolled back from breaking its promises ([`crate::rollback::promises`]).
//!
//! A rollback that is detected here ends the process, and the next start abandons the disk ([`crate::rollback::opening`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteResponse;
use parking_lot::Mutex;
use planted::Bug;
use state_machine::State;
use storage::{LogEntry, LogId, Vote};

use crate::error::Failure;
use crate::host::{Host, Identity, Log, Machine, ReplicaTypes};
use crate::local::LocalReplica;
use crate::membership::report::{Report, known_membership};
use crate::rollback::disk_state::{DiskState, Participation, check_disk, needs_new_term};
use crate::rollback::promises::{KnownPromises, Promise, Promises};
use crate::status;
use crate::transport::wire::Candidacy;

/// From this cluster version on no older program may start on a member's directory, so the name can be recorded in a form
/// that older ones cannot read.
const NAMED_SINCE_VERSION: u32 = 6;

pub(crate) struct DiskGuard<C: ReplicaTypes> {
    local: Arc<LocalReplica<C>>,
    pub(crate) known_promises: Arc<KnownPromises>,
    participation: Mutex<Participation>,
    /// The directory has the replica's name.
    is_named: AtomicBool,
    has_raised_format: AtomicBool,
}

impl<C: ReplicaTypes> DiskGuard<C> {
    pub(crate) fn new(
        local: Arc<LocalReplica<C>>,
        known_promises: Arc<KnownPromises>,
        participation: Participation,
        is_named: bool,
    ) -> Self {
        local.consensus.allow_elections(participation == Participation::Full);
        Self {
            local,
            known_promises,
            participation: Mutex::new(participation),
            is_named: AtomicBool::new(is_named),
            has_raised_format: AtomicBool::new(false),
        }
    }

    /// This replica's report; none once openraft has ended.
    pub(crate) async fn report(&self) -> Option<Report> {
        let initialized =
            self.local.consensus.call(|raft| async move { raft.is_initialized().await }).await.ok()?;
        let metrics = self.local.consensus.metrics();
        let seen = metrics.borrow_watched();
        Some(Report {
            replica_id: self.local.id,
            name: self.local.settings.name.clone(),
            initialized,
            cluster_id: self.local.cluster_id.get().copied(),
            configured: self.local.settings.peers.iter().cloned().collect(),
            membership: known_membership(&seen.committed_membership_config),
            leads: status::has_quorum(&seen, &self.local.settings.timing),
            newest_cluster_version: self.local.host.cluster_version(),
            promises: self.known_promises.lock().clone(),
            stays_out: !self.participates_fully(),
            lost: self.local.lost(),
            held: Some(self.held()),
        })
    }

    /// Whether it votes, starts elections and acknowledges without restrictions.
    pub(crate) fn participates_fully(&self) -> bool {
        self.participation() == Participation::Full
    }

    pub(crate) fn participation(&self) -> Participation {
        *self.participation.lock()
    }

    fn set_participation(&self, participation: Participation) {
        *self.participation.lock() = participation;
        self.local.consensus.allow_elections(participation == Participation::Full);
    }

    /// The answer to a candidate whose term is not later than one that this replica's disk has lost.
    pub(crate) fn refuse_vote(&self, request: &Candidacy) -> Option<VoteResponse<C>> {
        let vote = self.local.lost()?.outvotes(self.local.id, request.vote.leader_id.term)?;
        Some(VoteResponse::new(vote, None, false))
    }

    /// What is on its disk.
    pub(crate) fn held(&self) -> Promise {
        Promise::held_in::<C>(&self.local.log, &self.local.machine)
    }

    /// Adds the promises that a sender knows, and compares this replica's own with its disk.
    pub(crate) fn check_promises(&self, promises: Promises) -> Result<(), String> {
        let promised = promises.of(self.local.id);
        self.known_promises.lock().merge(&promises);
        let Some(promised) = promised else { return Ok(()) };
        let (term, log) = self.local.log.position();
        if promised <= (Promise { term, log }) {
            return Ok(());
        }
        // The log does not have to contain what a snapshot covers.
        let held = self.held();
        let is_known = self.participation().lost().is_some_and(|lost| promised <= lost);
        if promised <= held || is_known || planted::is(Bug::RollbackUnnoticed) {
            return Ok(());
        }
        self.set_participation(Participation::None);
        Err(format!(
            "the disk of {} was rolled back: it has {held}, and had acknowledged {promised}",
            self.local.settings.name
        ))
    }

    /// Records the vote of a candidate or leader, which is on its disk before it sends a request.
    pub(crate) fn record_sender(&self, vote: &Vote) {
        let id = vote.leader_id.voted_for;
        if self.local.member_name(id).is_some() {
            self.known_promises.lock().record(id, Promise { term: vote.leader_id.term, log: None });
        }
    }

    /// Compares the disk with what the others remember, and adapts the participation. Returns the problem if the disk was
    /// rolled back.
    pub(crate) async fn check_disk(
        &self,
        own: &Report,
        reports: &BTreeMap<String, Result<Report, String>>,
    ) -> Option<String> {
        let promises = {
            let mut members: BTreeSet<u64> =
                self.local.metrics().membership_config.nodes().map(|(id, _)| *id).collect();
            // Before it is a member, only its own promises matter.
            members.insert(self.local.id);
            let mut known = self.known_promises.lock();
            known.learn(own, reports.values().flatten());
            known.retain(&members);
            known.clone()
        };
        // The last membership counts, committed or not: after a crash only a leader can tell whether it is committed.
        let membership = known_membership(&self.local.metrics().membership_config);
        let own = Report { membership, ..own.clone() };
        let disk = check_disk(&own, self.held(), &promises, reports.values().flatten());
        let participation = match (self.participation(), &disk) {
            // All others had reported before, and have gone on since: their newer entries are not lost here.
            (Participation::Without(_), DiskState::RolledBack { lost, .. }) => Participation::Without(*lost),
            _ => disk.participation(),
        };
        let lost = participation.lost().or_else(|| disk.lost());
        if let DiskState::RolledBack { why, replaceable: true, .. } = &disk {
            self.set_participation(Participation::None);
            self.abandon(why.clone()).await;
            return Some(why.clone());
        }
        if disk != DiskState::Unknown && (participation != self.participation() || lost != self.local.lost())
        {
            // Recorded first: the replica that remembers the loss may stop at any moment.
            self.set_participation(Participation::None);
            let lost = lost.map(Promise::into_record);
            if let Err(error) = self.local.change_identity(move |identity| identity.set_lost(lost)).await {
                return Some(format!(
                    "cannot record what the disk of {} lacks: {error}",
                    self.local.settings.name
                ));
            }
            self.set_participation(participation);
        }
        let DiskState::RolledBack { why, others, .. } = disk else { return None };
        if self.local.metrics().state == ServerState::Leader {
            self.local.fail(Failure::LeadsWithout(why.clone()));
        }
        let votes = match (participation, others) {
            (Participation::None, Err(silent)) => {
                format!("does not vote until {silent} has reported what its disk has")
            }
            _ => "votes only for a replica that has all of that".to_owned(),
        };
        Some(format!(
            "{why}; it {votes}, and joins as a new replica once the others have a leader without it"
        ))
    }

    /// Ends a leadership that a needed replica cannot follow.
    pub(crate) fn check_followers(&self, own: &Report, reports: &BTreeMap<String, Result<Report, String>>) {
        let metrics = self.local.metrics();
        if metrics.state != ServerState::Leader {
            return;
        }
        let others: Vec<&Report> = reports.values().flatten().collect();
        if let Some(why) = needs_new_term(own, metrics.current_term, &others) {
            self.local.fail(Failure::NeedsNewTerm(why));
        }
    }

    /// The first of these entries that this replica has with another content. Then the leader's disk was rolled back, and it
    /// used an ID twice.
    pub(crate) async fn conflicting_entry(&self, entries: &[LogEntry]) -> Option<LogId> {
        let (first, last) = (entries.first()?.log_id.index, entries.last()?.log_id.index);
        if self.local.log.position().1.is_none_or(|held| held.index < first) {
            return None;
        }
        let present = self.local.log.entries(first, last).await;
        let by_index: BTreeMap<u64, &LogEntry> =
            present.iter().map(|entry| (entry.log_id.index, entry)).collect();
        let differs = |sent: &&LogEntry| {
            let held = by_index.get(&sent.log_id.index);
            held.is_some_and(|held| held.log_id == sent.log_id && held.payload != sent.payload)
        };
        entries.iter().find(differs).map(|entry| entry.log_id)
    }

    /// Abandons the data, and fails the replica.
    pub(crate) async fn abandon(&self, why: String) {
        let reason = why.clone();
        if let Err(error) = self.local.change_identity(move |identity| identity.abandon(&reason)).await {
            tracing::error!(replica = self.local.id, %error, "cannot abandon the directory");
        }
        self.local.fail(Failure::RolledBack(why));
    }

    /// Records the replica's name in its directory, once the membership has confirmed it.
    pub(crate) async fn record_name(&self, own: &Report) {
        let member = own.membership.as_ref().and_then(|known| known.members.get(&self.local.id));
        let is_confirmed = member.is_some_and(|member| member.name == self.local.settings.name);
        let is_due = self.local.machine.read(State::cluster_version) >= NAMED_SINCE_VERSION;
        if !is_confirmed || !is_due || self.is_named.load(Ordering::Relaxed) {
            return;
        }
        let name = self.local.settings.name.clone();
        match self.local.change_identity(move |identity| identity.set_name(&name)).await {
            Ok(()) => self.is_named.store(true, Ordering::Relaxed),
            Err(error) => tracing::warn!(replica = self.local.id, %error, "cannot record the replica's name"),
        }
    }

    /// Closes the directory to 0.2.0, once the ledger has a version that it does not know.
    pub(crate) async fn raise_format(&self) {
        let is_due = self.local.machine.read(State::cluster_version) >= state_machine::POOL_VERSION;
        if !is_due || !self.is_named.load(Ordering::Relaxed) || self.has_raised_format.load(Ordering::Relaxed)
        {
            return;
        }
        match self.local.change_identity(|identity| identity.raise_format()).await {
            Ok(()) => self.has_raised_format.store(true, Ordering::Relaxed),
            Err(error) => {
                tracing::warn!(replica = self.local.id, %error, "cannot record the directory's format")
            }
        }
    }
}
