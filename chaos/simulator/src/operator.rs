//! An operator who follows the manual while the faults go on: upgrades the controllers, changes the list of appliances, switches a
//! pair over, and recovers a lost ledger.

use std::sync::Arc;
use std::time::Duration;

use proto::operator::v1::{ChangePairRequest, TakeInPart};
use state_machine::{ApplianceName, CLUSTER_VERSION};
use tonic::{Code, Status};

use crate::features::Feature;
use crate::replica::Replica;
use crate::runtime::{SimInstant, kill, random, sleep_ms};
use crate::situations::Situation;
use crate::world::{REPLICAS, RunPhase, World, in_process, lock};

/// That of the last release.
const RELEASED_CLUSTER_VERSION: u32 = 7;
/// The appliance that is added, closed and removed.
pub(crate) const CHANGING_APPLIANCE: &str = "large";
const COMMAND_LIMIT: Duration = Duration::from_secs(30);
/// Between two attempts, and between two looks at the cluster, in ms.
const RETRY_MS: u64 = 2_000;
const POLL_MS: u64 = 500;
/// Between two requests to a pair, in ms.
const PAIR_PAUSE_MS: (u64, u64) = (5_000, 90_000);
/// How often a restore is refused before the operator only rebuilds, and how often a rebuild may refuse volumes without a fault.
const REFUSALS: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    Absent,
    Open,
    Closed,
}

/// What the next process of a replica starts with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deployment {
    pub(crate) cluster_versions: [u32; REPLICAS],
    /// That of [`CHANGING_APPLIANCE`].
    pub(crate) listing: Listing,
    pub(crate) takes_over_automatically: bool,
}

impl Deployment {
    pub(crate) fn first(has: impl Fn(Feature) -> bool) -> Self {
        let version = if has(Feature::MixedVersions) { RELEASED_CLUSTER_VERSION } else { CLUSTER_VERSION };
        Self {
            cluster_versions: [version; REPLICAS],
            listing: if has(Feature::ListOfAppliances) { Listing::Absent } else { Listing::Open },
            takes_over_automatically: random(|rng| rng.per_mille(700)),
        }
    }
}

impl World {
    /// Waits for a random part of the time. Returns whether the faults still go on then.
    async fn wait_up_to(&self, ms: u64) -> bool {
        let mut left_ms = random(|rng| rng.below(ms));
        while left_ms > 0 && self.phase() == RunPhase::Chaos {
            sleep_ms(left_ms.min(POLL_MS)).await;
            left_ms = left_ms.saturating_sub(POLL_MS);
        }
        self.phase() == RunPhase::Chaos
    }

    /// As a StatefulSet does, once the other replicas are ready.
    async fn restart(&self, host: usize) {
        while !self.can_lose_replica() {
            sleep_ms(POLL_MS).await;
        }
        self.log_event(|| format!("the operator restarts controller-{host}"));
        self.hosts[host].process().into_iter().for_each(kill);
        sleep_ms(POLL_MS).await;
    }

    pub(crate) async fn upgrade(self: Arc<Self>, chaos_ms: u64) {
        let mut mixed = None;
        for host in (0..REPLICAS).rev() {
            self.wait_up_to(chaos_ms / 2).await;
            mixed.get_or_insert_with(|| self.during(Feature::MixedVersions));
            lock(&self.deployment).cluster_versions[host] = CLUSTER_VERSION;
            self.restart(host).await;
        }
    }

    pub(crate) async fn change_appliances(self: Arc<Self>, chaos_ms: u64) {
        let name = ApplianceName::parse(CHANGING_APPLIANCE).expect("the name is valid");
        let is_empty = || {
            let leader = self.leader().and_then(|host| self.replica(host));
            self.can_lose_replica()
                && leader.is_some_and(|leader| leader.read_local(|state| !state.is_in_use(&name)))
        };
        for listing in [Listing::Open, Listing::Closed, Listing::Absent] {
            let mut goes_on = self.wait_up_to(chaos_ms / 3).await;
            while goes_on && listing == Listing::Absent && !is_empty() {
                goes_on = self.wait_up_to(RETRY_MS).await;
            }
            if !goes_on {
                return;
            }
            let _active = self.during(Feature::ListOfAppliances);
            self.log_event(|| format!("the operator makes {name} {listing:?}"));
            lock(&self.deployment).listing = listing;
            for host in (0..REPLICAS).rev() {
                self.restart(host).await;
            }
        }
        self.count(Situation::ApplianceRemoved);
    }

    pub(crate) async fn disturb_pair(self: Arc<Self>, on: usize) {
        while self.wait_up_to(random(|rng| rng.between(PAIR_PAUSE_MS.0, PAIR_PAUSE_MS.1))).await {
            self.ask_pair(on, if random(|rng| rng.per_mille(500)) { "switch over" } else { "take over" })
                .await;
        }
    }

    async fn ask_pair(&self, on: usize, action: &str) {
        let name = &self.appliances[on].name;
        let epoch = self.records().pairs.get(name).map_or(0, |pair| pair.epoch);
        let asked = ChangePairRequest { action: action.to_owned(), epoch, ..Default::default() };
        let name = name.clone();
        let _ =
            self.command(action, |leader| async move { leader.core.change_pair(&name, &asked).await }).await;
    }

    /// Runs a command of `ctl` on the leader.
    async fn command<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send + 'static>(
        &self,
        name: &str,
        run: impl FnOnce(Arc<Replica>) -> F,
    ) -> Result<T, Status> {
        let leader = self
            .leader()
            .and_then(|host| self.replica(host))
            .ok_or_else(|| Status::unavailable("no leader"))?;
        let result = in_process(leader.process, run(leader))
            .await
            .unwrap_or_else(|| Err(Status::unavailable("it has ended")));
        self.log_event(|| {
            format!("ctl {name}: {}", result.as_ref().map_or_else(|status| status.message(), |_| "done"))
        });
        result
    }

    /// Follows `docs/recover.md`.
    pub(crate) async fn lose_ledger(self: Arc<Self>, chaos_ms: u64) {
        let mut goes_on = self.wait_up_to(chaos_ms).await;
        while goes_on && !self.can_lose_replica() {
            goes_on = self.wait_up_to(POLL_MS).await;
        }
        if !goes_on {
            return;
        }
        // With RouterOS, a rebuild does not correct the attachments of a backup.
        let may_restore =
            self.features.has(Feature::RestoredLedger) && self.appliances.iter().all(|one| one.is_linux);
        let backup =
            self.servers().find_map(|on| self.record_in_pool(on, "ledger/latest")).filter(|_| may_restore);
        let _active = (
            backup.is_some().then(|| self.during(Feature::RestoredLedger)),
            self.during(Feature::RebuiltLedger),
        );
        self.objects().are_sidecars_stopped = true;
        lock(&self.deployment).cluster_versions = [CLUSTER_VERSION; REPLICAS];
        for host in &self.hosts {
            host.wipe_after_exit();
            host.process().into_iter().for_each(kill);
        }
        self.records().lose_ledger();
        for on in (0..self.appliances.len()).filter(|on| self.appliances[*on].pair.is_some()) {
            while !self.records().pairs.contains_key(&self.appliances[on].name) {
                sleep_ms(RETRY_MS).await;
                self.ask_pair(on, "adopt").await;
            }
        }
        if let Some(backup) = backup {
            self.restore(backup).await;
        }
        let is_listed =
            |name: &String| name != CHANGING_APPLIANCE || lock(&self.deployment).listing != Listing::Absent;
        let names = self.appliances.iter().map(|one| one.name.to_string());
        // Only with its name is a pool without PersistentVolumes taken over.
        for name in Vec::from_iter([String::new()].into_iter().chain(names.filter(is_listed))) {
            self.rebuild(name).await;
        }
        self.count(Situation::LedgerRebuilt);
        self.objects().are_sidecars_stopped = false;
    }

    async fn restore(&self, backup: Vec<u8>) {
        let mut refusals = 0;
        while refusals < REFUSALS {
            sleep_ms(RETRY_MS).await;
            let file = backup.clone();
            match self
                .command("restore", |leader| async move { leader.core.restore(file, deadline()).await })
                .await
            {
                Ok(_) => return self.count(Situation::LedgerRestored),
                Err(status) => {
                    refusals +=
                        u32::from(status.code() == Code::FailedPrecondition && !self.records().is_importing)
                }
            }
        }
    }

    /// Repeats the command while it refuses volumes, as it does for a node without a session.
    async fn rebuild(&self, appliance: String) {
        let mut refusals = 0;
        loop {
            sleep_ms(RETRY_MS).await;
            let (appliance, data) = (appliance.clone(), self.objects().to_json());
            let asked = TakeInPart { apply: true, rebuild: true, drop_deleted: true, appliance, data };
            let run = |leader: Arc<Replica>| async move {
                leader.core.import(asked, "simulator", deadline()).await
            };
            let refused = match self.command("rebuild", run).await {
                Ok(reply) => {
                    self.log_event(|| format!("{reply:?}"));
                    reply.rows.iter().any(|row| row.verdict == "refused")
                }
                Err(status) if status.code() == Code::NotFound => true,
                Err(_) => continue,
            };
            refusals += u32::from(self.phase() == RunPhase::Healing);
            if !self.records().is_importing && (!refused || refusals >= REFUSALS) {
                return;
            }
        }
    }
}

fn deadline() -> std::time::Instant {
    (SimInstant::now() + COMMAND_LIMIT).into()
}
