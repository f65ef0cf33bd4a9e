//! What the shipped controller sees of the simulated Kubernetes.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use controller::Observe;
use invariants::history::Installed;
use observer::{
    Answer, AwaitedResult, ClaimRef, Index, Kind as ObjectKind, MigrationSeen, NodeSeen, UnknownReason,
};
use state_machine::{Migration, NodeId, VmResult, VolumeId};
use tasks::Instant;

use crate::nemesis::faults::{Kind, WatchFault};
use crate::replica::hosts::host_name;
use crate::runtime::{random, sleep_ms};
use crate::world::{World, spawn_world};

/// How long watches are broken that break during a publish, in ms.
const BROKEN_MS: (u64, u64) = (10, 4_000);

pub(crate) struct SimObserver {
    world: Arc<World>,
    host: usize,
    breaks_after_look: AtomicBool,
}

impl SimObserver {
    pub(crate) fn new(world: Arc<World>, host: usize) -> Self {
        Self { world, host, breaks_after_look: AtomicBool::new(false) }
    }

    /// A publish or a connect beside another node begins. If that fault is set, the watches break once the controller has looked
    /// at them.
    pub(crate) fn second_node_asks(&self) {
        if self.world.kubernetes.break_in_publish(false) {
            self.breaks_after_look.store(true, Ordering::Relaxed);
        }
    }

    fn break_watches(&self) {
        let (world, host) = (self.world.clone(), self.host);
        world.kubernetes.break_watches(host);
        // Not from the caller, which may hold the ledger's lock.
        spawn_world(async move {
            let kind = Kind::Watches(WatchFault::BrokenInPublish).name();
            let fault = world.record_fault(kind, host_name(host), Installed::Yes, Some(host));
            sleep_ms(random(|rng| rng.between(BROKEN_MS.0, BROKEN_MS.1))).await;
            world.kubernetes.repair_watches(host);
            world.record_healed(fault);
        });
    }
}

impl Observe for SimObserver {
    fn names_of(&self, volumes: &[&VolumeId]) -> Vec<Option<(ClaimRef, Vec<String>)>> {
        volumes
            .iter()
            .map(|volume| self.world.kubernetes.index(self.host, volume).names().of(volume))
            .collect()
    }

    fn index_of(&self, volume: &VolumeId) -> Box<dyn Deref<Target = Index> + '_> {
        let index = self.world.kubernetes.index(self.host, volume);
        if self.breaks_after_look.swap(false, Ordering::Relaxed) {
            self.break_watches();
        }
        Box::new(index)
    }

    fn node(&self, node: &NodeId) -> Answer<NodeSeen> {
        match self.world.is_out_of_service(node) {
            Some(out_of_service) => {
                Answer::Known(NodeSeen { uid: node.to_string(), out_of_service, deleting: false })
            }
            None => Answer::Unknown(UnknownReason::NotListed(ObjectKind::Node)),
        }
    }

    fn migration(
        &self,
        volume: &VolumeId,
        migration: &Migration,
        newer_than: Instant,
    ) -> Answer<MigrationSeen> {
        if !self.world.kubevirt_judges_migrations {
            return Answer::Unknown(UnknownReason::Unclear("this seed leaves it to the nodes".to_owned()));
        }
        self.world.kubernetes.migration(self.host, volume, migration, newer_than.into_std())
    }

    fn vm_result(&self, awaited: &AwaitedResult, newer_than: Instant) -> Answer<VmResult> {
        self.world.kubernetes.vm_result(self.host, awaited, newer_than.into_std())
    }

    /// A simulated watch that works always counts as just listed.
    fn refresh(&self) {}
}
