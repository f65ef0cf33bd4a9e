//! VMs that are restarted on another node after their pod was force-deleted, while the first instance still
//! has the volume and sometimes still runs. This resembles a migration, but is none. With a Linux server,
//! the first node may also be unreachable: Kubernetes then unpublishes the volume there, and only a cut stops the writes.

use crate::clients::vms::{Client, Volume};
use crate::nemesis::{STUCK_DURATION_MS, cut_off_for};
use crate::runtime::{now_micros, sleep_ms};

/// VMs that are migrated again before their first node is proven to be disconnected, of a thousand.
const MIGRATED_AGAIN_PER_MILLE: u64 = 500;
/// Restarted VMs that get a pending migration object as well, of a thousand.
const MIGRATION_REQUESTED_PER_MILLE: u64 = 500;
/// How long a node is silent before its VM is restarted on another one, in ms: longer than watches are stale.
const SILENT_MS: (u64, u64) = (STUCK_DURATION_MS.1 + 1_000, STUCK_DURATION_MS.1 + 6_000);
/// How long the first instance continues to run, in ms.
const STILL_RUNS_MS: (u64, u64) = (500, 15_000);
/// Restarts with a Linux server whose first node is unreachable, of a thousand, and for how long, in ms.
const UNREACHABLE_PER_MILLE: u64 = 500;
const UNREACHABLE_MS: (u64, u64) = (8_000, 50_000);

impl Client {
    /// Restarts the VM on another node while it still runs on `at`. Returns its node in the end.
    pub(crate) async fn restart_elsewhere(&mut self, volume: &Volume, at: usize) -> usize {
        let unreachable_until = self.make_unreachable(volume, at);
        sleep_ms(self.rng.between(SILENT_MS.0, SILENT_MS.1)).await;
        if !self.faults_active() {
            return at;
        }
        let to = self.any_node(Some(at));
        self.world.log_event(|| format!("{} restarts on node-{to}, but still runs on node-{at}", volume.id));
        self.world.kubernetes.start_vm(&volume.id, &self.world.nodes[to].id);
        if self.rng.per_mille(MIGRATION_REQUESTED_PER_MILLE) {
            self.world.kubernetes.request_migration(&volume.id);
        }
        let until = now_micros() + self.rng.between(STILL_RUNS_MS.0, STILL_RUNS_MS.1) * 1_000;
        let until = until.max(unreachable_until.unwrap_or(0));
        let (mut is_up, mut must_unpublish) = (false, unreachable_until.is_some());
        while !is_up && now_micros() < until {
            self.pause().await;
            must_unpublish = must_unpublish && self.unpublish_once(volume, at).await.is_err();
            is_up = self.publish_and_stage(volume, to).await && self.open(volume, to);
        }
        if is_up {
            self.world.kubernetes.set_vm_running(&volume.id);
        }
        if let Some(until) = unreachable_until {
            sleep_ms(until.saturating_sub(now_micros()) / 1_000).await;
        }
        // The first node's kubelet is connected again, and stops the old instance.
        self.unstage_and_unpublish(volume, at).await;
        if !is_up {
            if self.world.kubernetes.vm(&volume.id).is_none() {
                self.world.kubernetes.start_vm(&volume.id, &self.world.nodes[to].id);
            }
            if self.publish_and_stage(volume, to).await && self.open(volume, to) {
                self.world.kubernetes.set_vm_running(&volume.id);
            }
        }
        to
    }

    /// Sometimes separates the node from the controllers. Returns until when, in microseconds.
    fn make_unreachable(&mut self, volume: &Volume, node: usize) -> Option<u64> {
        if !self.world.appliance_of(&volume.id).is_linux || !self.rng.per_mille(UNREACHABLE_PER_MILLE) {
            return None;
        }
        let ms = self.rng.between(UNREACHABLE_MS.0, UNREACHABLE_MS.1);
        cut_off_for(&self.world, node, ms).then(|| now_micros() + ms * 1_000)
    }

    /// Publishes the volume to one or two other nodes while `but` is being revoked, for a migration or for a
    /// restart of the VM, and unpublishes it from them again.
    pub(crate) async fn publish_elsewhere(&mut self, volume: &Volume, but: usize) {
        let node = self.any_node(Some(but));
        if self.world.nodes[node].is_connected(&volume.id) {
            return self.pause().await;
        }
        let start_migration = self.world.kubernetes.is_vm_running(&volume.id);
        if start_migration {
            self.migrate_to(volume, node);
        } else {
            self.world.kubernetes.start_vm(&volume.id, &self.world.nodes[node].id);
        }
        let mut asked = vec![node];
        if self.publish_once(volume, node).await.is_ok() {
            self.pause().await;
            if self.rng.per_mille(MIGRATED_AGAIN_PER_MILLE) {
                asked.extend(self.migrate_again(volume, [but, node]).await);
            }
        }
        if start_migration {
            self.world.kubernetes.end_migration(&volume.id, false);
        } else {
            self.world.kubernetes.remove_vm(&volume.id);
        }
        for node in asked {
            while self.unpublish_once(volume, node).await.is_err() {
                self.pause().await;
            }
        }
    }

    fn migrate_to(&self, volume: &Volume, node: usize) {
        self.world.kubernetes.request_migration(&volume.id);
        self.world.kubernetes.start_migration(&volume.id, &self.world.nodes[node].id);
    }

    /// Migrates to a node besides these two, which may be one too many. Returns the node, if there is one.
    async fn migrate_again(&mut self, volume: &Volume, from: [usize; 2]) -> Option<usize> {
        let is_free =
            |node: &usize| !from.contains(node) && !self.world.nodes[*node].is_connected(&volume.id);
        let free: Vec<usize> = (0..self.world.node_count).filter(is_free).collect();
        let third = self.rng.pick(&free).copied()?;
        self.world.kubernetes.set_vm_running(&volume.id);
        self.migrate_to(volume, third);
        if self.publish_once(volume, third).await.is_ok() {
            self.pause().await;
        }
        Some(third)
    }
}
