//! Leadership of this replica: the ledger's clock, its ticks, and writes to the log.
//!
//! A replica counts as the leader once it has applied an entry of its own term: from then on its state
//! contains every earlier decision. Commands of callers do not wait for that, so that they are committed together with
//! the term's first entry. Each write is bound to the term, so that nothing that was stamped in one
//! term is appended in another.

pub(crate) mod clock;
pub(crate) mod forward;
pub(crate) mod read_rounds;
pub(crate) mod recent;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::{Mutex, MutexGuard};
use planted::Bug;
use state_machine::{Command, Entry, InLayout, LedgerTime, Refusal, Response, State};
use storage::ReplicaNode;
use tasks::{Watched, Watcher};

use crate::consensus::{Metrics, Write};
use crate::host::{Machine, ReplicaTypes};
use crate::leader::clock::{Elapsed, LedgerClock};
use crate::leader::read_rounds::ReadRounds;
use crate::leader::recent::{RecentProposals, Since};
use crate::local::LocalReplica;

/// Interval of ticks while a deadline is pending: a leader's maximum delay in noticing it.
const TICK_INTERVAL: Duration = Duration::from_millis(1_000);
/// The reason for the rejection of a delayed command.
pub(crate) const STALE_COMMAND: &str = "stale command: a newer one for the same volume or node was proposed";

/// Changes a command by what only the leader's process knows. It gets the applied state, which may lack the latest entries. It must
/// be quick, and not use the replica.
pub type Amendment = dyn Fn(&mut Command, &State) + Send + Sync;

/// A term in which this replica leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderTerm {
    pub term: u64,
    clock: LedgerClock,
}

impl LeaderTerm {
    fn ledger_time(&self, clock: &Elapsed) -> LedgerTime {
        self.clock.now(clock)
    }
}

/// A command that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Applied {
    pub(crate) response: Response,
    /// The index of its log entry.
    pub(crate) index: u64,
}

/// The result of one attempt.
#[derive(Debug)]
pub(crate) enum Attempt<T> {
    Answered(T),
    /// The attempt failed for this reason; a command may still have been committed.
    Retry(String),
    /// This replica has stopped.
    Stopped,
}

/// The leader, as this replica knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Leader {
    Unknown,
    ThisReplica { term: u64 },
    Other { term: u64, id: u64, node: ReplicaNode },
}

pub(crate) fn leader<C: ReplicaTypes>(metrics: &Metrics<C>, own_id: u64) -> Leader {
    let term = metrics.current_term;
    match metrics.current_leader {
        Some(id) if id == own_id => Leader::ThisReplica { term },
        Some(id) => match metrics.membership_config.get_node(&id) {
            Some(node) => Leader::Other { term, id, node: node.clone() },
            None => Leader::Unknown,
        },
        None => Leader::Unknown,
    }
}

/// The term in which the replica leads and has applied an entry.
pub(crate) fn led_term<C: ReplicaTypes>(metrics: &Metrics<C>) -> Option<u64> {
    let applied_term = metrics.last_applied.map(|id| id.leader_id.term);
    let leads = metrics.state == ServerState::Leader && applied_term == Some(metrics.current_term);
    leads.then_some(metrics.current_term)
}

pub(crate) struct Leadership<C: ReplicaTypes> {
    pub(crate) local: Arc<LocalReplica<C>>,
    clock: Box<Elapsed>,
    /// Derived from Raft's metrics, which change with every entry and would wake every waiting request.
    leader: Watched<Leader>,
    leader_term: Watched<Option<LeaderTerm>>,
    recent: Mutex<RecentProposals>,
    amendment: OnceLock<Box<Amendment>>,
    pub(crate) read_rounds: ReadRounds,
}

impl<C: ReplicaTypes> Leadership<C> {
    pub(crate) fn new(local: Arc<LocalReplica<C>>, clock: Box<Elapsed>) -> Self {
        Self {
            local,
            clock,
            leader: Watched::new(Leader::Unknown),
            leader_term: Watched::new(None),
            recent: Mutex::default(),
            amendment: OnceLock::new(),
            read_rounds: ReadRounds::default(),
        }
    }

    pub(crate) fn leader(&self) -> Leader {
        self.leader.get()
    }

    pub(crate) async fn wait_for_other_leader(&self, present: &Leader) {
        // The sender lives as long as `self`, so this cannot fail.
        let _ = self.leader.subscribe().wait_for(|leader| leader != present).await;
    }

    pub(crate) fn set_leader(&self, leader: Leader) {
        self.leader.modify(|known| std::mem::replace(known, leader) != *known);
    }

    /// Whether this replica leads in `term`.
    pub(crate) fn leads_in(&self, term: u64) -> bool {
        leader(&self.local.consensus.metrics().borrow_watched(), self.local.id)
            == Leader::ThisReplica { term }
    }

    pub(crate) fn watch_term(&self) -> Watcher<Option<LeaderTerm>> {
        self.leader_term.subscribe()
    }

    /// The ledger's time by this leader's clock; none if this replica does not lead.
    pub(crate) fn ledger_time(&self) -> Option<LedgerTime> {
        self.leader_term().map(|leader| leader.ledger_time(&*self.clock))
    }

    pub(crate) fn amend_commands(&self, amendment: Box<Amendment>) {
        assert!(self.amendment.set(amendment).is_ok(), "a replica has one amendment");
    }

    /// Advances the ledger's time while a deadline is pending, until the replica stops.
    pub(crate) async fn tick(self: Arc<Self>) {
        loop {
            tokio::select! {
                biased;
                () = self.local.stopping.cancelled() => return,
                () = tasks::sleep(TICK_INTERVAL) => {}
            }
            self.catch_up_with_ledger();
            let Some(leader) = self.leader_term().filter(|_| self.local.machine.read(State::is_timed)) else {
                continue;
            };
            // Without a quorum a tick would wait for as long as that lasts; the next one will do.
            let tick = tasks::timeout(TICK_INTERVAL, self.write(&leader, Command::Tick, None)).await;
            if let Ok(Attempt::Retry(why)) = tick {
                tracing::debug!(why, "tick not committed");
            }
        }
    }

    /// The present term, if this replica leads.
    pub(crate) fn leader_term(&self) -> Option<LeaderTerm> {
        self.leader_term.get()
    }

    pub(crate) fn has_begun(&self, term: u64) -> bool {
        self.leader_term().is_some_and(|leader| leader.term == term)
    }

    pub(crate) fn recent(&self) -> MutexGuard<'_, RecentProposals> {
        self.recent.lock()
    }

    pub(crate) fn begin_term(&self, term: u64) {
        if self.has_begun(term) {
            return;
        }
        let restarts = planted::is(Bug::ClockRestarts);
        let base = if restarts { LedgerTime::default() } else { self.local.machine.read(State::clock) };
        let clock = LedgerClock::start(base, &*self.clock);
        tracing::info!(replica = self.local.id, term, "became leader");
        self.leader_term.set(Some(LeaderTerm { term, clock }));
    }

    /// A restore sets the ledger's time ahead of the leader's clock, which continues from there.
    fn catch_up_with_ledger(&self) {
        if planted::is(Bug::ClockRestarts) {
            return;
        }
        let applied = self.local.machine.read(State::clock);
        self.leader_term.modify(|leader| {
            if let Some(leader) = leader.as_mut().filter(|leader| leader.ledger_time(&*self.clock) < applied)
            {
                leader.clock = LedgerClock::start(applied, &*self.clock);
            }
            // The term is the same, so watchers are not notified.
            false
        });
    }

    pub(crate) fn end_term(&self) {
        if let Some(leader) = self.leader_term() {
            tracing::info!(replica = self.local.id, term = leader.term, "lost leadership");
            self.leader_term.set(None);
        }
    }

    /// Waits until this replica has begun to lead in `term`; none if the term ends before.
    pub(crate) async fn await_term(&self, term: u64) -> Option<LeaderTerm> {
        let mut leader = self.leader_term.subscribe();
        let begun = leader.wait_for(|leader| leader.is_some_and(|leader| leader.term == term));
        let over = self.local.wait_for_metrics(|seen| {
            seen.current_term != term || seen.state != ServerState::Leader || seen.running_state.is_err()
        });
        tokio::select! {
            biased;
            begun = begun => begun.ok().flatten(),
            _ = over => None,
        }
    }

    /// Waits until this replica can append `command` in `term`; none if the term ends before.
    ///
    /// The applied state may still lack entries of earlier leaders. Its time is then too early, which the ledger ignores. Its
    /// cluster version may be too low, so a command that needs a higher one waits until the state is complete.
    pub(crate) async fn await_writable(&self, term: u64, command: &Command) -> Option<LeaderTerm> {
        if self.has_begun(term) || command.since_version() > self.local.machine.read(State::cluster_version) {
            return self.await_term(term).await;
        }
        // openraft refuses writes until a quorum has answered the leader.
        let has_quorum = self.local.wait_for_metrics(|seen| {
            seen.current_term == term && seen.state == ServerState::Leader && seen.last_quorum_acked.is_some()
        });
        tokio::select! {
            biased;
            leader = self.await_term(term) => leader,
            true = has_quorum => {
                Some(LeaderTerm { term, clock: LedgerClock::start(self.local.machine.read(State::clock), &*self.clock) })
            }
        }
    }

    /// Stamps `command`, and waits until it is applied or the term ends. After a `Retry` it may still be
    /// applied. A forwarded command is rejected if another one about its subject was proposed `since`.
    pub(crate) async fn write(
        &self,
        leader: &LeaderTerm,
        mut command: Command,
        since: Option<Since>,
    ) -> Attempt<Applied> {
        let (current, layout) = self.local.machine.read(|state| {
            if let Some(amend) = self.amendment.get() {
                amend(&mut command, state);
            }
            (state.cluster_version(), state.layout())
        });
        let needed = command.since_version();
        if needed > current && current == state_machine::FIRST_VERSION {
            return Attempt::Retry(
                "the cluster is new, and waits for each replica to report its version".to_owned(),
            );
        }
        if needed > current {
            // A voter that does not know the command could not even decode the entry.
            let response = Response::Refused(Refusal::VersionTooLow { needed, current });
            return Attempt::Answered(Applied {
                response,
                index: self.local.machine.applied().map_or(0, |id| id.index),
            });
        }
        let Ok(place) = self.local.consensus.writes.reserve().await else { return Attempt::Stopped };
        let entry = Entry { at: leader.ledger_time(&*self.clock), command };
        let guess = planted::is(Bug::AnswerBeforeCommit)
            .then(|| self.local.machine.read(State::clone).apply(entry.clone()));
        let (responder, answer) = C::responder();
        let term = leader.term;
        let number = {
            let mut recent = self.recent();
            let Some(number) = recent.admit(term, &entry.command, since) else {
                return Attempt::Retry(STALE_COMMAND.to_owned());
            };
            // Under the lock: commands are proposed in the order of their checks.
            place.send(Write { term, proposal: InLayout(entry, layout), responder });
            number
        };
        let over = async {
            if self.await_term(term).await.is_some() {
                let mut present = self.leader_term.subscribe();
                let _ = present.wait_for(|present| present.is_none_or(|present| present.term != term)).await;
            }
        };
        tokio::select! {
            biased;
            written = answer => match written {
                Ok(Ok(written)) => {
                    self.recent().applied(number, written.log_id.index);
                    Attempt::Answered(Applied { response: written.data, index: written.log_id.index })
                }
                Ok(Err(refused)) => Attempt::Retry(refused.to_string()),
                Err(_) => Attempt::Retry("openraft dropped the command".to_owned()),
            },
            response = std::future::ready(guess), if guess.is_some() => {
                Attempt::Answered(Applied { response: response.unwrap_or(Response::Done), index: 0 })
            }
            () = over => Attempt::Retry(format!("this replica lost leadership in term {term}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::Path;

    use futures::FutureExt;
    use openraft::EntryPayload;
    use state_machine::Layout;
    use storage::TypeConfig;

    use super::*;
    use crate::host::Log;
    use crate::leader::forward::{LeaderRequest, ReadIndex};
    use crate::testing::opened;

    /// The time limit; the answers come at once.
    const LIMIT: Duration = Duration::from_secs(30);

    /// The only voter, and its term. Without `follow_raft`, the term does not begin.
    async fn elected(dir: &Path) -> (Arc<Leadership<TypeConfig>>, u64) {
        let leadership = opened(dir).await.leadership;
        let node = ReplicaNode { name: "a".to_owned(), address: "127.0.0.1:1".to_owned() };
        let members = BTreeMap::from([(leadership.local.id, node)]);
        leadership.local.consensus.call(|raft| async move { raft.initialize(members).await }).await.unwrap();
        leadership
            .local
            .consensus
            .call(|raft| async move { raft.trigger().elect(false).await })
            .await
            .unwrap();
        assert!(leadership.local.wait_for_metrics(|seen| led_term(seen).is_some()).await);
        let term = leadership.local.metrics().current_term;
        (leadership, term)
    }

    #[tokio::test]
    async fn a_read_is_confirmed_only_in_a_term_that_has_begun() {
        let dir = tempfile::tempdir().unwrap();
        let (leadership, term) = elected(dir.path()).await;
        let mut read = Box::pin(ReadIndex.handle(&leadership, term));
        // Each write gives openraft the time to answer the read.
        let early = leadership.await_writable(term, &Command::Tick).await.unwrap();
        for _ in 0..3 {
            assert!((&mut read).now_or_never().is_none(), "answered before the term has begun");
            leadership.write(&early, Command::Tick, None).await;
        }
        leadership.begin_term(term);
        std::assert_matches!(read.await, Attempt::Answered(_));

        // openraft has been elected again, and the replica has not noticed it yet.
        leadership.begin_term(term - 1);
        std::assert_matches!(ReadIndex.handle(&leadership, term - 1).await, Attempt::Retry(_));
    }

    #[tokio::test]
    async fn an_entry_has_the_layout_of_the_applied_cluster_version() {
        let dir = tempfile::tempdir().unwrap();
        let (leadership, term) = elected(dir.path()).await;
        let leader = leadership.await_writable(term, &Command::Tick).await.unwrap();
        for (command, layout) in [
            (Command::SetClusterVersion { version: 7 }, Layout::Oldest),
            (Command::SetClusterVersion { version: 8 }, Layout::Oldest),
            (Command::Tick, Layout::Named),
        ] {
            let written = leadership.write(&leader, command, None).await;
            let Attempt::Answered(Applied { index, .. }) = written else { panic!("{written:?}") };
            let entry = leadership.local.log.entries(index, index).await.remove(0);
            std::assert_matches!(entry.payload, EntryPayload::Normal(InLayout(_, found)) if found == layout);
        }
    }

    #[tokio::test]
    async fn the_log_has_the_amended_command() {
        let dir = tempfile::tempdir().unwrap();
        let (leadership, term) = elected(dir.path()).await;
        leadership.amend_commands(Box::new(|command, _| *command = Command::Tick));
        let leader = leadership.await_writable(term, &Command::Tick).await.unwrap();
        let written = leadership.write(&leader, Command::SetClusterVersion { version: 7 }, None).await;
        let Attempt::Answered(Applied { index, .. }) = written else { panic!("{written:?}") };
        let entry = leadership.local.log.entries(index, index).await.remove(0);
        std::assert_matches!(
            entry.payload,
            EntryPayload::Normal(InLayout(Entry { command: Command::Tick, .. }, _))
        );
    }

    #[tokio::test]
    async fn a_new_leader_appends_at_once_unless_its_cluster_version_may_be_stale() {
        let dir = tempfile::tempdir().unwrap();
        let (leadership, term) = elected(dir.path()).await;
        let early = tokio::time::timeout(LIMIT, leadership.await_writable(term, &Command::Tick)).await;
        let written = leadership.write(&early.unwrap().unwrap(), Command::Tick, None).await;
        assert!(
            matches!(written, Attempt::Answered(Applied { response: Response::Done, .. })),
            "{written:?}"
        );
        assert_eq!(leadership.await_writable(term + 1, &Command::Tick).now_or_never(), Some(None));

        let newer = Command::SetApplianceCuts { enabled: true, appliance: Default::default() };
        assert_eq!(leadership.await_writable(term, &newer).now_or_never(), None);
        leadership.begin_term(term);
        assert_eq!(leadership.await_writable(term, &newer).now_or_never(), Some(leadership.leader_term()));
    }
}
