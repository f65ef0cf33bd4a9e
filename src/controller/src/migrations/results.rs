//! Records KubeVirt's result of each migration in the ledger, from which all reports take the outcome. Leader only.
//!
//! A result is recorded as soon as it is final, because KubeVirt deletes its objects. No request waits for that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use observer::{Answer, AwaitedResult, UnknownReason};
use replica::Replica;
use state_machine::{Command, MigratingVm, MigrationId, NodeId, Response, State, VmResult, VolumeId};
use tasks::Instant;

use crate::kubernetes::observe::Observe;
use crate::leading::Duty;

const PASS_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct MigrationResults {
    pub(crate) replica: Replica,
    pub(crate) observer: Arc<dyn Observe>,
}

#[tonic::async_trait]
impl Duty<u64> for MigrationResults {
    async fn run(&self, term: u64) {
        let mut applied = self.replica.watch_applied();
        // When a listing was requested for a migration: at most once before its end, and once after it.
        let mut listings = BTreeMap::<(MigrationId, bool), Instant>::new();
        loop {
            applied.mark_unchanged();
            let all = self.replica.read_local(awaited_results);
            let now = tasks::now();
            listings.retain(|(id, _), _| all.contains_key(id));
            for (id, awaited) in &all {
                let key = (*id, awaited.has_ended);
                let requested = listings.get(&key).copied();
                match self.observer.vm_result(awaited, requested.unwrap_or(now)) {
                    Answer::Known(result) => self.record(term, &awaited.volume, *id, result).await,
                    Answer::Unknown(UnknownReason::TooOld(_)) if requested.is_none() => {
                        listings.insert(key, now);
                        self.observer.refresh();
                    }
                    Answer::Absent | Answer::Unknown(_) => {}
                }
            }
            if all.is_empty() && applied.changed().await.is_err() {
                return;
            }
            tasks::sleep(PASS_INTERVAL).await;
        }
    }
}

impl MigrationResults {
    async fn record(&self, term: u64, volume: &VolumeId, migration: MigrationId, result: VmResult) {
        let command = Command::JudgeMigration { volume: volume.clone(), migration, result };
        match self.replica.propose_as_leader(term, command).await {
            Ok(Response::Done) => tracing::info!(%volume, %migration, term, ?result, "migration result"),
            answer => tracing::info!(%volume, %migration, term, ?answer, "migration result not recorded"),
        }
    }
}

fn awaited_results(state: &State) -> BTreeMap<MigrationId, AwaitedResult> {
    if state.is_importing() {
        return BTreeMap::new();
    }
    let awaited = |volume: &VolumeId, vm: &MigratingVm, target: &NodeId, has_ended| AwaitedResult {
        volume: volume.clone(),
        vm: vm.clone(),
        target: target.clone(),
        has_ended,
    };
    let running = state.volumes().unsettled().filter_map(|volume| {
        let running = volume.migration.as_deref().filter(|running| running.result.is_none())?;
        Some((running.id, awaited(&volume.id, running.vm.as_deref()?, &running.target, false)))
    });
    let ended = state.ended_migrations().iter().filter_map(|ended| {
        Some((ended.id, awaited(&ended.volume, ended.awaited.as_deref()?, &ended.target, true)))
    });
    running.chain(ended).collect()
}
