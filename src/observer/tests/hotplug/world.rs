//! The simulated state (one VMI, its volumes and attachment pods, and the nodes) and the event queue.
//!
//! The order of events in simulated time depends only on the seed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use observer::hotplug::{HoldTimes, PodPhase};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::guard::Guard;
use crate::stats::Stats;

/// Simulated milliseconds since the run began.
pub(crate) type Ms = u64;

pub(crate) const NODES: usize = 2;

/// How a version of KubeVirt replaces an attachment pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replacement {
    /// Up to 1.0.0: the old pod is deleted as soon as the new one is created.
    Immediate,
    /// Since 1.0.1 and 1.1.0: the old pod is deleted once the new one runs.
    Delayed,
    /// Since 1.9.0: the same, but an old pod without volumes that the VMI needs is deleted at once.
    Selective,
}

/// The protections of the VM.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layers {
    pub(crate) guard: bool,
    pub(crate) strict: bool,
    /// The guard records the deletions that it allowed.
    pub(crate) remembers: bool,
    pub(crate) mutation: bool,
    /// The node refuses to unstage a volume that QEMU has open.
    pub(crate) in_use_check: bool,
    pub(crate) max_hold_ms: Ms,
}

#[derive(Debug, Clone)]
pub(crate) struct Volume {
    pub(crate) block: bool,
    pub(crate) ours: bool,
    pub(crate) attach_ms: Ms,
    /// Attachments fail before this time.
    pub(crate) fails_until: Ms,
    /// Before this time its claim is not populated, and no attachment pod has it.
    pub(crate) ready_at: Ms,
}

/// An attachment pod in the API.
#[derive(Debug, Clone)]
pub(crate) struct Pod {
    pub(crate) id: u32,
    pub(crate) launcher: u32,
    pub(crate) node: usize,
    /// When it is bound to its node.
    pub(crate) bound_at: Ms,
    /// When its containers start; set once all exposed volumes are staged.
    pub(crate) starts_at: Option<Ms>,
    pub(crate) phase: PodPhase,
    pub(crate) ready: bool,
    pub(crate) volumes: BTreeSet<usize>,
    pub(crate) exposes: BTreeSet<usize>,
    pub(crate) created_at: Ms,
    /// The hold in its annotations.
    pub(crate) hold: Option<HoldTimes>,
}

/// `status.volumeStatus[].phase`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Pending,
    AttachedToNode,
    MountedToPod,
    Ready,
    Detaching,
    UnMounted,
}

impl Phase {
    pub(crate) fn is_mounted(self) -> bool {
        match self {
            Self::Ready | Self::MountedToPod => true,
            Self::Pending | Self::AttachedToNode | Self::Detaching | Self::UnMounted => false,
        }
    }
}

/// One entry of `status.volumeStatus`.
#[derive(Debug, Clone)]
pub(crate) struct Status {
    pub(crate) phase: Phase,
    pub(crate) has_target: bool,
    pub(crate) attach_pod: Option<u32>,
}

/// The VMI in the API.
#[derive(Debug, Clone)]
pub(crate) struct Vmi {
    pub(crate) node: usize,
    pub(crate) launcher: u32,
    pub(crate) deleting: bool,
    pub(crate) finished: bool,
    pub(crate) spec: BTreeSet<usize>,
    pub(crate) status: BTreeMap<usize, Status>,
    /// The target node and virt-launcher pod of an unfinished migration.
    pub(crate) migration: Option<(usize, u32)>,
}

/// A virt-launcher pod.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Launcher {
    pub(crate) node: usize,
    pub(crate) terminating: bool,
    pub(crate) phase: PodPhase,
}

/// A node with the state of kubelet and QEMU.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) is_dead: bool,
    pub(crate) out_of_service: bool,
    pub(crate) staged: BTreeSet<usize>,
    pub(crate) attaching: BTreeMap<usize, Ms>,
    pub(crate) unstaging: BTreeMap<usize, Ms>,
    pub(crate) qemu: BTreeSet<usize>,
    pub(crate) guest_detaching: BTreeSet<usize>,
    /// Volumes in use that lost their last pod while the API did not show that QEMU had them.
    pub(crate) undetectable: BTreeSet<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// virt-controller reconciles the VMI.
    Controller,
    /// virt-handler reconciles the VMI.
    Handler,
    /// The kubelet of a node reconciles its pods.
    Kubelet(usize),
    /// The containers of a pod are ready.
    PodReady(u32),
    /// The guest has released a disk: node and volume.
    GuestDetached(usize, usize),
    /// A user changes the VM's volumes.
    Change,
    Disruption,
    /// QEMU of a stopping VM has ended.
    QemuEnded,
    MigrationEnds,
    /// A failed node is tainted out-of-service.
    Fenced,
    /// virt-handler updates another part of the VMI, for example data of the guest agent.
    Heartbeat,
    /// The garbage collector deletes the pods of an ended VMI. The guard does not check it.
    Collected,
}

impl Event {
    /// Reconcile loops check everything each time, so an earlier event replaces a later one.
    fn is_loop(self) -> bool {
        match self {
            Self::Controller | Self::Handler | Self::Kubelet(_) => true,
            Self::PodReady(_)
            | Self::GuestDetached(..)
            | Self::Change
            | Self::Disruption
            | Self::QemuEnded
            | Self::MigrationEnds
            | Self::Fenced
            | Self::Heartbeat
            | Self::Collected => false,
        }
    }
}

pub(crate) struct World {
    pub(crate) now: Ms,
    pub(crate) rng: StdRng,
    pub(crate) replacement: Replacement,
    /// Before 1.0.0 KubeVirt also leaves out volumes in use that are in Block mode.
    pub(crate) skips_block: bool,
    pub(crate) layers: Layers,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) pods: BTreeMap<u32, Pod>,
    pub(crate) launchers: BTreeMap<u32, Launcher>,
    pub(crate) vmi: Vmi,
    pub(crate) nodes: [Node; NODES],
    pub(crate) guard: Guard,
    pub(crate) stats: Stats,
    /// Consecutive failures of virt-controller.
    pub(crate) failures: u32,
    pub(crate) next_pod: u32,
    /// `None` unless the run is traced.
    pub(crate) trace_lines: Option<Vec<String>>,
    queue: BinaryHeap<Reverse<(Ms, u64, Event)>>,
    sequence: u64,
    loops: BTreeMap<Event, Ms>,
}

impl World {
    pub(crate) fn new(seed: u64, replacement: Replacement, layers: Layers) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let skips_block = replacement == Replacement::Immediate && rng.random_bool(0.5);
        let launcher = Launcher { node: 0, terminating: false, phase: PodPhase::Running };
        let vmi = Vmi {
            node: 0,
            launcher: 1,
            deleting: false,
            finished: false,
            spec: BTreeSet::new(),
            status: BTreeMap::new(),
            migration: None,
        };
        let launchers = BTreeMap::from([(1, launcher)]);
        let lag_ms = rng.random_range(1..50);
        Self {
            now: 0,
            guard: Guard::new(lag_ms, &vmi, &launchers),
            rng,
            replacement,
            skips_block,
            layers,
            volumes: Vec::new(),
            pods: BTreeMap::new(),
            launchers,
            vmi,
            nodes: Default::default(),
            stats: Stats::default(),
            failures: 0,
            next_pod: 1,
            trace_lines: None,
            queue: BinaryHeap::new(),
            sequence: 0,
            loops: BTreeMap::new(),
        }
    }

    pub(crate) fn trace(&mut self, event: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.trace_lines {
            lines.push(format!("{:>9.3} s  {}", self.now as f64 / 1_000.0, event()));
        }
    }

    /// Between `least` and `most` milliseconds.
    pub(crate) fn between(&mut self, least: Ms, most: Ms) -> Ms {
        self.rng.random_range(least..=most)
    }

    pub(crate) fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_ratio(percent, 100)
    }

    pub(crate) fn after(&mut self, delay: Ms, event: Event) {
        let at = self.now + delay;
        if event.is_loop() {
            match self.loops.get(&event) {
                Some(due) if *due <= at => return,
                Some(_) | None => _ = self.loops.insert(event, at),
            }
        }
        self.sequence += 1;
        self.queue.push(Reverse((at, self.sequence, event)));
    }

    /// Advances the clock to the next event, if there is one until `end`.
    pub(crate) fn next_event(&mut self, end: Ms) -> Option<Event> {
        while let Some(Reverse((at, _, event))) = self.queue.peek().copied() {
            if at > end {
                return None;
            }
            self.queue.pop();
            if event.is_loop() {
                if self.loops.get(&event) != Some(&at) {
                    continue;
                }
                self.loops.remove(&event);
            }
            self.now = at;
            return Some(event);
        }
        None
    }

    pub(crate) fn vmi_changed(&mut self) {
        if self.trace_lines.is_some() {
            let describe = |(volume, status): (&usize, &Status)| {
                let target = if status.has_target { " target" } else { "" };
                format!("{volume}: {:?}{target} {:?}", status.phase, status.attach_pod)
            };
            let status: Vec<_> = self.vmi.status.iter().map(describe).collect();
            let spec = self.vmi.spec.clone();
            self.trace(|| format!("VMI spec {spec:?}, status [{}]", status.join("; ")));
        }
        self.guard.vmi_changed(self.now, &self.vmi);
        let delay = self.between(1, 50);
        self.after(delay, Event::Controller);
        // virt-handler's watch and its work before it changes QEMU take longer than the guard's watch.
        let delay = self.between(100, 600);
        self.after(delay, Event::Handler);
    }

    pub(crate) fn pod_changed(&mut self, id: u32) {
        let state = match self.pods.get(&id) {
            Some(pod) => {
                format!("{:?} ready {} exposes {:?} of {:?}", pod.phase, pod.ready, pod.exposes, pod.volumes)
            }
            None => "deleted".to_owned(),
        };
        self.trace(|| format!("pod {id}: {state}"));
        self.guard.pod_changed(self.now, id, self.pods.get(&id));
        let delay = self.between(1, 50);
        self.after(delay, Event::Controller);
        for node in 0..NODES {
            let delay = self.between(20, 300);
            self.after(delay, Event::Kubelet(node));
        }
    }

    pub(crate) fn launcher_changed(&mut self, id: u32) {
        self.guard.launcher_changed(self.now, id, self.launchers.get(&id).copied());
        let delay = self.between(1, 50);
        self.after(delay, Event::Controller);
    }
}
