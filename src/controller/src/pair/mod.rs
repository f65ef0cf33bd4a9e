//! The arbiter of a mirrored pair (`docs/design.md`, A mirrored pair). Each replica keeps asking both servers, so that it is
//! logged in when it becomes the leader. Only the leader sends the record along, and commits what
//! [`Situation::decide`] returns.

mod address;
mod describe;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backend::pair::messages::OperatorAction;
use backend::pair::{Maintenance, Order, Report, Request, Seen, Situation};
use backend::{PairConfig, PairServer};
use parking_lot::Mutex;
use proto::operator::v1;
use replica::Replica;
use state_machine::{
    ApplianceName, ClusterId, Command, Finding, POOL_VERSION, Pair, PairChange, PairPhase, State, Topic,
};
use tasks::Instant;
use tokio::sync::watch;
use tonic::Status;

use crate::leading::Duty;
use crate::nodes::sessions::NodeSessions;
use crate::pools::{Appliance, Appliances};

/// Time between two requests to a server.
const LEADER_INTERVAL: Duration = Duration::from_millis(300);
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(1);
/// A server's last report counts until a request has been open for this long.
const ANSWER_DUE: Duration = Duration::from_secs(1);
/// An operator's request waits this much longer.
const LATE_ANSWER_DUE: Duration = Duration::from_secs(2);
/// A switch-over is not urgent, and needs both servers. So it waits for one that has been silent for up to this long.
const SWITCH_OVER_PATIENCE: Duration = Duration::from_secs(15);
/// A finding is recorded once it has lasted this long, so that a switch-over leaves none.
const FINDING_AFTER: Duration = Duration::from_secs(5);
/// The time for one attempt to reach the pool.
const POOL_DUE: Duration = Duration::from_secs(3);
/// Time between two notices to the nodes while the primary changes.
const NOTICE_INTERVAL: Duration = Duration::from_secs(2);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// What this replica has last heard from a server.
#[derive(Debug, Clone)]
struct Heard {
    answer: Result<Report, String>,
    /// The start of the first request since the last answer.
    asking_since: Option<Instant>,
    /// That of the last report. `None`: the server has not answered since this replica has started.
    maintenance: Option<Maintenance>,
    /// By the last report.
    knows_host_secrets: bool,
    /// When the server has last reported that it does not serve.
    idle_at: Option<Instant>,
}

impl Heard {
    fn nothing() -> Self {
        Self {
            answer: Err(describe::NO_ANSWER.to_owned()),
            asking_since: None,
            maintenance: None,
            knows_host_secrets: false,
            idle_at: None,
        }
    }

    fn note(&mut self, answer: Result<Report, String>) {
        if let Ok(Report { facts, checks, .. }) = &answer {
            self.asking_since = None;
            self.maintenance = Some(facts.maintenance);
            self.knows_host_secrets = !checks.lacks_host_secrets;
            if !facts.is_serving() {
                self.idle_at = Some(tasks::now());
            }
        }
        self.answer = answer;
    }

    /// Whether the standby's last requests for the floating address may be older than this server's service.
    fn has_just_begun_to_serve(&self) -> bool {
        self.idle_at.is_some_and(|at| tasks::since(at) < address::LOST_AFTER)
    }

    fn has_answered(&self) -> bool {
        self.maintenance.is_some()
    }

    fn seen(&self) -> Seen<'_> {
        let silence = self.asking_since.map(tasks::since).unwrap_or_default();
        match &self.answer {
            Ok(report) if silence < ANSWER_DUE => Seen::Answer(report),
            Ok(_) | Err(_) => Seen::SilentFor(silence),
        }
    }
}

pub(crate) struct Servers {
    config: PairConfig,
    logins: [Arc<dyn PairServer>; 2],
    heard: watch::Sender<[Heard; 2]>,
    /// The record, and since when this replica has had it as the leader.
    known: Mutex<Option<(Option<Pair>, Instant)>>,
    misses_pool: AtomicBool,
}

impl Servers {
    pub(crate) fn new(config: PairConfig, logins: [Arc<dyn PairServer>; 2]) -> Self {
        let heard = watch::Sender::new([Heard::nothing(), Heard::nothing()]);
        Self { config, logins, heard, known: Mutex::default(), misses_pool: AtomicBool::default() }
    }

    /// Waits for a server whose answer is late, unless it counts as gone. A busy moment must not get an operator's request refused.
    pub(crate) async fn await_late_answers(&self, action: Option<OperatorAction>) {
        let is_switch_over = action == Some(OperatorAction::SwitchOver);
        let is_settled = |seen: Seen<'_>| match seen {
            Seen::Answer(_) => true,
            Seen::SilentFor(silence) if is_switch_over => silence >= SWITCH_OVER_PATIENCE,
            Seen::SilentFor(_) => seen.is_gone(),
        };
        let patience = if is_switch_over { SWITCH_OVER_PATIENCE } else { LATE_ANSWER_DUE };
        let mut answers = self.heard.subscribe();
        let settled = async {
            drop(answers.wait_for(|heard| heard.iter().map(Heard::seen).all(is_settled)).await);
        };
        let _ = tasks::timeout(patience, settled).await;
    }

    /// Whether a takeover would keep the nodes that connect with secret host NQNs.
    pub(crate) fn know_host_secrets(&self) -> bool {
        self.heard.borrow().iter().all(|heard| heard.knows_host_secrets)
    }

    fn unchanged_for(&self, pair: Option<Pair>, leads: bool) -> Duration {
        let mut known = self.known.lock();
        known.take_if(|(last, _)| *last != pair || !leads);
        tasks::since(known.get_or_insert_with(|| (pair, tasks::now())).1)
    }
}

/// One pair, as one replica sees it.
pub(crate) struct Arbiter<'a> {
    replica: &'a Replica,
    appliance: &'a Appliance,
    servers: &'a Servers,
}

/// Keeps asking both servers. Never returns, unless the appliance is no pair.
pub(crate) async fn ask(replica: Replica, appliance: Arc<Appliance>) {
    if let Some(arbiter) = Arbiter::of(&replica, &appliance) {
        futures::join!(arbiter.keep_asking(0), arbiter.keep_asking(1));
    }
}

/// The leader's part.
pub(crate) struct Decisions {
    pub(crate) replica: Replica,
    pub(crate) sessions: NodeSessions,
    pub(crate) appliance: Arc<Appliance>,
}

#[tonic::async_trait]
impl Duty<u64> for Decisions {
    async fn run(&self, _: u64) {
        if let Some(arbiter) = Arbiter::of(&self.replica, &self.appliance) {
            futures::join!(
                arbiter.keep_deciding(),
                arbiter.keep_trying_pool(),
                arbiter.keep_telling(&self.sessions)
            );
        }
    }

    fn end(&self) {
        if let Some(servers) = &self.appliance.pair {
            servers.misses_pool.store(false, Ordering::Relaxed);
            self.appliance.metrics.pair(&servers.config, None);
        }
    }
}

/// Corrects the finding of an appliance that is no longer a pair in the settings.
pub(crate) fn without_arbiter(ledger: &State, appliance: &Appliance) -> Option<Command> {
    let known = appliance.pair.is_none().then(|| ledger.appliance(&appliance.name))?;
    let finding = known.pair.map(|_| describe::without_arbiter(appliance));
    let is_news = known.findings.get(&Topic::Pair) != finding.as_ref();
    is_news.then(|| Command::SetFinding { topic: Topic::Pair, finding, appliance: appliance.name.clone() })
}

/// For an appliance that is one server again.
pub(crate) async fn forget(
    replica: &Replica,
    own: &Appliances,
    appliance: ApplianceName,
) -> Result<(), Status> {
    if own.get(&appliance).is_some_and(|one| one.pair.is_some()) {
        return Err(Status::failed_precondition(format!(
            "{appliance} is a pair in the settings; remove `pair` there first"
        )));
    }
    if replica.read_local(|ledger| record(ledger, &appliance)).is_none() {
        return Err(Status::not_found(format!("--pool: the ledger has no pair with the name {appliance}")));
    }
    propose(replica, Command::ForgetPair { appliance }).await
}

/// Commits the first step of an operator's request, and returns its epoch.
pub(crate) async fn change(
    replica: &Replica,
    appliances: &Appliances,
    name: &ApplianceName,
    asked: &v1::ChangePairRequest,
) -> Result<u64, Status> {
    let arbiter = appliances.get(name).and_then(|appliance| Arbiter::of(replica, appliance));
    arbiter
        .ok_or_else(|| Status::not_found(format!("--pool: {name} is no mirrored pair")))?
        .begin(asked)
        .await
}

async fn propose(replica: &Replica, command: Command) -> Result<(), Status> {
    let response = replica.propose(command, tasks::now() + COMMIT_TIMEOUT).await;
    let response = response.map_err(|error| crate::csi_service::status::no_quorum(&error.to_string()))?;
    response.into_result().map_err(|refusal| Status::failed_precondition(refusal.to_string()))
}

fn record(ledger: &State, name: &ApplianceName) -> Option<Pair> {
    ledger.appliance(name).pair
}

impl<'a> Arbiter<'a> {
    pub(crate) fn of(replica: &'a Replica, appliance: &'a Appliance) -> Option<Self> {
        Some(Self { replica, appliance, servers: appliance.pair.as_ref()? })
    }

    fn record(&self) -> Option<Pair> {
        self.replica.read_local(|ledger| record(ledger, &self.appliance.name))
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.replica.status().cluster_id.and_then(|id| ClusterId::parse(&id.to_string()).ok())
    }

    fn leads(&self) -> bool {
        self.appliance.leading.has_quorum(&self.replica.status())
            && self.replica.read_local(State::cluster_version) >= POOL_VERSION
    }

    /// `None` while this replica has no cluster.
    fn with_situation<T>(&self, look: impl FnOnce(&Situation<'_>, &[Heard; 2]) -> T) -> Option<T> {
        let (cluster, heard) = (self.cluster()?, self.servers.heard.borrow().clone());
        // After the reports, so that none is of a later epoch.
        let known = self.replica.read_local(|ledger| ledger.appliance(&self.appliance.name));
        let situation = Situation {
            cluster: &cluster,
            pair: known.pair,
            servers: heard.each_ref().map(Heard::seen),
            owns_pool: known.pool.is_some(),
            // If the disks of all controllers were rolled back, only the primary may know that the standby is stale.
            takes_over_automatically: self.servers.config.automatic_takeover
                && heard.iter().all(Heard::has_answered),
            unchanged_for: self.servers.unchanged_for(known.pair, self.leads()),
            misses_pool: self.servers.misses_pool.load(Ordering::Relaxed),
        };
        Some(look(&situation, &heard))
    }

    async fn keep_asking(&self, index: usize) {
        let Servers { logins, heard, .. } = self.servers;
        let mut applied = self.replica.watch_applied();
        loop {
            let (leads, record) = (self.leads(), self.record());
            let order = |situation: &Situation<'_>, _: &[Heard; 2]| {
                let other = situation.servers[1 - index].report();
                Some(Order {
                    cluster: situation.cluster.clone(),
                    pair: situation.pair?,
                    advice: situation.advice(),
                    letter: other.map(|report| report.checks.letter.clone()).unwrap_or_default(),
                })
            };
            let order = self.with_situation(order).flatten().filter(|_| leads);
            heard.send_if_modified(|heard| {
                heard[index].asking_since.get_or_insert_with(tasks::now);
                false
            });
            let answer = logins[index].follow(order.as_ref()).await.map_err(|error| error.to_string());
            heard.send_modify(|heard| heard[index].note(answer));
            let changed = async { while self.record() == record && applied.changed().await.is_ok() {} };
            let is_urgent = leads && heard.borrow()[index].answer.is_ok();
            let _ =
                tasks::timeout(if is_urgent { LEADER_INTERVAL } else { FOLLOWER_INTERVAL }, changed).await;
        }
    }

    /// A node that knows of a change of the primary need not wait until its connections time out.
    async fn keep_telling(&self, sessions: &NodeSessions) {
        let mut applied = self.replica.watch_applied();
        let is_changing = |pair: Pair| matches!(pair.phase, PairPhase::SwitchingOver | PairPhase::TakingOver);
        loop {
            if self.record().is_some_and(is_changing) {
                sessions.announce_change_of(&self.appliance.name);
                tasks::sleep(NOTICE_INTERVAL).await;
            } else if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Asks for the pool at the floating address for as long as the standby misses that.
    async fn keep_trying_pool(&self) {
        let mut silence = address::Silence::default();
        let doubted = |situation: &Situation<'_>, heard: &[Heard; 2]| {
            // A primary in maintenance has given the address up, also if it is silent for a while.
            let is_excused =
                heard.iter().any(|it| it.maintenance.is_some_and(|last| last != Maintenance::Off));
            situation.pair.filter(|_| situation.misses_primary() && !is_excused).map(|pair| pair.primary)
        };
        loop {
            let mut missed = self.with_situation(doubted).flatten();
            let attempt = tasks::timeout(POOL_DUE, self.appliance.monitor.measure_now());
            if missed.is_some() && matches!(attempt.await, Ok(Ok(_))) {
                missed = None;
            }
            self.servers.misses_pool.store(silence.is_lost(missed, tasks::now()), Ordering::Relaxed);
            tasks::sleep(FOLLOWER_INTERVAL).await;
        }
    }

    async fn keep_deciding(&self) {
        let mut answers = self.servers.heard.subscribe();
        let (mut last_finding, mut found_since) = (None, tasks::now());
        loop {
            let _ = tasks::timeout(LEADER_INTERVAL, answers.changed()).await;
            let look = |situation: &Situation<'_>, heard: &[Heard; 2]| {
                (
                    situation.pair,
                    situation.decide(),
                    describe::pair(self.appliance, &self.servers.config, situation, heard),
                )
            };
            let Some((pair, change, (shown, finding))) = self.with_situation(look).filter(|_| self.leads())
            else {
                self.appliance.metrics.pair(&self.servers.config, None);
                found_since = tasks::now();
                continue;
            };
            self.appliance.metrics.pair(&self.servers.config, Some(&shown));
            if let Some(change) = change {
                if let Err(status) = self.commit(pair, change).await {
                    tracing::warn!(appliance = %self.appliance.name, ?change, error = status.message(), "cannot change the pair");
                }
            } else if finding != last_finding {
                (last_finding, found_since) = (finding, tasks::now());
            } else if finding.is_none() || tasks::since(found_since) >= FINDING_AFTER {
                self.record_finding(finding).await;
            }
        }
    }

    /// A proposal that takes effect after its timeout does no harm: it holds only for the epoch of `present`.
    async fn commit(&self, present: Option<Pair>, change: PairChange) -> Result<u64, Status> {
        let (appliance, epoch) = (self.appliance.name.clone(), present.map_or(0, |pair| pair.epoch));
        propose(self.replica, Command::ChangePair { appliance, epoch, change }).await?;
        let pair = Pair::after(present, change);
        tracing::warn!(appliance = %self.appliance.name, ?change, ?pair, "changed the pair");
        Ok(pair.map_or(epoch, |pair| pair.epoch))
    }

    async fn record_finding(&self, finding: Option<Finding>) {
        let appliance = self.appliance.name.clone();
        if self.replica.read_local(|ledger| ledger.appliance(&appliance)).findings.get(&Topic::Pair)
            != finding.as_ref()
        {
            let command = Command::SetFinding { topic: Topic::Pair, finding, appliance };
            // The next round shows whether it has worked.
            let _ = propose(self.replica, command).await;
        }
    }

    pub(crate) fn describe(&self) -> Option<v1::Pair> {
        self.with_situation(|situation, heard| {
            describe::pair(self.appliance, &self.servers.config, situation, heard).0
        })
    }

    async fn begin(&self, asked: &v1::ChangePairRequest) -> Result<u64, Status> {
        let grant = |situation: &Situation<'_>, _: &[Heard; 2]| {
            if situation.pair.map_or(0, |pair| pair.epoch) != asked.epoch {
                return Err(Status::failed_precondition(
                    "the pair has changed its state meanwhile; see `ctl pair`",
                ));
            }
            let request = self.parse(asked, situation)?;
            let refused = |why| Status::failed_precondition(describe::refusal(self.appliance, request, why));
            Ok((situation.pair, situation.grant(request).map_err(refused)?))
        };
        let granted = self.with_situation(grant).filter(|_| self.leads());
        let (pair, change) =
            granted.ok_or_else(|| Status::unavailable("this replica is not the leader"))??;
        self.commit(pair, change).await
    }

    fn parse(&self, asked: &v1::ChangePairRequest, situation: &Situation<'_>) -> Result<Request, Status> {
        match OperatorAction::parse(&asked.action) {
            Some(OperatorAction::SwitchOver) => Ok(Request::SwitchOver),
            Some(OperatorAction::TakeOver) => Ok(Request::TakeOver),
            Some(OperatorAction::Adopt) => Ok(Request::Adopt),
            Some(OperatorAction::Force) => {
                let [one, other] = &self.servers.config.servers;
                let mut servers = [one, other].into_iter().zip(situation.servers);
                let (address, seen) = servers
                    .find(|(address, _)| address.as_str() == asked.server)
                    .ok_or_else(|| Status::invalid_argument(format!("--to: must be {one} or {other}")))?;
                let silent = || Status::failed_precondition(format!("{address} does not answer"));
                Ok(Request::Force(seen.report().ok_or_else(silent)?.side))
            }
            Some(OperatorAction::Forget) | None => {
                Err(Status::invalid_argument(format!("action: {:?} is unknown", asked.action)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use backend::BackendError;
    use futures::FutureExt;
    use state_machine::{HostAddress, Side};

    use super::*;

    struct Unasked;

    #[tonic::async_trait]
    impl PairServer for Unasked {
        async fn follow(&self, _: Option<&Order>) -> Result<Report, BackendError> {
            std::future::pending().await
        }
    }

    #[tokio::test]
    async fn an_operator_waits_for_a_late_server_but_not_for_one_that_is_gone() {
        for (action, silent_s, waits) in [
            (OperatorAction::TakeOver, 3, false),
            (OperatorAction::SwitchOver, 3, true),
            (OperatorAction::SwitchOver, 15, false),
        ] {
            let servers = ["one", "other"].map(|name| HostAddress::parse(name).unwrap());
            let servers = Servers::new(
                PairConfig { servers, automatic_takeover: false },
                [Arc::new(Unasked), Arc::new(Unasked)],
            );
            let since = tasks::now().checked_sub(Duration::from_secs(silent_s));
            servers.heard.send_modify(|heard| heard[0].asking_since = since);
            let mut waiting = pin!(servers.await_late_answers(Some(action)));
            assert!(waiting.as_mut().now_or_never().is_none());

            let (note, facts, checks) = Default::default();
            let report = Report {
                side: Side::Second,
                pair_id: 1,
                note,
                facts,
                checks,
                is_flushed: false,
                problem: None,
            };
            servers.heard.send_modify(|heard| heard[1].answer = Ok(report));
            assert_eq!(waiting.now_or_never().is_none(), waits, "{action:?} after {silent_s} s");
        }
    }
}
