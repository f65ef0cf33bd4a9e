//! A simulated node, and the operations of its plugin.
//!
//! As in `src/node`, the plugin asks for permission before it connects, reports each disconnection, and
//! disconnects revoked volumes unless they are in use. Connections belong to the machine: they survive the
//! plugin's process, and end with a reboot. `exports` has what a Linux server adds to that.

mod exports;
mod gateway;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchSender;
use proto::node::v1::LeaderOrder;
use state_machine::{BootId, Generation, NodeId, NodeMoment, Nqn, VolumeId};
use tonic::Status;

use self::gateway::AttachmentState;
use super::kubernetes::VmNumber;
use super::replica::{Receiver, Sender, watched};
use super::runtime::{ProcessId, SimInstant, now_ns, random, sleep_ms};
use super::world::World;
use invariants::history::Connection;

/// Duration of a connect, in ms.
const CONNECT_MS: (u64, u64) = (10, 250);
/// How long a connect is retried while the appliance does not respond, and the pause between attempts, in ms.
const CONNECT_LIMIT_MS: u64 = 5_000;
const CONNECT_PAUSE_MS: u64 = 500;

/// A message of the leader in a node's session. An error ends the session.
pub(crate) type LeaderMessage = Result<LeaderOrder, Status>;

/// What uses a connected device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DeviceUse {
    /// The VM that has it open.
    pub(crate) vm: Option<VmNumber>,
    /// Something other than a VM uses it.
    pub(crate) held: bool,
    /// The attachment for which it was connected.
    generation: u64,
    /// Its export is gone, and the kernel tries to reconnect. The history has it as disconnected meanwhile.
    pub(crate) is_lost: bool,
}

impl DeviceUse {
    pub(crate) fn generation(self) -> Generation {
        Generation(self.generation)
    }

    pub(crate) fn is_used(self) -> bool {
        self.vm.is_some() || self.held
    }
}

#[derive(Debug, Default)]
struct Inner {
    boot: u64,
    booted_ns: u64,
    last_moment_ns: u64,
    is_up: bool,
    plugin: Option<ProcessId>,
    connected: BTreeMap<VolumeId, DeviceUse>,
    busy: BTreeSet<VolumeId>,
    stream: u64,
    messages: VecDeque<LeaderMessage>,
    registered: Option<BootId>,
}

/// The machine of a node, or a clone of it.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) host_nqn: Nqn,
    /// 0 for the original, 1 for the clone. Both report the same node ID and host NQN.
    pub(crate) instance: u32,
    inner: Mutex<Inner>,
    /// Wakes the session when something changed or a message arrived.
    changes: Sender<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeError {
    /// A retry may succeed.
    Unavailable(String),
    /// The volume must not be connected on this node.
    NotPermitted(String),
    InUse,
}

/// Locks a volume for one operation.
struct VolumeLock {
    world: Arc<World>,
    node: usize,
    volume: VolumeId,
}

impl Drop for VolumeLock {
    fn drop(&mut self) {
        let node = &self.world.nodes[self.node];
        node.inner().busy.remove(&self.volume);
        node.notify();
    }
}

impl Node {
    /// Creates a machine that is powered off.
    pub(crate) fn new(id: NodeId, host_nqn: Nqn, instance: u32) -> Self {
        Self { id, host_nqn, instance, inner: Mutex::default(), changes: watched(0) }
    }

    /// The name for the event log.
    pub(crate) fn name(&self) -> String {
        if self.instance == 0 { self.id.to_string() } else { format!("clone of {}", self.id) }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn notify(&self) {
        self.changes.send_if_modified(|count| {
            *count += 1;
            true
        });
    }

    /// Changes whenever the session has something to do.
    pub(crate) fn changes(&self) -> Receiver<u64> {
        self.changes.subscribe()
    }

    pub(crate) fn boot(&self) -> BootId {
        let name = format!("boot-{}-{}", self.instance, self.inner().boot);
        BootId::parse(&name).expect("the boot ID is valid")
    }

    /// The timestamp of a message: strictly increasing within a boot.
    pub(crate) fn moment(&self) -> NodeMoment {
        let boot = self.boot();
        let mut inner = self.inner();
        let since = now_ns().saturating_sub(inner.booted_ns).max(inner.last_moment_ns + 1);
        inner.last_moment_ns = since;
        NodeMoment { boot, since_boot_ns: since }
    }

    /// Boots the machine, without connections.
    pub(crate) fn power_on(&self) {
        let mut inner = self.inner();
        inner.boot += 1;
        inner.booted_ns = now_ns();
        inner.last_moment_ns = 0;
        inner.is_up = true;
        inner.registered = None;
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
        self.inner().plugin
    }

    pub(crate) fn set_plugin(&self, plugin: Option<ProcessId>) {
        self.inner().plugin = plugin;
    }

    /// The actual connections.
    pub(crate) fn connected(&self) -> BTreeMap<VolumeId, DeviceUse> {
        self.inner().connected.clone()
    }

    pub(crate) fn is_connected(&self, volume: &VolumeId) -> bool {
        self.inner().connected.contains_key(volume)
    }

    /// Volumes with a running operation.
    pub(crate) fn busy(&self) -> BTreeSet<VolumeId> {
        self.inner().busy.clone()
    }

    /// Starts a session, and returns its number.
    pub(crate) fn open_stream(&self) -> u64 {
        let mut inner = self.inner();
        inner.stream += 1;
        inner.messages.clear();
        inner.stream
    }

    /// Receives a message, unless its session has ended.
    pub(crate) fn deliver(&self, stream: u64, message: LeaderMessage) {
        let is_current = {
            let mut inner = self.inner();
            let is_current = inner.stream == stream && inner.is_up;
            if is_current {
                inner.messages.push_back(message);
            }
            is_current
        };
        if is_current {
            self.notify();
        }
    }

    /// The next message of the current session.
    pub(crate) fn next_message(&self) -> Option<LeaderMessage> {
        self.inner().messages.pop_front()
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
        self.nodes[node].notify();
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

    fn lock_volume(self: &Arc<Self>, node: usize, volume: &VolumeId) -> Result<VolumeLock, NodeError> {
        if !self.nodes[node].inner().busy.insert(volume.clone()) {
            return Err(NodeError::Unavailable("another operation on the volume is running".to_owned()));
        }
        Ok(VolumeLock { world: self.clone(), node, volume: volume.clone() })
    }

    /// NodeStageVolume, up to the connection.
    pub(crate) async fn stage(
        self: &Arc<Self>,
        node: usize,
        volume: &VolumeId,
        generation: Generation,
    ) -> Result<(), NodeError> {
        let _lock = self.lock_volume(node, volume)?;
        self.end_earlier_connection(node, volume, generation).await?;
        if let Err(reason) = self.permit_connect(node, volume, generation).await? {
            self.disconnect(node, volume).await?;
            return Err(NodeError::NotPermitted(reason));
        }
        if self.connect(node, volume, generation).await {
            return Ok(());
        }
        self.disconnect(node, volume).await?;
        Err(NodeError::Unavailable("the appliance does not export the volume".to_owned()))
    }

    async fn connect(self: &Arc<Self>, node: usize, volume: &VolumeId, generation: Generation) -> bool {
        let machine = &self.nodes[node];
        let give_up = SimInstant::now() + Duration::from_millis(CONNECT_LIMIT_MS);
        while !machine.is_connected(volume) {
            sleep_ms(random(|rng| rng.between(CONNECT_MS.0, CONNECT_MS.1))).await;
            if self.reaches_server(node) && self.appliance_of(volume).exports(volume, generation) {
                let unused = DeviceUse { generation: generation.0, ..DeviceUse::default() };
                machine.inner().connected.insert(volume.clone(), unused);
                self.record_connection(node, volume, Connection::Connected, None);
                break;
            }
            if give_up.remaining().is_zero() {
                return false;
            }
            sleep_ms(CONNECT_PAUSE_MS).await;
        }
        true
    }

    /// Disconnects the volume unless it is in use, and reports that.
    async fn disconnect(self: &Arc<Self>, node: usize, volume: &VolumeId) -> Result<(), NodeError> {
        let machine = &self.nodes[node];
        let moment = {
            let used = machine.inner().connected.get(volume).copied();
            if used.is_some_and(DeviceUse::is_used) {
                return Err(NodeError::InUse);
            }
            if let Some(used) = used {
                machine.inner().connected.remove(volume);
                self.record_end_of(node, volume, used);
            }
            machine.moment()
        };
        machine.notify();
        self.report_disconnected(node, volume, moment).await
    }

    pub(crate) async fn unstage(self: &Arc<Self>, node: usize, volume: &VolumeId) -> Result<(), NodeError> {
        let _lock = self.lock_volume(node, volume)?;
        if self.attachment_state(node, volume).await? == AttachmentState::Unknown {
            return Ok(());
        }
        self.disconnect(node, volume).await
    }

    /// Carries out the leader's order to disconnect, if it still matches the ledger.
    pub(crate) async fn disconnect_revoked(
        self: &Arc<Self>,
        node: usize,
        volume: &VolumeId,
        ordered: Generation,
    ) -> Result<(), NodeError> {
        let _lock = self.lock_volume(node, volume)?;
        let is_valid = match self.attachment_state(node, volume).await? {
            AttachmentState::Revoking(generation) => generation == ordered,
            AttachmentState::NotAttached => ordered == Generation(0),
            AttachmentState::Attached | AttachmentState::Unknown => false,
        };
        if is_valid { self.disconnect(node, volume).await } else { Ok(()) }
    }
}
