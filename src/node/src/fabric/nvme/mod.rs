//! The NVMe/TCP fabric. It uses the kernel's NVMe host: `/dev/nvme-fabrics` to connect, sysfs to find and
//! disconnect.
//!
//! A volume is the subsystem `<prefix>:<volume ID>`, or `<prefix>:attachment-<generation>:<volume ID>` if each attachment
//! has its own export, connected with this node's host NQN. Connections with
//! another host NQN (for example after it was changed), and connections under the prefix without a volume ID,
//! are reported and never changed. Everything else, such as the host's own disks, is ignored.
//!
//! | NVMe controllers of the volume | Device | Result of [`Fabric::find`] |
//! |---|---|---|
//! | none | | absent |
//! | our connect is still in the kernel | | without device (connecting) |
//! | one whose subsystem is not known yet, and no connect of ours | | unknown |
//! | one with another host NQN | any | unknown |
//! | all `deleting` or `deleting (no IO)` | any | without device |
//! | some `new`, `live`, `resetting`, `connecting`, `dead` | none | without device |
//! | the same | one | known; I/O hangs while none is `live` |
//! | the same | several, or its device node is another device | unknown |
//! | an attribute that cannot be read | | unknown |
//!
//! The kernel reconnects a lost connection. `reset_controller` is never written: in Linux 6.1 it hangs
//! forever while the appliance refuses connects.
//!
//! Only calls that have not returned from the kernel are tracked in memory: see [`UnderWay`].

mod authentication;
mod connect;
mod disconnect;
mod kernel;
mod new_primary;
mod options;
mod queues;
mod read_only;
#[cfg(test)]
mod simulated;
#[cfg(test)]
mod tests;
mod timeout;
mod tree;
mod zeroing;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use linux::own_thread;
use linux::under_way::UnderWay;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use types::{ApplianceName, HostKey, NodeId, Nqn, VolumeId};
use uuid::Uuid;

use super::{
    Connect, Connection, Connections, Device, DeviceId, ExportConnection, Fabric, FabricError, Observed,
    claim_by_number, holders_by_number,
};
use crate::fabric::sysfs::has_device;
use crate::in_use::{BlockDevices, Claimed, Coverage, InUse, IncompleteCheck, LinuxBlockDevices, Roots};
use crate::monitoring::volume_io;
use kernel::{Kernel, LinuxKernel};
use read_only::ReadOnlyConnections;
use tree::{BlockDevice, NvmeController, Tree};

/// Poll interval of all waits, in ms.
const POLL_MS: u64 = 20;
/// How long the subsystem of an NVMe controller may stay unknown, in ms, while no connect of ours explains
/// it.
const UNIDENTIFIED_LIMIT_MS: u64 = 500;

/// Timeouts of calls into the kernel.
#[derive(Debug, Clone, Copy)]
struct Timeouts {
    connect: Duration,
    /// For the block device to appear after a connect.
    device: Duration,
    disconnect: Duration,
    /// For a device to show its new size.
    grow: Duration,
    /// For a pair's server to stop serving, after the notice that it will.
    step_down: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(30),
            device: Duration::from_secs(10),
            disconnect: Duration::from_secs(30),
            grow: Duration::from_secs(10),
            step_down: Duration::from_secs(10),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct NvmeSettings {
    /// What the NQNs of all volumes begin with.
    pub(crate) prefix: Nqn,
    pub(crate) host_nqn: Nqn,
    /// The kernel allows one host ID for each host NQN.
    pub(crate) host_id: Uuid,
    pub(crate) roots: Roots,
    pub(crate) coverage: Coverage,
}

pub(crate) struct NvmeFabric {
    machine: Arc<Machine>,
    host_id: Uuid,
    in_use: InUse,
    timeouts: Timeouts,
    /// Connects that have not returned from the kernel, including the deletion of late connections.
    connecting: UnderWay<VolumeId>,
    /// Volumes whose queues are being changed.
    tuning: UnderWay<VolumeId>,
    /// Volumes whose connections are on their way to a pair's new primary.
    following: UnderWay<VolumeId>,
    /// Foreign connections that are already logged.
    logged_foreign: Mutex<BTreeSet<String>>,
    has_logged_zeroing: AtomicBool,
}

/// The parts that separate threads need.
struct Machine {
    tree: Tree,
    kernel: Arc<dyn Kernel>,
    prefix: Nqn,
    host_nqn: Nqn,
    read_only: ReadOnlyConnections,
    /// The NVMe controllers that are being deleted or get a command by ioctl. Both at once make older kernels use freed memory.
    occupied: UnderWay<String>,
}

impl Machine {
    /// This node's NVMe controllers of one volume.
    fn controllers_of(&self, volume: &VolumeId) -> io::Result<Vec<NvmeController>> {
        let mut controllers = self.tree.controllers()?;
        controllers.retain(|controller| self.is_own(controller) && self.is_of(controller, volume));
        Ok(controllers)
    }

    fn volume_of(&self, controller: &NvmeController) -> Option<VolumeId> {
        Nqn::volume_of(&self.prefix, controller.nqn.as_deref()?)?.ok()
    }

    fn is_of(&self, controller: &NvmeController, volume: &VolumeId) -> bool {
        self.volume_of(controller).as_ref() == Some(volume)
    }

    fn is_own(&self, controller: &NvmeController) -> bool {
        self.host_nqn.appliance_of_host(&controller.host_nqn).is_some()
    }

    fn trigger(&self, controller: &NvmeController, attribute: &str) -> io::Result<()> {
        self.tree.trigger(self.kernel.as_ref(), controller, attribute)
    }
}

struct VolumeConnection {
    /// A connect has not returned from the kernel.
    connecting: bool,
    controllers: Vec<NvmeController>,
}

impl VolumeConnection {
    fn describe(&self) -> String {
        match self.controllers.iter().map(|controller| controller.state.as_str()).collect::<Vec<_>>() {
            states if states.is_empty() || self.connecting => "connecting".to_owned(),
            states => states.join(", "),
        }
    }

    /// Whether I/O is impossible, now and later.
    fn is_dead(&self) -> bool {
        self.controllers.iter().all(|controller| controller.is_deleting() || controller.state == "dead")
    }

    /// Whether it has a device, or can get one.
    fn can_have_device(&self) -> bool {
        !self.connecting && self.controllers.iter().any(|controller| !controller.is_deleting())
    }
}

impl NvmeFabric {
    pub(crate) fn new(settings: NvmeSettings) -> Self {
        let kernel = Arc::new(LinuxKernel::new(&settings.roots.dev));
        Self::with_kernel(settings, kernel, Arc::new(LinuxBlockDevices), Timeouts::default())
    }

    fn with_kernel(
        settings: NvmeSettings,
        kernel: Arc<dyn Kernel>,
        blocks: Arc<dyn BlockDevices>,
        timeouts: Timeouts,
    ) -> Self {
        let NvmeSettings { prefix, host_nqn, host_id, roots, coverage } = settings;
        let (sysfs, dev) = (roots.sysfs.clone(), roots.dev.clone());
        let tree = Tree { sysfs, dev, blocks: blocks.clone() };
        Self {
            machine: Arc::new(Machine {
                tree,
                kernel,
                prefix,
                host_nqn,
                read_only: ReadOnlyConnections::default(),
                occupied: UnderWay::default(),
            }),
            host_id,
            in_use: InUse::new(roots, coverage, blocks),
            timeouts,
            connecting: UnderWay::default(),
            tuning: UnderWay::default(),
            following: UnderWay::default(),
            logged_foreign: Mutex::default(),
            has_logged_zeroing: AtomicBool::new(false),
        }
    }

    /// Reads the volume's connection. An error if another connection may be this volume's.
    async fn connection_of(&self, volume: &VolumeId) -> io::Result<VolumeConnection> {
        let until = Instant::now() + Duration::from_millis(UNIDENTIFIED_LIMIT_MS);
        loop {
            let (connecting, mut controllers) = self.scan()?;
            // Ignoring it would report the volume as absent, which the controllers accept as proof.
            let of_another = |controller: &&NvmeController| {
                !self.machine.is_own(controller) && self.machine.is_of(controller, volume)
            };
            if let Some(controller) = controllers.iter().find(of_another) {
                let (name, host) = (&controller.name, controller.public_host_nqn());
                let what =
                    format!("{name} is connected to it with host NQN {host}, not {}", self.machine.host_nqn);
                return Err(io::Error::other(format!(
                    "{what}; disconnect it, or restore the former host_nqn"
                )));
            }
            // The same applies to a connection from before a change of the prefix.
            let under_other_prefix = |controller: &&NvmeController| {
                let named = controller.nqn.as_deref().and_then(|nqn| nqn.rsplit_once(':'));
                named.is_some_and(|(_, name)| name == volume.as_str())
                    && !self.machine.is_of(controller, volume)
            };
            if let Some(controller) = controllers.iter().find(under_other_prefix) {
                let (name, other) = (&controller.name, controller.nqn.as_deref().unwrap_or_default());
                let what = format!("{name} is connected to {other}, which has the same volume ID");
                return Err(io::Error::other(format!(
                    "{what}; disconnect it, or restore the former fabric.nqn_prefix"
                )));
            }
            controllers.retain(|controller| self.machine.is_own(controller));
            let unidentified = controllers.iter().filter(|controller| controller.nqn.is_none());
            let unexplained = unidentified.clone().count() > connecting.len();
            if !unexplained || connecting.contains(volume) {
                controllers.retain(|controller| self.machine.is_of(controller, volume));
                return Ok(VolumeConnection { connecting: connecting.contains(volume), controllers });
            }
            if Instant::now() >= until {
                let names: Vec<_> = unidentified.map(|controller| controller.name.as_str()).collect();
                let what = format!("the subsystem of {} is not known", names.join(", "));
                return Err(io::Error::other(what));
            }
            sleep(Duration::from_millis(POLL_MS)).await;
        }
    }

    /// Returns all NVMe controllers, and every connect that was in progress during the scan: one may explain
    /// an NVMe controller without a subsystem.
    fn scan(&self) -> io::Result<(BTreeSet<VolumeId>, Vec<NvmeController>)> {
        let mut connecting = self.connecting.all();
        let controllers = self.machine.tree.controllers()?;
        connecting.extend(self.connecting.all());
        Ok((connecting, controllers))
    }

    fn observe(&self, volume: &VolumeId, seen: &VolumeConnection) -> io::Result<Observed> {
        if seen.controllers.is_empty() && !seen.connecting {
            return Ok(Observed::Absent);
        }
        if !seen.can_have_device() {
            return Ok(Observed::WithoutDevice(seen.describe()));
        }
        let devices = self.machine.tree.devices(&seen.controllers)?;
        match devices.as_slice() {
            [] => Ok(Observed::WithoutDevice(seen.describe())),
            [device] => {
                self.machine.tree.check_node(device)?;
                Ok(Observed::Known(device_of(volume, device)))
            }
            several => {
                let names: Vec<_> = several.iter().map(|device| device.path.display().to_string()).collect();
                Err(io::Error::other(format!("its subsystem has several namespaces: {}", names.join(", "))))
            }
        }
    }

    /// Logs each foreign connection once.
    fn log_foreign(&self, foreign: &[String]) {
        let mut logged_foreign = self.logged_foreign.lock();
        logged_foreign.retain(|known| foreign.contains(known));
        for connection in foreign {
            if logged_foreign.insert(connection.clone()) {
                tracing::warn!(connection, "foreign NVMe connection under the driver's prefix, not changed");
            }
        }
    }

    fn unknown(volume: &VolumeId) -> impl Fn(io::Error) -> FabricError {
        |error| FabricError::Unknown { volume: volume.clone(), reason: error.to_string() }
    }
}

#[async_trait]
impl Fabric for NvmeFabric {
    fn name(&self) -> &'static str {
        "nvme"
    }

    async fn find(&self, volume: &VolumeId) -> Result<Observed, FabricError> {
        let seen = self.connection_of(volume).await.map_err(Self::unknown(volume))?;
        self.observe(volume, &seen).map_err(Self::unknown(volume))
    }

    async fn connect(&self, connect: &Connect) -> Result<Device, FabricError> {
        // An earlier plugin may have been killed between its connect and this step.
        self.machine.hide_secrets(connect);
        let device = self.connect_volume(connect).await?;
        self.tune_queues(&connect.volume).await;
        if connect.is_read_only {
            self.make_read_only(connect, &device).await?;
        }
        self.check_zeroing(&device);
        Ok(device)
    }

    async fn rescan(&self, device: &Device, at_least_bytes: u64) -> Result<Device, FabricError> {
        let volume = &device.volume;
        for controller in self.machine.controllers_of(volume).map_err(Self::unknown(volume))? {
            let (machine, name) = (self.machine.clone(), controller.name.clone());
            let work = move || machine.trigger(&controller, "rescan_controller");
            let rescanned = match own_thread::start("nvme-rescan", work, drop) {
                Ok(rescan) => own_thread::wait(rescan, self.timeouts.grow).await,
                Err(error) => Err(error),
            };
            // One path is enough, and the result is checked below.
            if let Err(error) = rescanned.map_err(io::Error::other).flatten() {
                tracing::warn!(%volume, controller = name, %error, "cannot rescan the NVMe controller");
            }
        }
        let until = Instant::now() + self.timeouts.grow;
        loop {
            let Observed::Known(seen) = self.find(volume).await? else {
                let reason = "its device no longer exists".to_owned();
                return Err(FabricError::Unreachable { volume: volume.clone(), reason });
            };
            if seen.size_bytes < device.size_bytes {
                let (before_bytes, now_bytes) = (device.size_bytes, seen.size_bytes);
                tracing::error!(%volume, before_bytes, now_bytes, "the volume's device has shrunk");
                return Ok(seen);
            }
            if seen.size_bytes >= at_least_bytes || Instant::now() >= until {
                self.tune_queues(volume).await;
                self.check_zeroing(&seen);
                return Ok(seen);
            }
            sleep(Duration::from_millis(POLL_MS)).await;
        }
    }

    async fn restore_queue_settings(&self) {
        self.tune_all_queues().await;
    }

    fn expect_new_primary(&self, pair: &ApplianceName) {
        if let Err(error) = self.follow_all(pair) {
            tracing::warn!(%pair, %error, "connections will reach the new primary only after their timeouts");
        }
    }

    fn io_counters(&self, devices: &[Device]) -> volume_io::IoByVolume {
        volume_io::from_sysfs(&self.machine.tree.sysfs, devices)
    }

    fn cgroups(&self) -> Option<PathBuf> {
        Some(self.machine.tree.sysfs.join("fs/cgroup"))
    }

    fn zeroes_incompletely(&self, device: &Device) -> bool {
        self.check_zeroing(device)
    }

    async fn disconnect_if_unused(&self, device: &Device) -> Result<Vec<String>, FabricError> {
        let volume = &device.volume;
        let unknown = |reason: String| FabricError::HoldersUnknown { volume: volume.clone(), reason };
        match claim_by_number(&self.in_use, device).await? {
            Claimed::Held(holders) => Ok(holders),
            Claimed::Free(_claim) => {
                match self.find(volume).await? {
                    Observed::Known(now) if now.id != device.id => {
                        return Err(unknown(format!("its device has changed to {}", now.path.display())));
                    }
                    Observed::Known(_) | Observed::WithoutDevice(_) | Observed::Absent => {}
                }
                self.disconnect(volume).await?;
                Ok(Vec::new())
            }
        }
    }

    async fn holders(&self, devices: &[Device]) -> Result<BTreeMap<VolumeId, Vec<String>>, IncompleteCheck> {
        holders_by_number(&self.in_use, devices).await
    }

    async fn disconnect(&self, volume: &VolumeId) -> Result<(), FabricError> {
        self.delete_controllers(volume, None).await
    }

    fn can_authenticate(&self) -> bool {
        self.machine.can_authenticate()
    }

    fn source_addresses(&self, _: &NodeId) -> io::Result<BTreeSet<String>> {
        let machine = &self.machine;
        let live = machine.tree.controllers()?.into_iter().filter(|one| machine.is_own(one) && one.is_live());
        let to_server = live.filter(|one| machine.volume_of(one).is_some() && one.attachment().is_some());
        to_server.filter_map(|one| machine.tree.source_address(&one).transpose()).collect()
    }

    async fn export_connections(&self) -> Result<Vec<ExportConnection>, FabricError> {
        let mut connections = self.machine.export_connections().map_err(FabricError::ListFailed)?;
        let following = self.following.all();
        connections.iter_mut().for_each(|one| one.live &= !following.contains(&one.volume));
        Ok(connections)
    }

    async fn disconnect_export(&self, connection: &ExportConnection) -> Result<(), FabricError> {
        self.delete_controllers(&connection.volume, Some(connection.generation)).await
    }

    async fn set_key(&self, connection: &ExportConnection, key: &HostKey) -> Result<(), FabricError> {
        let (machine, owned, key) = (self.machine.clone(), connection.clone(), key.clone());
        let set = async {
            own_thread::wait(
                own_thread::start("nvme-key", move || machine.set_key(&owned, &key), drop)?,
                self.timeouts.connect,
            )
            .await
        };
        set.await.map_err(io::Error::other).flatten().map_err(Self::unknown(&connection.volume))
    }

    async fn exists(&self, id: &DeviceId) -> Result<bool, FabricError> {
        let DeviceId::Number { major, minor } = id else { return Ok(false) };
        has_device(&self.machine.tree.sysfs, (*major, *minor)).map_err(FabricError::ListFailed)
    }

    async fn connections(&self) -> Result<Connections, FabricError> {
        let (connecting, controllers) = self.scan().map_err(FabricError::ListFailed)?;
        let mut volumes: BTreeMap<VolumeId, Vec<NvmeController>> = BTreeMap::new();
        let mut foreign = BTreeSet::new();
        let mut unknown = BTreeMap::new();
        let mut unidentified = Vec::new();
        volumes.extend(connecting.iter().map(|volume| (volume.clone(), Vec::new())));
        for controller in controllers {
            let (nqn, own) = (controller.nqn.clone(), self.machine.is_own(&controller));
            match nqn.as_deref().and_then(|nqn| Nqn::volume_of(&self.machine.prefix, nqn)) {
                Some(Ok(volume)) if own => volumes.entry(volume).or_default().push(controller),
                Some(Ok(volume)) => {
                    let what =
                        format!("{} with host NQN {}", nqn.unwrap_or_default(), controller.public_host_nqn());
                    unknown.insert(volume, format!("it is connected to {what}"));
                    foreign.insert(what);
                }
                Some(Err(_)) => foreign.extend(nqn),
                None if nqn.is_none() && own => unidentified.push(controller.name),
                // As in `connection_of`: ignoring it would report the volume as absent.
                None => unknown.extend(nqn.as_deref().and_then(volume_under_other_prefix)),
            }
        }
        if unidentified.len() <= connecting.len() {
            // Our own connects explain them, and those are in `volumes`.
            unidentified.clear();
        }
        let foreign = foreign.into_iter().collect();
        let mut connections = Connections { volumes: Vec::new(), foreign, unknown, unidentified };
        for (volume, controllers) in volumes {
            let seen = VolumeConnection { connecting: connecting.contains(&volume), controllers };
            let live = seen.controllers.iter().any(NvmeController::is_live);
            let mut state = seen.describe();
            let device = match self.observe(&volume, &seen) {
                Ok(Observed::Known(device)) => Some(device),
                Ok(Observed::Absent | Observed::WithoutDevice(_)) => None,
                Err(error) => {
                    state = format!("{state}; {error}");
                    connections.unknown.insert(volume.clone(), state.clone());
                    None
                }
            };
            connections.volumes.push(Connection { volume, device, live, state });
        }
        self.log_foreign(&connections.foreign);
        Ok(connections)
    }
}

/// The volume ID of an NQN under another prefix, if it is one that the driver creates.
fn volume_under_other_prefix(nqn: &str) -> Option<(VolumeId, String)> {
    let (_, name) = nqn.rsplit_once(':').filter(|(_, name)| name.starts_with(VolumeId::PREFIX))?;
    Some((VolumeId::parse(name).ok()?, format!("{nqn} is connected, which has the same volume ID")))
}

fn device_of(volume: &VolumeId, device: &BlockDevice) -> Device {
    let (major, minor) = device.number;
    Device {
        volume: volume.clone(),
        id: DeviceId::Number { major, minor },
        path: device.path.clone(),
        size_bytes: device.size_bytes,
    }
}
