//! Injects one fault after another: mainly kills of the leader during migrations, mixed with all other
//! faults.
//!
//! A fault is recorded as installed only if its effect was confirmed, for example because the process is
//! gone, the kernel lists the firewall rule, or the file system rejects writes. Faults that this machine or
//! program does not support are skipped, with the reason.
//!
//! `kinds` lists the faults, the other modules implement them.

mod appliance;
mod clocks;
mod clones;
mod directories;
mod disks;
mod failpoints;
mod kinds;
mod membership;
mod network;
mod nodes;
mod processes;
mod server;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::{Instant, sleep};

use super::lab::Lab;
use super::watch::Leader;
use invariants::history::{FaultRecord, Installed, Micros};

pub(super) use clones::directory as clone_directory;
use kinds::ServerFault;
pub(super) use kinds::{ALL, Kind};

/// After a fault is healed: how long it may take until each controller responds and there is a leader.
const SETTLE_LIMIT: Duration = Duration::from_secs(15);
/// How long to wait for a migration before a leader is killed.
const MIGRATION_LIMIT: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(10);
/// The required kills of leaders are spread over this part of the duration.
const KILLS_WITHIN_PERCENT: u64 = 85;
/// How many times its planned duration a run may take to reach its number of kills.
const LONGEST_RUN_FACTOR: u32 = 3;

pub(super) const SERVICE_KILL: Kind = Kind::Server(ServerFault::Killed);

#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) duration: Duration,
    /// Number of leaders to kill during migrations, if `kinds` includes that.
    pub(super) kills: usize,
    /// The same for the service of a Linux server.
    pub(super) service_kills: usize,
    pub(super) kinds: Vec<Kind>,
    /// How long clients may take to finish after all faults are healed.
    pub(super) patience: Duration,
}

impl Plan {
    pub(super) fn longest(&self) -> Duration {
        if self.kills + self.service_kills == 0 { self.duration } else { self.duration * LONGEST_RUN_FACTOR }
    }
}

pub(super) struct Nemesis {
    lab: Arc<Lab>,
    random: StdRng,
    /// When the delayed commands are delivered to the appliance.
    delivery_due: Option<Instant>,
    /// Why the kinds are not supported.
    pub(super) skipped: BTreeMap<&'static str, &'static str>,
}

/// The result of one fault.
struct FaultOutcome {
    target: String,
    at: Micros,
    installed: Installed,
    hit_leader: bool,
    /// Whether the fault was ended, or ended by itself.
    healed: bool,
}

impl Nemesis {
    pub(super) fn new(lab: Arc<Lab>, random: StdRng) -> Self {
        Self { lab, random, delivery_due: None, skipped: BTreeMap::new() }
    }

    /// Number of leaders that were killed during migrations.
    pub(super) fn kills(&self) -> usize {
        self.lab.recorder.hit_in_migration(is_kill_of_leader)
    }

    fn service_kills(&self) -> usize {
        self.lab.recorder.hit_in_migration(is_kill_of_service)
    }

    fn lacks_kills(&self, plan: &Plan) -> bool {
        self.kills() < plan.kills || self.service_kills() < plan.service_kills
    }

    /// Injects faults for the planned duration, and longer if a busy machine has left kills undone.
    pub(super) async fn run(&mut self, plan: &Plan) -> Result<()> {
        let began = Instant::now();
        // The required kills are of these kinds in turn.
        let is_planned =
            |kind: &Kind| plan.kinds.contains(kind) && kind.check_support(&self.lab.capabilities).is_ok();
        let kills: Vec<Kind> = [Kind::LeaderKill, Kind::Server(ServerFault::LeaderKilledInCut)]
            .into_iter()
            .filter(is_planned)
            .collect();
        let mut kills = kills.into_iter().cycle();
        let mut deck: Vec<Kind> = Vec::new();
        while began.elapsed() < if self.lacks_kills(plan) { plan.longest() } else { plan.duration } {
            let share = began.elapsed().as_millis() * 100
                / (plan.duration.as_millis() * u128::from(KILLS_WITHIN_PERCENT) / 100).max(1);
            let due = |count: usize| count as u128 * share.min(100) / 100;
            let kind = if (self.kills() as u128) < due(plan.kills).max(1)
                && let Some(kill) = kills.next()
            {
                kill
            } else if (self.service_kills() as u128) < due(plan.service_kills) {
                SERVICE_KILL
            } else {
                if deck.is_empty() {
                    deck.clone_from(&plan.kinds);
                    deck.shuffle(&mut self.random);
                }
                deck.pop().context("the plan has no faults")?
            };
            self.inject(kind).await?;
        }
        Ok(())
    }

    /// Injects and heals one fault, and waits until the controllers have recovered.
    async fn inject(&mut self, kind: Kind) -> Result<()> {
        if let Err(reason) = kind.check_support(&self.lab.capabilities) {
            self.skipped.insert(kind.name(), reason);
            return Ok(());
        }
        self.deliver_late();
        self.lab.recorder.begin_fault(kind.name());
        // A second loss of data before the recovery from the first would lose the quorum for good.
        let is_safe = !kind.loses_data() || self.lab.watch.is_healthy(self.lab.endpoints.controllers().len());
        let outcomes = if is_safe { self.execute(kind).await? } else { self.skipped("a controller") };
        for FaultOutcome { target, at, installed, hit_leader, healed } in outcomes {
            let healed = healed.then(|| self.lab.recorder.now());
            self.lab.recorder.fault(FaultRecord {
                at,
                healed,
                kind: kind.name().to_owned(),
                target,
                installed,
                in_migration: false,
                hit_leader,
            });
        }
        self.settle(kind).await
    }

    async fn execute(&mut self, kind: Kind) -> Result<Vec<FaultOutcome>> {
        match kind {
            Kind::LeaderKill => self.kill_leader().await,
            Kind::FollowerKill => self.kill_follower().await,
            Kind::AllKilled => self.kill_all().await,
            Kind::LeaderPaused => self.pause_leader().await,
            Kind::RollingRestart => self.restart_each().await,
            Kind::Failpoint(failpoint) => self.kill_at(failpoint).await,
            Kind::Appliance(fault) => self.disturb_appliance(fault).await,
            Kind::Server(fault) => self.disturb_server(fault).await,
            Kind::PluginKilled => self.kill_plugin().await,
            Kind::PluginStopped => self.stop_plugin().await,
            Kind::NodeRebooted => self.reboot_node().await,
            Kind::NodeCloned => self.clone_node().await,
            Kind::ReplicaWiped => self.wipe_replica().await,
            Kind::DirectoryCopied => self.copy_directory().await,
            Kind::DirectoriesSwapped => self.swap_directories().await,
            Kind::ReplicaRolledBack => self.roll_back_replica().await,
            Kind::Network(cut) => self.cut_network(cut).await,
            Kind::DiskFull => self.fill_disk().await,
            Kind::SyncFails => self.fail_sync().await,
            Kind::SyncSlow => self.slow_sync().await,
            Kind::PowerCut(count) => self.cut_power(count).await,
            Kind::ClockJumps => self.jump_clock().await,
        }
    }

    /// Restarts stopped controllers, and waits until the cluster is healthy, so that each fault hits a
    /// complete cluster.
    async fn settle(&mut self, kind: Kind) -> Result<()> {
        let names = self.lab.endpoints.controllers();
        let until = Instant::now() + SETTLE_LIMIT;
        self.deliver_late();
        let services = self.lab.cluster().services();
        for name in services.iter().filter(|name| !self.lab.is_running(name)) {
            self.lab
                .recorder
                .problem(format!("{name} exited unexpectedly during the fault \"{}\"", kind.name()));
            self.lab.ensure_running(name)?;
        }
        loop {
            // A controller may exit some time after the fault that caused it.
            for name in names.iter().filter(|name| !self.lab.is_running(name)) {
                if !kind.may_stop_controller() {
                    self.lab
                        .recorder
                        .problem(format!("{name} exited unexpectedly during the fault \"{}\"", kind.name()));
                }
                self.lab.ensure_running(name)?;
            }
            if self.lab.watch.is_healthy(names.len()) {
                return Ok(());
            }
            if Instant::now() >= until {
                let silent = names.len() - self.lab.watch.statuses().len();
                let leader = self.lab.watch.leader();
                let at = self.lab.recorder.now() / 1_000_000;
                let limit = SETTLE_LIMIT.as_secs();
                self.lab.recorder.problem(format!(
                    "at {at} s, {limit} s after a fault was healed, the cluster is not healthy: {silent} controllers do \
                     not respond, the leader is {leader:?}, or not all replicas are voters"
                ));
                return Ok(());
            }
            sleep(POLL).await;
        }
    }

    /// The leader, if possible during a migration: waits for one up to a limit.
    async fn leader_in_migration(&mut self) -> Option<Leader> {
        let until = Instant::now() + MIGRATION_LIMIT;
        loop {
            match self.lab.watch.leader() {
                Some(leader) if leader.migrations > 0 => return Some(leader),
                found if Instant::now() >= until => return found,
                Some(_) | None => sleep(POLL).await,
            }
        }
    }

    fn follower(&mut self) -> Option<String> {
        let leader = self.lab.watch.leader()?.name;
        let mut names = self.lab.endpoints.controllers();
        names.retain(|name| *name != leader);
        names.choose(&mut self.random).cloned()
    }

    fn any_controller(&mut self) -> Option<String> {
        self.lab.endpoints.controllers().choose(&mut self.random).cloned()
    }

    fn any_node(&mut self) -> Option<String> {
        self.lab.endpoints.nodes().choose(&mut self.random).cloned()
    }

    fn is_leader(&self, name: &str) -> bool {
        self.lab.watch.leader().is_some_and(|leader| leader.name == name)
    }

    async fn wait(&mut self, range_ms: std::ops::Range<u64>) {
        sleep(Duration::from_millis(self.random.random_range(range_ms))).await;
    }

    /// Waits until the process has exited by itself. Returns false if it did not within the limit.
    async fn has_exited(&self, name: &str, limit: Duration) -> bool {
        let until = Instant::now() + limit;
        while self.lab.is_running(name) {
            if Instant::now() >= until {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }

    /// The result of a fault whose preconditions were not met.
    fn skipped(&self, target: &str) -> Vec<FaultOutcome> {
        let (at, target) = (self.lab.recorder.now(), target.to_owned());
        vec![FaultOutcome { target, at, installed: Installed::Skipped, hit_leader: false, healed: false }]
    }
}

pub(super) fn is_kill_of_service(fault: &FaultRecord) -> bool {
    fault.kind == SERVICE_KILL.name() && fault.installed == Installed::Yes
}

/// Whether the fault killed the leader's process.
pub(super) fn is_kill_of_leader(fault: &FaultRecord) -> bool {
    let kills = ALL.iter().any(|kind| kind.kills() && kind.name() == fault.kind);
    kills && fault.hit_leader && fault.installed == Installed::Yes
}
