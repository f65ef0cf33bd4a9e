//! Compares when a term has begun, after each login to the appliance, when its health changes, and regularly.

use std::sync::Arc;
use std::time::Duration;

use backend::BackendError;
use replica::Replica;
use state_machine::{ApplianceName, Command, POOL_VERSION, State, Topic};

use super::{after_failure, compare_and_repair};
use crate::leading::{Duty, Led};
use crate::pair;
use crate::pools::Appliance;
use crate::pools::appliance::if_known;
use crate::pools::executor::StepRunner;
use crate::pools::ownership::Member;

/// Time between two comparisons with a Linux server.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same for an appliance of which only the owner is compared.
const OWNER_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after a failure, and while nothing is exported. A server that has rebooted may be holding its exports back.
const RETRY: Duration = Duration::from_secs(2);
/// The inventory and the comparison grow with the pool, so a large pool is compared less often.
const INTERVAL_PER_VOLUME: Duration = Duration::from_millis(2);
/// Shortest time between two comparisons, in case the connection keeps breaking.
const SHORTEST_PAUSE: Duration = Duration::from_millis(200);

/// The executor's last attempt to begin its term on the appliance.
struct Term {
    number: u64,
    runner: StepRunner,
    result: Result<(), BackendError>,
}

pub(crate) struct Shell {
    pub(crate) replica: Replica,
    pub(crate) appliance: Arc<Appliance>,
}

#[tonic::async_trait]
impl Duty<Led> for Shell {
    async fn run(&self, led: Led) {
        let mut attempts = led.begun.subscribe();
        loop {
            let result = attempts.borrow_and_update().clone();
            let compare = async {
                self.lead(&Term { number: led.term, runner: led.runner.clone(), result: result? }).await;
                None::<()>
            };
            tokio::select! {
                biased;
                // `led` keeps the channel open.
                _ = attempts.changed() => {}
                Some(()) = compare => {}
            }
        }
    }
}

impl Shell {
    async fn lead(&self, term: &Term) {
        let mut applied = self.replica.watch_applied();
        let mut logins = term.runner.backend.inspection.as_ref().and_then(|inspection| inspection.logins());
        let mut health = self.appliance.monitor.watch_health();
        loop {
            while self.replica.read_local(has_to_wait) {
                if applied.changed().await.is_err() {
                    return;
                }
            }
            let pause = self.round(term).await;
            tasks::sleep(SHORTEST_PAUSE).await;
            let login = async { logins.as_mut()?.changed().await.ok() };
            tokio::select! {
                biased;
                () = tasks::sleep(pause) => {}
                Some(()) = login => {}
                Ok(()) = health.changed() => {}
            }
        }
    }

    async fn compare(&self, term: &Term) -> Result<Vec<Command>, BackendError> {
        let (member, ledger) = (Member::of(&self.replica, &self.appliance.name, term.number)?, || {
            self.replica.read_local(State::clone)
        });
        match &term.result {
            Ok(()) => compare_and_repair(&self.appliance.site, &term.runner, &member, ledger).await,
            // A restore or a rebuild may have taken the pool over since the executor's attempt.
            Err(BackendError::Foreign { .. }) => {
                member.establish(&term.runner.backend, &ledger()).await.map(|_| Vec::new())
            }
            Err(failure) => Err(failure.clone()),
        }
    }

    /// Whether the appliance works although the comparison has failed, as when a large inventory times out.
    async fn is_available(&self, term: &Term, failure: &BackendError) -> bool {
        term.result.is_ok()
            && term.runner.backend.inspection.is_some()
            && matches!(failure, BackendError::Unavailable { .. })
            && if_known(self.appliance.monitor.measure_now()).await.is_some()
    }

    /// Returns the pause before the next round.
    async fn round(&self, term: &Term) -> Duration {
        let began = tasks::now();
        let (mut commands, failed_after) = match self.compare(term).await {
            Ok(commands) => (commands, None),
            Err(failure) => {
                let (is_available, name) = (self.is_available(term, &failure).await, &self.appliance.name);
                let commands =
                    self.replica.read_local(|ledger| after_failure(ledger, name, &failure, is_available));
                (commands, Some(tasks::since(began)))
            }
        };
        commands.extend(self.replica.read_local(|ledger| pair::without_arbiter(ledger, &self.appliance)));
        for mut command in commands {
            if let Command::SetFinding { topic, finding: Some(finding), appliance } = &mut command {
                finding.message += &self.appliance.note();
                if self.replica.read_local(|ledger| ledger.appliance(appliance)).findings.get(topic)
                    == Some(finding)
                {
                    continue;
                }
                tracing::warn!(%appliance, finding = finding.message, "found a problem in the pool");
            }
            if self.replica.propose_as_leader(term.number, command).await.is_err() {
                return RETRY;
            }
        }
        self.replica.read_local(|ledger| pause(ledger, &self.appliance.name, failed_after))
    }
}

pub(super) fn pause(ledger: &State, name: &ApplianceName, failed_after: Option<Duration>) -> Duration {
    // A server before 0.4.0 goes on with an inventory that has timed out, and overlapping ones keep its changes waiting.
    if let Some(took) = failed_after {
        return RETRY.max(took);
    }
    let known = ledger.appliance(name);
    if !known.has_cuts {
        return OWNER_INTERVAL;
    }
    let volumes = u32::try_from(ledger.volumes().totals(name).count).unwrap_or(u32::MAX);
    let shortest = if known.findings.contains_key(&Topic::Exports) { RETRY } else { INTERVAL };
    shortest.max(INTERVAL_PER_VOLUME * volumes)
}

fn has_to_wait(ledger: &State) -> bool {
    ledger.cluster_version() < POOL_VERSION
        || ledger.is_importing() && !planted::is(planted::Bug::ComparisonDuringRestore)
}
