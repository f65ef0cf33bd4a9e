//! The loop fabric: loop devices over the backing files of the simulated appliance, all on one machine.
//!
//! A device is found in sysfs by its backing file `<backing directory><volume path>/<id>.img`, never by its
//! number. `losetup` attaches devices, because it handles races between processes. Run one node per machine:
//! two nodes over the same backing file would each use the other's device.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use linux::tool;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep};
use types::VolumeId;

use super::{
    Connect, Connection, Connections, Device, DeviceId, Fabric, FabricError, Observed, claim_by_number,
    holders_by_number,
};
use crate::fabric::sysfs::{has_device, parse_number, read_if_there};
use crate::in_use::{Claimed, Coverage, InUse, IncompleteCheck, LinuxBlockDevices, Roots};
use crate::monitoring::volume_io::{self, IoByVolume};

/// Timeout of `losetup`, in ms.
const LOSETUP_LIMIT_MS: u64 = 20_000;
/// Timeout for a detached device to disappear and for a grown one to show its size, in ms.
const SETTLE_LIMIT_MS: u64 = 5_000;
/// Poll interval during that time, in ms.
const SETTLE_POLL_MS: u64 = 20;
/// Unit of `/sys/block/*/size`, in bytes.
const SYSFS_SECTOR_BYTES: u64 = 512;
/// Sector size of a device, as on a Linux server.
const SECTOR_BYTES: u16 = 4096;
/// Sector size for a file system that was created with smaller sectors, and could not be mounted otherwise.
const SMALL_SECTOR_BYTES: u16 = 512;
/// Suffix that the kernel adds to the name of a deleted backing file.
const DELETED_MARK: &str = " (deleted)";

#[derive(Clone)]
pub(crate) struct LoopFabric {
    /// The simulated appliance's `/`, without symbolic links, as sysfs prints it.
    backing_directory: PathBuf,
    sysfs: PathBuf,
    in_use: InUse,
}

impl LoopFabric {
    pub(crate) fn new(backing_directory: &Path) -> io::Result<Self> {
        let roots = Roots::default();
        Ok(Self {
            backing_directory: backing_directory.canonicalize()?,
            sysfs: roots.sysfs.clone(),
            // A missed holder does no harm: the kernel does not detach a loop device that is open.
            in_use: InUse::new(roots, Coverage::BestEffort, Arc::new(LinuxBlockDevices)),
        })
    }

    /// All connected volumes, from the backing files of all loop devices.
    fn scan(&self) -> io::Result<Vec<Device>> {
        let mut devices = Vec::new();
        for entry in fs::read_dir(self.sysfs.join("block"))? {
            let directory = entry?.path();
            let Some(name) = directory.file_name().and_then(OsStr::to_str) else { continue };
            let Some(backing) = read_if_there(&directory.join("loop/backing_file"))? else { continue };
            let Some(volume) = self.volume_of(&backing) else { continue };
            let number = fs::read_to_string(directory.join("dev"))?;
            let sectors = fs::read_to_string(directory.join("size"))?;
            let (major, minor) = parse_number(number.trim()).ok_or_else(|| unreadable("dev", &number))?;
            let sectors: u64 = sectors.trim().parse().map_err(|_| unreadable("size", &sectors))?;
            devices.push(Device {
                volume,
                id: DeviceId::Number { major, minor },
                path: Path::new("/dev").join(name),
                size_bytes: sectors * SYSFS_SECTOR_BYTES,
            });
        }
        Ok(devices)
    }

    /// The volume of a backing file; `None` if the file is not a volume's.
    fn volume_of(&self, backing_file: &str) -> Option<VolumeId> {
        let path = Path::new(backing_file.trim_suffix(DELETED_MARK));
        let relative = path.strip_prefix(&self.backing_directory).ok()?;
        VolumeId::parse(relative.file_name()?.to_str()?.strip_suffix(".img")?).ok()
    }

    /// `None` without a volume path.
    fn backing_file(&self, connect: &Connect) -> Option<PathBuf> {
        let directory = connect.volume_path.as_ref()?.as_str().trim_start_matches('/');
        Some(self.backing_directory.join(directory).join(format!("{}.img", connect.volume)))
    }

    /// Polls the volume until `done` or the timeout, and returns the last state.
    async fn wait_until(
        &self,
        volume: &VolumeId,
        done: impl Fn(&Observed) -> bool,
    ) -> Result<Observed, FabricError> {
        let until = Instant::now() + Duration::from_millis(SETTLE_LIMIT_MS);
        loop {
            let seen = self.find(volume).await?;
            if done(&seen) || Instant::now() >= until {
                return Ok(seen);
            }
            sleep(Duration::from_millis(SETTLE_POLL_MS)).await;
        }
    }
}

#[async_trait]
impl Fabric for LoopFabric {
    fn name(&self) -> &'static str {
        "loop"
    }

    async fn find(&self, volume: &VolumeId) -> Result<Observed, FabricError> {
        let unknown = |reason: String| FabricError::Unknown { volume: volume.clone(), reason };
        let devices = self.scan().map_err(|error| unknown(error.to_string()))?;
        let mut ours = devices.into_iter().filter(|device| device.volume == *volume);
        match (ours.next(), ours.next()) {
            (None, _) => Ok(Observed::Absent),
            (Some(device), None) => Ok(Observed::Known(device)),
            (Some(one), Some(other)) => Err(unknown(format!(
                "{} and {} both use its backing file; detach one of them",
                one.path.display(),
                other.path.display()
            ))),
        }
    }

    async fn connect(&self, connect: &Connect) -> Result<Device, FabricError> {
        let volume = &connect.volume;
        if let Observed::Known(device) = self.find(volume).await? {
            return Ok(device);
        }
        let unreachable = |reason: String| FabricError::Unreachable { volume: volume.clone(), reason };
        let no_path = || unreachable("the loop fabric requires volume_context[volumePath]".to_owned());
        let file = self.backing_file(connect).ok_or_else(no_path)?;
        let is_file = tokio::fs::metadata(&file).await.map(|metadata| metadata.is_file());
        if !is_file.map_err(|error| unreachable(format!("backing file {}: {error}", file.display())))? {
            return Err(unreachable(format!("{} is not a file", file.display())));
        }
        let limit = Duration::from_millis(LOSETUP_LIMIT_MS);
        let sectors = format!("--sector-size={}", sector_bytes(&file).await);
        let mut arguments =
            vec![OsStr::new("--find"), "--nooverlap".as_ref(), sectors.as_ref(), file.as_os_str()];
        arguments.extend(connect.is_read_only.then_some(OsStr::new("--read-only")));
        tool::succeed("losetup", &arguments, limit).await?;
        match self.wait_until(volume, |seen| *seen != Observed::Absent).await? {
            Observed::Known(device) => Ok(device),
            Observed::Absent | Observed::WithoutDevice(_) => {
                Err(unreachable("losetup succeeded, but no loop device uses the file".to_owned()))
            }
        }
    }

    async fn rescan(&self, device: &Device, at_least_bytes: u64) -> Result<Device, FabricError> {
        let limit = Duration::from_millis(LOSETUP_LIMIT_MS);
        tool::succeed("losetup", &["--set-capacity".as_ref(), device.path.as_os_str()], limit).await?;
        let grown = |seen: &Observed| match seen {
            Observed::Absent | Observed::WithoutDevice(_) => true,
            Observed::Known(device) => device.size_bytes >= at_least_bytes,
        };
        match self.wait_until(&device.volume, grown).await? {
            Observed::Known(device) => Ok(device),
            Observed::Absent | Observed::WithoutDevice(_) => Err(FabricError::Unreachable {
                volume: device.volume.clone(),
                reason: "its device no longer exists".to_owned(),
            }),
        }
    }

    async fn disconnect_if_unused(&self, device: &Device) -> Result<Vec<String>, FabricError> {
        let volume = &device.volume;
        match claim_by_number(&self.in_use, device).await? {
            Claimed::Held(holders) => Ok(holders),
            Claimed::Free(claim) => {
                // The kernel does not detach the device while the claim is open.
                drop(claim);
                self.disconnect(volume).await?;
                Ok(Vec::new())
            }
        }
    }

    async fn holders(&self, devices: &[Device]) -> Result<BTreeMap<VolumeId, Vec<String>>, IncompleteCheck> {
        holders_by_number(&self.in_use, devices).await
    }

    async fn disconnect(&self, volume: &VolumeId) -> Result<(), FabricError> {
        let Observed::Known(device) = self.find(volume).await? else { return Ok(()) };
        let limit = Duration::from_millis(LOSETUP_LIMIT_MS);
        let detached = tool::succeed("losetup", &["--detach".as_ref(), device.path.as_os_str()], limit).await;
        // For a device that is in use, `losetup` succeeds but the kernel detaches it later, so the result
        // must be checked.
        if self.wait_until(volume, |seen| *seen == Observed::Absent).await? == Observed::Absent {
            return Ok(());
        }
        let cause = detached.map_or_else(|error| error.to_string(), |_| "the device is in use".to_owned());
        let reason = format!("{}: {cause}", device.path.display());
        Err(FabricError::StillConnected { volume: volume.clone(), reason })
    }

    async fn exists(&self, id: &DeviceId) -> Result<bool, FabricError> {
        let DeviceId::Number { major, minor } = id else { return Ok(false) };
        has_device(&self.sysfs, (*major, *minor)).map_err(FabricError::ListFailed)
    }

    fn io_counters(&self, devices: &[Device]) -> IoByVolume {
        volume_io::from_sysfs(&self.sysfs, devices)
    }

    async fn connections(&self) -> Result<Connections, FabricError> {
        let connection = |device: Device| Connection {
            volume: device.volume.clone(),
            device: Some(device),
            live: true,
            state: "attached".to_owned(),
        };
        let devices = self.scan().map_err(FabricError::ListFailed)?;
        let volumes = devices.into_iter().map(connection).collect();
        Ok(Connections { volumes, ..Connections::default() })
    }
}

/// The sector size for this backing file, by its superblock. If the file cannot be read, `losetup` reports that.
async fn sector_bytes(file: &Path) -> u16 {
    let mut head = [0; 2048];
    let read = async { tokio::fs::File::open(file).await?.read_exact(&mut head).await };
    if read.await.is_err() {
        return SECTOR_BYTES;
    }
    // `sb_magicnum` and `sb_sectsize`.
    let is_small_xfs = head.starts_with(b"XFSB") && u16::from_be_bytes([head[102], head[103]]) < SECTOR_BYTES;
    // `s_magic`, and `s_log_block_size`, which counts from 1,024 bytes.
    let is_small_ext4 = head[1080..1082] == [0x53, 0xef] && head[1048] < 2;
    if is_small_xfs || is_small_ext4 { SMALL_SECTOR_BYTES } else { SECTOR_BYTES }
}

fn unreadable(attribute: &str, text: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{attribute} of a loop device has the invalid value {text:?}"),
    )
}
