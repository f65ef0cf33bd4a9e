//! What the shipped plugin meets on a simulated node. The connections are after `drivers/nvme/host/tcp.c` of Linux 6.12, with
//! `ctrl_loss_tmo=-1`: a lost one keeps its device, and returns with its export. Unlike the kernel, the model also keeps one that a
//! listening target refuses. A VM opens the staged volume itself, so nothing is published, and kubelet's directory is empty.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use invariants::history;
use node::machine::{
    BindOptions, BlockTarget, Connect, Connection, Connections, Content, Device, DeviceError, DeviceId,
    ExportConnection, Fabric, FabricError, Hold, IncompleteCheck, IoByVolume, KubeletFiles, KubeletPaths,
    MountEntry, MountError, MountOptions, Mounts, Observed, Usage,
};
use state_machine::{ApplianceName, FsType, Nqn, VolumeId};

use super::{DeviceUse, Node};
use crate::recorder::situations::Situation;
use crate::runtime::{SimInstant, random, sleep_ms};
use crate::world::World;

/// Duration of a connect, and of each other change, in ms.
const CONNECT_MS: (u64, u64) = (10, 250);
const CHANGE_MS: (u64, u64) = (1, 50);
/// How long a connect is retried while the appliance does not respond, and the pause between attempts in ms.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
const CONNECT_PAUSE_MS: u64 = 500;

pub(super) struct Kernel {
    pub(super) world: Arc<World>,
    pub(super) node: usize,
}

async fn take_ms((least, most): (u64, u64)) {
    sleep_ms(random(|rng| rng.between(least, most))).await;
}

fn device(volume: &VolumeId, used: DeviceUse) -> Device {
    let (id, path) =
        (DeviceId::Number { major: 259, minor: used.minor }, format!("/dev/nvme{}n1", used.minor).into());
    Device { volume: volume.clone(), id, path, size_bytes: 0 }
}

fn not_modelled<T>(path: &Path) -> Result<T, MountError> {
    Err(MountError::Device(DeviceError::Io {
        action: "simulate",
        path: path.to_owned(),
        source: ErrorKind::Unsupported.into(),
    }))
}

impl Kernel {
    fn machine(&self) -> &Node {
        &self.world.nodes[self.node]
    }

    fn connection(&self, volume: &VolumeId) -> Option<DeviceUse> {
        self.machine().inner().connected.get(volume).copied()
    }

    fn holders_of(&self, device: &Device) -> Vec<String> {
        let used = self.connection(&device.volume).unwrap_or_default();
        let holders = [
            (used.vm.is_some(), "process 7 (qemu-kvm)"),
            (used.held, "dm-3"),
            (self.is_mounted(device), "a mount"),
        ];
        holders.into_iter().filter(|(holds, _)| *holds).map(|(_, name)| name.to_owned()).collect()
    }

    fn is_mounted(&self, device: &Device) -> bool {
        self.machine().inner().mounts.iter().any(|entry| entry.device == device.id)
    }

    fn remove(&self, volume: &VolumeId) {
        let used = self.machine().inner().connected.remove(volume);
        used.into_iter().for_each(|used| self.world.record_end_of(self.node, volume, used));
    }
}

#[async_trait]
impl Fabric for Kernel {
    fn name(&self) -> &'static str {
        "simulated"
    }

    /// The model's connections have no delay to shorten.
    fn expect_new_primary(&self, _: &ApplianceName) {
        self.world.count(Situation::NodeToldOfChange);
    }

    async fn find(&self, volume: &VolumeId) -> Result<Observed, FabricError> {
        Ok(self.connection(volume).map_or(Observed::Absent, |used| Observed::Known(device(volume, used))))
    }

    async fn connect(&self, Connect { volume, nqn, .. }: &Connect) -> Result<Device, FabricError> {
        let generation = Nqn::attachment_of(nqn.as_str()).unwrap_or_default();
        let give_up = SimInstant::now() + CONNECT_LIMIT;
        while !give_up.remaining().is_zero() {
            take_ms(CONNECT_MS).await;
            match self.connection(volume) {
                Some(used) if used.generation != generation => {
                    let reason = "an earlier attachment is still connected".to_owned();
                    return Err(FabricError::Refused { volume: volume.clone(), reason });
                }
                Some(used) if !used.is_lost => return Ok(device(volume, used)),
                None if self.world.reaches_server(self.node)
                    && self.world.appliance_of(volume).exports(volume, generation) =>
                {
                    let used = self.machine().add_connection(volume, generation);
                    self.world.record_connection(self.node, volume, history::Connection::Connected, None);
                    return Ok(device(volume, used));
                }
                Some(_) | None => sleep_ms(CONNECT_PAUSE_MS).await,
            }
        }
        Err(FabricError::Unreachable { volume: volume.clone(), reason: "it is not exported".to_owned() })
    }

    async fn rescan(&self, device: &Device, _: u64) -> Result<Device, FabricError> {
        Ok(device.clone())
    }

    async fn disconnect_if_unused(&self, device: &Device) -> Result<Vec<String>, FabricError> {
        take_ms(CHANGE_MS).await;
        let holders = self.holders_of(device);
        if holders.is_empty() {
            self.remove(&device.volume);
        }
        Ok(holders)
    }

    async fn holders(&self, devices: &[Device]) -> Result<BTreeMap<VolumeId, Vec<String>>, IncompleteCheck> {
        Ok(devices.iter().map(|device| (device.volume.clone(), self.holders_of(device))).collect())
    }

    async fn disconnect(&self, volume: &VolumeId) -> Result<(), FabricError> {
        self.remove(volume);
        Ok(())
    }

    async fn exists(&self, id: &DeviceId) -> Result<bool, FabricError> {
        Ok(self.machine().connected().iter().any(|(volume, used)| device(volume, *used).id == *id))
    }

    async fn connections(&self) -> Result<Connections, FabricError> {
        let connection = |(volume, used): (VolumeId, DeviceUse)| Connection {
            device: Some(device(&volume, used)),
            live: !used.is_lost,
            state: if used.is_lost { "connecting" } else { "live" }.to_owned(),
            volume,
        };
        let volumes = self.machine().connected().into_iter().map(connection).collect();
        Ok(Connections { volumes, ..Connections::default() })
    }

    fn io_counters(&self, _: &[Device]) -> IoByVolume {
        IoByVolume::new()
    }

    async fn export_connections(&self) -> Result<Vec<ExportConnection>, FabricError> {
        let connection = |(volume, used): (VolumeId, DeviceUse)| {
            let appliance = Some(self.world.appliance_of(&volume)).filter(|one| one.is_linux)?.name.clone();
            Some(ExportConnection {
                volume,
                appliance,
                generation: used.generation,
                live: !used.is_lost,
                key: None,
            })
        };
        Ok(self.machine().connected().into_iter().filter_map(connection).collect())
    }

    async fn disconnect_export(&self, ended: &ExportConnection) -> Result<(), FabricError> {
        if self.connection(&ended.volume).is_some_and(|used| used.generation == ended.generation) {
            self.remove(&ended.volume);
            self.world.count(Situation::CutConnectionEnded);
        }
        Ok(())
    }
}

#[async_trait]
impl Mounts for Kernel {
    async fn table(&self) -> Result<Vec<MountEntry>, MountError> {
        Ok(self.machine().inner().mounts.clone())
    }

    async fn hold(&self, _: &Device) -> Result<Hold, MountError> {
        Ok(Hold::default())
    }

    async fn content(&self, device: &Device) -> Result<Content, MountError> {
        let is_empty = self.world.appliance_of(&device.volume).read_volume(&device.volume, <[u64]>::is_empty);
        Ok(if is_empty == Some(true) { Content::Empty } else { Content::FileSystem(FsType::Ext4) })
    }

    async fn format(&self, device: &Device, _: FsType, _: &[String]) -> Result<(), MountError> {
        take_ms(CHANGE_MS).await;
        let generation =
            self.connection(&device.volume).filter(|used| !used.is_lost).map(|used| used.generation);
        if generation.is_some() && self.world.write(&device.volume, generation, None).is_some() {
            return Ok(());
        }
        Err(MountError::Device(DeviceError::TimedOut { path: device.path.clone(), limit_ms: CHANGE_MS.1 }))
    }

    async fn check(&self, _: &Device, _: FsType) -> Result<(), MountError> {
        Ok(())
    }

    async fn is_claimed(&self, device: &Device) -> Result<bool, MountError> {
        Ok(self.is_mounted(device))
    }

    async fn mount(&self, device: &Device, path: &Path, options: &MountOptions) -> Result<(), MountError> {
        take_ms(CHANGE_MS).await;
        self.machine().inner().mounts.push(MountEntry {
            device: device.id.clone(),
            root: "/".to_owned(),
            path: path.to_owned(),
            fs_type: options.fs_type.as_str().to_owned(),
            options: options.flags.clone(),
            read_only: options.read_only,
        });
        Ok(())
    }

    async fn mount_empty(&self, device: &Device, path: &Path, flags: &[String]) -> Result<(), MountError> {
        take_ms(CHANGE_MS).await;
        self.machine().inner().mounts.push(MountEntry {
            device: DeviceId::EmptyDirectory(device.volume.clone()),
            root: "/".to_owned(),
            path: path.to_owned(),
            fs_type: "tmpfs".to_owned(),
            options: flags.to_vec(),
            read_only: true,
        });
        Ok(())
    }

    async fn unmount(&self, path: &Path) -> Result<(), MountError> {
        take_ms(CHANGE_MS).await;
        self.machine().inner().mounts.retain(|entry| entry.path != path);
        Ok(())
    }

    async fn stopped(&self, _: &MountEntry) -> Result<Option<String>, MountError> {
        Ok(None)
    }

    async fn logged_errors(&self, _: &Device, _: FsType) -> Result<u64, MountError> {
        Ok(0)
    }

    async fn block_target(&self, _: &Path) -> Result<Option<BlockTarget>, MountError> {
        Ok(None)
    }

    async fn make_block_target(&self, _: &Device, path: &Path, _: bool) -> Result<(), MountError> {
        not_modelled(path)
    }

    async fn remove_block_target(&self, path: &Path) -> Result<(), MountError> {
        not_modelled(path)
    }

    async fn bind(&self, _: &Path, to: &Path, _: &BindOptions) -> Result<(), MountError> {
        not_modelled(to)
    }

    async fn rebind(&self, path: &Path, _: &BindOptions) -> Result<(), MountError> {
        not_modelled(path)
    }

    async fn usage(&self, path: &Path) -> Result<Usage, MountError> {
        not_modelled(path)
    }

    async fn trim(&self, entry: &MountEntry, _: Range<u64>) -> Result<(), MountError> {
        not_modelled(&entry.path)
    }

    async fn grow(&self, _: &Device, path: &Path, _: FsType) -> Result<(), MountError> {
        not_modelled(path)
    }
}

#[async_trait]
impl KubeletFiles for Kernel {
    async fn canonical(&self, directory: &Path) -> io::Result<PathBuf> {
        Ok(directory.to_owned())
    }

    async fn entries(&self, _: &Path) -> io::Result<Vec<PathBuf>> {
        Err(ErrorKind::NotFound.into())
    }

    async fn remove_empty_directory(&self, _: &Path) -> io::Result<()> {
        Err(ErrorKind::NotFound.into())
    }

    async fn paths(&self, _: &Path) -> Result<KubeletPaths, MountError> {
        Ok(KubeletPaths::default())
    }

    /// A simulated VM ends with its connection.
    fn end_pods(&self, _: &[String]) -> io::Result<(BTreeSet<String>, Vec<i32>)> {
        Ok(Default::default())
    }
}
