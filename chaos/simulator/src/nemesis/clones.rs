//! A cloned node: a second machine with the same name and host NQN, but another boot ID. Its kubelet starts
//! the node's pods a second time.

use std::sync::Arc;

use state_machine::VolumeId;

use crate::runtime::{random, sleep_ms};
use crate::world::{World, spawn_world};

/// Interval at which the clone's kubelet reads its pods, in ms.
const PODS_MS: (u64, u64) = (100, 3_000);

impl World {
    /// The machine that is the clone of a node, running or not.
    pub(crate) const fn clone_of(&self, node: usize) -> usize {
        self.node_count + node
    }

    pub(crate) fn is_cloned(&self, node: usize) -> bool {
        self.nodes[self.clone_of(node)].is_up()
    }

    /// Whether the leader has registered the node's current boot. Before that, the first machine to register
    /// is the node.
    pub(crate) fn is_registered(&self, node: usize) -> bool {
        let machine = &self.nodes[node];
        let leader = self.leader().and_then(|host| self.replica(host));
        leader.is_some_and(|leader| {
            leader.read_local(|state| {
                state.nodes().get(&machine.id).is_some_and(|known| known.boot == machine.boot())
            })
        })
    }

    pub(crate) fn start_clone(self: &Arc<Self>, node: usize) {
        let clone = self.clone_of(node);
        self.nodes[clone].power_on();
        self.log_event(|| format!("{} boots", self.nodes[clone].name()));
        if self.nodes[clone].is_first_boot() {
            spawn_world(self.clone().supervise_plugin(clone));
        }
        spawn_world(self.clone().run_copied_pods(clone, self.nodes[clone].boot()));
    }

    /// Stages and opens the node's volumes until the clone stops or reboots.
    async fn run_copied_pods(self: Arc<Self>, clone: usize, boot: state_machine::BootId) {
        let machine = &self.nodes[clone];
        loop {
            sleep_ms(random(|rng| rng.between(PODS_MS.0, PODS_MS.1))).await;
            if !machine.is_up() || machine.boot() != boot {
                return;
            }
            let attached = self.records().attached_to(&machine.id);
            for volume in machine.connected().into_keys().filter(|volume| !attached.contains_key(volume)) {
                self.stop_pod(clone, volume).await;
            }
            for volume in attached.into_keys() {
                self.run_pod(clone, volume).await;
            }
        }
    }

    async fn run_pod(&self, clone: usize, volume: VolumeId) {
        let published =
            self.objects().attachments.get(&(volume.clone(), self.nodes[clone].id.clone())).cloned();
        if let Some(context) = published.flatten()
            && self.stage(clone, &volume, context).await.is_ok()
        {
            self.use_device(clone, &volume, |used| {
                used.vm.get_or_insert_with(|| self.kubernetes.unlisted_vm());
            });
        }
    }

    async fn stop_pod(&self, clone: usize, volume: VolumeId) {
        self.use_device(clone, &volume, |used| used.vm = None);
        let _ = self.unstage(clone, &volume).await;
    }
}
