//! What a leader does with a Linux server besides its steps: it makes sure that the pool is its own, as in
//! `src/controller/src/executor/shell.rs`, and compares it with the ledger, as in `src/controller/src/comparison/shell.rs`.

use std::sync::Arc;
use std::time::Duration;

use backend::BackendError;
use controller::cores::comparison::{Member, Standing, after_failure, compare_and_repair};
use controller::cores::executor::StepRunner;
use state_machine::{ClusterId, Command, POOL_VERSION, PoolId, Response, State, Topic};

use super::Replica;
use crate::runtime::{SimInstant, sleep_ms};

/// Time limit for a new cluster to reach the version that knows cuts.
const VERSION_LIMIT: Duration = Duration::from_secs(10);
/// Pause between two comparisons, and after a failure, in ms, as in production.
const INTERVAL_MS: u64 = 10_000;
const RETRY_MS: u64 = 2_000;
/// Interval of the checks for a new cluster version or a new login, in ms.
const POLL_MS: u64 = 500;

fn unavailable(reason: impl ToString) -> BackendError {
    BackendError::Unavailable { reason: reason.to_string() }
}

impl Replica {
    pub(super) async fn begin_owned_term(&self, runner: &StepRunner, term: u64) -> Result<(), BackendError> {
        let enabled = runner.backend.confirm_cuts().await?;
        if self.read_local(State::appliance_cuts) != enabled {
            let (command, until) = (Command::SetApplianceCuts { enabled }, SimInstant::now() + VERSION_LIMIT);
            while self.read_local(State::cluster_version) < command.since_version()
                && !until.remaining().is_zero()
            {
                sleep_ms(POLL_MS).await;
            }
            self.record(term, command).await?;
        }
        let ledger = self.read_local(State::clone);
        if let Standing::Owner(pool) = self.member(term)?.establish(&runner.backend, &ledger).await?
            && ledger.pool_id().is_none()
            && ledger.cluster_version() >= POOL_VERSION
        {
            self.record(term, Command::RecordPool { pool, replaces: None }).await?;
        }
        runner.begin_term(term).await
    }

    async fn record(&self, term: u64, command: Command) -> Result<(), BackendError> {
        match self.propose_as_leader(term, command).await {
            Some(Response::Refused(refusal)) => Err(unavailable(refusal)),
            Some(_) => Ok(()),
            None => Err(unavailable("this replica lost leadership")),
        }
    }

    fn member(&self, term: u64) -> Result<Member, BackendError> {
        let cluster = self.core.status().cluster_id.ok_or_else(|| unavailable("there is no cluster yet"))?;
        Ok(Member {
            cluster: ClusterId::parse(&cluster.to_string()).map_err(unavailable)?,
            new_pool: PoolId::parse(&format!("pool-of-term-{term}")).map_err(unavailable)?,
            term,
        })
    }

    /// Never returns. `begun` is the result of the last attempt to begin the term.
    pub(super) async fn compare(
        self: Arc<Self>,
        runner: StepRunner,
        term: u64,
        begun: Result<(), BackendError>,
    ) {
        while self.read_local(State::cluster_version) < POOL_VERSION {
            sleep_ms(POLL_MS).await;
        }
        loop {
            let login = self.world.appliance.starts();
            for _ in 0..self.compare_once(&runner, term, &begun).await / POLL_MS {
                sleep_ms(POLL_MS).await;
                if self.world.appliance.starts() != login {
                    break;
                }
            }
        }
    }

    /// Returns the pause before the next comparison, in ms.
    async fn compare_once(&self, runner: &StepRunner, term: u64, begun: &Result<(), BackendError>) -> u64 {
        let ledger = || self.read_local(State::clone);
        let compared = match begun.clone().and_then(|()| self.member(term)) {
            Ok(member) => compare_and_repair(runner, &member, ledger).await,
            Err(failure) => Err(failure),
        };
        let (commands, pause_ms) = match compared {
            Ok(commands) => (commands, INTERVAL_MS),
            Err(failure) => (after_failure(&ledger(), &failure), RETRY_MS),
        };
        for command in commands {
            if self.propose_as_leader(term, command).await.is_none() {
                return RETRY_MS;
            }
        }
        if self.read_local(|state| state.finding(&Topic::Exports).is_some()) { RETRY_MS } else { pause_ms }
    }
}
