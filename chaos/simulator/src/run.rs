//! Runs one seed: forms a cluster, runs clients and faults, heals all faults, and records the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;
use std::time::Duration;

use replica::ReplicaRole;
use state_machine::{AttachmentPhase, State, Step, StepKind, plan};

use super::appliance::{Appliance, ApplianceKind};
use super::nemesis::{Nemesis, heal_all};
use super::recorder::Violation;
use super::runtime::{SimInstant, Simulation, now_micros, random, sleep_ms, spawn};
use super::world::{RunPhase, World, in_process, spawn_world};
use crate::clients::vms::{Client, read_of};
use crate::focus::Focus;
use crate::nemesis::faults::Kind;
use crate::recorder::features::{Feature, Features};
use crate::recorder::lost_ledger::LostLedger;
use crate::recorder::story;
use crate::replica::hosts::host_name;
use invariants::history::{FinalRead, History};

/// Number of nodes.
const NODES: (u64, u64) = (3, 4);
/// Number of clients with VMs. Three others create short-lived volumes, copy and read.
const CLIENTS: (u64, u64) = (2, 4);
/// How long faults are injected, in seconds of simulated time.
const CHAOS_SECONDS: (u64, u64) = (120, 600);
/// Time limit for the cluster to settle after the faults are healed, in ms: long enough for a lost session
/// and a reap.
const CONVERGENCE_MS: u64 = 300_000;
/// Interval of the check whether it has settled, in ms.
const POLL_MS: u64 = 500;
/// Time limit for the first leader, in ms.
const FIRST_LEADER_MS: u64 = 60_000;

/// What determines a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seed {
    pub appliance: ApplianceKind,
    pub number: u64,
}

/// The result of one seed.
#[derive(Debug)]
pub struct SeedResult {
    pub seed: Seed,
    pub history: History,
    /// Failures that were detected during the run, before the history was checked.
    pub violations: Vec<Violation>,
    /// The last events.
    pub events: Vec<String>,
    /// The hash of all events, and of the number of polls and messages.
    pub digest: u64,
    /// Simulated time, in microseconds.
    pub simulated_micros: u64,
    /// Number of migrations that were reaped.
    pub reaped: u64,
    /// How often each situation with a Linux server occurred.
    pub situations: BTreeMap<&'static str, u64>,
    /// The features that were active at the same moment.
    pub meetings: BTreeSet<(&'static str, &'static str)>,
    pub(crate) lost_ledger: Option<LostLedger>,
    /// Number of messages.
    pub messages: u64,
    /// Number of polls of tasks.
    pub polls: u64,
}

/// A fault of the simulation itself. Tests use it to show that the simulator detects violations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Flaw {
    #[default]
    None,
    /// Disks lose synced data in a crash.
    LosesSyncedData,
    /// A replica keeps its ID after its disk was lost.
    ReusesIdAfterWipe,
}

/// Runs one seed on this thread.
#[must_use]
pub fn run_seed(seed: Seed) -> SeedResult {
    run_seed_with(seed, Flaw::None)
}

#[must_use]
pub fn run_seed_with(seed: Seed, flaw: Flaw) -> SeedResult {
    run_focused(seed, flaw, &Focus::default())
}

pub(crate) fn run_focused(seed: Seed, flaw: Flaw, focus: &Focus) -> SeedResult {
    let simulation = Simulation::new(seed.number);
    let nodes = random(|rng| rng.between(NODES.0, NODES.1));
    let features = if focus.features.is_empty() {
        Features::draw(seed.appliance)
    } else {
        Features::of(seed.appliance, focus.features.iter().copied())
    };
    let world = World::new(usize::try_from(nodes).unwrap_or(1), seed.appliance, features);
    story::follow(&world);
    for host in &world.hosts {
        host.disk().flaw = flaw;
    }
    let ended = simulation.run(run(world.clone(), focus.faults.clone()));
    if ended.is_err() {
        world.records().add_violation("stuck", "no task is ready and no timer is set".to_owned());
    }
    world.drop_programs();
    let simulated_micros = now_micros();
    let polls = simulation.polls();
    drop(simulation);
    let messages = world.network().transmitted;
    let left_alone = world.objects().left_alone.iter().map(ToString::to_string).collect();
    let mut records = world.records();
    let digest = records.digest() ^ polls.rotate_left(32) ^ messages.rotate_left(16);
    SeedResult {
        seed,
        events: records.events(),
        digest,
        violations: std::mem::take(&mut records.violations),
        reaped: records.reaped(),
        situations: std::mem::take(&mut records.situations),
        meetings: world.features.meetings(),
        lost_ledger: records.lost_ledger.take().map(|lost| LostLedger { left_alone, ..lost }),
        history: std::mem::take(&mut records.history),
        simulated_micros,
        messages,
        polls,
    }
}

async fn run(world: Arc<World>, only_faults: Vec<Kind>) {
    world.log_event(|| format!("features: {}", world.features.describe()));
    world.records().history.watched = world.servers().collect();
    world.servers().for_each(|on| spawn_world(world.clone().supervise_server(on)));
    for host in 0..world.hosts.len() {
        spawn_world(world.clone().supervise_replica(host));
    }
    if !has_leader(&world).await {
        world.records().add_violation("start", "no cluster was formed".to_owned());
        return;
    }
    for node in 0..world.node_count {
        world.nodes[node].power_on();
        spawn_world(world.clone().supervise_plugin(node));
    }
    spawn_world(world.clone().run_io());
    let chaos_ms = random(|rng| rng.between(CHAOS_SECONDS.0, CHAOS_SECONDS.1)) * 1_000;
    let busy = start_people(&world, chaos_ms);
    spawn_world(Nemesis::new(world.clone(), only_faults).run());
    sleep_ms(chaos_ms).await;
    world.set_phase(RunPhase::Healing);
    heal_all(&world);
    // A pair may wait for its operator, and has a time limit of its own.
    while world.pairs().any(|pair| !pair.has_recovered()) {
        sleep_ms(POLL_MS).await;
    }
    // A pair's model stops at a violation, so the cluster could not settle.
    if !world.records().violations.is_empty() {
        return;
    }
    let mut pending = String::new();
    for _ in 0..CONVERGENCE_MS / POLL_MS {
        sleep_ms(POLL_MS).await;
        // Faults that were pending while the others were healed may still take effect.
        match pending_work(&world, &busy) {
            None => return record_end(&world).await,
            Some(why) => pending = why,
        }
    }
    world.records().add_violation("convergence", format!("not settled after {CONVERGENCE_MS} ms: {pending}"));
}

/// Starts the clients and the operator. Returns the name of each one's task, with a value that lives as long.
fn start_people(world: &Arc<World>, chaos_ms: u64) -> Vec<(&'static str, Weak<()>)> {
    let mut busy = Vec::new();
    let mut start = |name, work: BoxFuture<'static, ()>| {
        let running = Arc::new(());
        busy.push((name, Arc::downgrade(&running)));
        spawn(work.map(move |()| drop(running)));
    };
    let (has, clients) =
        (|feature| world.features.has(feature), random(|rng| rng.between(CLIENTS.0, CLIENTS.1)));
    let client = |number: u64| Client::new(world.clone(), u32::try_from(number).unwrap_or(0));
    if world.kind != ApplianceKind::Pair {
        (0..clients).for_each(|number| start("a VM's client", client(number).run().boxed()));
        start("the creator of volumes", client(clients).create_volumes().boxed());
        start("the reader", client(clients + 1).read_volumes().boxed());
        start("the copier", client(clients + 2).copy_volumes().boxed());
    }
    if has(Feature::Backups) {
        start("the backup tool", client(clients + 3).make_backups().boxed());
    }
    if has(Feature::Trash) {
        start("the undeleter", client(clients + 4).undelete_volumes().boxed());
    }
    if has(Feature::Rollbacks) {
        start("the operator of rollbacks", client(clients + 5).roll_vms_back(client(clients + 6)).boxed());
    }
    if has(Feature::MixedVersions) {
        start("the upgrade", world.clone().upgrade(chaos_ms).boxed());
    }
    if has(Feature::ListOfAppliances) {
        start("the change of appliances", world.clone().change_appliances(chaos_ms).boxed());
    }
    if has(Feature::RestoredLedger) || has(Feature::RebuiltLedger) {
        start("the recovery of the ledger", world.clone().lose_ledger(chaos_ms).boxed());
    }
    busy
}

/// Waits until the replicas have formed a cluster.
async fn has_leader(world: &Arc<World>) -> bool {
    for _ in 0..FIRST_LEADER_MS / POLL_MS {
        sleep_ms(POLL_MS).await;
        if world.leader().is_some() {
            return true;
        }
    }
    false
}

/// What the cluster still has to do, if anything.
fn pending_work(world: &Arc<World>, people: &[(&str, Weak<()>)]) -> Option<String> {
    let busy = Vec::from_iter(
        people.iter().filter(|(_, running)| running.strong_count() > 0).map(|(name, _)| *name),
    );
    if !busy.is_empty() {
        return Some(format!("busy: {}", busy.join(", ")));
    }
    if world.pairs().any(|pair| !pair.is_mirrored()) {
        return Some("a pair is not mirrored".to_owned());
    }
    let Some(leader) = world.leader().and_then(|host| world.replica(host)) else {
        return Some("there is no leader".to_owned());
    };
    if let Some(why) = leader.why_incomplete() {
        return Some(why);
    }
    let last = leader.applied_index();
    for host in 0..world.hosts.len() {
        let Some(replica) = world.replica(host) else { return Some(format!("{} is down", host_name(host))) };
        let applied = replica.applied_index();
        if applied != last {
            return Some(format!(
                "replica {} has applied entry {applied}, the leader entry {last}",
                replica.id
            ));
        }
        let role = replica.status().role;
        if !matches!(role, ReplicaRole::Leader | ReplicaRole::Follower) {
            return Some(format!("replica {} is {role:?}", replica.id));
        }
    }
    leader.read_local(|state| pending_in_ledger(world, state).or_else(|| pending_on_nodes(world, state)))
}

fn pending_in_ledger(world: &World, state: &State) -> Option<String> {
    let was_rolled_back = |name: &str| world.records().history.was_rolled_back(name);
    // The attachment of a volume that is lost is retried until its pod is deleted.
    let is_endless = |step: &Step| {
        matches!(step, Step::Volume(step)
            if matches!(step.kind, StepKind::Attach { .. }) && was_rolled_back(step.volume.as_str()))
    };
    if let Some(step) = plan(state).iter().find(|step| !is_endless(step)) {
        return Some(format!("{:?} of {} is pending", step.kind(), step.subject()));
    }
    let stored = world.appliances.iter().flat_map(Appliance::snapshots);
    if let Some(id) = state.snapshots().keys().cloned().chain(stored).find(|id| !was_rolled_back(id.as_str()))
    {
        return Some(format!("{id} exists after all were deleted: {:?}", state.snapshots().get(&id)));
    }
    let attachments = state
        .volumes()
        .iter()
        .flat_map(|(id, volume)| volume.attachments.iter().map(move |(node, held)| (id, node, held.phase)));
    for (volume, node, phase) in attachments {
        if phase == AttachmentPhase::Revoking {
            return Some(format!("{volume} is being revoked from {node}"));
        }
    }
    let difference = || {
        world
            .servers()
            .filter(|on| world.is_listed(*on))
            .find_map(|on| world.difference_from_server(on, state))
    };
    world.unfinished_recovery(state).or_else(difference)
}

fn pending_on_nodes(world: &World, state: &State) -> Option<String> {
    for node in &world.nodes {
        for (volume, used) in node.connected() {
            let is_attached = state.volume(&volume).map(|known| known.attachments.contains_key(&node.id));
            match (is_attached, used.is_lost) {
                // A cut connection stays if its volume was deleted before the node learned of the cut.
                (Some(true), false) | (None, true) => {}
                (None, false) if world.objects().left_alone.contains(&volume) => {}
                (Some(true), true) if !world.appliance_of(&volume).exports(&volume, used.generation) => {}
                (Some(true), true) => return Some(format!("{} has not reconnected to {volume}", node.id)),
                (Some(false), _) | (None, false) => {
                    return Some(format!("{} is connected to {volume} without an attachment", node.id));
                }
            }
        }
    }
    None
}

async fn record_end(world: &Arc<World>) {
    let Some(leader) = world.leader().and_then(|host| world.replica(host)) else {
        return world.records().add_violation("convergence", "the leader lost leadership again".to_owned());
    };
    for host in 0..world.hosts.len() {
        if let Some(replica) = world.replica(host) {
            let index = replica.applied_index();
            replica.read_local(|state| world.records().hash(replica.id, index, state));
        }
    }
    let asked = leader.clone();
    let read = in_process(leader.process, async move {
        let until = SimInstant::now() + Duration::from_secs(10);
        asked
            .read(until, |state| {
                state.volumes().iter().map(|(id, volume)| (id.to_string(), read_of(volume))).collect()
            })
            .await
    });
    let Some(Ok(ledger)) = read.await else {
        return world.records().add_violation("convergence", "the final read failed".to_owned());
    };
    let connected = world.nodes.iter().flat_map(|node| {
        let live = node.connected().into_iter().filter(|(_, used)| !used.is_lost);
        live.map(|(volume, _)| (node.id.to_string(), volume.to_string()))
    });
    let clusters = world.hosts.iter().filter_map(|host| host.disk().identity.cluster);
    let end = FinalRead {
        at: now_micros(),
        ledger,
        appliance: world.appliances.iter().flat_map(Appliance::volumes).collect(),
        connected: connected.collect(),
        clusters: clusters.map(|cluster| cluster.to_string()).collect(),
    };
    world.records().history.end = Some(end);
}
