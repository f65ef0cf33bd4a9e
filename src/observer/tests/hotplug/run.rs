//! One run: volumes are plugged in and out, the VM may be disrupted, and in the end no unused pod or volume
//! may be left.

use std::collections::BTreeSet;

use observer::hotplug::PodPhase;

use crate::stats::Stats;
use crate::world::{Event, Launcher, Layers, Ms, NODES, Replacement, Volume, World};

/// Of one VM.
const MAX_VOLUMES: usize = 8;
/// The virt-launcher pod of a migration's target.
const TARGET_LAUNCHER: u32 = 2;
/// The rest of a run after the last change, without the time for attachments and holds: strict mode may wait
/// 120 s for each of two pods in turn.
const SETTLE_MS: Ms = 360_000;
/// How often virt-handler updates other parts of a running VMI.
const HEARTBEAT_MS: Ms = 30_000;

/// How attachments fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failures {
    /// They succeed within a minute.
    Temporary,
    /// The same, and some claims are populated only after they were plugged in. Until then no attachment pod
    /// has them.
    Unpopulated,
    /// Some fail for ever. Those volumes are removed from the VM only after every hold has expired.
    Permanent,
}

/// What happens to the VM during a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disruption {
    None,
    Stop,
    Migration,
    NodeFailure,
}

pub(crate) fn run(seed: u64, replacement: Replacement, layers: Layers, failures: Failures) -> Stats {
    run_in(World::new(seed, replacement, layers), failures).stats
}

/// The events of a run, one per line.
pub(crate) fn trace(seed: u64, replacement: Replacement, layers: Layers, failures: Failures) -> String {
    let mut world = World::new(seed, replacement, layers);
    world.trace_lines = Some(Vec::new());
    run_in(world, failures).trace_lines.unwrap_or_default().join("\n")
}

fn run_in(mut world: World, failures: Failures) -> World {
    let layers = world.layers;
    let disruption = world.set_up(failures);
    let mut changes = world.between(4, 14);
    let end = loop {
        // The time between two changes is at most 12 s.
        let Some(event) = world.next_event(Ms::MAX) else { break world.now };
        if event == Event::Change {
            if changes == 0 {
                break world.now;
            }
            changes -= 1;
        }
        world.handle(event, disruption);
    };
    let mut end = end + SETTLE_MS;
    if failures == Failures::Permanent {
        // No new pod can start, so holds expire. Then the failing volumes are removed from the VM.
        world.run_until(end + 3 * layers.max_hold_ms, disruption);
        let fails = |volume: &usize| world.volumes[*volume].fails_until == Ms::MAX;
        let failing: BTreeSet<_> = world.vmi.spec.iter().copied().filter(fails).collect();
        world.vmi.spec.retain(|volume| !failing.contains(volume));
        world.vmi_changed();
        end = world.now + SETTLE_MS + 3 * layers.max_hold_ms;
    }
    world.run_until(end, disruption);
    world.find_leftovers();
    world
}

impl World {
    fn run_until(&mut self, end: Ms, disruption: Disruption) {
        while let Some(event) = self.next_event(end) {
            if event != Event::Change {
                self.handle(event, disruption);
            }
        }
        self.now = end;
    }

    fn handle(&mut self, event: Event, disruption: Disruption) {
        match event {
            Event::Controller => self.controller(),
            Event::Handler => self.handler(),
            Event::Kubelet(node) => self.kubelet(node),
            Event::PodReady(id) => self.pod_ready(id),
            Event::GuestDetached(node, volume) => self.guest_detached(node, volume),
            Event::Change => self.change(),
            Event::Disruption => self.disrupt(disruption),
            Event::QemuEnded => self.qemu_ended(),
            Event::MigrationEnds => self.migration_ends(),
            Event::Fenced => self.fenced(),
            Event::Heartbeat => self.heartbeat(),
            Event::Collected => self.collected(),
        }
    }

    /// Chooses the volumes and the disruption.
    fn set_up(&mut self, failures: Failures) -> Disruption {
        let count = self.rng_index(MAX_VOLUMES) + 1;
        let mode = self.between(0, 2);
        for _ in 0..count {
            let block = mode == 0 || (mode == 2 && self.chance(50));
            let attach_ms = if self.chance(20) { self.between(2_000, 20_000) } else { self.between(20, 500) };
            let fails = self.chance(10);
            let fails_until = match failures {
                Failures::Temporary | Failures::Unpopulated if fails => self.between(10_000, 60_000),
                Failures::Permanent if fails => Ms::MAX,
                Failures::Temporary | Failures::Unpopulated | Failures::Permanent => 0,
            };
            let ours = !self.chance(5);
            let mut ready_at = 0;
            if failures == Failures::Unpopulated && self.chance(10) {
                ready_at = self.between(1_000, 60_000);
                self.after(ready_at, Event::Controller);
            }
            self.volumes.push(Volume { block, ours, attach_ms, fails_until, ready_at });
        }
        self.after(0, Event::Change);
        self.after(HEARTBEAT_MS, Event::Heartbeat);
        let at = self.between(5_000, 60_000);
        self.after(at, Event::Disruption);
        match self.between(0, 9) {
            0 => Disruption::Stop,
            1 => Disruption::NodeFailure,
            2 | 3 => Disruption::Migration,
            _ => Disruption::None,
        }
    }

    fn rng_index(&mut self, below: usize) -> usize {
        let most = Ms::try_from(below).expect("a small number") - 1;
        usize::try_from(self.between(0, most)).expect("a small number")
    }

    /// A user plugs one or several volumes in or out.
    fn change(&mut self) {
        let delay = if self.chance(40) { self.between(0, 300) } else { self.between(300, 12_000) };
        self.after(delay, Event::Change);
        if self.vmi.deleting || self.vmi.finished {
            return;
        }
        let count = if self.chance(30) { 3 } else { 1 };
        let plug = self.vmi.spec.is_empty() || self.chance(60);
        for _ in 0..count {
            let volume = self.rng_index(self.volumes.len());
            let is_leaving = self.vmi.status.contains_key(&volume)
                || self.nodes.iter().any(|node| node.qemu.contains(&volume));
            if plug && (self.vmi.spec.contains(&volume) || !is_leaving) {
                self.vmi.spec.insert(volume);
            } else if !plug {
                self.vmi.spec.remove(&volume);
            }
        }
        self.vmi_changed();
    }

    fn disrupt(&mut self, disruption: Disruption) {
        self.trace(|| format!("disruption: {disruption:?}"));
        match disruption {
            Disruption::None => {}
            Disruption::Stop => {
                self.vmi.deleting = true;
                self.vmi_changed();
                let delay = self.between(1_000, 30_000);
                self.after(delay, Event::QemuEnded);
            }
            Disruption::Migration => self.start_migration(),
            Disruption::NodeFailure => {
                let node = self.vmi.node;
                self.nodes[node].is_dead = true;
                self.nodes[node].qemu.clear();
                let delay = self.between(5_000, 40_000);
                self.after(delay, Event::Fenced);
            }
        }
    }

    /// The guest has shut down, and the VMI has ended.
    fn qemu_ended(&mut self) {
        for node in &mut self.nodes {
            node.qemu.clear();
        }
        self.finish();
        let launcher = self.vmi.launcher;
        self.end_launcher(launcher, PodPhase::Succeeded);
    }

    fn heartbeat(&mut self) {
        if !self.vmi.finished {
            self.after(0, Event::Controller);
            self.after(HEARTBEAT_MS, Event::Heartbeat);
        }
    }

    fn collected(&mut self) {
        for id in self.pods.keys().copied().collect::<Vec<_>>() {
            self.remove_pod(id);
        }
    }

    fn finish(&mut self) {
        self.vmi.finished = true;
        self.vmi_changed();
        let delay = self.between(1_000, 20_000);
        self.after(delay, Event::Collected);
    }

    fn end_launcher(&mut self, id: u32, phase: PodPhase) {
        if let Some(launcher) = self.launchers.get_mut(&id) {
            launcher.phase = phase;
            self.launcher_changed(id);
        }
    }

    /// The target gets its own attachment pod. Only VMs with all volumes in Block mode can migrate.
    fn start_migration(&mut self) {
        let source = self.vmi.node;
        let target = (source + 1) % NODES;
        if self.volumes.iter().any(|volume| !volume.block) {
            return;
        }
        let launcher = Launcher { node: target, terminating: false, phase: PodPhase::Running };
        self.launchers.insert(TARGET_LAUNCHER, launcher);
        self.launcher_changed(TARGET_LAUNCHER);
        self.vmi.migration = Some((target, TARGET_LAUNCHER));
        self.vmi_changed();
        let in_use = self.nodes[source].qemu.clone();
        if !in_use.is_empty() {
            self.create_pod(TARGET_LAUNCHER, &in_use);
        }
        let delay = self.between(3_000, 40_000);
        self.after(delay, Event::MigrationEnds);
    }

    /// The VM moves to the target if all its volumes are staged there. Otherwise the target's virt-launcher
    /// pod fails.
    fn migration_ends(&mut self) {
        let Some((target, launcher)) = self.vmi.migration.take() else { return };
        let source = self.vmi.node;
        let in_use = self.nodes[source].qemu.clone();
        let fails = self.chance(20) || !in_use.is_subset(&self.nodes[target].staged);
        if fails {
            self.vmi_changed();
            self.end_launcher(launcher, PodPhase::Failed);
            return;
        }
        self.nodes[source].qemu.clear();
        self.nodes[target].guest_detaching.clear();
        self.nodes[target].qemu = in_use;
        let source_launcher = std::mem::replace(&mut self.vmi.launcher, launcher);
        self.vmi.node = target;
        self.vmi_changed();
        self.end_launcher(source_launcher, PodPhase::Succeeded);
    }

    /// The failed node is tainted out-of-service: its VMI has failed, and the garbage collector deletes its
    /// pods.
    fn fenced(&mut self) {
        let node = self.vmi.node;
        self.nodes[node].out_of_service = true;
        self.guard.out_of_service(self.now, node);
        self.finish();
        let launcher = self.vmi.launcher;
        self.end_launcher(launcher, PodPhase::Failed);
    }

    /// Finds pods and staged volumes that should be gone, and volumes that the guest should have.
    fn find_leftovers(&mut self) {
        let mut stuck = Vec::new();
        let wanted = if self.vmi.finished { BTreeSet::new() } else { self.vmi.spec.clone() };
        for pod in self.pods.values() {
            let is_current = pod.launcher == self.vmi.launcher && pod.volumes == wanted;
            if !is_current || self.vmi.finished {
                stuck
                    .push(format!("pod {} with {:?} is still there; wanted {wanted:?}", pod.id, pod.volumes));
            }
        }
        for (index, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.is_dead) {
            let expected = if index == self.vmi.node { wanted.clone() } else { BTreeSet::new() };
            let leftover: Vec<_> = node.staged.difference(&expected).collect();
            if !leftover.is_empty() {
                stuck.push(format!("volumes {leftover:?} are still staged on node {index}"));
            }
            let missing: Vec<_> =
                expected.difference(&node.qemu).filter(|volume| self.volumes[**volume].ours).collect();
            // A paused VM has lost disks, which is already counted as a pause.
            if !missing.is_empty() && self.stats.pauses + self.stats.undetectable_pauses == 0 {
                stuck.push(format!("volumes {missing:?} were never attached to the guest"));
            }
        }
        self.stats.stuck = stuck;
    }
}
