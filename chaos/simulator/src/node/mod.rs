//! A simulated node, on which the shipped plugin runs. Connections and mounts belong to the machine: they survive the plugin's
//! process, and end with a reboot.

mod kernel;
mod plugin;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use invariants::history::Connection;
use node::machine::{MountEntry, NodeService};
use state_machine::{BootId, Generation, NodeId, Nqn, VolumeId};

use super::kubernetes::VmNumber;
use super::runtime::{ProcessId, now_ns};
use super::world::World;

/// What uses a connected device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeviceUse {
    /// The VM that has it open.
    pub(crate) vm: Option<VmNumber>,
    /// Something other than a VM uses it.
    pub(crate) held: bool,
    /// The attachment whose export it is; 0 on RouterOS.
    pub(crate) generation: Generation,
    /// The number of its device.
    minor: u32,
    /// Its export is gone, and the kernel tries to reconnect. The history has it as disconnected meanwhile.
    pub(crate) is_lost: bool,
}

impl DeviceUse {
    pub(crate) fn is_used(self) -> bool {
        self.vm.is_some() || self.held
    }
}

#[derive(Default)]
struct Inner {
    boot: u64,
    booted_ns: u64,
    is_up: bool,
    plugin: Option<(ProcessId, Arc<NodeService>)>,
    connected: BTreeMap<VolumeId, DeviceUse>,
    last_minor: u32,
    mounts: Vec<MountEntry>,
}

/// The machine of a node, or a clone of it.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) host_nqn: Nqn,
    /// 0 for the original, 1 for the clone. Both report the same node ID and host NQN.
    pub(crate) instance: u32,
    inner: Mutex<Inner>,
}

/// Why a call of kubelet has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeError {
    /// A retry may succeed.
    Unavailable,
    Refused(String),
}

impl Node {
    /// Creates a machine that is powered off.
    pub(crate) fn new(id: NodeId, host_nqn: Nqn, instance: u32) -> Self {
        Self { id, host_nqn, instance, inner: Mutex::default() }
    }

    /// The name for the event log.
    pub(crate) fn name(&self) -> String {
        if self.instance == 0 { self.id.to_string() } else { format!("clone of {}", self.id) }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn boot(&self) -> BootId {
        let name = format!("boot-{}-{}", self.instance, self.inner().boot);
        BootId::parse(&name).expect("the boot ID is valid")
    }

    /// Boots the machine, without connections.
    pub(crate) fn power_on(&self) {
        let mut inner = self.inner();
        inner.boot += 1;
        inner.booted_ns = now_ns();
        inner.is_up = true;
        inner.mounts.clear();
        inner.connected.clear();
    }

    /// Powers the machine off. Returns the connections that this ends.
    pub(crate) fn power_off(&self) -> Vec<(VolumeId, DeviceUse)> {
        let mut inner = self.inner();
        inner.is_up = false;
        std::mem::take(&mut inner.connected).into_iter().collect()
    }

    pub(crate) fn is_first_boot(&self) -> bool {
        self.inner().boot == 1
    }

    pub(crate) fn is_up(&self) -> bool {
        self.inner().is_up
    }

    pub(crate) fn plugin(&self) -> Option<ProcessId> {
        self.inner().plugin.as_ref().map(|(process, _)| *process)
    }

    /// Its process has ended.
    pub(crate) fn forget_plugin(&self) {
        let plugin = self.inner().plugin.take();
        drop(plugin);
    }

    /// The actual connections.
    pub(crate) fn connected(&self) -> BTreeMap<VolumeId, DeviceUse> {
        self.inner().connected.clone()
    }

    pub(crate) fn is_connected(&self, volume: &VolumeId) -> bool {
        self.inner().connected.contains_key(volume)
    }

    fn add_connection(&self, volume: &VolumeId, generation: Generation) -> DeviceUse {
        let mut inner = self.inner();
        inner.last_minor += 1;
        let unused = DeviceUse { generation, minor: inner.last_minor, ..DeviceUse::default() };
        inner.connected.insert(volume.clone(), unused);
        unused
    }

    pub(crate) fn set_lost(&self, volume: &VolumeId, is_lost: bool) {
        self.inner().connected.entry(volume.clone()).and_modify(|used| used.is_lost = is_lost);
    }
}

impl World {
    /// Changes what uses the device; false if the volume is not connected.
    pub(crate) fn use_device(
        &self,
        node: usize,
        volume: &VolumeId,
        change: impl FnOnce(&mut DeviceUse),
    ) -> bool {
        let (before, after) = {
            let mut inner = self.nodes[node].inner();
            let Some(used) = inner.connected.get_mut(volume) else { return false };
            let before = *used;
            change(used);
            (before, *used)
        };
        if after.is_lost {
            return true;
        }
        if before.is_used() && (!after.is_used() || before.vm != after.vm) {
            self.record_connection(node, volume, Connection::Closed, None);
        }
        if after.is_used() && (!before.is_used() || before.vm != after.vm) {
            self.record_connection(node, volume, Connection::Opened, after.vm);
        }
        true
    }

    /// Records the end of a connection, unless it was lost before.
    pub(crate) fn record_end_of(&self, node: usize, volume: &VolumeId, used: DeviceUse) {
        if used.is_lost {
            return;
        }
        if used.is_used() {
            self.record_connection(node, volume, Connection::Closed, None);
        }
        self.record_connection(node, volume, Connection::Disconnected, None);
    }
}
