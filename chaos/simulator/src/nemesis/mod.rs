//! Injects faults that the seed chooses, several at the same time, and heals each after a while.
//!
//! A fault without effect is recorded as skipped, for example if no replica reached the crash point.

pub(crate) mod clones;
pub(crate) mod directories;
pub(crate) mod faults;
pub(crate) mod second_cluster;
pub(crate) mod server_faults;
pub(crate) mod vm_restarts;

use std::sync::Arc;
use std::time::Duration;

use super::network::Endpoint;
use super::rng::SimRng;
use super::runtime::{
    ProcessId, TRUE_RATE_PPM, cancel_kill, freeze, has_ended, kill, kill_after, random, set_clock_rate,
    shift_wall_clock, sleep_ms, spawn,
};
use super::world::{REPLICAS, RunPhase, World};
use crate::recorder::features::Feature;
use crate::replica::hosts::{Host, host_name};
use faults::{
    ApplianceFault, CrashPoint, KINDS, Kind, MessageFault, NodeFault, Partition, ReplicaFault, ServerFault,
    WatchFault,
};
use invariants::history::Installed;

/// How often a fault of replicas hits the leader, of a thousand.
const LEADER_PER_MILLE: u64 = 500;
/// Share of the kinds of faults that a seed uses, in thousandths.
const KINDS_PER_MILLE: u64 = 600;
/// Seeds without faults of replicas, of a thousand. They cover what takes longer than a leader survives
/// otherwise.
const SPARES_REPLICAS_PER_MILLE: u64 = 250;
/// Minimum and maximum of a seed's mean pause between two faults, in ms.
const PAUSE_MS: (u64, u64) = (700, 9_000);
/// Usual duration of a fault, in ms.
const DURATION_MS: (u64, u64) = (300, 15_000);
/// How long a replica is paused, in ms: up to several leases.
const PAUSE_DURATION_MS: (u64, u64) = (200, 9_000);
/// How long a node is out of service or, sometimes, partitioned, in ms. This exceeds the silence after which
/// the out-of-service taint is a proof of detachment; silence alone is none.
const OFF_DURATION_MS: (u64, u64) = (35_000, 90_000);
/// Partitioned nodes that stay so for [`OFF_DURATION_MS`], of a thousand.
const CUT_OFF_LONG_PER_MILLE: u64 = 400;
/// Age of the copy that a rolled-back replica gets, in ms.
const ROLLED_BACK_MS: (u64, u64) = (200, 40_000);
/// How long a watch is stale without being noticed, in ms. VMs are restarted on another node only after the
/// first one was silent for longer.
pub(crate) const STUCK_DURATION_MS: (u64, u64) = (300, 5_000);
/// Time limit for a process to reach the await at which it is killed, in ms.
const AWAIT_LIMIT_MS: (u64, u64) = (100, 200);
/// Time limit for a replica to reach a crash point, in ms.
const CRASH_POINT_LIMIT_MS: u64 = 5_000;
/// A running node reports at least this often.
const RECENT_REPORT: Duration = Duration::from_secs(10);
/// Maximum error of a clock's rate, in parts per million.
pub(crate) const DRIFT_PPM: u64 = 20_000;
const MS_NS: i128 = 1_000_000;
/// A seed has it as a feature.
const ROLLBACK: Kind = Kind::Server(ServerFault::RolledBack);

/// How a fault is healed.
enum Undo {
    Nothing,
    Network,
    Unblock(Vec<(Endpoint, Endpoint)>),
    Unfreeze(ProcessId),
    AllowStart(Vec<usize>),
    ClockRate(ProcessId),
    Disk(usize),
    Appliance(usize),
    PowerOn(usize),
    ReturnToService(usize),
    ReleaseDevices(usize),
    DisarmCrash(usize, CrashPoint),
    CancelKill(ProcessId),
    StopClone(usize),
    RepairWatches(usize),
    CancelWatchBreak,
}

/// Injects the faults of one run.
pub(crate) struct Nemesis {
    world: Arc<World>,
    kinds: Vec<Kind>,
    pause_ms: u64,
    rng: SimRng,
}

impl Nemesis {
    /// Chooses the kinds of faults, unless `only` has some.
    pub(crate) fn new(world: Arc<World>, only: Vec<Kind>) -> Self {
        let mut rng = random(SimRng::fork);
        let spares_replicas = rng.per_mille(SPARES_REPLICAS_PER_MILLE);
        let possible = || {
            let kinds = KINDS.iter().map(|(kind, _)| *kind);
            let kinds = kinds.filter(|kind| world.kind.has_linux() || !kind.needs_linux());
            let kinds = kinds.filter(|kind| *kind != ROLLBACK);
            kinds.filter(|kind| !(spares_replicas && affects_replicas(*kind)))
        };
        let mut kinds: Vec<Kind> = possible().filter(|_| rng.per_mille(KINDS_PER_MILLE)).collect();
        if !only.is_empty() {
            kinds = only;
        } else if kinds.is_empty() {
            kinds = possible().collect();
        }
        kinds.extend(world.features.has(Feature::RestoredPool).then_some(ROLLBACK));
        let pause_ms = rng.between(PAUSE_MS.0, PAUSE_MS.1);
        Self { world, kinds, pause_ms, rng }
    }

    /// Injects faults until healing begins.
    pub(crate) async fn run(mut self) {
        loop {
            sleep_ms(self.rng.below(2 * self.pause_ms)).await;
            if self.world.phase() != RunPhase::Chaos {
                return;
            }
            if let Some(kind) = self.rng.pick(&self.kinds).copied() {
                self.inject(kind);
            }
        }
    }

    fn inject(&mut self, kind: Kind) {
        let host = self.host();
        if affects_replicas(kind) && self.world.has_rolled_back_disk() {
            self.world.record_fault(kind.name(), host_name(host), Installed::Skipped, None);
            return;
        }
        let (undo, target, target_host) = match kind {
            Kind::Messages(what) => self.messages(what),
            Kind::Partition(how) => self.partition(how, host),
            Kind::Replica(ReplicaFault::RolledBack) => {
                let (age_ms, down_ms) =
                    (self.rng.between(ROLLED_BACK_MS.0, ROLLED_BACK_MS.1), self.duration_ms(kind));
                return self.world.roll_back_after(kind.name(), host, age_ms, down_ms);
            }
            Kind::Replica(what) => self.replica_fault(what, host),
            Kind::CrashAt(point) => {
                self.world.arm(Some((host, point)));
                return undo_after(&self.world, None, Undo::DisarmCrash(host, point), CRASH_POINT_LIMIT_MS);
            }
            Kind::Disk(what) if self.world.hosts[host].disk().set_fault(what) => {
                let ms = self.duration_ms(kind);
                return undo_after(&self.world, None, Undo::Disk(host), ms);
            }
            Kind::Disk(_) => (None, host_name(host), None),
            Kind::Watches(WatchFault::BrokenInPublish) => {
                self.world.kubernetes.break_in_publish(true);
                return undo_after(&self.world, None, Undo::CancelWatchBreak, CRASH_POINT_LIMIT_MS);
            }
            Kind::Watches(what) => self.watches(what, host),
            Kind::Appliance(what) => self.appliance(what, host),
            Kind::Server(what) => {
                let (ms, rng) = (self.duration_ms(kind), self.rng.fork());
                return spawn(self.world.clone().disturb_server(what, ms, rng));
            }
            Kind::Node(what) => self.node(what),
        };
        let installed = match undo {
            None => Installed::Skipped,
            // Whether the process was killed is known afterwards.
            Some(Undo::CancelKill(_)) => Installed::Indeterminate,
            Some(_) => Installed::Yes,
        };
        let fault = self.world.record_fault(kind.name(), target, installed, target_host);
        if let Some(undo) = undo {
            let ms = self.duration_ms(kind);
            undo_after(&self.world, Some(fault), undo, ms);
        }
    }

    fn host(&mut self) -> usize {
        let any = usize::try_from(self.rng.below(REPLICAS as u64)).unwrap_or(0);
        if self.rng.per_mille(LEADER_PER_MILLE) { self.world.leader().unwrap_or(any) } else { any }
    }

    fn another_host(&mut self, but: usize) -> usize {
        let steps = usize::try_from(self.rng.between(1, REPLICAS as u64 - 1)).unwrap_or(1);
        (but + steps) % REPLICAS
    }

    fn duration_ms(&mut self, kind: Kind) -> u64 {
        let is_long = self.rng.per_mille(100);
        let usual = if is_long { (DURATION_MS.1, 3 * DURATION_MS.1) } else { DURATION_MS };
        let (least, most) = if kind == Kind::Replica(ReplicaFault::Pause) {
            PAUSE_DURATION_MS
        } else if kind == Kind::Watches(WatchFault::Stuck) {
            STUCK_DURATION_MS
        } else if matches!(kind, Kind::Node(NodeFault::Off | NodeFault::Frozen))
            || kind == Kind::Node(NodeFault::CutOff) && self.rng.per_mille(CUT_OFF_LONG_PER_MILLE)
        {
            OFF_DURATION_MS
        } else if kind == Kind::Replica(ReplicaFault::CrashAtAwait) {
            AWAIT_LIMIT_MS
        } else {
            usual
        };
        self.rng.between(least, most)
    }

    fn messages(&mut self, what: MessageFault) -> (Option<Undo>, String, Option<usize>) {
        let target = "all messages".to_owned();
        // The original of a clone has to keep reporting: see `node`.
        if what == MessageFault::Loss && (0..self.world.node_count).any(|node| self.world.is_cloned(node)) {
            return (None, target, None);
        }
        let mut network = self.world.network();
        match what {
            MessageFault::Loss => network.lost_per_mille = self.rng.between(20, 400),
            MessageFault::Delay => {
                network.late = (self.rng.between(50, 600), self.rng.between(50, 3_000));
                network.stuck_per_mille = self.rng.between(50, 600);
            }
            MessageFault::Twice => network.twice_per_mille = self.rng.between(20, 400),
        }
        (Some(Undo::Network), target, None)
    }

    fn partition(&mut self, how: Partition, host: usize) -> (Option<Undo>, String, Option<usize>) {
        let others: Vec<usize> = (0..REPLICAS).filter(|other| *other != host).collect();
        let mut links = Vec::new();
        match how {
            // This host reaches both others, which do not reach each other.
            Partition::Bridge => {
                if let [one, other] = others[..] {
                    links.extend(both_ways(one, other));
                }
            }
            Partition::OneWay => {
                let outwards = self.rng.per_mille(500);
                links.extend(others.iter().map(
                    |other| {
                        if outwards { (host, *other) } else { (*other, host) }
                    },
                ));
            }
            Partition::Both => {
                links.extend(others.iter().flat_map(|other| both_ways(host, *other)));
            }
        }
        let mut blocked: Vec<(Endpoint, Endpoint)> =
            links.into_iter().map(|(from, to)| (Endpoint::Replica(from), Endpoint::Replica(to))).collect();
        if self.rng.per_mille(300) {
            // The nodes cannot reach this host either.
            for node in 0..self.world.nodes.len() {
                blocked.extend(both_ways(Endpoint::Node(node), Endpoint::Replica(host)));
            }
        }
        self.world.network().blocked.extend(blocked.iter().copied());
        (Some(Undo::Unblock(blocked)), host_name(host), Some(host))
    }

    fn replica_fault(&mut self, what: ReplicaFault, host: usize) -> (Option<Undo>, String, Option<usize>) {
        let (target, target_host) = (host_name(host), Some(host));
        let Some(process) = self.world.hosts[host].process() else { return (None, target, None) };
        let undo = match what {
            // Each crash of a simulated host loses unsynced writes, so both are the same.
            ReplicaFault::Crash | ReplicaFault::PowerCut => {
                self.world.hosts[host].keep_down(true);
                spawn(async move { kill(process) });
                Undo::AllowStart(vec![host])
            }
            ReplicaFault::CrashAtAwait => {
                kill_after(process, self.rng.between(1, 60));
                Undo::CancelKill(process)
            }
            ReplicaFault::CrashAll | ReplicaFault::PowerCutAll => {
                let world = self.world.clone();
                spawn(async move { world.hosts.iter().filter_map(Host::process).for_each(kill) });
                Undo::Nothing
            }
            // After the loss of a disk, no other one may be lost until the new replica has caught up.
            ReplicaFault::Wiped
            | ReplicaFault::DirectoryCopied
            | ReplicaFault::DirectoriesSwapped
            | ReplicaFault::RolledBack
                if !self.world.can_lose_replica() =>
            {
                return (None, target, None);
            }
            ReplicaFault::DirectoryCopied => {
                let from = self.another_host(host);
                let directory = self.world.hosts[from].disk().directory();
                self.world.replace_directory(host, directory);
                Undo::AllowStart(vec![host])
            }
            ReplicaFault::DirectoriesSwapped => {
                let other = self.another_host(host);
                self.world.swap_directories(host, other);
                Undo::AllowStart(vec![host, other])
            }
            // `inject` handles this one, as it starts with a copy.
            ReplicaFault::RolledBack => return (None, target, None),
            ReplicaFault::Wiped => {
                self.world.hosts[host].keep_down(true);
                self.world.hosts[host].wipe_after_exit();
                spawn(async move { kill(process) });
                Undo::AllowStart(vec![host])
            }
            ReplicaFault::Pause => {
                freeze(process, true);
                Undo::Unfreeze(process)
            }
            ReplicaFault::WallJump => {
                let by_ms = i128::from(self.rng.between(1_000, 100_000_000));
                let sign = if self.rng.per_mille(700) { 1 } else { -1 };
                shift_wall_clock(process, sign * by_ms * MS_NS);
                Undo::Nothing
            }
            ReplicaFault::ClockDrift => {
                let least = TRUE_RATE_PPM - DRIFT_PPM;
                set_clock_rate(process, self.rng.between(least, TRUE_RATE_PPM + DRIFT_PPM));
                Undo::ClockRate(process)
            }
        };
        (Some(undo), target, target_host)
    }

    fn appliance(&mut self, what: ApplianceFault, host: usize) -> (Option<Undo>, String, Option<usize>) {
        let on = self.rng.index(self.world.appliances.len());
        let appliance = &self.world.appliances[on];
        let per_mille = self.rng.between(100, 800);
        match what {
            ApplianceFault::Hang => appliance.set_faults(|faults| faults.hangs = true),
            ApplianceFault::HalfDone => appliance.set_faults(|faults| faults.half_done_per_mille = per_mille),
            ApplianceFault::AnswerLost => {
                appliance.set_faults(|faults| faults.answer_lost_per_mille = per_mille)
            }
            ApplianceFault::Twice => appliance.set_faults(|faults| faults.twice_per_mille = per_mille),
            ApplianceFault::Late => appliance.set_faults(|faults| faults.late_per_mille = per_mille),
            ApplianceFault::CutOff => {
                let links = both_ways(Endpoint::Replica(host), Endpoint::Appliance(on));
                self.world.network().blocked.extend(links);
                return (Some(Undo::Unblock(links.to_vec())), host_name(host), Some(host));
            }
            // A pair has power cuts of its own.
            ApplianceFault::Restart if appliance.pair.is_some() => {
                return (None, format!("appliance {on}"), None);
            }
            ApplianceFault::Restart => self.world.stop_appliance(on),
        }
        (Some(Undo::Appliance(on)), format!("appliance {on}"), None)
    }

    fn node(&mut self, what: NodeFault) -> (Option<Undo>, String, Option<usize>) {
        let node = usize::try_from(self.rng.below(self.world.node_count as u64)).unwrap_or(0);
        let machine = &self.world.nodes[node];
        let target = machine.id.to_string();
        // A silent machine whose clone reports looks like one that was rebooted.
        let is_possible = match what {
            NodeFault::Reboot | NodeFault::Off | NodeFault::CutOff | NodeFault::Frozen => {
                !self.world.is_cloned(node)
            }
            NodeFault::Cloned => {
                let is_reporting = self.is_reporting(node) && self.world.network().lost_per_mille == 0;
                !self.world.is_cloned(node) && is_reporting && self.world.is_registered(node)
            }
            NodeFault::PluginRestart | NodeFault::DeviceHeld => true,
        };
        if !machine.is_up() || !is_possible {
            return (None, target, None);
        }
        let undo = match what {
            NodeFault::Reboot => {
                self.world.power_off_node(node);
                Some(Undo::PowerOn(node))
            }
            NodeFault::Off => {
                self.world.power_off_node(node);
                self.world.set_out_of_service(&machine.id, true);
                Some(Undo::ReturnToService(node))
            }
            NodeFault::PluginRestart => machine.plugin().map(|plugin| {
                spawn(async move { kill(plugin) });
                Undo::Nothing
            }),
            NodeFault::CutOff => Some(cut_off(&self.world, node, None)),
            NodeFault::Frozen => Some(cut_off(&self.world, node, Some(Endpoint::Appliance(0)))),
            NodeFault::Cloned => {
                self.world.start_clone(node);
                Some(Undo::StopClone(node))
            }
            NodeFault::DeviceHeld => {
                let connected: Vec<_> = machine.connected().into_keys().collect();
                self.rng.pick(&connected).map(|volume| {
                    self.world.use_device(node, volume, |used| used.held = true);
                    Undo::ReleaseDevices(node)
                })
            }
        };
        (undo, target, None)
    }

    fn watches(&mut self, what: WatchFault, host: usize) -> (Option<Undo>, String, Option<usize>) {
        match what {
            WatchFault::Stuck => self.world.kubernetes.stall_watches(host),
            WatchFault::Broken | WatchFault::BrokenInPublish => self.world.kubernetes.break_watches(host),
        }
        (Some(Undo::RepairWatches(host)), host_name(host), Some(host))
    }

    /// Whether the node reaches every replica, and reported to the leader recently.
    fn is_reporting(&self, node: usize) -> bool {
        let is_cut_off = {
            let network = self.world.network();
            let is_of_node = |end: &Endpoint| *end == Endpoint::Node(node);
            network.blocked.iter().any(|(from, to)| is_of_node(from) || is_of_node(to))
        };
        let leader = self.world.leader().and_then(|host| self.world.replica(host));
        let silent = leader.and_then(|leader| leader.silence_of(&self.world.nodes[node].id));
        !is_cut_off && silent.is_some_and(|silent| silent <= RECENT_REPORT)
    }
}

/// Heals the fault after `ms`.
fn undo_after(world: &Arc<World>, fault: Option<usize>, undo: Undo, ms: u64) {
    let world = world.clone();
    spawn(async move {
        if !matches!(undo, Undo::Nothing) {
            sleep_ms(ms).await;
        }
        undo_fault(&world, undo, fault);
        if let Some(fault) = fault {
            world.record_healed(fault);
        }
    });
}

/// Separates the node from the replicas, and from `also`.
fn cut_off(world: &World, node: usize, also: Option<Endpoint>) -> Undo {
    let others = (0..REPLICAS).map(Endpoint::Replica).chain(also);
    let links: Vec<_> = others.flat_map(|other| both_ways(Endpoint::Node(node), other)).collect();
    world.network().blocked.extend(links.iter().copied());
    Undo::Unblock(links)
}

/// The fault `node-cut-off` for `ms`, at a moment that a client chooses. Returns whether it was possible.
pub(crate) fn cut_off_for(world: &Arc<World>, node: usize, ms: u64) -> bool {
    let is_possible = world.phase() == RunPhase::Chaos && world.nodes[node].is_up() && !world.is_cloned(node);
    if is_possible {
        let (kind, target) = (Kind::Node(NodeFault::CutOff).name(), world.nodes[node].id.to_string());
        let fault = world.record_fault(kind, target, Installed::Yes, None);
        undo_after(world, Some(fault), cut_off(world, node, None), ms);
    }
    is_possible
}

/// A link in both directions.
fn both_ways<T: Copy>(one: T, other: T) -> [(T, T); 2] {
    [(one, other), (other, one)]
}

/// Whether the fault may end a leader's term.
fn affects_replicas(kind: Kind) -> bool {
    match kind {
        Kind::Partition(_) | Kind::Replica(_) | Kind::CrashAt(_) | Kind::Disk(_) => true,
        Kind::Messages(_) | Kind::Appliance(_) | Kind::Server(_) | Kind::Node(_) | Kind::Watches(_) => false,
    }
}

fn undo_fault(world: &Arc<World>, undo: Undo, fault: Option<usize>) {
    match undo {
        Undo::Nothing => {}
        Undo::Network => restore_network(world),
        Undo::Unblock(links) => {
            let mut network = world.network();
            for link in links {
                network.blocked.remove(&link);
            }
        }
        Undo::Unfreeze(process) => {
            if !has_ended(process) {
                freeze(process, false);
            }
        }
        Undo::AllowStart(hosts) => hosts.into_iter().for_each(|host| world.hosts[host].keep_down(false)),
        Undo::ClockRate(process) => set_clock_rate(process, TRUE_RATE_PPM),
        Undo::Disk(host) => {
            let ended = world.hosts[host].disk().clear_fault();
            match ended {
                (_, Some(fault)) => world.record_healed(fault),
                (Some(unmet), None) => {
                    let kind = Kind::Disk(unmet).name();
                    world.record_fault(kind, host_name(host), Installed::Skipped, None);
                }
                (None, None) => {}
            }
        }
        Undo::CancelKill(process) => {
            let installed = if cancel_kill(process) { Installed::Skipped } else { Installed::Yes };
            fault.into_iter().for_each(|fault| world.set_installed(fault, installed));
        }
        Undo::Appliance(on) => world.heal_appliance(on),
        Undo::PowerOn(node) => boot(world, node),
        Undo::ReturnToService(node) => {
            world.set_out_of_service(&world.nodes[node].id, false);
            boot(world, node);
        }
        Undo::ReleaseDevices(node) => release_devices(world, node),
        Undo::StopClone(node) => stop_clone(world, node),
        Undo::RepairWatches(host) => world.kubernetes.repair_watches(host),
        Undo::CancelWatchBreak => {
            if world.kubernetes.break_in_publish(false) {
                let kind = Kind::Watches(WatchFault::BrokenInPublish).name();
                world.record_fault(kind, "none".to_owned(), Installed::Skipped, None);
            }
        }
        Undo::DisarmCrash(host, point) => {
            if world.arm(None) {
                world.record_fault(Kind::CrashAt(point).name(), host_name(host), Installed::Skipped, None);
            }
        }
    }
}

fn restore_network(world: &World) {
    let mut network = world.network();
    (network.lost_per_mille, network.twice_per_mille, network.late, network.stuck_per_mille) =
        (0, 0, (0, 0), 0);
}

fn boot(world: &World, node: usize) {
    if !world.nodes[node].is_up() {
        world.nodes[node].power_on();
        world.log_event(|| format!("{} boots", world.nodes[node].id));
    }
}

fn stop_clone(world: &World, node: usize) {
    if world.is_cloned(node) {
        let clone = world.clone_of(node);
        world.power_off_node(clone);
        world.log_event(|| format!("{} is powered off", world.nodes[clone].name()));
    }
}

fn release_devices(world: &World, node: usize) {
    for volume in world.nodes[node].connected().into_keys() {
        world.use_device(node, &volume, |used| used.held = false);
    }
}

/// Heals all faults.
pub(crate) fn heal_all(world: &Arc<World>) {
    world.arm(None);
    restore_network(world);
    world.network().blocked.clear();
    for host in &world.hosts {
        host.keep_down(false);
        host.disk().clear_fault();
        if let Some(process) = host.process() {
            set_clock_rate(process, TRUE_RATE_PPM);
            freeze(process, false);
        }
    }
    (0..world.appliances.len()).for_each(|on| world.heal_appliance(on));
    world.kubernetes.break_in_publish(false);
    (0..world.hosts.len()).for_each(|host| world.kubernetes.repair_watches(host));
    for node in 0..world.node_count {
        stop_clone(world, node);
        world.set_out_of_service(&world.nodes[node].id, false);
        boot(world, node);
        release_devices(world, node);
    }
    let mut records = world.records();
    let now = super::runtime::now_micros();
    for fault in &mut records.history.faults {
        fault.healed.get_or_insert(now);
    }
    records.log_event("all faults are healed");
}
