//! Faults that need a Linux server: of its pool and its exports, a second cluster, and an operator's cut.

use std::sync::Arc;
use std::time::Duration;

use invariants::history::Installed;
use state_machine::{Command, CutReason};

use super::faults::{Kind, ServerFault};
use crate::recorder::features::Feature;
use crate::rng::SimRng;
use crate::runtime::{SimInstant, sleep_ms};
use crate::world::{RunPhase, World, in_process};

/// Age of the copy that replaces the pool, in ms.
const COPY_AGE_MS: (u64, u64) = (200, 60_000);
/// Interval of the leader's comparison with a server, in ms.
const COMPARISON_MS: u64 = 10_000;
/// Time limit of an operator's command.
const OPERATOR_LIMIT: Duration = Duration::from_secs(10);

impl World {
    /// Injects the fault, and heals it after `ms`.
    pub(crate) async fn disturb_server(self: Arc<Self>, what: ServerFault, ms: u64, mut rng: SimRng) {
        let kind = Kind::Server(what).name();
        let servers = Vec::from_iter(self.servers());
        let on = servers[rng.index(servers.len())];
        let record = |is_installed: bool| {
            let installed = if is_installed { Installed::Yes } else { Installed::Skipped };
            self.record_fault(kind, format!("appliance {on}"), installed, None)
        };
        let fault = match what {
            ServerFault::ExportsCleared => record(self.withdraw_all_exports(on)),
            ServerFault::ServiceKilled => record(self.kill_service(on)),
            ServerFault::RolledBack => {
                let is_installed = self.roll_back_later(on, rng.between(COPY_AGE_MS.0, COPY_AGE_MS.1)).await;
                let fault = record(is_installed);
                if is_installed {
                    let _active = self.during(Feature::RestoredPool);
                    sleep_ms(ms).await;
                    self.heal_appliance(on);
                    sleep_ms(COMPARISON_MS).await;
                }
                fault
            }
            ServerFault::SecondCluster if self.has_claimed_pool(on) => {
                let fault = record(true);
                self.run_second_cluster(on, ms, &mut rng).await;
                fault
            }
            ServerFault::SecondCluster => record(false),
            ServerFault::OperatorCut => self.cut_by_operator(kind, &mut rng).await,
        };
        self.record_healed(fault);
    }

    /// Before that, the pool belongs to whichever cluster comes first.
    fn has_claimed_pool(&self, on: usize) -> bool {
        let mut replicas = (0..self.hosts.len()).filter_map(|host| self.replica(host));
        replicas.any(|replica| {
            replica.read_local(|state| state.appliance(&self.appliances[on].name).pool.is_some())
        })
    }

    /// Copies the pool, and stops the server after `age_ms` to put the copy in its place. Returns whether it did.
    async fn roll_back_later(&self, on: usize, age_ms: u64) -> bool {
        let Some(copy) = self.has_claimed_pool(on).then(|| self.copy_pool(on)).flatten() else {
            return false;
        };
        sleep_ms(age_ms).await;
        self.phase() == RunPhase::Chaos && self.roll_back_pool(on, copy)
    }

    /// Returns the number of the fault.
    async fn cut_by_operator(&self, kind: &str, rng: &mut SimRng) -> usize {
        let node = self.nodes[usize::try_from(rng.below(self.node_count as u64)).unwrap_or(0)].id.clone();
        let attached: Vec<_> = self.records().attached_to(&node).into_iter().collect();
        let leader = self.leader().and_then(|host| self.replica(host));
        let (Some((volume, generation)), Some(leader)) = (rng.pick(&attached).cloned(), leader) else {
            return self.record_fault(kind, node.to_string(), Installed::Skipped, None);
        };
        let fault = self.record_fault(kind, node.to_string(), Installed::Indeterminate, None);
        let reason = CutReason::Operator { name: "simulator".to_owned() };
        let command = Command::Cut { volume, node, generation, reason };
        let decided = in_process(leader.process, async move {
            leader.propose(command, SimInstant::now() + OPERATOR_LIMIT).await
        });
        if let Some(Ok(decided)) = decided.await
            && matches!(decided.response, state_machine::Response::Revoking { .. })
        {
            self.set_installed(fault, Installed::Yes);
        }
        fault
    }
}
