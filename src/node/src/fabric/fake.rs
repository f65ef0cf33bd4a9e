//! The fake fabric: each connection is a plain file. It needs no root and stores no data.
//!
//! Under the fake machine's directory, the file `connected/<volume>` is the connection. A test or simulator
//! writes `held/<volume>`, with the name of a process, to mark the device as in use, and `stat/<volume>` with its
//! I/O counters.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::fs;
use types::{Nqn, VolumeId};

use super::{Connect, Connections, Device, DeviceId, ExportConnection, Fabric, FabricError, Observed};
use crate::fake_machine::FakeMachine;
use crate::in_use::IncompleteCheck;
use crate::monitoring::volume_io::{IoByVolume, VolumeIo};

/// Initial size of a fake device, in bytes.
const FAKE_DEVICE_BYTES: u64 = 1 << 30;

/// Content of a connection's file.
#[derive(Debug, Serialize, Deserialize)]
struct Connection {
    nqn: String,
    address: String,
    size_bytes: u64,
    /// State of a lost connection. Only tests and simulators set it.
    #[serde(default)]
    lost: Option<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct FakeFabric {
    machine: FakeMachine,
}

impl FakeFabric {
    pub(crate) fn new(machine: FakeMachine) -> Self {
        Self { machine }
    }

    fn file(&self, volume: &VolumeId) -> PathBuf {
        self.machine.connected().join(volume.as_str())
    }

    async fn write(&self, volume: &VolumeId, connection: &Connection) -> Result<Device, FabricError> {
        let unreachable = |reason: String| FabricError::Unreachable { volume: volume.clone(), reason };
        let text = toml::to_string(connection).map_err(|error| unreachable(error.to_string()))?;
        self.machine
            .write(&self.file(volume), &text)
            .await
            .map_err(|error| unreachable(format!("fake connection: {error}")))?;
        Ok(self.device(volume, connection))
    }

    fn device(&self, volume: &VolumeId, connection: &Connection) -> Device {
        Device {
            volume: volume.clone(),
            id: DeviceId::Fake(volume.clone()),
            path: self.file(volume),
            size_bytes: connection.size_bytes,
        }
    }

    fn remove_connection(&self, volume: &VolumeId) -> Result<(), FabricError> {
        // Taken before the file is removed: another process may react to the removal at once.
        let at_ns = FakeMachine::now_ns();
        match std::fs::remove_file(self.file(volume)) {
            Ok(()) => {
                self.log_change(at_ns, "disconnected", volume);
                tracing::info!(%volume, "fake volume disconnected");
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                return Err(FabricError::StillConnected {
                    volume: volume.clone(),
                    reason: error.to_string(),
                });
            }
        }
        Ok(())
    }

    /// The journal is for observers only: the files are the state.
    fn log_change(&self, at_ns: u64, change: &str, volume: &VolumeId) {
        if let Err(error) = self.machine.note(at_ns, change, volume.as_str()) {
            tracing::warn!(%volume, %error, "cannot write to the fake machine's journal");
        }
    }

    async fn read(&self, volume: &VolumeId) -> Result<Option<Connection>, FabricError> {
        let unknown = |reason: String| FabricError::Unknown { volume: volume.clone(), reason };
        match fs::read_to_string(self.file(volume)).await {
            Ok(text) => toml::from_str(&text).map(Some).map_err(|error| unknown(error.message().to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(unknown(error.to_string())),
        }
    }
}

#[async_trait]
impl Fabric for FakeFabric {
    fn name(&self) -> &'static str {
        "fake"
    }

    async fn find(&self, volume: &VolumeId) -> Result<Observed, FabricError> {
        Ok(match self.read(volume).await? {
            None => Observed::Absent,
            Some(connection) => Observed::Known(self.device(volume, &connection)),
        })
    }

    async fn connect(&self, connect: &Connect) -> Result<Device, FabricError> {
        if let Observed::Known(device) = self.find(&connect.volume).await? {
            return Ok(device);
        }
        let address = format!("{}:{}", connect.address, connect.port);
        tracing::info!(volume = %connect.volume, address, "fake volume connected");
        let connection =
            Connection { nqn: connect.nqn.to_string(), address, size_bytes: FAKE_DEVICE_BYTES, lost: None };
        let at_ns = FakeMachine::now_ns();
        let device = self.write(&connect.volume, &connection).await?;
        self.log_change(at_ns, "connected", &connect.volume);
        Ok(device)
    }

    async fn rescan(&self, device: &Device, at_least_bytes: u64) -> Result<Device, FabricError> {
        match self.read(&device.volume).await? {
            None => Err(FabricError::Unreachable {
                volume: device.volume.clone(),
                reason: "its fake device does not exist".to_owned(),
            }),
            Some(mut connection) => {
                connection.size_bytes = connection.size_bytes.max(at_least_bytes);
                self.write(&device.volume, &connection).await
            }
        }
    }

    async fn disconnect_if_unused(&self, device: &Device) -> Result<Vec<String>, FabricError> {
        let volume = &device.volume;
        let unknown = |error: io::Error| FabricError::HoldersUnknown {
            volume: volume.clone(),
            reason: error.to_string(),
        };
        // Held until the volume is disconnected, like the kernel's exclusive claim. Blocking here is short:
        // holders of this lock wait for nothing else.
        let _lock = self.machine.lock_held().map_err(unknown)?;
        match std::fs::read_to_string(self.machine.held().join(volume.as_str())) {
            Ok(holder) => Ok(vec![format!("simulated process {}", holder.trim())]),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.remove_connection(volume)?;
                Ok(Vec::new())
            }
            Err(error) => Err(unknown(error)),
        }
    }

    async fn holders(&self, devices: &[Device]) -> Result<BTreeMap<VolumeId, Vec<String>>, IncompleteCheck> {
        let mut held = BTreeMap::new();
        for Device { volume, .. } in devices {
            match fs::read_to_string(self.machine.held().join(volume.as_str())).await {
                Ok(holder) => {
                    held.insert(volume.clone(), vec![format!("simulated process {}", holder.trim())]);
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(held)
    }

    async fn disconnect(&self, volume: &VolumeId) -> Result<(), FabricError> {
        self.remove_connection(volume)
    }

    async fn exists(&self, id: &DeviceId) -> Result<bool, FabricError> {
        match id {
            DeviceId::Number { .. } | DeviceId::EmptyDirectory(_) => Ok(false),
            DeviceId::Fake(volume) => Ok(self.read(volume).await?.is_some()),
        }
    }

    async fn export_connections(&self) -> Result<Vec<ExportConnection>, FabricError> {
        let mut exports = Vec::new();
        for super::Connection { volume, live, .. } in self.connections().await?.volumes {
            let generation =
                self.read(&volume).await?.and_then(|connection| Nqn::attachment_of(&connection.nqn));
            exports.extend(generation.map(|generation| ExportConnection {
                volume,
                appliance: Default::default(),
                generation,
                live,
                key: None,
            }));
        }
        Ok(exports)
    }

    fn cgroups(&self) -> Option<PathBuf> {
        Some(self.machine.cgroups())
    }

    fn io_counters(&self, devices: &[Device]) -> IoByVolume {
        let counters = |device: &Device| {
            let stat = std::fs::read_to_string(self.machine.stats().join(device.volume.as_str()));
            (device.volume.clone(), stat.ok().and_then(|stat| VolumeIo::parse(&stat)).unwrap_or_default())
        };
        devices.iter().map(counters).collect()
    }

    async fn connections(&self) -> Result<Connections, FabricError> {
        let names =
            self.machine.names_in(&self.machine.connected()).await.map_err(FabricError::ListFailed)?;
        let mut connections = Connections::default();
        for name in names {
            let Ok(volume) = VolumeId::parse(&name) else {
                connections.foreign.push(name);
                continue;
            };
            if let Some(connection) = self.read(&volume).await? {
                let device = Some(self.device(&volume, &connection));
                let live = connection.lost.is_none();
                let state = connection.lost.unwrap_or_else(|| "fake".to_owned());
                connections.volumes.push(super::Connection { volume, device, live, state });
            }
        }
        Ok(connections)
    }
}
