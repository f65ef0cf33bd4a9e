//! Compares when a term has begun, after each login to the appliance, and regularly.

use std::time::{Duration, Instant};

use backend::BackendError;
use replica::Replica;
use state_machine::{Command, POOL_VERSION, State, Topic};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{after_failure, compare_and_repair};
use crate::executor::StepRunner;
use crate::ownership::Member;

/// Time between two comparisons with a Linux server.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same for an appliance of which only the owner is compared.
const OWNER_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after a failure, and while nothing is exported. A server that has rebooted may be holding its exports back.
const RETRY: Duration = Duration::from_secs(2);
/// A pause is at least this many times as long as the comparison before it, which keeps changes of a large pool waiting.
const PAUSE_FACTOR: u32 = 20;
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// Shortest time between two comparisons, in case the connection keeps breaking.
const SHORTEST_PAUSE: Duration = Duration::from_millis(200);

/// The executor's last attempt to begin its term on the appliance.
#[derive(Clone)]
pub(crate) struct Term {
    pub(crate) number: u64,
    pub(crate) runner: StepRunner,
    pub(crate) result: Result<(), BackendError>,
}

pub(crate) struct Shell {
    pub(crate) replica: Replica,
    /// `None` while another replica leads.
    pub(crate) term: watch::Receiver<Option<Term>>,
}

impl Shell {
    pub(crate) async fn run(self) {
        let mut terms = self.term.clone();
        loop {
            let term = terms.borrow_and_update().clone();
            let changed = match term {
                None => terms.changed().await,
                Some(term) => tokio::select! {
                    changed = terms.changed() => changed,
                    () = self.lead(&term) => terms.changed().await,
                },
            };
            if changed.is_err() {
                return;
            }
        }
    }

    async fn lead(&self, term: &Term) {
        let mut applied = self.replica.watch_applied();
        while self.replica.read_local(State::cluster_version) < POOL_VERSION {
            if applied.changed().await.is_err() {
                return;
            }
        }
        let mut logins = term.runner.backend.logins();
        loop {
            let pause = self.round(term).await;
            sleep(SHORTEST_PAUSE).await;
            let login = async { logins.as_mut()?.changed().await.ok() };
            tokio::select! {
                () = sleep(pause) => {}
                Some(()) = login => {}
            }
        }
    }

    /// Returns the pause before the next round.
    async fn round(&self, term: &Term) -> Duration {
        let (ledger, begun) = (|| self.replica.read_local(State::clone), Instant::now());
        let compared = match term.result.clone().and_then(|()| Member::of(&self.replica, term.number)) {
            Ok(member) => compare_and_repair(&term.runner, &member, ledger).await,
            Err(failure) => Err(failure),
        };
        let interval = if ledger().appliance_cuts() { INTERVAL } else { OWNER_INTERVAL };
        let (commands, pause) = match compared {
            Ok(commands) => (commands, (begun.elapsed() * PAUSE_FACTOR).clamp(interval, LONGEST_PAUSE)),
            Err(failure) => (after_failure(&ledger(), &failure), RETRY),
        };
        for command in commands {
            if let Command::SetFinding { finding: Some(finding), .. } = &command {
                tracing::warn!(finding = finding.message, "found a problem on the appliance");
            }
            if self.replica.propose_as_leader(term.number, command).await.is_err() {
                return RETRY;
            }
        }
        if ledger().finding(&Topic::Exports).is_some() { RETRY.max(begun.elapsed() * 2) } else { pause }
    }
}
