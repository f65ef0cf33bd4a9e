//! The leader's regular backups on each Linux server. A server knows the age of its last one, so a change of leader neither repeats
//! nor postpones a backup.

use std::time::Duration;

use backend::LedgerBackups;
use state_machine::State;

use super::Restorer;
use crate::config::LedgerBackupsConfig;
use crate::leading::{Duty, Led};

/// The longest time between two checks whether a backup is due. It also passes before a leader's first one.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failure, the next attempt waits this many times as long as the last one took. A large ledger takes seconds of CPU.
const RETRY_PAUSE_FACTOR: u32 = 20;

/// The leader's task for one appliance.
pub(crate) struct RegularBackups {
    pub(crate) restorer: Restorer,
    pub(crate) config: LedgerBackupsConfig,
}

#[tonic::async_trait]
impl Duty<Led> for RegularBackups {
    async fn run(&self, Led { appliance, runner, .. }: Led) {
        let interval = Duration::from_secs(self.config.interval_seconds.into());
        let Some(store) = runner.backend.ledger_backups.filter(|_| !interval.is_zero()) else { return };
        let (mut last_problem, mut retry_pause) = (None, Duration::ZERO);
        loop {
            tasks::sleep(CHECK_INTERVAL.min(interval).max(retry_pause)).await;
            let begun = tasks::now();
            let stored = self.restorer.back_up_if_due(&*store, self.config).await;
            retry_pause = if stored.is_ok() {
                Duration::ZERO
            } else {
                (tasks::since(begun) * RETRY_PAUSE_FACTOR).min(interval)
            };
            let problem = match stored {
                Ok(false) => continue,
                stored => stored.err(),
            };
            appliance.metrics.ledger_backup(problem.is_none());
            if let Some(problem) = problem.as_ref().filter(|_| problem != last_problem) {
                tracing::warn!(appliance = %appliance.name, problem, "cannot store a backup of the ledger in the pool");
            }
            last_problem = problem;
        }
    }
}

impl Restorer {
    /// Returns whether it has stored one.
    async fn back_up_if_due(
        &self,
        store: &dyn LedgerBackups,
        config: LedgerBackupsConfig,
    ) -> Result<bool, String> {
        let ledger =
            self.state(tasks::now() + READ_TIMEOUT).await.map_err(|status| status.message().to_owned())?;
        if may_await_a_backup(&ledger) {
            return Ok(false);
        }
        let age = store.newest_age().await.map_err(|error| error.to_string())?;
        if age.is_some_and(|age| age.as_secs() < config.interval_seconds.into()) {
            return Ok(false);
        }
        let _one_in_memory = self.storing.lock().await;
        store.store(self.encode(ledger).await?, config.keep).await.map_err(|error| error.to_string())?;
        Ok(true)
    }
}

/// A backup of such a ledger would take the place of the one that it needs.
fn may_await_a_backup(ledger: &State) -> bool {
    ledger.is_importing() || ledger.is_blank()
}

#[cfg(test)]
mod tests {
    use state_machine::*;

    use super::*;

    #[test]
    fn a_ledger_is_backed_up_once_it_has_a_volume_and_no_restore_is_under_way() {
        let applied = |commands: Vec<Command>| {
            let mut ledger = State::default();
            for command in
                [Command::SetClusterVersion { version: CLUSTER_VERSION }].into_iter().chain(commands)
            {
                ledger.apply(Entry { at: LedgerTime(0), command }).into_result().unwrap();
            }
            ledger
        };
        let (path, address) =
            (AppliancePath::parse("/pool").unwrap(), HostAddress::parse("192.0.2.1").unwrap());
        let (name, size) = (VolumeName::parse("a").unwrap(), ByteSize::at_least(1).unwrap());
        let volume = Volume::new(
            VolumeId::for_name(&name),
            name,
            size,
            VolumeParameters::with_defaults(path, address, 4420),
        );
        let in_use = applied(vec![Command::AdoptVolume { volume: Box::new(volume), from: String::new() }]);
        let restore =
            |piece| Command::Restore { backup: "sum".to_owned(), piece: Box::new(piece), volumes: None };
        let half_restored = applied(in_use.pieces(|_| true).map(restore).collect());

        assert_eq!(half_restored.volumes().len(), 1);
        assert_eq!(
            [&applied(Vec::new()), &half_restored, &in_use].map(may_await_a_backup),
            [true, true, false]
        );
    }
}
