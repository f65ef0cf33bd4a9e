//! An operator who follows the manual while the faults go on: upgrades the controllers, changes the list of appliances,
//! and recovers a lost ledger.

use std::sync::Arc;
use std::time::Duration;

use backend::ExportId;
use backend::pair::Request;
use proto::operator::v1::{ChangePairRequest, TakeInPart, TakeInRow};
use state_machine::{
    ApplianceName, CLUSTER_VERSION, Finding, Generation, NodeId, State, Topic, Volume, VolumeId, VolumePhase,
};
use tonic::{Code, Status};

use crate::recorder::features::Feature;
use crate::recorder::situations::Situation;
use crate::replica::Replica;
use crate::runtime::{kill, random, sleep_ms, timeout};
use crate::world::{REPLICAS, RunPhase, World, in_process, lock, spawn_world};

/// That of the last release.
const RELEASED_CLUSTER_VERSION: u32 = 8;
/// The appliance that is added, closed and removed.
pub(crate) const CHANGING_APPLIANCE: &str = "large";
pub(crate) const OPERATOR: &str = "simulator";
const COMMAND_LIMIT: Duration = Duration::from_secs(30);
/// Between two attempts, and between two looks at the cluster, in ms.
const RETRY_MS: u64 = 2_000;
const POLL_MS: u64 = 500;
const LOOK_AT_STATUS_MS: u64 = 15_000;
/// Recoveries with a backup that the operator has taken by hand, of a thousand, and its age in ms.
const OWN_BACKUP_PER_MILLE: u64 = 600;
const OWN_BACKUP_AGE_MS: u64 = 30_000;
/// Losses of the ledger that wait for the recovery of a dead node, of a thousand. By chance the two hardly ever meet.
const LOSS_IN_RECOVERY_PER_MILLE: u64 = 300;
/// The same for a rollback of volumes.
const LOSS_IN_ROLLBACK_PER_MILLE: u64 = 500;
/// Single servers that are lost with the ledger but for their pool's disk, of a thousand.
const LOST_MACHINE_PER_MILLE: u64 = 400;
/// Pools that are full when the ledger is restored, of a thousand, and for how long at most, in ms. There, an operation of the backup
/// would fail for good if it were repeated.
const FULL_POOL_PER_MILLE: u64 = 500;
const FULL_POOL_MS: u64 = 60_000;
/// How often a restore or a rebuild is interrupted at most, and after how long, in microseconds.
const INTERRUPTIONS: u64 = 6;
const INTERRUPTED_AFTER_US: u64 = 40_000;
/// How often a restore is refused before the operator only rebuilds.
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
        while !self.are_replicas_ready() {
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

    pub(crate) async fn ask_pair(&self, on: usize, request: Request, epoch: u64) {
        let (action, server) = match request {
            Request::SwitchOver => ("switch over", ""),
            Request::TakeOver => ("take over", ""),
            Request::Adopt => ("adopt", ""),
            Request::Force(side) => ("force", side.name()),
        };
        let asked = ChangePairRequest {
            action: action.to_owned(),
            server: server.to_owned(),
            epoch,
            ..Default::default()
        };
        let name = self.appliances[on].name.clone();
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
        // With RouterOS, a rebuild does not correct the attachments of a backup.
        let may_restore =
            self.features.has(Feature::RestoredLedger) && self.appliances.iter().all(|one| one.is_linux);
        let (mut goes_on, mut backup) = (self.wait_up_to(chaos_ms).await, None);
        if may_restore && random(|rng| rng.per_mille(OWN_BACKUP_PER_MILLE)) {
            backup = self.back_up_in_an_operation().await;
            goes_on = self.wait_up_to(OWN_BACKUP_AGE_MS).await;
        }
        if self.has_recovery && random(|rng| rng.per_mille(LOSS_IN_RECOVERY_PER_MILLE)) {
            while goes_on && !self.records().has_recovery {
                goes_on = self.wait_up_to(POLL_MS).await;
            }
        }
        if self.features.has(Feature::Rollbacks) && random(|rng| rng.per_mille(LOSS_IN_ROLLBACK_PER_MILLE)) {
            while goes_on && !self.records().is_replacing {
                goes_on = self.wait_up_to(POLL_MS).await;
            }
        }
        // The first machine that registers with the new ledger is the node, and that could be a clone.
        while goes_on && (!self.can_lose_replica() || (0..self.node_count).any(|node| self.is_cloned(node))) {
            goes_on = self.wait_up_to(POLL_MS).await;
        }
        if !goes_on {
            return;
        }
        let stored = || self.servers().find_map(|on| self.record_in_pool(on, "ledger/latest"));
        let backup = backup.or_else(stored).filter(|_| may_restore);
        let _active = (
            backup.is_some().then(|| self.during(Feature::RestoredLedger)),
            self.during(Feature::RebuiltLedger),
        );
        self.sample_features();
        self.wipe_all_replicas();
        for on in self.servers().filter(|on| self.appliances[*on].pair.is_none()) {
            if random(|rng| rng.per_mille(LOST_MACHINE_PER_MILLE)) {
                self.replace_machine(on);
            }
        }
        for on in (0..self.appliances.len()).filter(|on| self.appliances[*on].pair.is_some()) {
            while !self.records().pairs.contains_key(&self.appliances[on].name) {
                sleep_ms(RETRY_MS).await;
                self.ask_pair(on, Request::Adopt, 0).await;
            }
        }
        if let Some(backup) = backup {
            for on in self.servers().filter(|_| random(|rng| rng.per_mille(FULL_POOL_PER_MILLE))) {
                self.fill_pool_for(on, FULL_POOL_MS);
            }
            self.restore(backup).await;
        }
        self.rebuild(None).await;
        // Only with its name is a pool without PersistentVolumes taken over.
        for on in 0..self.appliances.len() {
            self.rebuild(Some(on)).await;
        }
        self.count(Situation::LedgerRebuilt);
        self.servers().for_each(|on| self.fill_pool_for(on, 0));
        self.end_recovery_order();
        spawn_world(self.clone().end_exports_of_lost_ledger());
    }

    pub(crate) fn end_recovery_order(&self) {
        self.objects().is_recovering = false;
        (0..self.hosts.len())
            .filter_map(|host| self.replica(host))
            .for_each(|it| it.core.service.hold.set(None));
    }

    /// The operator orders a recovery, and deploys the newest version.
    pub(crate) fn wipe_all_replicas(&self) {
        self.objects().is_recovering = true;
        lock(&self.deployment).cluster_versions = [CLUSTER_VERSION; REPLICAS];
        for host in &self.hosts {
            host.wipe_after_exit();
            host.process().into_iter().for_each(kill);
        }
        self.records().lose_ledger();
    }

    /// Follows the advice of the status, if no attachment in Kubernetes uses the export. A rollback of a pool can bring such an export back.
    async fn end_exports_of_lost_ledger(self: Arc<Self>) {
        let advice = |finding: &Finding| {
            let command = finding.message.split_once("for a ledger that was lost")?.1.split('`').nth(3)?;
            let mut words = command.rsplit(' ');
            let node = NodeId::parse(words.next()?).ok()?;
            Some((VolumeId::parse(words.next()?).ok()?, node))
        };
        loop {
            sleep_ms(LOOK_AT_STATUS_MS).await;
            let Some(leader) = self.leader().and_then(|host| self.replica(host)) else { continue };
            self.detach_what_kubernetes_lacks(leader.clone()).await;
            for on in self.servers() {
                let findings = leader.read_local(|state| state.appliance(&self.appliances[on].name).findings);
                for attachment in findings.values().filter_map(advice) {
                    // The export of a volume that was given up must not keep the whole pool waiting.
                    let is_in_the_way = findings.contains_key(&Topic::Exports)
                        && self.objects().left_alone.contains(&attachment.0);
                    if is_in_the_way || !self.may_use_export(on, &attachment) {
                        self.cut_by_hand(on, attachment.0, attachment.1);
                    }
                }
            }
        }
    }

    pub(crate) fn may_use_export(&self, on: usize, attachment: &(VolumeId, NodeId)) -> bool {
        let Some(context) = self.objects().attachments.get(attachment).cloned() else { return false };
        let generation = context.and_then(|context| context.get("generation")?.parse().ok()).map(Generation);
        generation.is_none_or(|generation| {
            self.has_record_of(on, &ExportId { volume: attachment.0.clone(), generation })
        })
    }

    /// A rebuild keeps an attachment of the backup if a rolled-back pool has an export to its node.
    async fn detach_what_kubernetes_lacks(&self, leader: Arc<Replica>) {
        let lacking = |state: &State| {
            let mut attachments = state.volumes().values().flat_map(|volume| {
                let inherited =
                    volume.attachments.iter().filter(|(_, held)| state.is_inherited(held.generation));
                inherited.map(|(node, _)| (volume.id.clone(), node.clone()))
            });
            attachments.find(|attachment| !self.objects().attachments.contains_key(attachment))
        };
        let has_rollback = !self.records().history.rollbacks.is_empty();
        if let Some((volume, node)) = leader.read_local(lacking).filter(|_| has_rollback) {
            let _ =
                self.command("detach", |leader| async move { leader.unpublish(&volume, &node).await }).await;
        }
    }

    /// Takes a backup while the volume of a VM is being created, expanded or rolled back. The regular backups seldom catch that.
    async fn back_up_in_an_operation(&self) -> Option<Vec<u8>> {
        let waits_for_rollback =
            self.features.has(Feature::Rollbacks) && random(|rng| rng.per_mille(LOSS_IN_ROLLBACK_PER_MILLE));
        let is_changing = |volume: &Volume| match volume.phase {
            VolumePhase::Replacing { .. } => true,
            VolumePhase::Creating { slot_was_free: true } | VolumePhase::Expanding { .. } => {
                !waits_for_rollback && self.is_of_a_vm(&volume.id)
            }
            VolumePhase::Creating { slot_was_free: false } | VolumePhase::Ready | VolumePhase::Deleting => {
                false
            }
        };
        let is_moment = || {
            let leader = self.leader().and_then(|host| self.replica(host));
            leader.is_some_and(|leader| leader.read_local(|state| state.volumes().values().any(is_changing)))
        };
        while !is_moment() && self.phase() == RunPhase::Chaos {
            sleep_ms(2).await;
        }
        self.command("backup", |leader| async move { leader.core.backup(deadline()).await }).await.ok()
    }

    pub(crate) async fn restore(&self, backup: Vec<u8>) {
        let (mut refusals, mut interruptions) = (0, random(|rng| rng.below(INTERRUPTIONS)));
        while refusals < REFUSALS {
            sleep_ms(RETRY_MS).await;
            let file = backup.clone();
            let run = |leader: Arc<Replica>| async move { leader.core.restore(file, deadline()).await };
            match interrupt(&mut interruptions, self.command("restore", run)).await {
                Ok(_) => return self.count(Situation::LedgerRestored),
                Err(status) => {
                    refusals +=
                        u32::from(status.code() == Code::FailedPrecondition && !self.records().is_importing);
                }
            }
        }
    }

    /// Whether the settings have the appliance.
    pub(crate) fn is_listed(&self, on: usize) -> bool {
        self.appliances[on].name.as_str() != CHANGING_APPLIANCE
            || lock(&self.deployment).listing != Listing::Absent
    }

    /// Repeats the command until it refuses only the volumes that are left alone.
    async fn rebuild(&self, only: Option<usize>) {
        let mut interruptions = random(|rng| rng.below(INTERRUPTIONS / 2));
        while only.is_none_or(|on| self.is_listed(on)) || self.records().is_importing {
            sleep_ms(RETRY_MS).await;
            let name = only.filter(|on| self.is_listed(*on)).map(|on| self.appliances[on].name.to_string());
            let (appliance, data) = (name.unwrap_or_default(), self.objects().to_json());
            let asked = TakeInPart {
                apply: true,
                rebuild: true,
                drop_deleted: true,
                appliance,
                data,
                ..Default::default()
            };
            let run =
                |leader: Arc<Replica>| async move { leader.core.import(asked, OPERATOR, deadline()).await };
            let Ok(reply) = interrupt(&mut interruptions, self.command("rebuild", run)).await else {
                continue;
            };
            let unsettled = reply.rows.iter().filter(|row| !self.settle(row)).count();
            if unsettled == 0 && !self.records().is_importing {
                return;
            }
        }
    }

    /// Corrects a refused volume, or gives it up. Returns whether another rebuild is of no use for it.
    fn settle(&self, TakeInRow { volume_id, verdict, size_bytes, reasons, .. }: &TakeInRow) -> bool {
        self.log_event(|| format!("rebuild: {volume_id} is {verdict} {reasons:?}"));
        let Some(id) = VolumeId::parse(volume_id).ok().filter(|_| verdict == "refused") else { return true };
        let objects = &mut *self.objects();
        match objects.volumes.get_mut(&id) {
            Some(volume) if *size_bytes > volume.size_bytes => volume.size_bytes = *size_bytes,
            // A node has to report first.
            Some(volume)
                if *size_bytes == volume.size_bytes && !reasons.iter().any(|why| is_lasting(why)) => {}
            Some(_) | None => {
                objects.left_alone.insert(id);
                return true;
            }
        }
        false
    }
}

/// Whether the reason for a refusal stays while the sidecars are held back.
fn is_lasting(reason: &str) -> bool {
    !reason.starts_with("node ")
}

/// The operator's connection breaks during the command, while `left` is above 0.
async fn interrupt<T>(
    left: &mut u64,
    command: impl Future<Output = Result<T, Status>> + Send,
) -> Result<T, Status> {
    let Some(fewer) = left.checked_sub(1) else { return command.await };
    *left = fewer;
    let limit = Duration::from_micros(random(|rng| rng.below(INTERRUPTED_AFTER_US)));
    timeout(limit, command).await.unwrap_or_else(|| Err(Status::cancelled("it was interrupted")))
}

pub(crate) fn deadline() -> tasks::Instant {
    tasks::now() + COMMAND_LIMIT
}
